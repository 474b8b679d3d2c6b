//! `xebec import`: turns an etcd snapshot of a kubeadm or k3s cluster into an Xebec cluster.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use cluster::backup::location::Location;
use cluster::backup::recovery_key::RecoveryKey;
use cluster::flags::networking::NetworkingArgs;
use cluster::migration::{self, Imported};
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
    /// Result of `etcdctl snapshot save` or `k3s etcd-snapshot save`.
    file: Location,
    /// Directory of the master, or of a stopped `xebec up` cluster [default: .xebec if `xebec up` has started it,
    /// otherwise /var/lib/xebec].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Name of the first master [default: the host name].
    #[arg(long)]
    name: Option<String>,
    /// IPv4 address of the first master [default: that of the default route].
    #[arg(long)]
    address: Option<Ipv4Addr>,
    /// The old cluster's /etc/kubernetes/pki or /var/lib/rancher/k3s/server/tls. Its kubeconfigs and ServiceAccount
    /// tokens then remain valid.
    #[arg(long, value_name = "DIR")]
    pki_dir: Option<PathBuf>,
    /// The old cluster's EncryptionConfiguration, if it encrypted resources at rest.
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Accept a file with no integrity hash, such as a copy of etcd's `db` file.
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten, next_help_heading = "Networking (taken from the snapshot if it has them)")]
    networking: NetworkingArgs,
}

/// Runs `xebec import`.
pub(crate) async fn run(import: &Import) -> Result<()> {
    let dir = &ctl::cluster_dirs::local_or_host(import.dir.as_deref());
    if import.dir.is_none() {
        ctl::cluster_dirs::announce(dir);
    }
    let request = migration::Import {
        file: &import.file,
        dir,
        name: import.name.as_deref(),
        address: import.address,
        pki_dir: import.pki_dir.as_deref(),
        encryption_provider_config: import.encryption_provider_config.as_deref(),
        skip_hash_check: import.skip_hash_check,
        networking: &import.networking,
    };
    let Imported { converted, networking, service_cidrs, start, summary, recovery_key } =
        migration::import(&request).await?;
    for cidr in service_cidrs.iter().filter(|cidr| **cidr != networking.service_cidr) {
        let used = &networking.service_cidr;
        ctl::terminal::notice(
            None,
            &format!("warning: cluster IPs in {cidr} do not work; only {used} is used"),
        );
    }
    let mut value = migration_report::to_value(&converted);
    value["networking"] = json!(networking);
    value["startRevision"] = json!(start.0);
    value["recoveryKey"] = json!(recovery_key.as_ref().map(RecoveryKey::to_value));
    let Networking { service_cidr, pod_cidr, cluster_domain, .. } = networking;
    let text = format!(
        "{}\nService CIDR {service_cidr}, pod CIDR {pod_cidr}, cluster domain {cluster_domain}\n{summary}{}",
        migration_report::render("imported", &converted),
        recovery_key.map(|key| key.announcement()).unwrap_or_default()
    );
    import.output.print(&value, text.trim_end())
}
