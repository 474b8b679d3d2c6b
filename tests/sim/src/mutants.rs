//! Mutation testing of the simulator: each [`Mutant`] in the store must be caught by the rule that it is tied to.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use checker::{Finding, Verdict};
use store_probes::Mutant;

use crate::options::{SeedOptions, SimOptions};
use crate::rules::{
    CONVERGES, DETECTS_LOST_LOG, FENCES, FREES_QUOTA, KEEPS_RUNNING, MAKES_PROGRESS, ONE_CANDIDATE,
    THIN_LINKS,
};
use crate::verdict::headline;
use crate::{campaign, run_seeds};

/// The time within which each mutant must be caught.
const TIME_MAX: Duration = Duration::from_secs(600);

const LINEARIZABLE: &str = "reads and writes are linearizable";
const REPLICAS_AGREE: &str = "replicas agree";
const LEADER_LEASES: &str = "leader leases never overlap";
const STORE_LEASES: &str = "store leases expire on time";
const WATCHES: &str = "watches are ordered and gap-free";

/// Each mutant, its rule, and text that the violation must contain if the rule can be broken in unrelated ways.
const MUTANTS: [(Mutant, &str, &str); 29] = [
    (Mutant::AckBeforeFsync, LINEARIZABLE, ""),
    (Mutant::RecoverySkipsFsync, KEEPS_RUNNING, "WAL is corrupt"),
    (Mutant::RecoveryTrustsPageCache, KEEPS_RUNNING, "WAL is corrupt"),
    (Mutant::LostSegmentIgnored, DETECTS_LOST_LOG, ""),
    (Mutant::DamagePassesForTornTail, LINEARIZABLE, ""),
    (Mutant::IncarnationIgnored, LINEARIZABLE, ""),
    (Mutant::PromiseIgnored, LEADER_LEASES, ""),
    (Mutant::SnapshotTransferRestarts, CONVERGES, ""),
    (Mutant::SnapshotLosesMembership, CONVERGES, ""),
    (Mutant::IndexAheadOfState, REPLICAS_AGREE, ""),
    (Mutant::SubQuorumCommit, LINEARIZABLE, ""),
    (Mutant::RejectionAfterUnknown, LINEARIZABLE, "does not match any complete client write"),
    (Mutant::NoDeduplication, LINEARIZABLE, "does not match any complete client write"),
    (Mutant::CompactionFreesNothing, FREES_QUOTA, "write again"),
    (Mutant::FenceIgnored, FENCES, ""),
    (Mutant::ReusedReadIndex, LINEARIZABLE, "a response was older"),
    (Mutant::ReadIndexWithoutQuorum, LINEARIZABLE, "a response was older"),
    (Mutant::OldAnswerConfirmsRead, LINEARIZABLE, "a response was older"),
    (Mutant::OldAnswerRenewsLease, LEADER_LEASES, ""),
    (Mutant::RenewalWithoutLeaderLease, STORE_LEASES, "early"),
    (Mutant::TimeoutIgnoresSize, THIN_LINKS, ""),
    (Mutant::LeaseWithoutQuorum, LEADER_LEASES, ""),
    (Mutant::TimeoutIgnoresLatency, MAKES_PROGRESS, "round trips"),
    (Mutant::RivalIgnored, ONE_CANDIDATE, ""),
    (Mutant::LapseResetsDeadlines, STORE_LEASES, "outlived"),
    (Mutant::SerialExpiry, STORE_LEASES, "outlived"),
    (Mutant::FollowerRevokesLeases, STORE_LEASES, "early"),
    (Mutant::EarlyBookmark, WATCHES, "(bookmarkable)"),
    (Mutant::CompactionDropsDelete, WATCHES, "skipped revision"),
];

/// Runs seeds from `options.first_seed` on with each mutant in `names`, or with all if it is empty, until its rule
/// catches it. Then runs the same seeds without a mutant, which must pass.
pub fn run(options: &SimOptions, names: &[String], out: &mut dyn Write) -> io::Result<Verdict> {
    let is_named = |mutant: Mutant, name: &String| format!("{mutant:?}") == *name;
    if let Some(name) = names.iter().find(|name| !MUTANTS.iter().any(|(mutant, ..)| is_named(*mutant, name)))
    {
        let all = MUTANTS.map(|(mutant, ..)| mutant);
        return Ok(Verdict::unknown(format!("there is no mutant {name:?}; expected one of {all:?}")));
    }
    let selected = MUTANTS
        .into_iter()
        .filter(|(mutant, ..)| names.is_empty() || names.iter().any(|name| is_named(*mutant, name)));
    let (mut total, mut survivors, mut seeds_max) = (0, Vec::new(), 0);
    for (mutant, rule, text) in selected {
        let catches = |finding: &&Finding| {
            finding.rule == rule
                && matches!(&finding.verdict, Verdict::Violation { what, .. } if what.contains(text))
        };
        let (started, mut seeds, mut caught) = (Instant::now(), 0, None);
        let mutated = SeedOptions { store_mutant: Some(mutant), ..options.seed.clone() };
        run_seeds(
            options.first_seed..options.first_seed.saturating_add(options.seeds),
            options.jobs,
            &mutated,
            |report| {
                if started.elapsed() > TIME_MAX {
                    return Ok(ControlFlow::Break(()));
                }
                seeds += 1;
                caught = report
                    .findings
                    .iter()
                    .find(catches)
                    .map(|finding| (report.seed, finding.verdict.clone()));
                Ok(if caught.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            },
        )?;
        let effort = format!("{seeds} seeds, {:.0} s", started.elapsed().as_secs_f64());
        match caught {
            Some((seed, verdict)) => writeln!(
                out,
                "{mutant:?}: caught by seed {seed} ({effort})\n  {rule}: {}",
                headline(&verdict)
            )?,
            None => {
                writeln!(out, "{mutant:?}: SURVIVED ({effort})\n  {rule}: no violation")?;
                survivors.push(mutant);
            }
        }
        (total, seeds_max) = (total + 1, seeds_max.max(seeds));
    }
    writeln!(out, "\ncontrol: the same {seeds_max} seeds without a mutant")?;
    let control = campaign::run(&SimOptions { seeds: seeds_max, ..options.clone() }, out)?.verdict;
    writeln!(out, "{} of {total} mutants caught; control: {}", total - survivors.len(), control.name())?;
    Ok(control.and(|| match survivors.as_slice() {
        [] => Verdict::Pass,
        _ => Verdict::violation("mutants survived", format!("{survivors:?}")),
    }))
}
