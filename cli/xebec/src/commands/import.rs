//! `xebec import`: turns an etcd snapshot of a kubeadm or k3s cluster into an Xebec cluster.

mod encryption_config;
mod old_cluster;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use cluster::backup::backup_file::{BackupFile, ReadOptions};
use cluster::backup::cluster_keys::{is_cluster_dir, pki_of};
use cluster::backup::location::Location;
use cluster::backup::recovery_key::RecoveryKey;
use cluster::backup::restore::{NewClusterDir, install};
use cluster::bootstrap::multi_host::{self, NewCluster, SetupOptions};
use cluster::bootstrap::preflight;
use cluster::flags::networking::NetworkingArgs;
use cluster::networking::Networking;
use cluster::pki::encryption_keys;
use cluster::{files, process};
use registry::SystemEnvironment;
use registry::migration::{self, Layout};
use serde_json::json;
use store::KeyValue;
use time::OffsetDateTime;

use self::encryption_config::EncryptionConfig;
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
    let file = &import.file;
    let dir = &ctl::cluster_dirs::local_or_host(import.dir.as_deref());
    if import.dir.is_none() {
        ctl::cluster_dirs::announce(dir);
    }
    let options = ReadOptions { skip_hash_check: import.skip_hash_check, ..ReadOptions::default() };
    let backup = BackupFile::read(file, &options).await?;
    match backup.layout() {
        Some(Layout::Upstream) => {}
        Some(Layout::Xebec) => bail!("{file} is a backup of an Xebec cluster; use `xebec snapshot restore`"),
        None => bail!("{file} contains no Kubernetes cluster under /registry"),
    }
    let backup = backup.into_contents()?.backup;
    let config = import.encryption_provider_config.as_deref().map(EncryptionConfig::load).transpose()?;
    let config = config.unwrap_or_default();
    let decrypt = |kv: &KeyValue| Ok(KeyValue { value: config.decrypt(&kv.key, &kv.value)?, ..kv.clone() });
    let plain = backup
        .key_values()
        .iter()
        .map(decrypt)
        .collect::<Result<Vec<_>>>()
        .context("nothing was imported")?;
    let service_cidrs = migration::upstream_service_cidrs(&plain);
    let mut converted = migration::import(&plain, &SystemEnvironment);
    drop(plain);

    let (networking, created, recovery_key) =
        import.prepare(dir, old_cluster::networking(&converted.kvs, &service_cidrs))?;
    let keyring = encryption_keys::load(&pki_of(dir)?)?;
    let mut kvs = std::mem::take(&mut converted.kvs);
    for kv in &mut kvs {
        kv.value = keyring.encrypt_initial(kv)?;
    }
    for cidr in service_cidrs.iter().filter(|cidr| **cidr != networking.service_cidr) {
        let used = &networking.service_cidr;
        ctl::terminal::notice(
            None,
            &format!("warning: cluster IPs in {cidr} do not work; only {used} is used"),
        );
    }
    let (start, summary) = install(backup.with_key_values(kvs), dir, import.name.as_deref(), None).await?;
    created.into_iter().for_each(NewClusterDir::keep);
    let mut value = migration_report::to_value(&converted);
    value["networking"] = json!(networking);
    value["startRevision"] = json!(start.0);
    value["recoveryKey"] = json!(recovery_key.as_ref().map(RecoveryKey::to_value));
    let Networking { service_cidr, pod_cidr, cluster_domain } = networking;
    let text = format!(
        "{}\nService CIDR {service_cidr}, pod CIDR {pod_cidr}, cluster domain {cluster_domain}\n{summary}{}",
        migration_report::render("imported", &converted),
        recovery_key.map(|key| key.announcement()).unwrap_or_default()
    );
    import.output.print(&value, text.trim_end())
}

impl Import {
    /// Creates the cluster's keys and configuration, or checks those that `dir` has against `old`.
    fn prepare(
        &self,
        dir: &Path,
        old: NetworkingArgs,
    ) -> Result<(Networking, Option<NewClusterDir>, Option<RecoveryKey>)> {
        let flags = self.networking.clone();
        if let Some((flag, found)) = flags.service_cidr.as_ref().zip(old.service_cidr.as_ref()) {
            ensure!(
                flag == found,
                "the Services in the snapshot have cluster IPs in {found}; omit --service-cidr"
            );
        }
        let wanted = NetworkingArgs {
            service_cidr: flags.service_cidr.or(old.service_cidr),
            pod_cidr: flags.pod_cidr.or(old.pod_cidr),
            cluster_domain: flags.cluster_domain.or(old.cluster_domain),
        };
        let networking = wanted.for_cluster(0)?;
        if is_cluster_dir(dir) {
            let shown = dir.display();
            ensure!(
                self.pki_dir.is_none() && self.address.is_none(),
                "{shown} already has a cluster, whose keys and addresses stay; choose an empty --dir, or omit \
                 --pki-dir and --address"
            );
            let config = [dir, &multi_host::shared_dir(dir)].map(|dir| dir.join("cluster.json"));
            let existing = files::read_json(&config[0]).or_else(|_| files::read_json(&config[1]))?;
            ensure!(
                wanted.matches(&existing),
                "the cluster in {shown} has other networks than the snapshot; choose an empty --dir, or create it \
                 with --service-cidr {} --pod-cidr {} --cluster-domain {}",
                networking.service_cidr,
                networking.pod_cidr,
                networking.cluster_domain
            );
            return Ok((existing, None, None));
        }
        let name = self.name.clone().map_or_else(process::hostname, Ok)?;
        let address = self.address.map_or_else(|| preflight::default_address(None), Ok)?;
        let first = format!("{name}={address}").parse().map_err(|error: String| anyhow!(error))?;
        let (created, pki) = (NewClusterDir::claim(dir)?, multi_host::shared_dir(dir));
        encryption_keys::add(&pki, encryption_keys::generate())?;
        if let Some(old) = &self.pki_dir {
            old_cluster::copy_keys(old, &pki)?;
        }
        let new_cluster = Some(NewCluster { masters: vec![first], networking: networking.clone() });
        let options = SetupOptions { name, dir: dir.to_owned(), address: None, new_cluster };
        let (_, notes) = multi_host::prepare(&options, OffsetDateTime::now_utc())?;
        Ok((networking, Some(created), notes.recovery_key))
    }
}
