//! The end-to-end test binary. This is the one list of scenarios, for `make test` and `make acceptance`.

mod admission;
mod api;
mod applications;
mod backups;
mod bad_input;
mod benchmarks;
mod capacity;
mod cli;
mod containers;
mod controller_faults;
mod controller_process;
mod controllers;
mod csi;
mod deployment;
mod devices;
mod disaster;
mod doctor;
mod drill_files;
mod drills;
mod ecosystem;
mod envtest;
mod etcdctl;
mod examples;
mod extensions;
mod fencing;
mod fixtures;
mod ha;
mod heavy_workloads;
mod history;
mod host_network;
mod judges;
mod kubelet;
mod membership;
mod metrics;
mod migration;
mod multi_host;
mod networking;
mod nfs;
mod node;
mod pod_continuity;
mod power_loss;
mod recover;
mod resource_claims;
mod runtimes;
mod secrets_encryption;
mod security;
mod startup_errors;
mod storage_migration;
mod store_faults;
mod store_flags;
mod store_soak;
mod stress;
mod succession;
mod tenants;
mod thin_link;
mod undo;
mod up_options;
mod upgrade;
mod volume_data;
mod volume_stats;
mod workloads;

use std::process::ExitCode;

use e2e::{Group, is_acceptance, run_all};

fn main() -> ExitCode {
    // Groups start in this order, so the long ones come first.
    let groups = [
        Group::new(drills::SCENARIOS),
        Group::new(deployment::SCENARIOS),
        Group::new(deployment::HEALING_SCENARIOS),
        Group::new(kubelet::SCENARIOS),
        Group::new(controllers::SCENARIOS),
        Group::new(workloads::SCENARIOS),
        Group::new(containers::SCENARIOS),
        Group::new(applications::SCENARIOS),
        Group::new(networking::SCENARIOS),
        Group::new(doctor::SCENARIOS),
        Group::new(drill_files::SCENARIOS),
        Group::new(host_network::SCENARIOS),
        Group::new(fencing::SCENARIOS),
        Group::new(csi::SCENARIOS),
        Group::new(stress::SCENARIOS),
        Group::new(examples::SCENARIOS),
        Group::new(extensions::SCENARIOS),
        Group::new(api::SCENARIOS),
        Group::new(membership::SCENARIOS),
        Group::new(disaster::SCENARIOS),
        Group::new(succession::SCENARIOS),
        Group::new(multi_host::SCENARIOS),
        Group::new(backups::SCENARIOS),
        Group::new(migration::SCENARIOS),
        Group::new(power_loss::SCENARIOS),
        Group::new(store_faults::SCENARIOS),
        Group::new(store_soak::SCENARIOS),
        Group::new(thin_link::SCENARIOS),
        Group::new(cli::SCENARIOS),
        Group::new(runtimes::SCENARIOS),
        Group::new(pod_continuity::SCENARIOS),
        Group::new(node::SCENARIOS),
        Group::new(devices::SCENARIOS),
        Group::new(resource_claims::SCENARIOS),
        Group::new(ha::SCENARIOS),
        Group::new(etcdctl::SCENARIOS),
        Group::new(store_flags::SCENARIOS),
        Group::new(benchmarks::SCENARIOS),
        Group::new(undo::SCENARIOS),
        Group::new(history::SCENARIOS),
        Group::new(envtest::SCENARIOS),
        Group::new(secrets_encryption::SCENARIOS),
        Group::new(security::SCENARIOS),
        Group::new(controller_process::SCENARIOS),
        Group::new(controller_faults::SCENARIOS),
        Group::new(storage_migration::SCENARIOS),
        Group::new(recover::SCENARIOS),
        Group::new(bad_input::SCENARIOS),
        Group::new(startup_errors::SCENARIOS),
        Group::new(up_options::SCENARIOS),
        Group::new(metrics::SCENARIOS),
        Group::new(admission::SCENARIOS),
        Group::new(heavy_workloads::SCENARIOS),
        Group::new(tenants::ADDRESS_SCENARIOS),
        Group::new(node::SERIAL_SCENARIOS).serial(),
        Group::new(tenants::SCENARIOS).serial(),
        Group::new(tenants::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(capacity::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(benchmarks::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(store_faults::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(drills::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(drill_files::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(controller_faults::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(security::ACCEPTANCE_SCENARIOS).serial().only_if(is_acceptance()),
        Group::new(stress::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(fencing::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(controllers::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(volume_data::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        // These download and build other projects' programs, which takes too long for `make test`.
        Group::new(ecosystem::SCENARIOS).only_if(is_acceptance()),
        Group::new(cli::verbs::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(devices::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(volume_stats::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(doctor::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(heavy_workloads::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(host_network::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(judges::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(migration::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(pod_continuity::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(node::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(resource_claims::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(runtimes::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(succession::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(upgrade::ACCEPTANCE_SCENARIOS).only_if(is_acceptance()),
        Group::new(nfs::GUEST_SCENARIOS).only_if(std::env::var_os("DISPOSABLE_HOST").is_some()),
        Group::new(fencing::GUEST_SCENARIOS).only_if(std::env::var_os("DISPOSABLE_HOST").is_some()),
        Group::new(cli::BROWSER_SCENARIOS).only_if(is_acceptance()),
        Group::new(runtimes::GUEST_SCENARIOS).only_if(std::env::var_os("DISPOSABLE_HOST").is_some()),
    ];
    run_all(&groups, fixtures::stop_shared)
}
