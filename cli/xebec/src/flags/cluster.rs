//! The flags that select the masters for an administrative command: a directory on this host, or a kubeconfig.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use cluster::bootstrap::local_cluster::{self, ClusterDir};
use cluster::clients::admin::Masters;
use ctl::KubeconfigArgs;

#[derive(Args, Clone, Debug)]
struct Flags {
    /// Directory of an `xebec up` cluster or of a master on this host. The default applies unless $KUBECONFIG is
    /// set.
    #[arg(long, default_value = local_cluster::DEFAULT_DIR, conflicts_with_all = ["kubeconfig", "context"])]
    dir: PathBuf,
    #[command(flatten)]
    kubeconfig: KubeconfigArgs,
}

/// Flags that select a cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterArgs {
    flags: Flags,
    is_dir_explicit: bool,
}

impl ClusterArgs {
    /// Returns the value of `--dir`, whether or not it selects the cluster.
    pub(crate) fn dir(&self) -> &Path {
        &self.flags.dir
    }

    /// Returns the directory that selects the cluster, or `None` if a kubeconfig does.
    pub(crate) fn local_dir(&self) -> Option<&Path> {
        let Flags { dir, kubeconfig } = &self.flags;
        if self.is_dir_explicit {
            return Some(dir);
        }
        // The directory also knows the masters while none of them runs.
        let is_own = |dir: &Path| {
            let own = ClusterDir::new(dir).ok().and_then(|dir| dir.admin_kubeconfig().canonicalize().ok());
            let files = kubeconfig.files().unwrap_or_default();
            kubeconfig.context.is_none() && matches!(&files[..], [file] if file.canonicalize().ok() == own)
        };
        Some(dir.as_path())
            .filter(|dir| Masters::load(dir).is_ok() && (!kubeconfig.is_explicit() || is_own(dir)))
    }

    /// Finds the masters.
    pub(crate) async fn masters(&self) -> Result<Masters> {
        if let Some(dir) = self.local_dir() {
            return Masters::load(dir);
        }
        let ctl::masters::Masters { api, urls } = ctl::masters::discover(&self.flags.kubeconfig).await?;
        Ok(Masters { cluster: api.server(), urls, pki: PathBuf::new(), remote: Some(api) })
    }
}

impl FromArgMatches for ClusterArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_dir_explicit = matches.value_source("dir") == Some(ValueSource::CommandLine);
        Ok(ClusterArgs { flags: Flags::from_arg_matches(matches)?, is_dir_explicit })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.flags.update_from_arg_matches(matches)
    }
}

impl Args for ClusterArgs {
    fn augment_args(command: Command) -> Command {
        Flags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args_for_update(command)
    }
}
