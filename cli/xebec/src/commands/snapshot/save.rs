//! `xebec snapshot save`: takes one-off or scheduled backups.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use cluster::backup::backup_file::BackupFile;
use cluster::backup::location::Location;
use cluster::backup::series::Series;
use cluster::backup::source;
use cluster::clients::store_gateway;
use registry::migration::Layout;
use store::backup::{self, State};

use crate::flags::backup_source::Source;
use crate::flags::store_endpoint::CredentialArgs;
use crate::output::format::OutputArgs;

/// Save and verify a backup of a cluster (running, or stopped on this host) or of a store.
#[derive(Args, Clone, Debug)]
pub(crate) struct Save {
    /// File or s3://BUCKET/KEY to write; with --every, the directory for the backups.
    file: Location,
    #[command(flatten)]
    source: Source,
    /// Back up the data directory of a stopped member instead of a cluster.
    #[arg(long, conflicts_with_all = ["dir", "kubeconfig", "context"])]
    data_dir: Option<PathBuf>,
    /// Back up a running `xebec store` through these client URLs. The first one that responds is used.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["dir", "data_dir", "kubeconfig", "context"])]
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
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// The native format, which supports point-in-time restore and carries the cluster's keys.
    Xebec,
    /// etcd's format, which `etcdutl snapshot restore` accepts.
    Etcd,
}

impl Save {
    pub(super) async fn run(&self) -> Result<()> {
        let Some(seconds) = self.every else {
            return self.write(&self.take().await?, &self.file).await;
        };
        ensure!(seconds > 0 && self.keep > 0, "--every and --keep must be at least 1");
        let series = Series { dir: self.file.clone(), cluster: String::new(), keep: self.keep };
        loop {
            let started = Instant::now();
            if let Err(error) = self.save_and_prune(&series).await {
                tracing::error!(
                    error = format!("{error:#}"),
                    "backup failed; will retry at the next interval"
                );
            }
            tokio::time::sleep(Duration::from_secs(seconds).saturating_sub(started.elapsed())).await;
        }
    }

    async fn save_and_prune(&self, series: &Series) -> Result<()> {
        let backup = self.take().await?;
        let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let extension = if self.format() == Format::Etcd { "db" } else { "snapshot" };
        let name = series.name(time, backup.content.revision(), extension);
        self.write(&backup, &series.dir.join(&name)).await?;
        series.prune(&name).await
    }

    async fn write(&self, backup: &BackupFile, file: &Location) -> Result<()> {
        let summary = backup.write(file).await?;
        self.output.print(&backup.to_value(file), &summary)
    }

    fn format(&self) -> Format {
        self.format.unwrap_or(if self.endpoints.is_empty() { Format::Xebec } else { Format::Etcd })
    }

    async fn take(&self) -> Result<BackupFile> {
        let native = self.format() == Format::Xebec;
        let mut backup = if !self.endpoints.is_empty() {
            BackupFile::parse(
                store_gateway::snapshot(&self.endpoints, &self.auth.credentials(), native).await?,
                true,
            )?
        } else if let Some(data_dir) = &self.data_dir {
            source::from_data_dir(data_dir).await?
        } else {
            self.source.take().await?
        };
        if !native && backup::Format::detect(&backup.bytes) == backup::Format::Native {
            backup =
                BackupFile::parse(State::parse(&backup.bytes)?.encode(backup::Format::Etcd).await?, true)?;
        }
        if backup.sealed_keys.is_empty() && Layout::detect(backup.content.key_values()) == Some(Layout::Xebec)
        {
            let fix = match native && self.endpoints.is_empty() {
                true => "run `xebec snapshot new-recovery-key` once",
                false => "use --kubeconfig and the xebec format",
            };
            tracing::warn!(
                "this backup lacks the cluster's keys, so it cannot be restored onto new hosts; {fix}"
            );
        }
        Ok(backup)
    }
}
