//! A server's part of an upgrade: it tries the installed binary, and restarts into it on request.

use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use component_base::env;
use tokio::sync::{Mutex, watch};

use crate::upgrade::protocol::{Action, Build, FEATURE_LEVEL, Installed, State};
use crate::{files, process};

/// The hidden flag with which a server only checks its other flags and calls [`print_build`].
const TRIAL_FLAG: &str = "--print-build";
/// The time for a trial, which may have to read the binary from a slow disk.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints the build of this process, for the server that has started it on trial.
pub fn print_build() -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&Build::current())?)?)
}

/// The binary of this server on its host.
#[derive(Debug)]
pub struct Installation {
    path: PathBuf,
    at_start: State,
    /// The file in which a master keeps its feature level.
    level_file: Option<PathBuf>,
    /// Lets one request run at a time, because each may start a process.
    turn: Mutex<()>,
    must_restart: watch::Sender<bool>,
}

impl Installation {
    /// Describes this process as a worker.
    pub fn of_worker(is_colocated: bool) -> Installation {
        let at_start = State {
            running: Build::current(),
            started: env::now(),
            installed: Installed::Running,
            feature_level: None,
            is_colocated,
        };
        Installation {
            path: process::installed_executable(),
            at_start,
            level_file: None,
            turn: Mutex::default(),
            must_restart: watch::Sender::new(false),
        }
    }

    /// Describes this process as the master in `dir`. A master records its feature level at its first start, so that a
    /// later release keeps to that level until the upgrade is finalized.
    pub fn of_master(dir: &Path) -> Result<Installation> {
        let file = dir.join("feature-level");
        let level: u32 = match file.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // A master must start on a full disk.
                if let Err(error) = files::write_json(&file, &FEATURE_LEVEL) {
                    tracing::warn!(error = format!("{error:#}"), "failed to record the feature level");
                }
                FEATURE_LEVEL
            }
            _ => files::read_json(&file).context("copy this file from another master")?,
        };
        let mut installation = Installation::of_worker(false);
        // After a rollback, the store decides whether its data is too new for this build.
        installation.at_start.feature_level = Some(level.min(FEATURE_LEVEL));
        installation.level_file = Some(file);
        Ok(installation)
    }

    /// Returns the highest feature level that a master may use.
    pub fn feature_level(&self) -> Option<u32> {
        self.at_start.feature_level
    }

    /// Performs `action` if it applies, and returns the state from which the caller can tell whether it did.
    pub async fn perform(&self, action: &Action) -> Result<State> {
        let _turn = self.turn.lock().await;
        let installed = self.try_installed().await;
        let installed = installed
            .unwrap_or_else(|error| Installed::Unusable(format!("{}: {error:#}", self.path.display())));
        let state = State { installed, ..self.at_start.clone() };
        let level = match (action, &state.installed) {
            // The rollback of an interrupted `--finalize` must undo it, or the next upgrade would continue it unasked.
            (Action::RestartInto(wanted), Installed::Other(build))
                if wanted == build && !state.is_colocated =>
            {
                state.feature_level.map(|level| level.min(build.feature_level))
            }
            (Action::RaiseFeatureLevel, Installed::Running) if state.has_unused_features() => {
                Some(FEATURE_LEVEL)
            }
            _ => return Ok(state),
        };
        if level != state.feature_level
            && let (Some(file), Some(level)) = (self.level_file.clone(), level)
        {
            tokio::task::spawn_blocking(move || files::write_json(&file, &level)).await??;
        }
        tracing::warn!(?action, "restarting at an administrator's request");
        self.must_restart.send_replace(true);
        Ok(state)
    }

    /// Completes once the server must shut down and then call [`Installation::exec`].
    pub async fn restart_requested(&self) {
        // The sender is part of `self`, so this cannot fail.
        let _ = self.must_restart.subscribe().wait_for(|must_restart| *must_restart).await;
    }

    /// Replaces this process by the installed binary. The PID stays the same, so this works under any supervisor and
    /// without one. If the binary has become unusable since its trial, the running one starts again instead. Returns
    /// only if that fails too.
    pub fn exec(&self) -> anyhow::Error {
        let error = self.command().exec();
        tracing::error!(%error, path = ?self.path, "failed to execute the installed binary; keeping the running one");
        process::reexec()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.args(std::env::args_os().skip(1));
        command
    }

    async fn try_installed(&self) -> Result<Installed> {
        let installed = tokio::fs::metadata(&self.path).await?;
        let running = tokio::fs::metadata("/proc/self/exe").await?;
        if (installed.dev(), installed.ino()) == (running.dev(), running.ino()) {
            return Ok(Installed::Running);
        }
        let mut trial = tokio::process::Command::from(self.command());
        // Without log lines, the first line of its errors is the reason.
        trial.env("XEBEC_LOG", "off");
        let trial = trial.arg(TRIAL_FLAG).stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(TRIAL_TIMEOUT, trial).await.ok().context("it hangs")??;
        let errors = String::from_utf8_lossy(&output.stderr);
        let reason = errors.lines().next().unwrap_or("no message");
        ensure!(!reason.contains(TRIAL_FLAG), "it predates `xebec upgrade`, so restart this server by hand");
        ensure!(output.status.success(), "it ends with {}: {reason:.500}", output.status);
        Ok(Installed::Other(serde_json::from_slice(&output.stdout).context("it is not Xebec")?))
    }
}

#[cfg(test)]
mod tests;
