//! Turns measurements into a number of nodes. The constants come from "Scale and sizing" in `docs/benchmarks.md`.

use std::time::Duration;

use super::probe::Machine;
use crate::latency::Distribution;
use crate::ratio::{Flaw, SECONDS_MIN};
use crate::store::ladder::Ladder;
use crate::store::workload::{OPERATIONS_PER_NODE_MINUTE, WRITES_PER_NODE_MINUTE};

/// The store's share of the second that Kubernetes allows an API call at the 99th percentile.
pub(super) const OBJECTIVE: Duration = Duration::from_millis(250);
/// The steady load may be a third of the sustainable rate. The rest is for rollouts and failovers.
const HEADROOM: u64 = 3;
/// The density of upstream's scalability tests.
const PODS_PER_NODE: u64 = 30;
/// A master without pods.
const BASE_BYTES: u64 = 200 << 20;
/// Twice what the scale benchmark's small pods take.
const BYTES_PER_POD: u64 = 40 << 10;
/// A fifth of what the scale benchmark reaches, because real nodes and add-ons ask for more than hollow nodes.
const NODES_PER_CORE: u64 = 250;
/// The largest cluster that has met upstream's objectives.
const NODES_TESTED: u64 = 2_500;
/// etcd's guidelines for the 99th percentiles.
const FSYNC_MAX_MS: f64 = 10.0;
const ROUND_TRIP_MAX_MS: f64 = 50.0;

/// The answer for one set of hosts.
pub(super) struct Recommendation {
    /// 0 if the hardware cannot be recommended.
    pub(super) nodes: u64,
    /// Sentences for the user. The last is the verdict.
    pub(super) findings: Vec<String>,
}

pub(super) fn recommend(
    machines: &[(String, Machine)],
    round_trips: &[(String, Distribution)],
    load: &Ladder,
) -> Recommendation {
    let mut findings = warnings(machines, round_trips, load);
    if let Some((name, _)) = machines.iter().find(|(_, machine)| machine.is_volatile) {
        findings.push(format!(
            "Not suitable: --dir on {name} is in memory (tmpfs). Choose a directory on a disk."
        ));
        return Recommendation { nodes: 0, findings };
    }
    let Some(rate) = load.sustained() else {
        findings.push(match load.understated() {
            Some(Flaw::GeneratorLimited) => {
                "No recommendation: the host is too busy. Measure it when it is idle.".to_owned()
            }
            _ => format!("Not suitable: no rate was sustained with a p99 within {OBJECTIVE:?}."),
        });
        return Recommendation { nodes: 0, findings };
    };
    let writes = rate * WRITES_PER_NODE_MINUTE / OPERATIONS_PER_NODE_MINUTE;
    let bound = if load.understated().is_some() { "at least " } else { "" };
    findings.push(format!("Sustainable rate: {bound}{rate} operations/s, {writes} of them writes, with a p99 within {OBJECTIVE:?}."));

    let limits = limits(machines, rate);
    let listed: Vec<String> = limits.iter().map(|(nodes, what)| format!("{nodes} by {what}")).collect();
    findings.push(format!("Estimated limits in nodes: {}.", listed.join(", ")));
    let (nodes, what) = limits.into_iter().fold((NODES_TESTED, "the largest size tested"), Ord::min);
    findings.push(match nodes {
        0 => format!("Not suitable: too little {what}."),
        _ => format!(
            "Recommendation: up to {nodes} nodes with {} pods, limited by {what}.",
            nodes * PODS_PER_NODE
        ),
    });
    Recommendation { nodes, findings }
}

/// Returns the number of nodes that each resource allows. Any master may lead, so the smallest one counts.
fn limits(machines: &[(String, Machine)], rate: u32) -> [(u64, &'static str); 3] {
    let cores = machines.iter().map(|(_, machine)| machine.cores).min().unwrap_or(0) as u64;
    let memory = machines.iter().map(|(_, machine)| machine.memory_bytes).min().unwrap_or(0);
    // The other half is for requests, history and the operating system.
    let pods = (memory / 2).saturating_sub(BASE_BYTES) / BYTES_PER_POD;
    [
        (u64::from(rate) * 60 / u64::from(OPERATIONS_PER_NODE_MINUTE) / HEADROOM, "the write rate"),
        (pods / PODS_PER_NODE, "memory"),
        (cores * NODES_PER_CORE, "CPU"),
    ]
    .map(|(nodes, what)| (round_down(nodes), what))
}

/// Keeps two significant digits, which is all that an estimate has.
fn round_down(number: u64) -> u64 {
    let unit = 10_u64.pow(number.max(10).ilog10() - 1);
    number / unit * unit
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

    fn machine(cores: usize, mib: u64) -> Machine {
        Machine { cores, memory_bytes: mib << 20, ..Machine::default() }
    }

    /// Returns the recommendation for `weakest` beside two large hosts.
    fn beside_large_hosts(weakest: Machine, rate: u32) -> (u64, String) {
        let machines = [("a", machine(64, 1 << 18)), ("b", weakest), ("c", machine(64, 1 << 18))];
        let load = Ladder {
            steps: vec![Step { rate, is_sustained: rate > 0, sustained_runs: 0, runs: Vec::new() }],
            stopped: None,
        };
        let recommendation =
            recommend(&machines.map(|(name, machine)| (name.to_owned(), machine)), &[], &load);
        (recommendation.nodes, recommendation.findings.join("\n"))
    }

    #[test]
    fn the_scarcest_resource_of_the_weakest_host_decides() {
        for (weakest, rate, expected, reason) in [
            (machine(16, 32_768), 125, 120, "limited by the write rate"),
            (machine(16, 1_024), 8_000, 260, "limited by memory"),
            (machine(2, 32_768), 8_000, 500, "limited by CPU"),
            (machine(16, 32_768), 8_000, NODES_TESTED, "limited by the largest size tested"),
            (machine(16, 256), 8_000, 0, "Not suitable: too little memory"),
            (machine(16, 32_768), 0, 0, "Not suitable: no rate"),
            (Machine { is_volatile: true, ..machine(16, 32_768) }, 8_000, 0, "on b is in memory"),
        ] {
            let (nodes, text) = beside_large_hosts(weakest, rate);
            assert!(nodes == expected && text.contains(reason) && !text.contains("Warning"), "{text}");
        }
    }

    #[test]
    fn a_slow_disk_is_named() {
        let fsync = Distribution { p99_ms: 40.0, ..Distribution::default() };
        let (_, text) = beside_large_hosts(Machine { fsync, ..machine(4, 4_096) }, 500);
        assert!(text.starts_with("Warning: fsync on b "), "{text}");
    }
}
