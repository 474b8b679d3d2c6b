//! The flags that select the cluster to back up or export, and the keys with which a backup is verified.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::{BackupFile, ReadOptions};
use cluster::backup::cluster_keys::{is_cluster_dir, pki_of};
use cluster::backup::source::{api_of, from_cluster_dir};
use cluster::clients::backups;
use cluster::flags::backup::RecoveryKeyArgs;
use ctl::{Api, KubeconfigArgs};

use crate::settings::default_dir;

/// The flags that select a cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct Source {
    /// Directory of a local cluster or of a master on this host [default: that of a cluster on this host, unless
    /// $KUBECONFIG is set].
    #[arg(long, conflicts_with_all = ["kubeconfig", "context"])]
    dir: Option<PathBuf>,
    /// Kubeconfig of a running cluster [default: $KUBECONFIG, then ~/.kube/config].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use.
    #[arg(long)]
    context: Option<String>,
}

impl Source {
    /// Returns the cluster's directory, unless a kubeconfig selects the cluster.
    pub(crate) fn dir(&self) -> Option<PathBuf> {
        let has_variable = std::env::var_os("KUBECONFIG").is_some_and(|files| !files.is_empty());
        let is_remote = self.kubeconfig.is_some() || self.context.is_some() || has_variable;
        self.dir.clone().or_else(|| Some(default_dir()).filter(|dir| !is_remote && is_cluster_dir(dir)))
    }

    pub(crate) fn api(&self) -> Result<Api> {
        match self.dir() {
            Some(dir) => api_of(&dir, None),
            None => KubeconfigArgs::new(self.kubeconfig.clone(), self.context.clone()).client(),
        }
    }

    /// Takes and verifies a backup. `options` opens one that is downloaded through a kubeconfig.
    pub(crate) async fn take(&self, options: &ReadOptions) -> Result<BackupFile> {
        match self.dir() {
            Some(dir) => from_cluster_dir(&dir).await,
            None => BackupFile::parse(backups::download(&self.api()?).await?, options),
        }
    }
}

/// The flags that supply a key with which to verify backups.
#[derive(Args, Clone, Debug)]
pub(crate) struct VerifyArgs {
    /// Directory of a local cluster or of a master on this host, whose keys open the cluster's backups [default:
    /// .xebec if it has a cluster, otherwise /var/lib/xebec].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    key: RecoveryKeyArgs,
}

impl VerifyArgs {
    pub(crate) fn dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(default_dir)
    }

    pub(crate) fn options(&self) -> Result<ReadOptions> {
        Ok(ReadOptions {
            recovery_key: self.key.load()?,
            pki: Some(pki_of(&self.dir())?),
            skip_hash_check: true,
        })
    }
}
