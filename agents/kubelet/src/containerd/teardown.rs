//! Undoing everything a worker did to its machine.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Process, leftovers};
use crate::config::{Containerd, KubeletConfig, ManagedContainerd, PodNetwork};
use crate::cri::{Cri, CriError};
use crate::mounts::unmount_below;
use crate::pods::cgroups;
use crate::{KubeletError, io_error};

/// Folders that containerd, its shims and the CNI library make at fixed places, and the usual one of
/// pods' logs. Those that were not
/// there before the first worker of this machine are removed again by the last one.
const FOREIGN_FOLDERS: [&str; 7] = [
    "/run/containerd/s",
    "/run/containerd/fifo",
    "/run/containerd",
    "/var/lib/cni/results",
    "/var/lib/cni/cache",
    "/var/lib/cni",
    "/var/log/pods",
];
/// Which of them were not there. All workers of a machine share it.
const NOTE: &str = "/run/xebec/folders-not-there-before";

/// Stops all sandboxes and containerd, and removes mounts, cgroups and state. Repeating it is fine.
pub(crate) async fn teardown(config: &KubeletConfig) -> Result<(), KubeletError> {
    if let Containerd::Managed(managed) = &config.containerd {
        stop_everything(config, managed).await?;
        unmount(&[&config.root_dir, &managed.state_dir]);
        remove_state(managed)?;
        remove_logs(config);
        remove_missing_folders();
    }
    remove_cgroups(&config.cgroup_root);
    if let PodNetwork::Bridge { bridge, .. } = &config.pod_network {
        remove_links(bridge).await;
    }
    Ok(())
}

async fn stop_everything(config: &KubeletConfig, managed: &ManagedContainerd) -> Result<(), KubeletError> {
    // Without its data there is nothing to stop, and no reason to start it for that.
    if !super::settings::config_path(config).exists() {
        return Ok(());
    }
    let mut process = Process::adopt_or_start(config, managed)?;
    match process.answers().await {
        Ok(cri) => {
            if let Err(error) = remove_sandboxes(&cri).await {
                tracing::warn!(%error, "not every sandbox could be removed; its processes are killed");
            }
        }
        Err(error) => tracing::warn!(%error, "containerd does not answer; its shims are killed"),
    }
    process.terminate().await;
    kill_shims(&managed.socket());
    leftovers::remove_dead_sockets().await;
    Ok(())
}

async fn remove_sandboxes(cri: &Cri) -> Result<(), CriError> {
    let removals = cri.sandboxes(&[]).await?.into_iter().map(|sandbox| async move {
        cri.stop_sandbox(&sandbox.id).await?;
        cri.remove_sandbox(&sandbox.id).await
    });
    let results: Vec<Result<(), CriError>> =
        futures::stream::iter(removals).buffer_unordered(8).collect().await;
    results.into_iter().collect()
}

/// What containerd could not stop: shims of its socket, and with them (by process group) nothing else;
/// a container's processes are killed through its cgroup.
fn kill_shims(socket: &Path) {
    for shim in leftovers::shims(socket) {
        let _ = kill(shim.pid, Signal::SIGKILL);
    }
}

/// What a power cut does to a node, for tests: processes, mounts, cgroups and containerd's running state
/// are gone, what is on the disk stays.
#[cfg(test)]
pub(crate) async fn power_cut(config: &KubeletConfig) -> Result<(), KubeletError> {
    if let Containerd::Managed(managed) = &config.containerd {
        let pid = fs::read_to_string(managed.state_dir.join("containerd.pid")).unwrap_or_default();
        if let Ok(pid) = pid.trim().parse() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        kill_shims(&managed.socket());
        remove_cgroups(&config.cgroup_root);
        unmount(&[&config.root_dir, &managed.state_dir]);
        remove_state(managed)?;
    }
    if let PodNetwork::Bridge { bridge, .. } = &config.pod_network {
        remove_links(bridge).await;
    }
    Ok(())
}

/// Unmounts what is mounted below the folders.
fn unmount(folders: &[&Path]) {
    for folder in folders {
        if let Err(error) = unmount_below(folder) {
            tracing::warn!(%error, "a mount of the worker stays");
        }
    }
}

/// Removes the logs of this node's pods from a folder that other nodes' pods may have theirs in, too.
fn remove_logs(config: &KubeletConfig) {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let here: BTreeSet<_> =
        entries(&config.root_dir.join("pods")).map(|entry| entry.file_name()).collect();
    for entry in entries(&config.pod_logs_dir) {
        let name = entry.file_name();
        let uid = name.to_str().and_then(|name| name.rsplit_once('_')).map(|(_, uid)| OsStr::new(uid));
        if uid.is_some_and(|uid| here.contains(uid))
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::warn!(%error, path = ?entry.path(), "logs of a pod stay");
        }
    }
}

fn remove_state(managed: &ManagedContainerd) -> Result<(), KubeletError> {
    match fs::remove_dir_all(&managed.state_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error(format!("remove {:?}", managed.state_dir))(error))
        }
        _ => Ok(()),
    }
}

/// Removes the cgroups below `root`, killing what still runs in them.
fn remove_cgroups(root: &str) {
    if root.trim_matches('/').is_empty() {
        return;
    }
    for folder in cgroups::folders(root) {
        // A killed process may take seconds to end, as while it waits for a slow disk, and keeps its group until then.
        for _ in 0..200 {
            remove_cgroup(&folder);
            if !folder.exists() {
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn remove_cgroup(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    for line in fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default().lines() {
        if let Ok(pid) = line.parse() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
    let _ = fs::remove_dir(folder);
}

async fn remove_links(bridge: &str) {
    let Ok(links) = network::Links::open(None) else { return };
    if let Err(error) = links.delete(bridge).await {
        tracing::warn!(%error, "the pod bridge stays");
    }
    for route in links.routes().await.unwrap_or_default().iter().filter(|route| route.ours) {
        let _ = links.delete_route(route.destination).await;
    }
}

/// Remembers which of the foreign folders are not there, so that teardown may remove them.
pub(super) fn note_missing_folders() {
    let missing = FOREIGN_FOLDERS.iter().filter(|folder| !Path::new(folder).exists());
    let text: String = missing.map(|folder| format!("{folder}\n")).collect();
    if text.is_empty() {
        return;
    }
    // Without the note those folders stay: not worth failing for. Appending lets workers that start at
    // the same time share it.
    if let Some(parent) = Path::new(NOTE).parent() {
        let _ = fs::create_dir_all(parent);
    }
    if let Ok(mut note) = OpenOptions::new().create(true).append(true).open(NOTE) {
        let _ = note.write_all(text.as_bytes());
    }
}

/// Removes noted folders that nothing uses any more, and with the last of them the note.
fn remove_missing_folders() {
    let noted: BTreeSet<String> =
        fs::read_to_string(NOTE).unwrap_or_default().lines().map(str::to_owned).collect();
    for folder in FOREIGN_FOLDERS.iter().filter(|folder| noted.contains(**folder)) {
        let _ = fs::remove_dir(folder);
    }
    if !noted.iter().any(|folder| Path::new(folder).exists()) {
        let _ = fs::remove_file(NOTE);
    }
    if let Some(parent) = Path::new(NOTE).parent() {
        let _ = fs::remove_dir(parent);
    }
}
