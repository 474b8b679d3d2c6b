//! Runs the firewalls' own programs.

use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// `firewall-cmd` waits while its daemon reloads, which takes seconds on a small host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A program that did not succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProgramError {
    #[error("{0} is not installed")]
    Missing(String),
    #[error("`{command}` failed: {reason}")]
    Failed { command: String, reason: String },
}

/// Runs `program` with `input`, and returns what it printed.
pub(super) async fn run(program: &str, args: &[&str], input: &str) -> Result<String, ProgramError> {
    let reason = match tokio::time::timeout(TIMEOUT, output(program, args, input)).await {
        Ok(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ProgramError::Missing(program.to_owned()));
        }
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    Err(ProgramError::Failed { command: format!("{program} {}", args.join(" ")), reason })
}

async fn output(program: &str, args: &[&str], input: &str) -> io::Result<Output> {
    let mut command = Command::new(program);
    command.args(args).env("LC_ALL", "C").kill_on_drop(true);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    child.wait_with_output().await
}
