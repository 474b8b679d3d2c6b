//! Finding and merging kubeconfig files. The upstream counterparts are client-go's `tools/clientcmd` and
//! `genericclioptions.ConfigFlags`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use client::kube::Config;
use client::kube::config::Kubeconfig;

use crate::api::Api;
use crate::point_in_time::parse_duration;

const ADMIN_KUBECONFIG: &str = "admin.kubeconfig";
/// The default directories of `xebec up` and `xebec master`.
const CLUSTER_DIRS: [&str; 2] = [".xebec", "/var/lib/xebec"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags that select the API server and the credentials.
#[derive(Args, Clone, Debug, Default)]
pub struct KubeconfigArgs {
    /// Path to the kubeconfig [default: $KUBECONFIG, then that of a cluster in .xebec, then ~/.kube/config,
    /// then that of a master on this host].
    #[arg(long, global = true, help_heading = "Connection")]
    pub kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use.
    #[arg(long, global = true, help_heading = "Connection")]
    pub context: Option<String>,
}

/// The connection flags of the verbs.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ConnectionArgs {
    /// Namespace of the request [default: that of the kubeconfig context].
    #[arg(short, long, global = true, help_heading = "Connection")]
    pub(crate) namespace: Option<String>,
    #[command(flatten)]
    kubeconfig: KubeconfigArgs,
    /// Use the admin kubeconfig in this directory of `xebec up` or of a master.
    #[arg(long, global = true, help_heading = "Connection")]
    dir: Option<PathBuf>,
    /// URL of the API server, instead of the context's.
    #[arg(short, long, global = true, help_heading = "Connection")]
    server: Option<http::Uri>,
    /// Bearer token, instead of the context's credentials.
    #[arg(long, global = true, help_heading = "Connection")]
    token: Option<String>,
    /// User to impersonate.
    #[arg(long = "as", value_name = "USER", global = true, help_heading = "Connection")]
    as_user: Option<String>,
    /// Group to impersonate; may be repeated.
    #[arg(long, value_name = "GROUP", global = true, requires = "as_user", help_heading = "Connection")]
    as_group: Vec<String>,
    /// Time to wait for each response, such as 5s; 0 means no limit.
    #[arg(long, global = true, value_parser = parse_duration, help_heading = "Connection")]
    request_timeout: Option<Duration>,
}

impl KubeconfigArgs {
    /// Selects a kubeconfig as the flags of the same names would.
    pub fn new(kubeconfig: Option<PathBuf>, context: Option<String>) -> KubeconfigArgs {
        KubeconfigArgs { kubeconfig, context }
    }

    /// Creates a client. No request is sent.
    pub fn client(&self) -> Result<Api> {
        Ok(Api::new(self.config(self.load()?)?, None))
    }

    /// Returns whether a flag or `$KUBECONFIG` selects the cluster.
    pub fn is_explicit(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some() || !listed_files().is_empty()
    }

    /// Returns the files to merge, in order of precedence.
    pub fn files(&self) -> Result<Vec<PathBuf>> {
        if let Some(file) = &self.kubeconfig {
            return Ok(vec![file.clone()]);
        }
        let listed = listed_files();
        if !listed.is_empty() {
            // Falling back to another file would send the request to another cluster.
            let existing: Vec<PathBuf> = listed.into_iter().filter(|file| file.exists()).collect();
            ensure!(!existing.is_empty(), "none of the files in $KUBECONFIG exists");
            return Ok(existing);
        }
        let [local, master] = CLUSTER_DIRS.map(|dir| Some(Path::new(dir).join(ADMIN_KUBECONFIG)));
        let home = std::env::home_dir().map(|home| home.join(".kube/config"));
        let configured = std::env::var_os("XEBEC_DIR").map(|dir| Path::new(&dir).join(ADMIN_KUBECONFIG));
        let file = [configured, local, home, master].into_iter().flatten().find(|file| file.exists());
        Ok(vec![file.context("no kubeconfig found; set KUBECONFIG, or specify one with --kubeconfig")?])
    }

    pub(crate) fn load(&self) -> Result<Kubeconfig> {
        self.files()?.iter().try_fold(Kubeconfig::default(), |merged, file| {
            let next = Kubeconfig::read_from(file).and_then(|next| merged.merge(next));
            next.map_err(|error| anyhow::anyhow!("invalid kubeconfig {}: {error}", file.display()))
        })
    }

    /// Returns the client configuration of the selected context.
    pub(crate) fn config(&self, mut file: Kubeconfig) -> Result<Config> {
        let name = self.context.clone().or(file.current_context.clone()).filter(|name| !name.is_empty());
        let name = name.context("current-context is not set; select one with `xebec config use-context`")?;
        ensure!(file.contexts.iter().any(|context| context.name == name), "context {name:?} does not exist");
        file.current_context = Some(name);
        let mut config = kubeconfig::current_context(file).map_err(|error| anyhow::anyhow!("{error}"))?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        Ok(config)
    }
}

fn listed_files() -> Vec<PathBuf> {
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    std::env::split_paths(&listed).filter(|file| !file.as_os_str().is_empty()).collect()
}

impl ConnectionArgs {
    /// Returns the kubeconfig flags, with `--dir` resolved to a file.
    pub(crate) fn kubeconfig(&self) -> KubeconfigArgs {
        let in_dir = self.dir.as_ref().map(|dir| dir.join(ADMIN_KUBECONFIG));
        KubeconfigArgs {
            kubeconfig: self.kubeconfig.kubeconfig.clone().or(in_dir),
            ..self.kubeconfig.clone()
        }
    }

    /// Creates a client. No request is sent.
    pub(crate) fn api(&self) -> Result<Api> {
        let flags = self.kubeconfig();
        let mut config = flags.config(flags.load()?)?;
        if let Some(server) = &self.server {
            ensure!(server.scheme().is_some(), "--server must be a URL, such as https://{server}");
            config.cluster_url = server.clone();
        }
        if let Some(token) = &self.token {
            config.auth_info = Default::default();
            config.auth_info.token = Some(token.clone().into());
        }
        if self.as_user.is_some() {
            config.auth_info.impersonate.clone_from(&self.as_user);
            config.auth_info.impersonate_groups = Some(self.as_group.clone());
        }
        Ok(Api::new(config, self.request_timeout.filter(|timeout| !timeout.is_zero())))
    }
}
