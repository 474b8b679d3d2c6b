//! The `--kubeconfig`, `--context` and `--dir` flags of commands that call the API server.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;

use crate::bootstrap::local_cluster::{self, ClusterDir};
use crate::clients::api_server::{ApiClient, load_kubeconfig};
use crate::files;

/// Flags that select the API server and the credentials.
#[derive(Args, Clone, Debug)]
pub(crate) struct KubeconfigArgs {
    /// Path to the kubeconfig [default: $KUBECONFIG, then the admin kubeconfig in --dir, then
    /// ~/.kube/config].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use.
    #[arg(long)]
    context: Option<String>,
    /// Cluster directory created by `xebec up`.
    #[arg(long, default_value = local_cluster::DEFAULT_DIR)]
    dir: PathBuf,
}

impl KubeconfigArgs {
    /// Selects a kubeconfig as the flags of the same names would.
    pub(crate) fn new(kubeconfig: Option<PathBuf>, context: Option<String>) -> KubeconfigArgs {
        KubeconfigArgs { kubeconfig, context, dir: local_cluster::DEFAULT_DIR.into() }
    }

    fn file(&self) -> Result<PathBuf> {
        if let Some(file) = &self.kubeconfig {
            return Ok(file.clone());
        }
        let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let mut candidates: Vec<PathBuf> = std::env::split_paths(&listed).collect();
        candidates.push(ClusterDir::new(&self.dir)?.admin_kubeconfig());
        candidates.extend(std::env::home_dir().map(|home| home.join(".kube/config")));
        let found = candidates.iter().find(|file| !file.as_os_str().is_empty() && file.exists());
        found
            .cloned()
            .context("no kubeconfig found; specify one with --kubeconfig, or a cluster directory with --dir")
    }

    /// Creates a client from the selected kubeconfig and context.
    pub(crate) fn client(&self) -> Result<ApiClient> {
        let file = self.file()?;
        let text = files::read_to_string(&file)?;
        let base_dir = file.parent().unwrap_or(Path::new("."));
        load_kubeconfig(&text, base_dir, self.context.as_deref())
            .with_context(|| format!("invalid kubeconfig {}", file.display()))
    }
}
