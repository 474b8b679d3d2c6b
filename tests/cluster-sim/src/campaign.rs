//! Runs seeds in parallel, shrinks a failure, and checks that planted bugs are found.

use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use checker::{Finding, Verdict};
use cluster_probes::Mutant;
use drill::Printer;
use drill::report::Run;
use futures::{StreamExt, stream};
use tokio::runtime::Runtime;

use crate::job::{Job, Outcome, Subject, find_mutant};
use crate::scenario::plan::{Plan, RandomFaults};

/// Runs jobs, and reports on its progress.
pub struct Campaign {
    runtime: Runtime,
    parallelism: usize,
    print: Printer,
}

impl Campaign {
    /// Creates a campaign that runs up to `parallelism` processes at a time.
    pub fn new(parallelism: usize, print: Printer) -> Result<Campaign> {
        Ok(Campaign {
            runtime: cluster::process::current_thread_runtime()?,
            parallelism: parallelism.max(1),
            print,
        })
    }

    /// Runs one job, and narrates it.
    pub fn run(&self, job: &Job) -> Result<Outcome> {
        if let Subject::Random(options @ RandomFaults { faults: Some(wanted), .. }) = &job.subject {
            let all = Plan::draw(job.seed, &RandomFaults { faults: None, ..options.clone() }).numbers();
            ensure!(
                wanted.iter().all(|number| all.contains(number)),
                "--faults: seed {} has only the faults {all:?}",
                job.seed
            );
        }
        let outcome = self.block_on(job.clone().spawn(Some(&self.print)))?;
        (self.print)(&format!("\nsimulated {:.1?}; trace {:016x}", outcome.simulated, outcome.trace_hash));
        Ok(outcome)
    }

    /// Runs one job in two processes, and fails unless they agree.
    pub fn replay(&self, job: &Job) -> Result<Outcome> {
        let (first, second) = (self.run(job)?, self.block_on(job.clone().spawn(None))?);
        ensure!(
            first.trace_hash == second.trace_hash && first.run.findings == second.run.findings,
            "a second run of seed {} differs from the first, which is a defect of the simulator",
            job.seed
        );
        (self.print)("a second process gave the same trace");
        Ok(first)
    }

    /// Runs `seeds` seeds from that of `first` on. Returns the first violation, or else the first unknown verdict.
    pub fn search(&self, first: &Job, seeds: u64) -> Result<Option<Run>> {
        let (mut failures, mut simulated, mut cpu_time) = (Vec::new(), Duration::ZERO, Duration::ZERO);
        self.for_each_seed(first, seeds, &mut |outcome| {
            simulated += outcome.simulated;
            cpu_time += outcome.cpu_time;
            let run = outcome.run;
            match first_failure(&run) {
                None => (self.print)(&format!(
                    "seed {}: pass ({:.0?}, trace {:016x})",
                    run.seed, outcome.simulated, outcome.trace_hash
                )),
                Some(finding) => {
                    (self.print)(&format!(
                        "seed {}: {}\n  replay: {}",
                        run.seed,
                        headline(finding),
                        run.replay
                    ));
                    failures.push(run);
                }
            }
            ControlFlow::Continue(())
        })?;
        (self.print)(&format!(
            "{} of {seeds} seeds passed; simulated {simulated:.0?} in {cpu_time:.0?} of CPU time, {:.1} times as fast as real time",
            seeds - failures.len() as u64,
            simulated.div_duration_f64(cpu_time)
        ));
        Ok(failures.into_iter().min_by_key(|run| run.verdict().exit_code()))
    }

    /// Returns a job with as few of the random faults of `failed` as still break the same rule. A drill stays as it is.
    pub fn shrink(&self, job: &Job, failed: &Run) -> Result<Job> {
        let job = Job { seed: failed.seed, ..job.clone() };
        let (Subject::Random(options), Some(finding)) = (&job.subject, first_failure(failed)) else {
            return Ok(job);
        };
        let with_faults = |numbers: &[usize]| {
            let subject = Subject::Random(RandomFaults { faults: Some(numbers.to_vec()), ..options.clone() });
            Job { subject, ..job.clone() }
        };
        let is_same =
            |other: &Finding| other.rule == finding.rule && other.verdict.name() == finding.verdict.name();
        (self.print)(&format!("\nshrinking seed {}", job.seed));
        let fewest = sim::fewest(Plan::draw(job.seed, options).numbers(), |numbers| {
            let fails = self.block_on(with_faults(numbers).spawn(None))?.run.findings.iter().any(is_same);
            (self.print)(&format!(
                "  faults {numbers:?}: {}",
                if fails { "the same failure" } else { "not reproduced" }
            ));
            anyhow::Ok(fails)
        })?;
        Ok(with_faults(&fewest))
    }

    /// Runs up to `seeds` seeds with each planted bug in `names`, or with all if it is empty. A bug counts as found by the
    /// first seed that violates a rule with it and passes without it.
    pub fn find_mutants(&self, first: &Job, seeds: u64, names: &[String]) -> Result<Verdict> {
        let all: Vec<String> = Mutant::ALL.iter().map(|mutant| format!("{mutant:?}")).collect();
        let names = if names.is_empty() { &all } else { names };
        let mutants = names.iter().map(|name| find_mutant(name)).collect::<Result<Vec<_>>>()?;
        let (mut survivors, mut controls) = (Vec::new(), Vec::new());
        for (name, mutant) in names.iter().zip(mutants) {
            let (mut count, mut cpu_time, mut found) = (0, Duration::ZERO, None);
            self.for_each_seed(
                &Job { mutant: Some(name.clone()), ..first.clone() },
                seeds,
                &mut |outcome| {
                    (count, cpu_time) = (count + 1, cpu_time + outcome.cpu_time);
                    if !matches!(outcome.run.verdict(), Verdict::Violation { .. }) {
                        return ControlFlow::Continue(());
                    }
                    found = first_failure(&outcome.run).map(|finding| (outcome.run.seed, headline(finding)));
                    ControlFlow::Break(())
                },
            )?;
            let effort = format!("{name} ({}): {count} seeds, {cpu_time:.0?} of CPU time", mutant.origin());
            let Some((seed, violation)) = found else {
                (self.print)(&format!("{effort}, SURVIVED"));
                survivors.push(name.as_str());
                continue;
            };
            (self.print)(&format!("{effort}, found by seed {seed}\n  {violation}"));
            if !controls.contains(&seed) {
                let control = self.block_on(Job { seed, mutant: None, ..first.clone() }.spawn(None))?.run;
                ensure!(
                    control.verdict().is_pass(),
                    "seed {seed} also fails without a mutant; run `{}`",
                    control.replay
                );
                controls.push(seed);
            }
        }
        (self.print)(&format!("{} of {} mutants found", names.len() - survivors.len(), names.len()));
        Ok(if survivors.is_empty() {
            Verdict::Pass
        } else {
            Verdict::violation("mutants survived", survivors.join(", "))
        })
    }

    /// Passes the outcomes to `each` in the order of their seeds.
    fn for_each_seed(
        &self,
        first: &Job,
        seeds: u64,
        each: &mut dyn FnMut(Outcome) -> ControlFlow<()>,
    ) -> Result<()> {
        let jobs = (0..seeds).map(|offset| Job { seed: first.seed.wrapping_add(offset), ..first.clone() });
        let mut outcomes = stream::iter(jobs).map(|job| job.spawn(None)).buffered(self.parallelism);
        self.block_on(async move {
            while let Some(outcome) = outcomes.next().await {
                if each(outcome?).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Runs `work` unless the user interrupts it, which removes its processes and directories.
    fn block_on<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = drill::interrupted() => bail!("interrupted"),
                result = work => result,
            }
        })
    }
}

/// Returns the finding that decides the verdict, unless that is a pass.
fn first_failure(run: &Run) -> Option<&Finding> {
    let failures = run.findings.iter().filter(|finding| !finding.verdict.is_pass());
    failures.min_by_key(|finding| finding.verdict.exit_code())
}

fn headline(finding: &Finding) -> String {
    format!("{} [{}]", finding.verdict.to_string().lines().next().unwrap_or_default(), finding.rule)
}
