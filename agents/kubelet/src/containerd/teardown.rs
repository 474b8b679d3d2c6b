//! Reverts a worker's changes to its host, comparable to `kubeadm reset`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt;
use problem_detector::probe_pod::Role;

use crate::bridge_owner::{self, Owner};
use crate::cgroups::hierarchy::Hierarchy;
use crate::config::{Containerd, KubeletConfig, ManagedContainerd, PodNetwork};
use crate::containerd::process::{Process, STOP_TIMEOUT};
use crate::containerd::shared_dirs::remove_recorded_dirs;
use crate::containerd::{orphans, settings};
use crate::cri::{Cri, CriError};
use crate::error::{KubeletError, io_error};
use crate::mounts::{undo_make_shared, unmount_below};
use crate::remote_runtime::RemoteRuntime;
use crate::tree::{entries, if_present};
use crate::{cgroups, host_layout, log_links};

/// Stops all sandboxes and containerd, then removes mounts, cgroups and runtime state. Idempotent.
pub(crate) async fn teardown(config: &KubeletConfig) -> Result<(), KubeletError> {
    if let Containerd::Managed(managed) = &config.containerd {
        stop_everything(config, managed).await?;
        unmount(&[&config.root_dir, &managed.state_dir]);
        remove_state(managed)?;
        remove_logs(config);
    } else if let Containerd::Endpoint(socket) = &config.containerd {
        // The runtime is not ours to stop, but all of its sandboxes are, as for upstream's kubelet.
        if let Err(error) = async { remove_sandboxes(&RemoteRuntime::connect(socket).await?).await }.await {
            tracing::warn!(%error, "failed to remove sandboxes; killing their processes");
        }
        unmount(&[&config.root_dir.join("pods"), &config.root_dir.join("plugins")]);
        remove_logs(config);
    }
    if let Err(error) = undo_make_shared(&config.root_dir) {
        tracing::warn!(%error, "failed to unmount worker directory");
    }
    // This needs the CNI configuration, which the next step removes.
    remove_links(config).await;
    host_layout::release(config).await;
    remove_recorded_dirs();
    Ok(())
}

/// Kills what is left of the pods, after the kubelet and its containerd have stopped.
pub(crate) async fn kill_pods(config: &KubeletConfig) {
    if let Containerd::Managed(managed) = &config.containerd {
        kill_shims(&managed.socket());
    }
    cgroups::kill_pods(&Hierarchy::of(config), config).await;
}

async fn stop_everything(config: &KubeletConfig, managed: &ManagedContainerd) -> Result<(), KubeletError> {
    // If containerd was never configured, there is nothing to stop.
    if !settings::config_path(config).exists() {
        return Ok(());
    }
    settings::reuse(config, managed)?;
    let process = Process::new(config, managed);
    let mut child = process.adopt_or_start().await?;
    match process.wait_until_ready(&child).await {
        Ok(cri) => {
            if let Err(error) = drain(&cri, &process.pid_path).await {
                tracing::warn!(%error, "failed to remove sandboxes; killing their processes");
            }
        }
        Err(error) => tracing::warn!(%error, "containerd is unresponsive; killing its shims"),
    }
    child.terminate(STOP_TIMEOUT).await;
    kill_shims(&managed.socket());
    orphans::remove_dead_sockets().await;
    Ok(())
}

/// Removes all sandboxes, and waits until containerd has undone the setup of those that the worker was starting.
async fn drain(cri: &RemoteRuntime, pid_file: &Path) -> Result<(), CriError> {
    // The records that a killed containerd has left would never go away by themselves.
    if let Err(error) = orphans::remove_orphaned_containers(cri, pid_file).await {
        tracing::warn!(%error, "failed to remove orphaned containers");
    }
    let started = Instant::now();
    loop {
        // A removal fails while one of the sandbox's containers is starting, so it is tried again too.
        let removed = remove_sandboxes(cri).await;
        if matches!(orphans::has_sandboxes(cri).await, Ok(false)) {
            return removed;
        }
        if started.elapsed() > STOP_TIMEOUT {
            tracing::warn!("containerd still has sandboxes; their files may remain in /var/lib/cni");
            return removed;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn remove_sandboxes(cri: &RemoteRuntime) -> Result<(), CriError> {
    let removals = cri.sandboxes(&[]).await?.into_iter().map(|sandbox| async move {
        cri.stop_sandbox(&sandbox.id).await?;
        cri.remove_sandbox(&sandbox.id).await
    });
    let results: Vec<Result<(), CriError>> =
        futures::stream::iter(removals).buffer_unordered(8).collect().await;
    results.into_iter().collect()
}

/// Kills the remaining shims of the containerd at `socket`. Container processes are killed separately,
/// through their cgroups.
fn kill_shims(socket: &Path) {
    for shim in orphans::shims(socket) {
        shim.kill();
    }
}

/// Simulates a power failure: processes, mounts, cgroups and runtime state are lost. All files on disk remain, so the
/// caller must damage those that were not synced.
#[cfg(test)]
pub(crate) async fn simulate_power_failure(config: &KubeletConfig) -> Result<(), KubeletError> {
    if let Containerd::Managed(managed) = &config.containerd {
        let pid = fs::read_to_string(managed.state_dir.join("containerd.pid")).unwrap_or_default();
        if let Ok(pid) = pid.trim().parse() {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
        }
        kill_pods(config).await;
        unmount(&[&config.root_dir, &managed.state_dir]);
        remove_state(managed)?;
    }
    remove_links(config).await;
    Ok(())
}

/// Unmounts everything below `dirs`.
fn unmount(dirs: &[&Path]) {
    for dir in dirs {
        if let Err(error) = unmount_below(dir) {
            tracing::warn!(%error, "failed to unmount worker directory");
        }
    }
}

/// Removes the logs of this node's pods. The log directory may be shared with other nodes.
fn remove_logs(config: &KubeletConfig) {
    let local_uids: BTreeSet<_> =
        entries(config.root_dir.join("pods")).map(|entry| entry.file_name()).collect();
    for entry in entries(&config.pod_logs_dir) {
        let name = entry.file_name();
        let uid = name.to_str().and_then(|name| name.rsplit_once('_')).map(|(_, uid)| OsStr::new(uid));
        if uid.is_some_and(|uid| local_uids.contains(uid))
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::warn!(%error, path = ?entry.path(), "failed to remove pod logs");
        }
    }
    log_links::remove_dangling(config, &config.pod_logs_dir);
}

fn remove_state(managed: &ManagedContainerd) -> Result<(), KubeletError> {
    let removed = if_present(fs::remove_dir_all(&managed.state_dir));
    removed.map(drop).map_err(io_error(format!("remove {:?}", managed.state_dir)))
}

/// Removes the links and routes of the built-in pod network, even if the configuration has turned it off since.
async fn remove_links(config: &KubeletConfig) {
    // A connection that is still closing keeps a probe pod's namespace and link after its process has ended.
    let [server, client, doctor] = [Role::Server, Role::Client, Role::Doctor].map(Role::link);
    let mut names = vec![network::overlay::DEVICE, &server, &client, &doctor];
    match bridge_owner::find(config).await {
        Ok(Owner::BuiltIn) => names.push(bridge_owner::bridge_name(config)),
        Ok(_) if config.pod_network == PodNetwork::External => return,
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "not deleting the pods' bridge"),
    }
    let Ok(links) = network::Links::open(None) else { return };
    for link in names {
        if let Err(error) = links.delete(link).await {
            tracing::warn!(%error, link, "failed to delete link");
        }
    }
    for route in links
        .routes()
        .await
        .unwrap_or_default()
        .iter()
        .filter(|route| route.ours && route.destination.prefix() > 0)
    {
        let _ = links.delete_route(route.destination).await;
    }
}
