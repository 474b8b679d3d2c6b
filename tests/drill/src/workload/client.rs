//! Runs the client's commands, so that a step means what the same command means in a terminal.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A Deployment's default progress deadline, so that `rollout status` can run to its end.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The client of one cluster.
pub(crate) struct Client {
    pub(crate) binary: PathBuf,
    pub(crate) kubeconfig: PathBuf,
}

impl Client {
    /// Returns a command whose process is killed when it is dropped.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let (own, passed_on) = args.split_at(args.iter().position(|arg| *arg == "--").unwrap_or(args.len()));
        let mut command = Command::new(&self.binary);
        command.args(own).arg("--kubeconfig").arg(&self.kubeconfig).args(passed_on);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }

    /// Returns the standard output of a command, or fails with its standard error.
    pub(super) async fn run(&self, args: &[&str], input: &str) -> Result<String> {
        let spawned = self.command(args).spawn();
        let mut child = spawned.with_context(|| format!("failed to start {}", self.binary.display()))?;
        let finished = async {
            if let Some(mut stdin) = child.stdin.take() {
                // A command that exits without reading says why.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(COMMAND_TIMEOUT, finished).await;
        let output = output.with_context(|| {
            format!("`xebec {}` ran for {COMMAND_TIMEOUT:?}", redact::text(&args.join(" ")))
        })??;
        ensure!(
            output.status.success(),
            "{} ({})",
            redact::text(String::from_utf8_lossy(&output.stderr).trim()),
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the object `TYPE/NAME`.
    pub(super) async fn get(&self, object: &str, namespace: Option<&str>) -> Result<Value> {
        let args = ["get", object, "--namespace", namespace.unwrap_or("default"), "--output", "json"];
        Ok(serde_json::from_str(&self.run(&args, "").await?)?)
    }
}
