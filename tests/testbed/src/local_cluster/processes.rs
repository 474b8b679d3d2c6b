//! The processes of a local cluster's nodes and pods, as `/proc` shows them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::LocalCluster;
use crate::process;

/// Returns a file of a process, or nothing if that has exited.
fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

impl LocalCluster {
    /// Keeps the supervisor from starting a node again until the result is dropped, or this process dies.
    pub fn hold(&self, node: usize) -> Result<File> {
        let path = self.node_dir(node).join("hold");
        let file = File::create(&path).with_context(|| format!("failed to create {}", path.display()))?;
        file.lock_shared()?;
        Ok(file)
    }

    /// Returns the worker and the UID of the pod that a process belongs to.
    fn pod_of(&self, pid: Pid) -> Option<(String, String)> {
        let root = format!("/xebec-{}-", self.id);
        read(pid, "cgroup").lines().find_map(|line| {
            let (worker, below) = line.split_once(&root)?.1.split_once('/')?;
            let uid = below.split('/').find_map(|part| part.strip_prefix("pod"))?;
            Some((worker.to_owned(), uid.to_owned()))
        })
    }

    /// Returns the UIDs of the pods that have a live process besides their sandbox.
    pub fn running_pods(&self) -> Vec<String> {
        let mut commands: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pid in process::all() {
            let Some((_, uid)) = self.pod_of(pid) else { continue };
            let command = read(pid, "cmdline");
            // A zombie has no command line, and `runc init` has yet to become the container.
            if !command.is_empty() && !command.ends_with("runc\0init\0") {
                commands.entry(uid).or_default().push(command);
            }
        }
        commands.retain(|_, commands| *commands != ["/pause\0"]);
        commands.into_keys().collect()
    }

    /// Kills what would die with a node's host: its pods, and everything in its network namespace.
    pub fn kill_host(&self, node: usize) -> Result<()> {
        let namespace = self.namespace(node)?.context("the node shares this host's network")?;
        let inode = fs::metadata(namespace.path())?.ino();
        for pid in process::all() {
            let is_inside =
                fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|found| found.ino() == inode);
            if is_inside || self.pod_of(pid).is_some_and(|(worker, _)| worker == self.nodes[node].name) {
                // It may have died with its parent.
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
        Ok(())
    }
}
