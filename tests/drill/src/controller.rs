//! Fault tests for a user's controller (ADR 28). The nearest counterpart is Sieve, which has to instrument the controller.
//!
//! A campaign runs the steps of a drill file twice without faults, and then once for each seed. Each `trial` has a control
//! plane of its own, which the controller reaches through a `proxy`. The first violation is reduced to fewer faults.
//!
//! # Invariants
//! - The controller sees only what the API's contract allows. The steps and the built-in controllers see no fault.
//! - Deadlines count neither the time of a fault nor that for which a starved host kept the controller waiting.

mod control_plane;
mod nemesis;
mod options;
mod plan;
mod processes;
mod proxy;
mod state;
mod testbed;
mod trial;

use std::time::Instant;

use anyhow::{Result, anyhow, bail, ensure};
use checker::Verdict;
use checker::controllers::{Reference, SPARES_NEWER, Trace};
use futures::stream::{self, LocalBoxStream, StreamExt, TryStreamExt};

pub use self::options::Options;
use self::plan::Planner;
pub use self::plan::{Fault, FaultError, Nemesis};
use self::trial::Baseline;
pub use self::trial::Trial;
use crate::recorder::{Printer, interrupted};

/// How often a violation that no smaller plan reproduces is tried again as it was.
const REPETITIONS: usize = 2;

/// The result of all runs.
#[derive(Debug)]
pub struct Campaign {
    /// The verdict on the controller.
    pub verdict: Verdict,
    /// A run without faults.
    pub(crate) fault_free: Trial,
    /// One for each finished seed, or the reduced form of one that failed.
    pub(crate) trials: Vec<Trial>,
    started: Instant,
    /// What was left out, injected and reduced.
    pub(crate) remarks: Vec<String>,
}

impl Campaign {
    /// Returns the run that explains the verdict.
    pub fn decisive(&self) -> &Trial {
        self.trials.iter().find(|trial| trial.run.verdict() == self.verdict).unwrap_or(&self.fault_free)
    }

    fn remark(&mut self, print: &Printer, text: String) {
        print(&text);
        self.remarks.push(text);
    }

    fn add(&mut self, mut trial: Trial) {
        let verdict = trial.run.verdict();
        // Only the first run with each verdict can become the decisive one.
        if self.trials.iter().any(|earlier| earlier.run.verdict().name() == verdict.name()) {
            trial.trace = Trace::default();
            trial.log = String::new();
        }
        self.verdict = self.verdict.clone().and(|| verdict);
        self.trials.push(trial);
    }
}

/// Tests a controller, and narrates to `print`. It stops at the first violation.
pub fn run(options: &Options, print: &Printer) -> Result<Campaign> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        tokio::select! {
            biased;
            () = interrupted() => bail!("interrupted"),
            campaign = Box::pin(run_campaign(options, print)) => campaign,
        }
    })
}

async fn run_campaign(options: &Options, print: &Printer) -> Result<Campaign> {
    print(&format!("{}: two runs without faults", options.drill.name()));
    let started = Instant::now();
    let plans = std::iter::repeat_n((options.seed, Vec::new()), 2);
    let mut fault_free: Vec<Trial> = trials(options, None, plans).try_collect().await?;
    fault_free.sort_by_key(|trial| trial.run.verdict().is_pass());
    let (first, second) = (&fault_free[0], &fault_free[1]);
    let mut campaign = Campaign {
        verdict: first.run.verdict(),
        fault_free: first.clone(),
        trials: Vec::new(),
        started,
        remarks: Vec::new(),
    };
    if !campaign.verdict.is_pass() {
        campaign.remark(print, "a run without faults did not pass, so none were injected".to_owned());
    } else if let Err(error) = run_seeds(options, print, [first, second], &mut campaign).await {
        campaign.verdict = campaign.verdict.and(|| Verdict::unknown(format!("{error:#}")));
    }
    Ok(campaign)
}

async fn run_seeds(
    options: &Options,
    print: &Printer,
    [first, second]: [&Trial; 2],
    campaign: &mut Campaign,
) -> Result<()> {
    let writes = first.trace.requests.iter().filter(|request| request.is_write()).count();
    ensure!(
        writes > 0,
        "the controller wrote nothing; give it work in the steps, and end them with a `wait` for it"
    );
    let reference = Reference::new(&first.trace, &second.trace, &options.ignore).map_err(|error| {
        anyhow!("{error}; unless that is a bug, add a `wait` to the steps or use --ignore")
    })?;
    let volatile = reference.volatile_fields();
    if !volatile.is_empty() {
        campaign
            .remark(print, format!("not compared, as they differ without faults: {}", volatile.join(", ")));
    }
    let baseline =
        Baseline { reference, writes_max: 100 + 3 * writes, secrets: first.secrets().cloned().collect() };
    let planner = Planner { trace: &first.trace, writing_steps: options.writing_steps() };
    let mut wanted = options.nemeses.clone();
    wanted.extend(options.inject.iter().map(Fault::nemesis));
    let mut nemeses = Vec::new();
    for (nemesis, name) in
        Nemesis::ALL.into_iter().filter(|(kind, _)| wanted.is_empty() || wanted.contains(kind))
    {
        let lack = if nemesis == Nemesis::Pause && !first.has_lease {
            "the controller holds no Lease"
        } else if planner.sites(nemesis).is_empty() {
            "the controller watches nothing that changes"
        } else {
            nemeses.push(nemesis);
            continue;
        };
        ensure!(wanted.is_empty(), "the fault {name} does not apply: {lack}");
        campaign.remark(print, format!("omitting the fault {name}: {lack}"));
    }

    let start = |seed| {
        let (faults, focus) = if options.inject.is_empty() {
            (planner.plan(&nemeses, seed), plan::focus(&nemeses, seed))
        } else {
            (options.inject.clone(), None)
        };
        Box::pin(run_seed(options, &baseline, seed, faults, focus))
    };
    let mut seeds: Vec<u64> = (0..options.seeds).map(|offset| options.seed.wrapping_add(offset)).collect();
    while !seeds.is_empty() && !matches!(campaign.verdict, Verdict::Violation { .. }) {
        let mut running = stream::iter(seeds.clone()).map(&start).buffer_unordered(options.jobs);
        while let Some(trial) = running.try_next().await? {
            let (seed, verdict) = (trial.run.seed, trial.run.verdict());
            print(&format!("seed {seed}: {} ({})", verdict.name(), count_faults(trial.injected.iter())));
            if let Verdict::Violation { what: reason, .. } | Verdict::Unknown { why: reason } = &verdict {
                print(&format!("  {}", reason.lines().next().unwrap_or(reason)));
            }
            seeds.retain(|other| *other != seed);
            if matches!(verdict, Verdict::Violation { .. }) && options.inject.is_empty() {
                // The other seeds make room. They start again if the violation is withdrawn.
                drop(running);
                print(&format!("  looking for fewer faults than in: {}", trial.run.replay));
                let after = campaign.started.elapsed().as_secs();
                let (reduced, remark) = reduce(options, &baseline, trial).await?;
                campaign.remark(print, format!("seed {seed}: found after {after} s, {remark}"));
                campaign.add(reduced);
                break;
            }
            campaign.add(trial);
        }
    }
    if campaign.verdict.is_pass() {
        let injected = campaign.trials.iter().flat_map(|trial| &trial.injected);
        ensure!(
            injected.clone().count() >= options.inject.len().max(1),
            "the controller sent no request that matches a fault"
        );
        campaign
            .remark(print, format!("seeds passed: {} ({})", campaign.trials.len(), count_faults(injected)));
    }
    Ok(())
}

/// Runs the faults of a seed, and then again those of the kind `focus` that were skipped, because no later seed targets
/// their requests. Returns the run that did not pass. If all pass, it returns the first, and only its `injected` also
/// covers the others.
async fn run_seed(
    options: &Options,
    baseline: &Baseline,
    seed: u64,
    mut faults: Vec<Fault>,
    focus: Option<Nemesis>,
) -> Result<Trial> {
    let mut first = Box::pin(trial::run(options, Some(baseline), seed, faults.clone())).await?;
    let mut skipped = std::mem::take(&mut first.skipped);
    loop {
        skipped.retain(|fault| Some(fault.nemesis()) == focus);
        // If a run has skipped all of its faults, a repetition would too.
        if !first.run.verdict().is_pass() || skipped.is_empty() || skipped.len() == faults.len() {
            return Ok(first);
        }
        faults = skipped;
        let next = Box::pin(trial::run(options, Some(baseline), seed, faults.clone())).await?;
        if !next.run.verdict().is_pass() {
            return Ok(next);
        }
        first.injected.extend(next.injected);
        skipped = next.skipped;
    }
}

/// Runs each seed with its faults, several at a time. Dropping the stream ends them.
fn trials<'a>(
    options: &'a Options,
    baseline: Option<&'a Baseline>,
    plans: impl Iterator<Item = (u64, Vec<Fault>)> + 'a,
) -> LocalBoxStream<'a, Result<Trial>> {
    let runs = plans.map(move |(seed, faults)| Box::pin(trial::run(options, baseline, seed, faults)));
    stream::iter(runs).buffer_unordered(options.jobs).boxed_local()
}

/// Removes faults for as long as one of the same rules is broken, as delta debugging does. Also says how that went.
async fn reduce(options: &Options, baseline: &Baseline, mut failure: Trial) -> Result<(Trial, String)> {
    let (seed, original, rules) = (failure.run.seed, failure.injected.len(), broken_rules(&failure));
    let reproduce = async |plans: Vec<Vec<Fault>>| {
        let mut running = trials(options, Some(baseline), plans.into_iter().map(|faults| (seed, faults)));
        while let Some(trial) = running.try_next().await? {
            if broken_rules(&trial).iter().any(|rule| rules.contains(rule)) {
                return anyhow::Ok(Some(trial));
            }
        }
        Ok(None)
    };
    let mut rounds = plan::reductions(&failure.injected);
    while !rounds.is_empty() {
        if let Some(smaller) = reproduce(rounds.remove(0)).await? {
            rounds = plan::reductions(&smaller.injected);
            failure = smaller;
        }
    }
    let remark = if failure.injected.len() < original {
        format!("reduced from {original} faults to {}", failure.injected.len())
    } else if reproduce(vec![failure.injected.clone(); REPETITIONS]).await?.is_some() {
        "reproduced, but not with fewer faults".to_owned()
    } else {
        excuse_if_starved(&mut failure);
        format!("not reproduced, so it depends on timing; its verdict is {}", failure.run.verdict().name())
    };
    Ok((failure, remark))
}

/// Starvation can also act later, through a lost Lease or a long backoff. Only a wrong deletion is no matter of time.
fn excuse_if_starved(trial: &mut Trial) {
    if trial.run.history.starvation.is_empty() {
        return;
    }
    for finding in trial.run.findings.iter_mut().filter(|finding| finding.rule != SPARES_NEWER) {
        if let Verdict::Violation { what, .. } = &finding.verdict {
            finding.verdict = Verdict::unknown(format!("{what}, but only once, and this host was starved"));
        }
    }
}

fn broken_rules(trial: &Trial) -> Vec<String> {
    let broken =
        trial.run.findings.iter().filter(|finding| matches!(finding.verdict, Verdict::Violation { .. }));
    broken.map(|finding| finding.rule.clone()).collect()
}

/// Counts faults by kind, as in `2 error, 1 kill`.
pub(crate) fn count_faults<'a>(faults: impl Iterator<Item = &'a Fault>) -> String {
    let mut kinds: Vec<Nemesis> = faults.map(Fault::nemesis).collect();
    kinds.sort();
    let counts: Vec<String> =
        kinds.chunk_by(Nemesis::eq).map(|same| format!("{} {}", same.len(), same[0].name())).collect();
    if counts.is_empty() { "no faults".to_owned() } else { counts.join(", ") }
}
