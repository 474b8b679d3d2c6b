//! The end-to-end test binary. Scenarios run in a fixed order, basic ones first, and most share one cluster.

mod admission;
mod backups;
mod bad_input;
mod bad_start;
mod containers;
mod controllers;
mod drills;
mod etcdctl;
mod examples;
mod ha;
mod kernel;
mod kubelet;
mod layout;
mod membership;
mod other_ways;
mod past;
mod power_cut;
mod recover;
mod separate_hosts;
mod store_faults;
mod store_long;
mod stress;
mod walk;
mod workloads;

use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, anyhow};
use e2e::{Cluster, Scenario, eventually, is_acceptance, machine, run_all};

/// Returns the `xebec up` flags of the shared cluster. Two workers are enough for cross-node tests;
/// acceptance runs use three.
pub(crate) fn shared_flags() -> [&'static str; 4] {
    ["--masters", "3", "--workers", if is_acceptance() { "3" } else { "2" }]
}

/// The shared cluster, started on first use.
static SHARED: Mutex<Option<Arc<Cluster>>> = Mutex::new(None);
static BEFORE: Mutex<Option<machine::Picture>> = Mutex::new(None);

/// Returns the shared cluster.
pub(crate) fn shared() -> Result<Arc<Cluster>> {
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    match &*shared {
        Some(cluster) => Ok(cluster.clone()),
        None => {
            let cluster = Arc::new(Cluster::up(&shared_flags())?);
            *shared = Some(cluster.clone());
            Ok(cluster)
        }
    }
}

fn down_leaves_nothing() -> Result<()> {
    SHARED.lock().unwrap_or_else(PoisonError::into_inner).take();
    let before = BEFORE.lock().unwrap_or_else(PoisonError::into_inner);
    let before = before.as_ref().ok_or_else(|| anyhow!("no initial host snapshot was taken"))?;
    // Processes that were just killed may still be exiting.
    eventually("the host is back in its initial state", Duration::from_secs(5), || {
        machine::compare(before, &machine::picture())
    })
}

fn main() -> ExitCode {
    *BEFORE.lock().unwrap_or_else(PoisonError::into_inner) = Some(machine::picture());
    let mut scenarios = Vec::new();
    scenarios.extend(layout::SCENARIOS.iter());
    scenarios.extend(kernel::SCENARIOS.iter());
    scenarios.extend(separate_hosts::SCENARIOS.iter());
    scenarios.extend(etcdctl::SCENARIOS.iter());
    scenarios.extend(backups::SCENARIOS.iter());
    scenarios.extend(membership::SCENARIOS.iter());
    scenarios.extend(past::SCENARIOS.iter());
    scenarios.extend(store_faults::SCENARIOS.iter());
    scenarios.extend(store_long::SCENARIOS.iter());
    scenarios.extend(recover::SCENARIOS.iter());
    scenarios.extend(bad_input::SCENARIOS.iter());
    scenarios.extend(bad_start::SCENARIOS.iter());
    scenarios.extend(other_ways::SCENARIOS.iter());
    scenarios.extend(walk::SCENARIOS.iter());
    scenarios.extend(kubelet::SCENARIOS.iter());
    scenarios.extend(containers::SCENARIOS.iter());
    scenarios.extend(admission::SCENARIOS.iter());
    scenarios.extend(controllers::SCENARIOS.iter());
    scenarios.extend(workloads::SCENARIOS.iter());
    scenarios.extend(examples::SCENARIOS.iter());
    scenarios.extend(ha::SCENARIOS.iter());
    scenarios.extend(power_cut::SCENARIOS.iter());
    scenarios.extend(stress::SCENARIOS.iter());
    scenarios.extend(drills::SCENARIOS.iter());
    let mut scenarios: Vec<Scenario> =
        scenarios.into_iter().map(|scenario| Scenario { name: scenario.name, run: scenario.run }).collect();
    scenarios.push(Scenario { name: "down_leaves_nothing", run: down_leaves_nothing });
    let code = run_all(&scenarios);
    // Tear down the shared cluster even if a filter excluded the last scenario.
    SHARED.lock().unwrap_or_else(PoisonError::into_inner).take();
    code
}
