//! Judges whether the measured disks and links suit masters.

use std::time::Duration;

use super::probe::Machine;
use crate::latency::Distribution;
use crate::ratio::{Flaw, SECONDS_MIN};
use crate::store::ladder::Ladder;
use crate::store::workload::{OPERATIONS_PER_NODE_MINUTE, WRITES_PER_NODE_MINUTE};

/// The store's share of the second that Kubernetes allows an API call at the 99th percentile.
pub(super) const OBJECTIVE: Duration = Duration::from_millis(250);
/// etcd's guidelines for the 99th percentiles.
const FSYNC_MAX_MS: f64 = 10.0;
const ROUND_TRIP_MAX_MS: f64 = 50.0;

/// The answer for one set of hosts.
pub(super) struct Verdict {
    pub(super) is_suitable: bool,
    /// Sentences for the user. The last is the verdict.
    pub(super) findings: Vec<String>,
}

pub(super) fn judge(
    machines: &[(String, Machine)],
    round_trips: &[(String, Distribution)],
    load: &Ladder,
) -> Verdict {
    let mut findings = warnings(machines, round_trips, load);
    if let Some((name, _)) = machines.iter().find(|(_, machine)| machine.is_volatile) {
        findings.push(format!(
            "Not suitable: --dir on {name} is in memory (tmpfs). Choose a directory on a disk."
        ));
        return Verdict { is_suitable: false, findings };
    }
    let Some(rate) = load.sustained() else {
        findings.push(match load.understated() {
            Some(Flaw::GeneratorLimited) => {
                "No verdict: the host is too busy. Measure it when it is idle.".to_owned()
            }
            _ => format!("Not suitable: no rate was sustained with a p99 within {OBJECTIVE:?}."),
        });
        return Verdict { is_suitable: false, findings };
    };
    let writes = rate * WRITES_PER_NODE_MINUTE / OPERATIONS_PER_NODE_MINUTE;
    let bound = if load.understated().is_some() { "at least " } else { "" };
    findings.push(format!("Sustainable rate: {bound}{rate} operations/s, {writes} of them writes, with a p99 within {OBJECTIVE:?}."));
    Verdict { is_suitable: true, findings }
}

fn warnings(
    machines: &[(String, Machine)],
    round_trips: &[(String, Distribution)],
    load: &Ladder,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, _) in machines.iter().filter(|(_, machine)| machine.fsync.p99_ms > FSYNC_MAX_MS) {
        lines.push(format!(
            "Warning: fsync on {name} has a p99 above {FSYNC_MAX_MS} ms. Use an SSD that nothing else loads."
        ));
    }
    for (link, _) in round_trips.iter().filter(|(_, latency)| latency.p99_ms > ROUND_TRIP_MAX_MS) {
        lines.push(format!("Warning: round trips from {link} have a p99 above {ROUND_TRIP_MAX_MS} ms. Keep masters in one region."));
    }
    if machines.len().is_multiple_of(2) {
        lines
            .push("Warning: an even number of masters tolerates no more failures than one fewer.".to_owned());
    }
    if load.steps.iter().flat_map(|step| &step.runs).any(|run| run.seconds < SECONDS_MIN) {
        lines.push("Warning: the runs were too short to rely on. Raise --duration.".to_owned());
    }
    if let Some(error) = load.first_error() {
        lines.push(format!("Warning: operations failed, the first with: {error}"));
    }
    if let Some(reason) = &load.stopped {
        lines.push(format!("The search ended early, because {reason}."));
    }
    if machines.len() == 1 {
        lines.push("Replication was not measured. For several masters, pass --hosts.".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ladder::Step;

    /// Returns the verdict on `machine` beside two flawless hosts, and its text.
    fn beside_good_hosts(machine: Machine, rate: u32) -> (bool, String) {
        let machines = [("a", Machine::default()), ("b", machine), ("c", Machine::default())];
        let load = Ladder {
            steps: vec![Step { rate, is_sustained: rate > 0, sustained_runs: 0, runs: Vec::new() }],
            stopped: None,
        };
        let verdict = judge(&machines.map(|(name, machine)| (name.to_owned(), machine)), &[], &load);
        (verdict.is_suitable, verdict.findings.join("\n"))
    }

    #[test]
    fn suitable_hardware_has_disks_and_sustains_a_rate() {
        for (machine, rate, expected, reason) in [
            (Machine::default(), 8_000, true, "8000 operations/s"),
            (Machine::default(), 0, false, "Not suitable: no rate"),
            (Machine { is_volatile: true, ..Machine::default() }, 8_000, false, "on b is in memory"),
        ] {
            let (is_suitable, text) = beside_good_hosts(machine, rate);
            assert!(is_suitable == expected && text.contains(reason) && !text.contains("Warning"), "{text}");
        }
    }

    #[test]
    fn a_slow_disk_is_named() {
        let fsync = Distribution { p99_ms: 40.0, ..Distribution::default() };
        let (_, text) = beside_good_hosts(Machine { fsync, ..Machine::default() }, 500);
        assert!(text.starts_with("Warning: fsync on b "), "{text}");
    }
}
