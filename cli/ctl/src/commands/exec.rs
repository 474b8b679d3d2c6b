//! `xebec exec`: runs a command in a container.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::Value;

use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::parse_duration;
use crate::remote_command::{Process, StreamArgs};
use crate::selection::{container, pods_of};
use crate::session::Session;

/// Run a command in a container, and exit with its exit code.
#[derive(Args, Clone, Debug)]
pub struct Exec {
    /// POD, or TYPE/NAME for one of a workload's pods.
    pod: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
    /// Container name [default: the pod's default container].
    #[arg(short, long)]
    container: Option<String>,
    /// Time to wait for a workload's first pod.
    #[arg(long, value_parser = parse_duration, default_value = "1m")]
    pod_running_timeout: Duration,
    #[command(flatten)]
    streams: StreamArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Exec {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let session = Session::open(&self.connection).await?;
        let (pod, container) = self.target(&session).await?;
        Process { pod: &pod, container: &container, command: Some(&self.command) }
            .interact(&session, &self.streams)
            .await
    }

    /// Returns the pod and the name of the container in which the command would run.
    pub async fn find_container(&self) -> Result<(Value, String)> {
        self.target(&Session::open(&self.connection).await?).await
    }

    async fn target(&self, session: &Session) -> Result<(Value, String)> {
        let pod = pods_of(session, &self.pod, self.pod_running_timeout).await?.swap_remove(0);
        let name = container(&pod, self.container.as_deref(), self.streams.quiet)?.to_owned();
        Ok((pod, name))
    }
}
