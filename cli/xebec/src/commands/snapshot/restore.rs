//! `xebec snapshot restore`: creates a new cluster from a backup.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use store::Revision;
use store::backup::{self, Backup, REVISION_BUMP, State};

use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::multi_host;
use crate::bootstrap::restore::{restore_local_cluster, restore_standalone_master};
use crate::commands::snapshot::backup_file::BackupFile;
use crate::commands::store::serve::StoreArgs;
use crate::flags::point_in_time::{self, PointInTime};
use crate::pki::encryption_keys;

/// Create a new cluster from a backup.
///
/// With --dir, restores all masters of a stopped `xebec up` cluster, or one standalone master that the others then
/// rejoin. Without --dir, restores the data directory of one `xebec store` member; repeat it for each member.
#[derive(Args, Clone, Debug)]
pub(crate) struct Restore {
    /// Backup file, in xebec or etcd format.
    file: PathBuf,
    /// Directory of a stopped cluster or standalone master. Its existing data is renamed, not deleted.
    #[arg(long, conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    /// Restore the state at a revision, an RFC 3339 timestamp, or a duration ago. Requires a backup in xebec
    /// format, which contains all history since the last compaction.
    #[arg(long, value_parser = point_in_time::parse_flag, value_name = "REVISION|TIME|AGO")]
    at: Option<PointInTime>,
    /// Amount to add to the revision. It must exceed the number of writes since the backup and, without --dir,
    /// the bump of any earlier restore.
    #[arg(long, default_value_t = REVISION_BUMP)]
    bump_revision: u64,
    /// Accept a file with no integrity hash, such as a copy of etcd's `db` file.
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    member: StoreArgs,
}

/// Returns the highest revision in the data directories of the masters in `dir`.
async fn newest_revision_in(dir: &Path) -> Result<Revision> {
    let cluster_dir = ClusterDir::new(dir)?;
    let masters = Cluster::read(&cluster_dir).map(|cluster| cluster.masters).unwrap_or_default();
    let data_dirs = masters.iter().map(|master| cluster_dir.master(&master.name).join("data"));
    let mut newest = Revision(0);
    for data_dir in data_dirs.chain([multi_host::data_dir(cluster_dir.path())]) {
        // Skip unreadable directories: they may be the reason for the restore.
        newest = State::from_data_dir(&data_dir).await.map_or(newest, |state| state.revision().max(newest));
    }
    Ok(newest)
}

/// Fails unless the masters in `dir` can decrypt the Secrets in `backup`.
fn check_keys(backup: &Backup, dir: &Path) -> Result<()> {
    let cluster_dir = ClusterDir::new(dir)?;
    let pki = if cluster_dir.cluster().exists() { cluster_dir.pki() } else { multi_host::shared_dir(dir) };
    // A directory that belongs to no cluster is rejected later, with better advice.
    if !pki.exists() {
        return Ok(());
    }
    let keyring = encryption_keys::load(&pki)?;
    let verified = backup.key_values().iter().try_for_each(|kv| keyring.verify(kv));
    verified
        .with_context(|| format!("nothing was restored: the keys in {} do not fit the backup", pki.display()))
}

/// Reads a backup as of an earlier point in time, and returns the revision that it corresponds to.
async fn read_at(file: &Path, at: PointInTime) -> Result<(Revision, Backup)> {
    let bytes = fs::read(file).with_context(|| format!("failed to read {}", file.display()))?;
    ensure!(
        backup::Format::detect(&bytes) == backup::Format::Native,
        "{} is in etcd format; --at requires a backup in xebec format",
        file.display()
    );
    let state = State::parse(&bytes).with_context(|| file.display().to_string())?;
    let revision = match at {
        PointInTime::Revision(revision) => Revision(revision),
        PointInTime::Time(time) => state.revision_at(time.into())?,
    };
    let backup = state.at_revision(revision).await;
    Ok((
        revision,
        backup.with_context(|| format!("{} does not contain revision {revision}", file.display()))?,
    ))
}

impl Restore {
    pub(super) async fn run(&self) -> Result<()> {
        let (revision, mut backup) = match self.at {
            Some(at) => read_at(&self.file, at).await?,
            None => {
                let backup = BackupFile::read(&self.file, !self.skip_hash_check)?.content;
                (backup.revision(), backup)
            }
        };
        if let Some(dir) = &self.dir {
            check_keys(&backup, dir)?;
            // The masters may already have been restored from this backup, which bumped their revision.
            backup.advance_to(newest_revision_in(dir).await?);
        }
        let state = backup.restore(self.bump_revision)?;
        let mut out = io::stdout();
        match &self.dir {
            Some(dir) if ClusterDir::new(dir)?.cluster().exists() => {
                restore_local_cluster(&state, dir).await?
            }
            Some(dir) => {
                writeln!(out, "{}", restore_standalone_master(&state, dir, &self.member.name).await?)?
            }
            None => self.member.restore(&state).await?,
        }
        Ok(writeln!(
            out,
            "restored {} keys of revision {revision}; the cluster starts at revision {}",
            backup.key_count(),
            state.revision()
        )?)
    }
}
