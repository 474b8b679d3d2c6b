//! The end-to-end test binary. Scenarios run in a fixed order, basic ones first, and most share one cluster.

mod admission;
mod api;
mod applications;
mod backups;
mod bad_input;
mod cli;
mod containers;
mod controller_process;
mod controllers;
mod csi;
mod deployment;
mod disaster;
mod drills;
mod ecosystem;
mod etcdctl;
mod examples;
mod extensions;
mod fixtures;
mod ha;
mod history;
mod kubelet;
mod membership;
mod metrics;
mod migration;
mod multi_host;
mod networking;
mod pod_continuity;
mod power_loss;
mod recover;
mod runtimes;
mod secrets_encryption;
mod startup_errors;
mod store_faults;
mod store_soak;
mod stress;
mod tenants;
mod up_options;
mod upgrade;
mod workloads;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use e2e::{Scenario, eventually, host_state, is_acceptance, run_all};
use parking_lot::Mutex;

/// The host state before the first scenario.
static BEFORE: Mutex<Option<host_state::HostState>> = Mutex::new(None);

fn down_leaves_nothing() -> Result<()> {
    fixtures::stop_shared();
    let before = BEFORE.lock();
    let before = before.as_ref().ok_or_else(|| anyhow!("no initial host snapshot was taken"))?;
    // Processes that were just killed may still be exiting.
    eventually("the host is back in its initial state", Duration::from_secs(5), || {
        host_state::compare(before, &host_state::snapshot())
    })
}

fn main() -> ExitCode {
    *BEFORE.lock() = Some(host_state::snapshot());
    let mut scenarios = Vec::new();
    scenarios.extend(api::SCENARIOS.iter());
    scenarios.extend(multi_host::SCENARIOS.iter());
    scenarios.extend(deployment::SCENARIOS.iter());
    scenarios.extend(etcdctl::SCENARIOS.iter());
    scenarios.extend(backups::SCENARIOS.iter());
    scenarios.extend(disaster::SCENARIOS.iter());
    scenarios.extend(migration::SCENARIOS.iter());
    if e2e::is_acceptance() {
        scenarios.extend(migration::ACCEPTANCE_SCENARIOS.iter().chain(upgrade::ACCEPTANCE_SCENARIOS));
    }
    scenarios.extend(membership::SCENARIOS.iter());
    scenarios.extend(history::SCENARIOS.iter());
    scenarios.extend(secrets_encryption::SCENARIOS.iter());
    scenarios.extend(controller_process::SCENARIOS.iter());
    scenarios.extend(store_faults::SCENARIOS.iter());
    scenarios.extend(store_soak::SCENARIOS.iter());
    scenarios.extend(recover::SCENARIOS.iter());
    scenarios.extend(bad_input::SCENARIOS.iter());
    scenarios.extend(startup_errors::SCENARIOS.iter());
    scenarios.extend(up_options::SCENARIOS.iter());
    scenarios.extend(applications::SCENARIOS.iter());
    scenarios.extend(kubelet::SCENARIOS.iter());
    scenarios.extend(metrics::SCENARIOS.iter());
    scenarios.extend(containers::SCENARIOS.iter());
    scenarios.extend(cli::SCENARIOS.iter());
    scenarios.extend(admission::SCENARIOS.iter());
    scenarios.extend(extensions::SCENARIOS.iter());
    // These download and build other projects' programs, which takes too long for `make test`.
    if is_acceptance() {
        scenarios.extend(ecosystem::SCENARIOS.iter());
    }
    scenarios.extend(controllers::SCENARIOS.iter());
    scenarios.extend(workloads::SCENARIOS.iter());
    scenarios.extend(networking::SCENARIOS.iter());
    scenarios.extend(csi::SCENARIOS.iter());
    scenarios.extend(runtimes::SCENARIOS.iter());
    scenarios.extend(runtimes::ACCEPTANCE_SCENARIOS.iter().filter(|_| is_acceptance()));
    scenarios
        .extend(runtimes::GUEST_SCENARIOS.iter().filter(|_| std::env::var_os("DISPOSABLE_HOST").is_some()));
    scenarios.extend(pod_continuity::SCENARIOS.iter());
    scenarios.extend(examples::SCENARIOS.iter());
    scenarios.extend(ha::SCENARIOS.iter());
    scenarios.extend(power_loss::SCENARIOS.iter());
    scenarios.extend(stress::SCENARIOS.iter());
    // A debug build on a shared host has elections without any attack.
    scenarios.extend(tenants::SCENARIOS.iter().filter(|_| is_acceptance()));
    scenarios.extend(drills::SCENARIOS.iter());
    let mut scenarios: Vec<Scenario> =
        scenarios.into_iter().map(|scenario| Scenario { name: scenario.name, run: scenario.run }).collect();
    scenarios.push(Scenario { name: "down_leaves_nothing", run: down_leaves_nothing });
    let code = run_all(&scenarios);
    // Tear down the shared cluster even if a filter excluded the last scenario.
    fixtures::stop_shared();
    code
}
