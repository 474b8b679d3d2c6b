//! The flags that select the cluster to back up or export.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::BackupFile;
use cluster::backup::cluster_keys::is_cluster_dir;
use cluster::backup::source::{api_of, from_cluster_dir};
use cluster::clients::backups;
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

    /// Takes and verifies a backup.
    pub(crate) async fn take(&self) -> Result<BackupFile> {
        match self.dir() {
            Some(dir) => from_cluster_dir(&dir).await,
            None => BackupFile::parse(backups::download(&self.api()?).await?, true),
        }
    }
}
