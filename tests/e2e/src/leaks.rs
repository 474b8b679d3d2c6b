//! Leak detection: the host resources that workers allocate for pods must be released with those pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::host_state::mounts_below;
use crate::scenario::eventually;

/// Maximum time a worker may take to clean up after its pods are deleted.
const CLEAN_WAIT: Duration = Duration::from_secs(60);

/// A snapshot of the containers, shims, mounts, namespaces, links, addresses, cgroups and files of a
/// cluster's workers.
#[derive(Clone, Debug)]
pub struct PodResources {
    namespace: String,
    parts: BTreeMap<String, BTreeSet<String>>,
}

impl PodResources {
    /// Takes a snapshot. Pod logs are limited to `namespace`.
    pub fn of(cluster: &Cluster, namespace: &str) -> Result<PodResources> {
        let mut parts = BTreeMap::new();
        for worker in cluster.workers()? {
            let (own, run) = (cluster.worker_dir(&worker), cluster.run_dir(&worker)?);
            let mut add = |what: &str, found: BTreeSet<String>| {
                parts.insert(format!("{worker}: {what}"), found);
            };
            let socket = run.join("containerd.sock").display().to_string();
            add("containers", ctr(&socket, &["containers", "list", "--quiet"]));
            let snapshots = ctr(&socket, &["snapshots", "list"]);
            // Committed snapshots belong to images.
            add("snapshots", snapshots.into_iter().filter(|line| line.ends_with("Active")).collect());
            add("shims", shims(&socket));
            add("mounts", mounts_below(&[&own, &run]));
            add("links", links(&cluster.netns(&worker)?));
            add("cgroups", cgroups(&format!("xebec-{}-{worker}", cluster.id()?)));
            add("pods", entries(&own.join("pods")));
            add("addresses", entries(&own.join("cni/networks/xebec")));
            for dir in [
                run.join("runc/k8s.io"),
                run.join("state/io.containerd.runtime.v2.task/k8s.io"),
                run.join("state/io.containerd.grpc.v1.cri/containers"),
                run.join("state/io.containerd.grpc.v1.cri/sandboxes"),
                run.join("state/io.containerd.grpc.v1.cri/netns"),
                own.join("containerd/data/io.containerd.runtime.v2.task/k8s.io"),
                own.join("containerd/data/io.containerd.grpc.v1.cri/containers"),
                own.join("containerd/data/io.containerd.grpc.v1.cri/sandboxes"),
            ] {
                add(&dir.display().to_string(), entries(&dir));
            }
        }
        // The remaining directories are shared with other clusters on the host.
        let own_logs = format!("{namespace}_");
        let logs = entries(Path::new("/var/log/pods"));
        parts
            .insert("logs".to_owned(), logs.into_iter().filter(|name| name.starts_with(&own_logs)).collect());
        parts.insert("stale shim sockets".to_owned(), dead_sockets());
        parts.insert("CNI results".to_owned(), plugin_results(&cluster.id()?));
        Ok(PodResources { namespace: namespace.to_owned(), parts })
    }

    /// Waits until the workers hold no resource that is absent from this snapshot.
    pub fn assert_no_leaks(&self, cluster: &Cluster) -> Result<()> {
        eventually("the workers release all pod resources", CLEAN_WAIT, || {
            let now = PodResources::of(cluster, &self.namespace)?;
            let none = BTreeSet::new();
            let mut left = Vec::new();
            for (part, is) in &now.parts {
                let was = self.parts.get(part).unwrap_or(&none);
                left.extend(is.difference(was).map(|one| format!("{part}: {one}")));
            }
            ensure!(left.is_empty(), "left behind:\n{}", left.join("\n"));
            Ok(())
        })
    }
}

/// Runs `ctr` and returns its output lines; empty if containerd is unreachable.
pub fn ctr(socket: &str, args: &[&str]) -> BTreeSet<String> {
    let output = Command::new("ctr").args(["--address", socket, "--namespace", "k8s.io"]).args(args).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().map(|line| line.trim().to_owned()).collect()
}

fn entries(dir: &Path) -> BTreeSet<String> {
    let found = fs::read_dir(dir).into_iter().flatten().flatten();
    // The host-local IPAM plugin keeps its own state files.
    found
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| name != "lock" && !name.starts_with("last_reserved_ip"))
        .collect()
}

fn dead_sockets() -> BTreeSet<String> {
    let dir = Path::new("/run/containerd/s");
    let is_dead = |name: &String| {
        let rejected = UnixStream::connect(dir.join(name)).map_err(|error| error.kind());
        matches!(rejected, Err(ErrorKind::ConnectionRefused))
    };
    entries(dir).into_iter().filter(is_dead).collect()
}

/// Returns the cached CNI results of a cluster's pods, identified by the cluster ID in their netns path.
fn plugin_results(cluster_id: &str) -> BTreeSet<String> {
    let dir = Path::new("/var/lib/cni/results");
    let is_ours =
        |name: &String| fs::read_to_string(dir.join(name)).is_ok_and(|text| text.contains(cluster_id));
    entries(dir).into_iter().filter(is_ours).collect()
}

fn shims(socket: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for pid in entries(Path::new("/proc")) {
        let Ok(command_line) = fs::read_to_string(format!("/proc/{pid}/cmdline")) else { continue };
        let words: Vec<&str> = command_line.split('\0').collect();
        if words[0].ends_with("containerd-shim-runc-v2") && words.contains(&socket) {
            found.insert(words.join(" "));
        }
    }
    found
}

fn links(netns: &str) -> BTreeSet<String> {
    let output = Command::new("ip").args(["-n", netns, "-o", "link"]).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    // Lines look like `7: veth1234@if3: <…`. The bridge is permanent, so only veth devices count.
    let names = text.lines().filter_map(|line| line.split(['@', ':']).nth(1)).map(str::trim);
    names.filter(|name| name.starts_with("veth")).map(str::to_owned).collect()
}

/// Returns the pod and container cgroups below `root` in every hierarchy.
fn cgroups(root: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let top = Path::new("/sys/fs/cgroup");
    let mut dirs: Vec<PathBuf> = entries(top).iter().map(|name| top.join(name).join(root)).collect();
    dirs.push(top.join(root));
    while let Some(dir) = dirs.pop() {
        let below = fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in below.filter(|path| path.is_dir()) {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name != "besteffort" && name != "burstable" {
                found.insert(path.display().to_string());
            }
            dirs.push(path);
        }
    }
    found
}
