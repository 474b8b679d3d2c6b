//! `xebec envtest`: throwaway control planes for tests.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use cluster::process::current_thread_runtime;
use ctl::KubeconfigArgs;
use envtest::rollback::{MARK_PATH, ROLLBACK_PATH, Reached, Rollback};
use envtest::{AgentArgs, assets, etcd, kube_apiserver, standalone};
use http::{Request, StatusCode};
use serde_json::{Value, json};

/// Run a throwaway control plane for the tests of a controller.
#[derive(Subcommand, Debug)]
pub(crate) enum EnvtestCommand {
    /// Write a directory for KUBEBUILDER_ASSETS, with which an envtest suite runs on Xebec, and print its path.
    Assets {
        /// The directory. It is created if necessary.
        dir: PathBuf,
        #[command(flatten)]
        agents: AgentArgs,
    },
    Start(standalone::StartArgs),
    /// Mark the current revision of a throwaway control plane, and print it.
    Mark {
        #[command(flatten)]
        kubeconfig: KubeconfigArgs,
    },
    /// Return all objects of a throwaway control plane to a marked revision.
    Rollback {
        /// What `xebec envtest mark` printed [default: the revision that was marked or returned to last].
        revision: Option<u64>,
        /// Send the difference to watchers as events, instead of making them list again.
        #[arg(long)]
        keep_watches: bool,
        #[command(flatten)]
        kubeconfig: KubeconfigArgs,
    },
    #[command(hide = true)]
    KubeApiserver(Box<kube_apiserver::KubeApiServerArgs>),
    #[command(hide = true)]
    Etcd(etcd::EtcdArgs),
}

/// Runs `xebec envtest`.
pub(crate) fn run(command: &EnvtestCommand) -> Result<ExitCode> {
    let out = &mut std::io::stdout();
    match command {
        EnvtestCommand::Assets { dir, agents } => {
            writeln!(out, "{}", assets::write(dir, &quoted_binary()?, *agents)?.display())?
        }
        EnvtestCommand::Start(args) => return standalone::run(args, out),
        EnvtestCommand::Mark { kubeconfig } => {
            writeln!(out, "{}", post(kubeconfig, MARK_PATH, &json!({}))?.revision)?
        }
        EnvtestCommand::Rollback { revision, keep_watches, kubeconfig } => {
            let request = Rollback { revision: *revision, keep_watches: *keep_watches };
            post(kubeconfig, ROLLBACK_PATH, &json!(request))?;
        }
        EnvtestCommand::KubeApiserver(args) => kube_apiserver::run(args)?,
        EnvtestCommand::Etcd(args) => etcd::run(args)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the path of this binary as a word for the shell.
fn quoted_binary() -> Result<String> {
    let binary = std::env::current_exe()?;
    Ok(ctl::shell::quote(binary.to_str().context("the path of this binary is not UTF-8")?))
}

fn post(kubeconfig: &KubeconfigArgs, path: &str, body: &Value) -> Result<Reached> {
    current_thread_runtime()?.block_on(async {
        let api = kubeconfig.client()?;
        let reply = api.exchange(Request::post(path).body(body.to_string().into())?).await?;
        match reply.status {
            StatusCode::OK => Ok(serde_json::from_slice(&reply.body)?),
            StatusCode::NOT_FOUND => bail!(
                "{} is not a throwaway control plane; use the kubeconfig of `xebec envtest start`",
                api.server()
            ),
            _ => match reply.json()["message"].as_str() {
                Some(message) => bail!("{message}"),
                None => bail!("{} responded with {}", api.server(), reply.status),
            },
        }
    })
}
