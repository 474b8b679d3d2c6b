//! `xebec export`: writes a cluster as an etcd snapshot for upstream's kube-apiserver.

use std::io::{self, Write};

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::{BackupFile, ReadOptions};
use cluster::backup::cluster_keys::pki_of;
use cluster::backup::location::Location;
use cluster::flags::backup::RecoveryKeyArgs;
use cluster::migration;

use crate::flags::cluster::ClusterArgs;
use crate::output::format::OutputArgs;
use crate::output::migration_report;

/// Write a cluster as an etcd snapshot that kube-apiserver serves. Secrets are decrypted.
///
/// The keys for Secrets come from --dir, or from the backup if a recovery key is given.
#[derive(Args, Clone, Debug)]
pub(crate) struct Export {
    /// File to write, for `etcdutl snapshot restore`.
    file: Location,
    /// Export this backup instead of the cluster's current state.
    #[arg(long, value_name = "BACKUP", conflicts_with_all = ["kubeconfig", "context"])]
    from: Option<Location>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    key: RecoveryKeyArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `xebec export`.
pub(crate) async fn run(export: &Export) -> Result<()> {
    let pki = export.cluster.local_dir().as_deref().map(pki_of).transpose()?;
    let options = ReadOptions { recovery_key: export.key.load()?, pki, ..ReadOptions::default() };
    let file = match &export.from {
        Some(backup) => BackupFile::read_newest(backup, &options).await?,
        None => export.cluster.backup(&options).await?,
    };
    let (written, converted) = migration::export(file, options.pki.as_deref()).await?;
    let text = written.write(&export.file).await? + "\n" + &migration_report::render("exported", &converted);
    let mut value = migration_report::to_value(&converted);
    value["snapshot"] = written.to_value(&export.file);
    export.output.print(&value, &text)?;
    Ok(writeln!(
        io::stderr(),
        "warning: the Secrets in {} are decrypted; protect the file, and delete it after the migration",
        export.file
    )?)
}
