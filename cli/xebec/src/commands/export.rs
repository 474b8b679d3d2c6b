//! `xebec export`: writes a cluster as an etcd snapshot for upstream's kube-apiserver.

use std::io::{self, Write};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cluster::backup::backup_file::{BackupFile, Contents, ReadOptions};
use cluster::backup::cluster_keys::pki_of;
use cluster::backup::location::Location;
use cluster::flags::backup::RecoveryKeyArgs;
use cluster::pki::encryption_keys;
use registry::migration::{self, Layout};
use store::KeyValue;
use store::backup::{Format, REVISION_BUMP};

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
    ensure!(file.layout() == Some(Layout::Xebec), "this is not a backup of an Xebec cluster");
    let Contents { backup, keys, .. } = file.into_contents().context("nothing was exported")?;
    let keyring = match (keys, &options.pki) {
        (Some(keys), _) => encryption_keys::load_from(|name| keys.text(name))?,
        (None, Some(pki)) => encryption_keys::load(pki)?,
        (None, None) => Default::default(),
    };
    let kvs = backup.key_values();
    let plain = kvs.iter().map(|kv| Ok(KeyValue { value: keyring.decrypt(kv)?, ..kv.clone() }));
    let plain: Result<Vec<_>> = plain.collect();
    let plain = plain
        .context("nothing was exported: pass --recovery-key-file, or run this on a master with --dir")?;
    let mut converted = migration::export(&plain);
    let state = backup.with_key_values(std::mem::take(&mut converted.kvs)).restore(REVISION_BUMP)?;
    let written = BackupFile::parse(state.encode(Format::Etcd).await?, &ReadOptions::default())?;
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
