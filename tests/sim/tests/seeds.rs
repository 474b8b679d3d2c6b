//! Checks that fixed and fresh seeds pass, that seeds are deterministic, and that mutants are caught.

use std::io::Write;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use sim::{Coverage, DiskMutant, SeedOptions, SimOptions, Verdict};

/// The time for which every run of the tests tries seeds that no run has tried before.
const FRESH_SEEDS_TIME: Duration = Duration::from_secs(30);

/// Returns options with a shorter run than `xebec sim`'s default, because these tests run on every change.
fn options() -> SeedOptions {
    SeedOptions { fault_duration: Duration::from_secs(6), ..SeedOptions::default() }
}

fn run(options: &SimOptions) -> (Verdict, String) {
    let mut out = Vec::new();
    let summary = sim::run(options, &mut out).expect("writing to a Vec succeeds");
    (summary.verdict, String::from_utf8_lossy(&out).into_owned())
}

#[test]
fn first_seeds_pass_and_reach_the_main_paths() {
    let counters = ["pauses", "I/O errors", "member replacements", "quarantines", "store lease expirations"];
    let mut coverage = Coverage::default();
    for seed in 1..=40 {
        let report = sim::run_seed(seed, &options());
        assert_eq!(report.verdict, Verdict::Pass, "{report}");
        coverage.add(&report.coverage);
        if seed >= 20 && counters.iter().all(|counter| coverage.get(counter) > 0) {
            return;
        }
    }
    panic!("one of {counters:?} is zero:\n{coverage}");
}

/// A failure here is a defect in the store, not a flaky test: the message has the command that replays it.
#[test]
fn fresh_seeds_pass() {
    let first_seed = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_secs() * 1000;
    // Write to the stream itself, because the test harness hides what a passing test prints.
    writeln!(std::io::stderr(), "fresh simulator seeds start at {first_seed}").expect("stderr is open");
    let started = Instant::now();
    for first_seed in (first_seed..).step_by(2).take_while(|_| started.elapsed() < FRESH_SEEDS_TIME) {
        let (verdict, out) = run(&SimOptions { first_seed, seeds: 2, ..SimOptions::default() });
        assert_eq!(verdict, Verdict::Pass, "{out}");
    }
}

#[test]
fn seeds_are_deterministic() {
    for seed in [4, 6] {
        let (report, same) = sim::replay(seed, &options());
        assert!(report.trace_events > 10_000, "{report}");
        assert!(same, "{report}");
    }
}

#[test]
fn crash_states_recover_only_if_fsync_works() {
    for (mutant, expected) in [(None, "pass"), (Some(DiskMutant::AcknowledgeBeforeSync), "violation")] {
        let seed = SeedOptions { mutant, ..options() };
        let (verdict, out) = run(&SimOptions { crash_states: Some(1), seed, ..SimOptions::default() });
        assert_eq!(verdict.name(), expected, "{out}");
    }
}

#[track_caller]
fn check_caught_within_ten_seeds(mutant: DiskMutant) {
    let seed = SeedOptions { mutant: Some(mutant), ..options() };
    let options = SimOptions { seeds: 10, seed, ..SimOptions::default() };
    let (verdict, out) = run(&options);
    assert_eq!(verdict, Verdict::Pass, "{out}");
}

#[test]
fn disks_acknowledging_before_fsync_are_caught() {
    check_caught_within_ten_seeds(DiskMutant::AcknowledgeBeforeSync);
}

#[test]
fn wiped_members_voting_under_old_ids_are_caught() {
    check_caught_within_ten_seeds(DiskMutant::WipeOnPowerLoss);
}
