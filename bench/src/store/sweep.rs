//! `xebec bench store`: the latency of one or two stores at rising rates.

mod consent;
mod flags;
mod report;

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};

pub use self::flags::Store;
use self::report::Outcome;
use super::cluster::{Cluster, System};
use super::open_loop::Trial;
use super::session::{Owner, Session, Subject, disk_budget};
use crate::{interrupt, results_dir};

/// Where a store to measure comes from.
enum Source<'a> {
    Running { name: &'static str, subject: Subject },
    Local { system: System, binary: &'a Path },
}

/// One side of the comparison.
struct Contender {
    session: Session,
    outcome: Outcome,
    _members: Option<Cluster>,
}

/// Runs the benchmark and writes the report. Returns `false` if an operation failed, or a rate that was asked for has
/// no result.
pub fn run(flags: &Store, out: &mut dyn Write) -> Result<bool> {
    // With a part of its own, the clean-up spares whatever others write under `--prefix` meanwhile.
    let prefix = format!("{}{:06x}/", flags.running.prefix, fastrand::u32(..1 << 24));
    // Reject an invalid workload before anything is asked or started.
    flags.shape.workload(&prefix)?;
    let xebec = std::env::current_exe()?;
    let sources = sources(flags, &xebec)?;
    let mut running = Vec::new();
    for source in &sources {
        if let Source::Running { subject, .. } = source {
            running.push(subject);
        }
    }
    ensure!(
        flags.members.is_none() || running.len() < sources.len(),
        "--members has no effect on a running store; add --compare-with local"
    );
    if let [one, other] = &running[..] {
        let is_shared =
            one.endpoints.iter().any(|one| other.endpoints.iter().any(|other| one.url == other.url));
        ensure!(
            !is_shared,
            "--compare-with names a member of --endpoints; give it the URLs of `xebec store`"
        );
    }
    if !running.is_empty() {
        consent::ask(&running, &prefix, flags, out)?;
    }
    let dir = results_dir::create(&flags.dir, "store")?;
    interrupt::catch_signals()?;
    let scratch = tempfile::Builder::new().prefix("members-").tempdir_in(&dir)?;
    let mut contenders = Vec::new();
    for source in sources {
        contenders.push(Contender::start(source, flags, &prefix, scratch.path())?);
    }
    let measured = measure(&mut contenders, flags);
    let mut is_clean = true;
    for contender in &contenders {
        if let Err(error) = contender.session.clean_up() {
            tracing::error!("{error:#}");
            is_clean = false;
        }
    }
    let is_complete = contenders.iter().all(|contender| contender.is_complete(&flags.load.rate));
    let outcomes: Vec<Outcome> = contenders.into_iter().map(|contender| contender.outcome).collect();
    // What was measured before a failure is still worth having.
    if measured.is_ok() || outcomes.iter().any(|outcome| !outcome.ladder.steps.is_empty()) {
        report::write(&outcomes, flags, &dir, out)?;
    }
    measured?;
    Ok(is_clean && is_complete)
}

/// Returns the stores to measure. Of two, the first is the peer and the second is Xebec.
fn sources<'a>(flags: &'a Store, xebec: &'a Path) -> Result<Vec<Source<'a>>> {
    let running = &flags.running;
    let mut sources = Vec::new();
    if let Some(binary) = &flags.etcd {
        sources.push(Source::Local { system: System::Etcd, binary });
    }
    if !running.endpoints.is_empty() {
        sources.push(Source::Running {
            name: "your store",
            subject: consent::inspect(&running.endpoints, running)?,
        });
    }
    if running.endpoints.is_empty() || running.compare_with == ["local"] {
        sources.push(Source::Local { system: System::Xebec, binary: xebec });
    } else if !running.compare_with.is_empty() {
        sources.push(Source::Running {
            name: "xebec",
            subject: consent::inspect(&running.compare_with, running)?,
        });
    }
    Ok(sources)
}

impl Contender {
    fn start(source: Source<'_>, flags: &Store, prefix: &str, scratch: &Path) -> Result<Contender> {
        let (outcome, subject, members) = match source {
            Source::Running { name, subject } => (Outcome::new(name, consent::urls(&subject)), subject, None),
            Source::Local { system, binary } => {
                let count = flags.members.unwrap_or(3);
                let dir = scratch.join(system.name());
                let (cluster, version) = Cluster::start(system, binary, &dir, count.into(), None)?;
                let budget_bytes = disk_budget(scratch)? / u64::from(count);
                let subject =
                    Subject { endpoints: cluster.target().endpoints, owner: Owner::Benchmark, budget_bytes };
                let setup = format!("version {version}, {count} member(s) on this host, without TLS");
                (Outcome::new(system.name(), setup), subject, Some(cluster))
            }
        };
        let session = Session::new(subject, flags.shape.workload(prefix)?, flags.load.generator());
        Ok(Contender { session, outcome, _members: members })
    }

    /// Returns the lowest of `rates` that has no result, or if none were given, the next one of the search.
    fn next_rate(&self, rates: &[u32]) -> Option<u32> {
        let ladder = &self.outcome.ladder;
        if ladder.stopped.is_some() {
            None
        } else if rates.is_empty() {
            ladder.next_rate()
        } else {
            rates.iter().copied().filter(|rate| ladder.at(*rate).is_none()).min()
        }
    }

    fn is_complete(&self, rates: &[u32]) -> bool {
        let ladder = &self.outcome.ladder;
        ladder.first_error().is_none()
            && ladder.steps.iter().flat_map(|step| &step.runs).any(|run| run.achieved > 0.0)
            && rates.iter().all(|rate| ladder.at(*rate).is_some())
    }
}

fn measure(contenders: &mut [Contender], flags: &Store) -> Result<()> {
    for contender in contenders.iter_mut() {
        contender.session.prepare(flags.load.rate.iter().copied().max()).context(contender.outcome.system)?;
    }
    let load = &flags.load;
    while let Some(rate) = contenders.iter().filter_map(|contender| contender.next_rate(&load.rate)).min() {
        let mut entrants = Vec::new();
        for contender in
            contenders.iter_mut().filter(|contender| contender.next_rate(&load.rate) == Some(rate))
        {
            match contender.session.check_budget(rate, load.runs.into()) {
                Ok(()) => entrants.push((contender, Vec::new())),
                Err(error) => contender.outcome.ladder.stopped = Some(format!("{error:#}")),
            }
        }
        let finished = alternate(&mut entrants, rate, load.runs.into());
        for (contender, runs) in entrants.into_iter().filter(|(_, runs)| !runs.is_empty()) {
            contender.outcome.ladder.record(rate, runs, load.max_p99);
        }
        finished?;
    }
    Ok(())
}

/// Adds `count` runs at `rate` to each entrant, in turn.
fn alternate(entrants: &mut [(&mut Contender, Vec<Trial>)], rate: u32, count: usize) -> Result<()> {
    for run in 1..=count {
        for (contender, runs) in entrants.iter_mut() {
            let system = contender.outcome.system;
            tracing::info!(system, rate, run, "measuring");
            runs.push(contender.session.run(rate).context(system)?);
        }
        // Neither system always runs in the wake of the other.
        entrants.reverse();
    }
    Ok(())
}
