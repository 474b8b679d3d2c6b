//! Checks that fixed and fresh seeds pass, that seeds are deterministic, and that mutants are caught.

use std::io::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sim::{Mutant, SeedOptions, SimOptions, Verdict};

/// Returns options with a shorter run than `xebec sim`'s default, because these tests run on every change.
fn options() -> SeedOptions {
    SeedOptions { fault_duration: Duration::from_secs(6), ..SeedOptions::default() }
}

#[test]
fn first_twenty_seeds_pass() {
    let mut out = Vec::new();
    let options = SimOptions { seed: options(), ..SimOptions::default() };
    let verdict = sim::run(&options, &mut out).expect("writing to a Vec succeeds");
    assert_eq!(verdict, Verdict::Pass, "{}", String::from_utf8_lossy(&out));
}

/// A failure here is a defect in the store, not a flaky test: the message has the command that replays it.
#[test]
fn fresh_seeds_pass() {
    let first_seed = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_secs();
    // Write to the stream itself, because the test harness hides what a passing test prints.
    writeln!(std::io::stderr(), "fresh simulator seeds start at {first_seed}").expect("stderr is open");
    let mut out = Vec::new();
    let options = SimOptions { first_seed, seeds: 4, seed: options(), ..SimOptions::default() };
    let verdict = sim::run(&options, &mut out).expect("writing to a Vec succeeds");
    assert_eq!(verdict, Verdict::Pass, "{}", String::from_utf8_lossy(&out));
}

#[test]
fn seeds_are_deterministic() {
    // Seed 6 includes membership changes by the simulated operator.
    for (seed, has_operator) in [(4, false), (6, true)] {
        let (report, same) = sim::replay(seed, &options());
        assert!(report.trace_events > 10_000, "{report}");
        assert_eq!(report.faults.changes > 0, has_operator, "{report}");
        assert!(same, "{report}");
    }
}

#[test]
fn seeds_cover_divergence_and_auto_compaction() {
    let options = SeedOptions { trace_lines_max: 200_000, ..options() };
    let mut missing = vec![" was quarantined by the initial check", " was auto-compacted"];
    for seed in 201..=230 {
        let report = sim::run_seed(seed, &options);
        assert_eq!(report.verdict, Verdict::Pass, "{report}");
        missing.retain(|what| !report.trace_lines.iter().any(|line| line.ends_with(*what)));
        if missing.is_empty() {
            return;
        }
    }
    panic!("events not seen in 30 seeds: {missing:?}");
}

#[track_caller]
fn check_caught_within_ten_seeds(mutant: Mutant) {
    let mut out = Vec::new();
    let seed = SeedOptions { mutant: Some(mutant), ..options() };
    let options = SimOptions { seeds: 10, seed, ..SimOptions::default() };
    let verdict = sim::run(&options, &mut out).expect("writing to a Vec succeeds");
    assert_eq!(verdict, Verdict::Pass, "{}", String::from_utf8_lossy(&out));
}

#[test]
fn disks_acknowledging_before_fsync_are_caught() {
    check_caught_within_ten_seeds(Mutant::AcknowledgeBeforeSync);
}

#[test]
fn wiped_members_voting_under_old_ids_are_caught() {
    check_caught_within_ten_seeds(Mutant::WipeOnPowerLoss);
}
