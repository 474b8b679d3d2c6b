//! Starts and removes a cluster with `xebec up` and `xebec down`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::local_cluster::LocalCluster;
use crate::{Env, block_on};

/// The owner of a cluster directory. Dropping it stops the cluster and deletes its data.
pub struct Up {
    binary: PathBuf,
    dir: PathBuf,
    /// Variables for all further commands, and for the nodes that they start.
    pub env: Env,
    is_removed: bool,
    _parent: Option<TempDir>,
}

impl Up {
    /// Chooses a cluster directory inside a new temporary directory, whose name starts with `prefix`.
    pub fn temporary(binary: &Path, prefix: &str) -> Result<Up> {
        let parent = tempfile::Builder::new().prefix(prefix).tempdir()?;
        let mut up = Up::in_dir(binary, &parent.path().join("cluster"));
        up._parent = Some(parent);
        Ok(up)
    }

    /// Takes ownership of the cluster in `dir`, which need not exist yet.
    pub fn in_dir(binary: &Path, dir: &Path) -> Up {
        Up {
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            env: Env::new(),
            is_removed: false,
            _parent: None,
        }
    }

    /// Returns the binary under test.
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Returns the cluster directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the nodes of the cluster, once it has been started.
    pub fn layout(&self) -> Result<LocalCluster> {
        LocalCluster::open(&self.dir)
    }

    /// Builds a command of the binary under test with this cluster's `--dir`.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(&self.dir).envs(self.env.clone()).stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, such as `up --detach`.
    pub async fn run(&self, args: &[&str]) -> Result<()> {
        let output = tokio::process::Command::from(self.command(args)).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("failed to start {}", self.binary.display()))?;
        let text = [output.stdout, output.stderr].concat();
        ensure!(output.status.success(), "xebec {} failed: {}", args[0], String::from_utf8_lossy(&text));
        Ok(())
    }

    /// Removes the cluster now. Unlike a drop, this reports a failure.
    pub fn remove(&mut self) -> Result<()> {
        if self.is_removed || !self.dir.exists() {
            return Ok(());
        }
        self.is_removed = true;
        block_on(self.run(&["down", "--purge"]))
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // `Drop` cannot report an error; a later `xebec down` cleans up any leftovers.
        let _ = self.remove();
    }
}
