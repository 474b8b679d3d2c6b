//! Checks that the seeds exercise every fault of the history database.

use std::time::Duration;

use sim::{SeedOptions, Verdict};

/// Trace lines for an append, a crash, corruption found at startup, corruption found at run time, and a full
/// disk.
const WANTED: [&str; 5] = [" blocks", "crashes", "is wiped", "is cleared", "full: true"];

#[test]
fn seeds_cover_all_history_faults() {
    let options = SeedOptions {
        fault_duration: Duration::from_secs(8),
        trace_lines_max: 200_000,
        ..SeedOptions::default()
    };
    let mut missing = WANTED.to_vec();
    // About one seed in thirty reads a corrupted block, and any change to the simulator changes which.
    for seed in 101..=300 {
        let report = sim::run_seed(seed, &options);
        assert_eq!(report.verdict, Verdict::Pass, "{report}");
        let occurred = |what: &str| {
            report.trace_lines.iter().any(|line| line.contains("history") && line.contains(what))
        };
        missing.retain(|what| !occurred(what));
        if missing.is_empty() {
            return;
        }
    }
    panic!("history events not seen in 200 seeds: {missing:?}");
}
