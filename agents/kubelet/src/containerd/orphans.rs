//! Cleans up resources that a killed containerd leaks and that its successor does not reclaim: shims,
//! container records, network namespaces, pod addresses, task bundles, sockets and leases.
//!
//! The modification time of `pid_file` marks the start of the current containerd. `state` is containerd's
//! state directory, which does not survive a reboot.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use containerd_client::services::v1::containers_client::ContainersClient;
use containerd_client::services::v1::leases_client::LeasesClient;
use containerd_client::services::v1::sandbox::StoreListRequest;
use containerd_client::services::v1::sandbox::store_client::StoreClient;
use containerd_client::services::v1::snapshots::RemoveSnapshotRequest;
use containerd_client::services::v1::snapshots::snapshots_client::SnapshotsClient;
use containerd_client::services::v1::{
    Container, DeleteContainerRequest, DeleteRequest, ListContainersRequest, ListRequest,
};
use k8s_cri::v1::ContainerState;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest, Sha256};
use tokio::net::UnixStream;

use crate::cri::{Cri, CriError};
use crate::remote_runtime::{NAMESPACE, RemoteRuntime, ignore_not_found, namespaced};
use crate::tree::{entries, paths_in};

/// Directory of shim sockets, shared by all containerd instances on the host.
const SHIM_SOCKETS: &str = "/run/containerd/s";
/// The time for which a socket must refuse connections. A new one does so too, between bind and listen.
const REFUSED_MIN: Duration = Duration::from_secs(1);
const SOCKET_WAIT: Duration = Duration::from_secs(1);
/// Size limit for a response that lists all containers of a node with their OCI specs.
const LIST_BYTES_MAX: usize = 64 << 20;

/// A containerd shim process.
pub(super) struct Shim {
    pid: Pid,
    /// Container ID.
    id: String,
    /// The socket on which it listens, named as by containerd's `shim.SocketAddress`.
    socket: PathBuf,
}

impl Shim {
    /// Kills the shim and removes its socket, which accepts connections until the process is gone.
    pub(super) fn kill(&self) {
        // Both fail only if the shim has just exited by itself.
        let _ = kill(self.pid, Signal::SIGKILL);
        let _ = fs::remove_file(&self.socket);
    }
}

/// Lists the shims of the containerd that listens on `socket`.
pub(super) fn shims(socket: &Path) -> Vec<Shim> {
    let namespace = socket.join(NAMESPACE);
    let socket = socket.as_os_str().as_encoded_bytes();
    let mut found = Vec::new();
    for entry in entries("/proc") {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let Ok(command_line) = fs::read(entry.path().join("cmdline")) else { continue };
        let args: Vec<&[u8]> = command_line.split(|byte| *byte == 0).collect();
        if !args[0].ends_with(b"containerd-shim-runc-v2") || !args.contains(&socket) {
            continue;
        }
        let id = args.iter().skip_while(|arg| **arg != b"-id").nth(1);
        let id = String::from_utf8_lossy(id.copied().unwrap_or_default()).into_owned();
        let name = hex::encode(Sha256::digest(namespace.join(&id).as_os_str().as_encoded_bytes()));
        found.push(Shim { pid: Pid::from_raw(pid), id, socket: Path::new(SHIM_SOCKETS).join(name) });
    }
    found
}

/// Returns a process's start time in clock ticks since boot, or `None` if it has exited.
fn start_time(pid: Pid) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name may contain any character, so parse from its closing parenthesis.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

async fn sandbox_ids(cri: &RemoteRuntime) -> Result<BTreeSet<String>, CriError> {
    Ok(cri.sandboxes(&[]).await?.into_iter().map(|sandbox| sandbox.id).collect())
}

/// Kills shims that the current containerd process has not recovered.
///
/// They belong to sandboxes that the CRI plugin does not know, because its predecessor was killed while
/// creating or removing them. containerd cleans up after a dead shim, which also kills the shim's processes.
pub(super) async fn kill_orphaned_shims(
    cri: &RemoteRuntime,
    containerd: Pid,
    socket: &Path,
    state: &Path,
) -> Result<(), CriError> {
    // A bundle is always created before its shim starts.
    let bundles = state.join("io.containerd.runtime.v2.task").join(NAMESPACE);
    let (Ok(true), Some(present)) = (bundles.try_exists(), start_time(containerd)) else { return Ok(()) };
    // List shims first, so that a sandbox created in between is not mistaken for an orphan.
    let shims = shims(socket);
    let mut known = sandbox_ids(cri).await?;
    // A container has a shim of its own if that of its sandbox did not respond in time.
    let containers = cri.containers(&[]).await?.into_iter();
    known.extend(containers.filter(|it| it.state() == ContainerState::ContainerRunning).map(|it| it.id));
    for shim in shims {
        let earlier = start_time(shim.pid).is_some_and(|start_time| start_time < present);
        if !bundles.join(&shim.id).exists() || (earlier && !known.contains(&shim.id)) {
            tracing::info!(pid = %shim.pid, id = shim.id, "killing orphaned shim");
            shim.kill();
        }
    }
    Ok(())
}

/// Removes the records and snapshots of containers that a previous containerd created and that the CRI plugin
/// does not know.
pub(super) async fn remove_orphaned_containers(cri: &RemoteRuntime, pid_file: &Path) -> Result<(), CriError> {
    let mut containers = ContainersClient::new(cri.channel()).max_decoding_message_size(LIST_BYTES_MAX);
    let listed = containers.list(namespaced(ListContainersRequest::default())).await?.into_inner().containers;
    let mut known = sandbox_ids(cri).await?;
    known.extend(cri.containers(&[]).await?.into_iter().map(|container| container.id));
    for container in listed {
        let Container { id, snapshotter, snapshot_key, created_at, .. } = container;
        if known.contains(&id) || !is_before(created_at, pid_file) {
            continue;
        }
        tracing::info!(id, "removing orphaned container");
        ignore_not_found(containers.delete(namespaced(DeleteContainerRequest { id })).await)?;
        let snapshot = RemoveSnapshotRequest { snapshotter, key: snapshot_key };
        ignore_not_found(SnapshotsClient::new(cri.channel()).remove(namespaced(snapshot)).await)?;
    }
    Ok(())
}

/// Lists containerd's records of sandboxes. Unlike the CRI, it includes those that are still being set up.
async fn sandbox_records(cri: &RemoteRuntime) -> Result<Vec<Container>, CriError> {
    let mut containers = ContainersClient::new(cri.channel()).max_decoding_message_size(LIST_BYTES_MAX);
    let filters = vec!["labels.\"io.cri-containerd.kind\"==sandbox".to_owned()];
    Ok(containers.list(namespaced(ListContainersRequest { filters })).await?.into_inner().containers)
}

/// Returns whether containerd has a sandbox, or is setting one up.
pub(super) async fn has_sandboxes(cri: &RemoteRuntime) -> Result<bool, CriError> {
    // containerd 2 creates the container record only after the network, but lists the sandbox in this store before that.
    let mut store = StoreClient::new(cri.channel()).max_decoding_message_size(LIST_BYTES_MAX);
    let is_stored = match store.list(namespaced(StoreListRequest::default())).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => false,
        listed => !listed?.into_inner().list.is_empty(),
    };
    Ok(is_stored || !sandbox_records(cri).await?.is_empty())
}

/// Removes network namespaces that a previous containerd created and that no sandbox references. containerd
/// records a sandbox's namespace only after creating it, so a kill in between leaks it.
pub(super) async fn remove_orphaned_netns(
    cri: &RemoteRuntime,
    dirs: &[PathBuf],
    pid_file: &Path,
) -> Result<(), CriError> {
    let specs = sandbox_records(cri).await?.into_iter().filter_map(|sandbox| sandbox.spec);
    let specs: Vec<String> = specs.map(|spec| String::from_utf8_lossy(&spec.value).into_owned()).collect();
    // List sandboxes first, so that the namespace of one deleted in between is not mistaken for an orphan.
    for entry in dirs.iter().flat_map(entries) {
        let (path, name) = (entry.path(), entry.file_name());
        if !name.as_encoded_bytes().starts_with(b"cni-") {
            continue;
        }
        // Namespace names are random, so a substring match is unambiguous.
        let is_known = specs.iter().any(|spec| spec.contains(&*name.to_string_lossy()));
        if is_known || !is_before(modified(&path), pid_file) || has_processes(&path) {
            continue;
        }
        tracing::info!(?path, "removing orphaned network namespace");
        // The unmount fails if containerd was killed after creating only the mount point.
        let _ = umount2(&path, MntFlags::MNT_DETACH);
        let _ = fs::remove_file(&path);
    }
    Ok(())
}

/// Releases the addresses that `host-local` has reserved in `data_dir` for no known sandbox. It does not sync its files,
/// so a power failure can erase the owner, and the node would run out of addresses.
pub(super) async fn release_orphaned_addresses(
    cri: &RemoteRuntime,
    data_dir: &Path,
    pid_file: &Path,
) -> Result<(), CriError> {
    let known = sandbox_ids(cri).await?;
    for entry in paths_in(data_dir).flat_map(entries) {
        let path = entry.path();
        if entry.file_name().to_string_lossy().parse::<IpAddr>().is_err()
            || !is_before(modified(&path), pid_file)
        {
            continue;
        }
        // The first line is the ID of the sandbox.
        let Ok(owner) = fs::read_to_string(&path) else { continue };
        if !known.contains(owner.lines().next().unwrap_or_default().trim()) {
            tracing::info!(?path, "releasing orphaned pod address");
            let _ = fs::remove_file(path);
        }
    }
    Ok(())
}

/// Returns whether any process is in the network namespace.
fn has_processes(namespace: &Path) -> bool {
    let inode = |path: &Path| fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    let wanted = inode(namespace);
    wanted.is_some() && paths_in("/proc").any(|process| inode(&process.join("ns/net")) == wanted)
}

/// Removes old task bundles that containerd cannot remove by itself:
///
/// - bundles for which runc was never invoked, because shim cleanup fails without the `runtime` file;
/// - partially removed bundles, which containerd has renamed with a leading dot and ignores.
pub(super) fn remove_dead_bundles(state: &Path, pid_file: &Path) {
    let bundles = state.join("io.containerd.runtime.v2.task").join(NAMESPACE);
    for entry in entries(bundles) {
        let bundle = entry.path();
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_before(modified(&bundle), pid_file) || (!is_hidden && bundle.join("runtime").exists()) {
            continue;
        }
        // A bundle with a mounted root filesystem is still in use.
        let root = bundle.join("rootfs");
        if root.exists() && fs::remove_dir(root).is_err() {
            continue;
        }
        tracing::info!(?bundle, "removing orphaned task bundle");
        if let Ok(work) = fs::read_link(bundle.join("work")) {
            let _ = fs::remove_dir_all(work);
        }
        let _ = fs::remove_dir_all(bundle);
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|meta| meta.modified()).ok()
}

/// Returns whether `time` precedes the start of the current containerd. Both times come from the system
/// clock, so the result holds even if this process's clock is skewed.
fn is_before(time: Option<impl TryInto<SystemTime>>, pid_file: &Path) -> bool {
    let time = time.and_then(|time| time.try_into().ok());
    matches!((time, modified(pid_file)), (Some(time), Some(started)) if time < started)
}

/// Removes the sockets of dead shims. containerd leaks one if it is killed while starting or stopping a shim.
pub(super) async fn remove_dead_sockets() {
    let mut refusing = Vec::new();
    for entry in entries(SHIM_SOCKETS) {
        if is_refusing(&entry.path()).await {
            refusing.push(entry.path());
        }
    }
    if !refusing.is_empty() {
        tokio::time::sleep(REFUSED_MIN).await;
    }
    for socket in refusing {
        if is_refusing(&socket).await {
            let _ = fs::remove_file(socket);
        }
    }
}

async fn is_refusing(socket: &Path) -> bool {
    let result = tokio::time::timeout(SOCKET_WAIT, UnixStream::connect(socket)).await;
    matches!(result, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Deletes the leases of a previous containerd, which would otherwise pin the partial results of interrupted
/// calls for a day.
pub(super) async fn delete_stale_leases(cri: &RemoteRuntime, pid_file: &Path) -> Result<(), CriError> {
    let mut leases = LeasesClient::new(cri.channel());
    let listed = leases.list(namespaced(ListRequest::default())).await?.into_inner().leases;
    for lease in listed {
        if is_before(lease.created_at, pid_file) {
            tracing::info!(lease = lease.id, "deleting stale containerd lease");
            leases.delete(namespaced(DeleteRequest { id: lease.id, sync: true })).await?;
        }
    }
    Ok(())
}
