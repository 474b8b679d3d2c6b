//! `xebec import`: turns an etcd snapshot of a kubeadm or k3s cluster into an Xebec cluster.

use anyhow::Result;
use clap::Args;
use cluster::backup::recovery_key::RecoveryKey;
use cluster::flags::networking::NetworkingArgs;
use cluster::migration::{self, ImportArgs, Imported};
use cluster::networking::Networking;
use serde_json::json;

use crate::output::format::OutputArgs;
use crate::output::migration_report;

/// Turn an etcd snapshot of a kubeadm or k3s cluster into a cluster with the same objects and UIDs.
///
/// In an empty --dir, creates a cluster with this host as its first master. In the directory of a stopped cluster,
/// replaces the objects and keeps the keys; the existing data is renamed, not deleted.
#[derive(Args, Clone, Debug)]
pub(crate) struct Import {
    #[command(flatten)]
    args: ImportArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten, next_help_heading = "Networking (taken from the snapshot if it has them)")]
    networking: NetworkingArgs,
}

/// Runs `xebec import`.
pub(crate) async fn run(import: &Import) -> Result<()> {
    let dir = &ctl::cluster_dirs::local_or_host(import.args.dir.as_deref());
    if import.args.dir.is_none() {
        ctl::cluster_dirs::announce(dir);
    }
    let Imported { converted, networking, service_cidrs, start, summary, recovery_key } =
        migration::import(&import.args, dir, import.networking.clone()).await?;
    for cidr in service_cidrs.iter().filter(|cidr| **cidr != networking.service_cidr) {
        let used = &networking.service_cidr;
        ctl::terminal::notice(&format!("warning: cluster IPs in {cidr} do not work; only {used} is used"));
    }
    let mut value = migration_report::to_value(&converted);
    value["networking"] = json!(networking);
    value["startRevision"] = json!(start.0);
    value["summary"] = json!(summary.trim_end());
    value["recoveryKey"] = json!(recovery_key.as_ref().map(RecoveryKey::to_value));
    let Networking { service_cidr, pod_cidr, cluster_domain, .. } = networking;
    let text = format!(
        "{}\nService CIDR {service_cidr}, pod CIDR {pod_cidr}, cluster domain {cluster_domain}\n{summary}{}",
        migration_report::render("imported", &converted),
        recovery_key.map(|key| key.announcement()).unwrap_or_default()
    );
    import.output.print(&value, text.trim_end())
}
