//! `xebec snapshot save`: takes one-off or scheduled backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use store::LogIndex;
use store::backup::{self, State};

use crate::bootstrap::local_cluster::{self, Cluster, ClusterDir, Master};
use crate::bootstrap::multi_host;
use crate::clients::admin::Admin;
use crate::clients::store_gateway;
use crate::commands::snapshot::backup_file::{BackupFile, backups_in};
use crate::flags::store_endpoint::CredentialArgs;

/// The time allowed for a running master to write a snapshot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(200);

/// Save and verify a backup of a local cluster (running or stopped) or of a running store.
#[derive(Args, Clone, Debug)]
pub(crate) struct Save {
    /// File to write; with --every, the directory for the backups.
    file: PathBuf,
    /// Cluster directory.
    #[arg(long, default_value = local_cluster::DEFAULT_DIR)]
    dir: PathBuf,
    /// Back up the data directory of a stopped member instead of a cluster.
    #[arg(long, conflicts_with = "dir")]
    data_dir: Option<PathBuf>,
    /// Back up a running `xebec store`, or masters started with --etcd, through these client URLs. The first one
    /// that responds is used.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["dir", "data_dir"])]
    endpoints: Vec<String>,
    #[command(flatten)]
    auth: CredentialArgs,
    /// File format [default: xebec, or etcd with --endpoints].
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Keep running and save a backup at this interval.
    #[arg(long, value_name = "SECONDS")]
    every: Option<u64>,
    /// Number of backups to keep with --every; older ones are deleted.
    #[arg(long, default_value_t = 24)]
    keep: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// The native format, which supports point-in-time restore.
    Xebec,
    /// etcd's format, which `etcdutl snapshot restore` accepts.
    Etcd,
}

impl Save {
    pub(super) async fn run(&self) -> Result<()> {
        let Some(seconds) = self.every else {
            return self.take().await?.write(&self.file);
        };
        ensure!(seconds > 0 && self.keep > 0, "--every and --keep must be at least 1");
        fs::create_dir_all(&self.file)?;
        loop {
            let started = Instant::now();
            if let Err(error) = self.save_and_prune().await {
                tracing::error!(
                    error = format!("{error:#}"),
                    "backup failed; will retry at the next interval"
                );
            }
            tokio::time::sleep(Duration::from_secs(seconds).saturating_sub(started.elapsed())).await;
        }
    }

    async fn save_and_prune(&self) -> Result<()> {
        let backup = self.take().await?;
        let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let extension = if self.format() == backup::Format::Etcd { "db" } else { "snapshot" };
        let newest = self.file.join(format!("{time:012}-{}.{extension}", backup.content.revision()));
        backup.write(&newest)?;
        let mut backups = backups_in(&self.file)?;
        // Never delete the new backup, even if the clock went backwards.
        backups.retain(|file| is_scheduled(file) && *file != newest);
        backups.truncate(backups.len().saturating_sub(self.keep - 1));
        for old in backups {
            fs::remove_file(&old).with_context(|| format!("failed to remove {}", old.display()))?;
        }
        Ok(())
    }

    fn format(&self) -> backup::Format {
        match self.format.unwrap_or(if self.endpoints.is_empty() { Format::Xebec } else { Format::Etcd }) {
            Format::Xebec => backup::Format::Native,
            Format::Etcd => backup::Format::Etcd,
        }
    }

    async fn take(&self) -> Result<BackupFile> {
        if !self.endpoints.is_empty() {
            let native = self.format() == backup::Format::Native;
            let bytes = store_gateway::snapshot(&self.endpoints, &self.auth.credentials(), native).await?;
            return BackupFile::verify(bytes);
        }
        let state = self.state().await?;
        let backup = BackupFile::verify(state.encode(self.format()).await?)?;
        ensure!(
            backup.content.revision() == state.revision(),
            "backup verification failed: revision mismatch"
        );
        Ok(backup)
    }

    /// Loads the state to back up from local data directories.
    async fn state(&self) -> Result<State> {
        if let Some(data_dir) = &self.data_dir {
            return Ok(State::from_data_dir(data_dir).await?);
        }
        let cluster_dir = ClusterDir::new(&self.dir)?;
        let standalone = multi_host::data_dir(cluster_dir.path());
        ensure!(
            cluster_dir.cluster().exists() || !standalone.exists(),
            "{} belongs to a standalone master; use --endpoints if it is running with --etcd, or --data-dir {} \
             if it is stopped",
            cluster_dir.path().display(),
            standalone.display()
        );
        let cluster = Cluster::read(&cluster_dir)?;
        let mut newest: Option<State> = None;
        let mut readable = 0;
        for master in &cluster.masters {
            let data_dir = cluster_dir.master(&master.name).join("data");
            match State::from_data_dir(&data_dir).await {
                Ok(state) => {
                    readable += 1;
                    if newest.as_ref().is_none_or(|newest| state.is_ahead_of(newest)) {
                        newest = Some(state);
                    }
                }
                Err(store::Error::DataDirInUse(_)) => {
                    return snapshot_running_master(&cluster_dir, &cluster, master, &data_dir).await;
                }
                Err(error) => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(master = master.name, error, "failed to read data directory");
                }
            }
        }
        newest.filter(|_| readable > cluster.masters.len() / 2).context(
            "the data of a majority of masters cannot be read, so acknowledged writes may be missing; use \
             --data-dir to back up a single master",
        )
    }
}

/// Triggers a snapshot on a running master and reads it from the master's data directory.
async fn snapshot_running_master(
    cluster_dir: &ClusterDir,
    cluster: &Cluster,
    master: &Master,
    data_dir: &Path,
) -> Result<State> {
    let index = LogIndex(Admin::for_cluster(cluster_dir, cluster)?.request_snapshot(master).await?);
    let deadline = Instant::now() + SAVE_TIMEOUT;
    loop {
        let state = State::from_latest_snapshot(data_dir, index);
        if let Some(state) =
            state.with_context(|| format!("failed to read a snapshot in {}", data_dir.display()))?
        {
            return Ok(state);
        }
        ensure!(
            Instant::now() < deadline,
            "{} did not write a snapshot within {SAVE_TIMEOUT:?}",
            master.name
        );
        tokio::time::sleep(POLL).await;
    }
}

/// Returns true if a file has the `TIME-REVISION` name that `--every` uses. Other files are never pruned.
fn is_scheduled(file: &Path) -> bool {
    let parts = file.file_stem().and_then(|stem| stem.to_str()?.split_once('-'));
    parts.is_some_and(|(time, revision)| {
        time.len() == 12
            && time.starts_with('0')
            && time.parse::<u64>().is_ok()
            && revision.parse::<u64>().is_ok()
    })
}
