//! The paths at which node agents expect sockets, network namespaces, CNI files and pod cgroups.
//!
//! A host has each of them once, so only one worker gets them; the others keep paths of their own. Hosts that are
//! containers may share `/etc` or the cgroups without sharing `/run`, so each part is claimed separately.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use network::cni::{FILE_NAME, plugin_dir};
use tokio::time::{Instant, sleep};

use crate::cgroups;
use crate::cgroups::hierarchy::Hierarchy;
use crate::config::{CgroupDriver, Containerd, DEVICE_PLUGINS_DIR, KubeletConfig, PodNetwork};
use crate::tree::paths_in;
use crate::volumes::host_path::UPSTREAM_ROOT_DIR;

/// The directory of the first of [`SOCKETS`]. Its lock makes a worker the host's only one.
const RUNTIME_DIR: &str = "/run/xebec/containerd";
/// The fixed paths of the managed containerd's socket. The second belongs to the host's own containerd, if that runs.
const SOCKETS: [&str; 2] = ["/run/xebec/containerd/containerd.sock", "/run/containerd/containerd.sock"];
const CNI_CONF_DIR: &str = "/etc/cni/net.d";
const CNI_BIN_DIR: &str = "/opt/cni/bin";
/// The directories that are linked from `/var/lib/kubelet`. Device plugins outside pods look for the first there, and the
/// runtime for the mounts that DRA drivers keep in the second.
const LINKED_DIRS: [&str; 2] = [DEVICE_PLUGINS_DIR, "plugins"];
const KUBEPODS: &str = "kubepods";
/// The time for the previous process of this worker to stop its containerd and exit.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(20);

/// The locks on what this worker has claimed, in the order of their release.
#[derive(Default)]
pub(crate) struct Claims {
    runtime: Option<File>,
    cni: Option<File>,
    cgroups: Option<File>,
    root_dir: Option<File>,
}

/// Points `config` at the conventional paths that are free. They stay reserved until the result is dropped.
pub(crate) async fn claim(config: &mut KubeletConfig) -> Claims {
    let mut claims = Claims::default();
    if config.prefers_host_layout {
        claims.root_dir = wait_for_predecessor(&config.root_dir).await;
        claims.runtime = lock(Path::new(RUNTIME_DIR))
            .inspect_err(|error| tracing::warn!(%error, "not using the conventional node layout"))
            .ok();
    }
    if claims.runtime.is_some() {
        claims.cni = claim_cni_dirs(config).unwrap_or_else(|error| {
            tracing::warn!(%error, dir = %config.cni_conf_dir().display(), "using a private CNI directory");
            None
        });
        claims.cgroups = claim_kubepods(config)
            .inspect_err(|error| tracing::warn!(%error, cgroup = config.cgroup_root, "not using kubepods"))
            .ok();
        for name in LINKED_DIRS {
            if let Err(error) = link_dir(&config.root_dir, name) {
                tracing::warn!(%error, path = ?link_path(name), "only pods can reach the worker's directory at this path");
            }
        }
        if let Containerd::Managed(managed) = &mut config.containerd {
            managed.has_host_layout = true;
            // A network such as Flannel installs only its own plugin, and expects the standard ones beside it.
            if config.pod_network == PodNetwork::External
                && managed.links_cni_plugins
                && let Err(error) = link_plugins(&plugin_dir(), Path::new(CNI_BIN_DIR))
            {
                tracing::warn!(%error, "failed to link the standard CNI plugins");
            }
        }
    }
    let hierarchy = choose_hierarchy(config, claims.cgroups.is_some());
    config.cgroup_root = format!("/{}", hierarchy.name());
    config.cgroup_driver = hierarchy.driver;
    claims
}

/// Removes the worker's cgroups with their processes, and its files at the conventional paths. The worker and its
/// containerd must have stopped.
pub(crate) async fn release(config: &KubeletConfig) {
    for driver in [CgroupDriver::Cgroupfs, CgroupDriver::Systemd] {
        let private = Hierarchy::new(&config.cgroup_root, driver);
        cgroups::kill(&private, &private.root()).await;
        if config.prefers_host_layout {
            // Other pods in it are those of another worker or kubelet.
            let kubepods = Hierarchy::new(KUBEPODS, driver);
            cgroups::kill_pods(&kubepods, config).await;
            if let Ok(_lock) = lock(&cgroups::memory_mount()) {
                cgroups::remove_if_unused(&kubepods, &kubepods.root()).await;
            }
        }
    }
    if !config.prefers_host_layout {
        return;
    }
    unpublish_sockets();
    // Errors are ignored from here on: directories that others use are not empty.
    let is_last_worker = File::open(RUNTIME_DIR).is_ok_and(|dir| dir.try_lock().is_ok());
    if is_last_worker {
        let _ = fs::remove_dir(RUNTIME_DIR);
    }
    for name in LINKED_DIRS.into_iter().filter(|name| has_link(&config.root_dir, name)) {
        let _ = fs::remove_file(link_path(name));
        let _ = fs::remove_dir(UPSTREAM_ROOT_DIR);
    }
    let has_cni_dirs = match cni_owner() {
        Some(owner) => owner == config.cni_data_dir(),
        None => is_last_worker && config.pod_network == PodNetwork::External,
    };
    if has_cni_dirs {
        let _ = network::cni::remove(Path::new(CNI_CONF_DIR));
        if let Containerd::Managed(_) = &config.containerd {
            for link in paths_in(Path::new(CNI_BIN_DIR)) {
                let plugin = plugin_dir().join(link.file_name().unwrap_or_default());
                if fs::read_link(&link).is_ok_and(|target| target == plugin) {
                    let _ = fs::remove_file(link);
                }
            }
        }
        let remove = |dir: &str| Path::new(dir).ancestors().take(2).try_for_each(fs::remove_dir);
        let _ = remove(CNI_BIN_DIR);
        // The host's own containerd has created this directory, and watches it.
        if !Path::new(SOCKETS[1]).exists() {
            let _ = remove(CNI_CONF_DIR);
        }
    }
}

/// Links the socket of a containerd that has just started to each of [`SOCKETS`] that no runtime serves. A symbolic
/// link would dangle in a pod that mounts the directory.
pub(crate) fn publish_socket(socket: &Path) {
    unpublish_sockets();
    for path in SOCKETS.map(Path::new).into_iter().filter(|path| !path.exists()) {
        let created = path.parent().map_or(Ok(()), fs::create_dir_all);
        if let Err(error) = created.and_then(|()| fs::hard_link(socket, path)) {
            tracing::warn!(%error, path = %path.display(), "failed to link the runtime socket");
        }
    }
}

/// Removes those of [`SOCKETS`] whose runtime has exited.
pub(crate) fn unpublish_sockets() {
    for path in SOCKETS {
        if UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            // If this fails, so does the next link.
            let _ = fs::remove_file(path);
        }
    }
}

fn link_path(name: &str) -> PathBuf {
    Path::new(UPSTREAM_ROOT_DIR).join(name)
}

fn has_link(root_dir: &Path, name: &str) -> bool {
    let Ok(target) = fs::read_link(link_path(name)) else { return false };
    root_dir.canonicalize().is_ok_and(|root| target == root.join(name))
}

/// Points one of [`LINKED_DIRS`] at the worker's own directory. Fails if it is that of another kubelet.
fn link_dir(root_dir: &Path, name: &str) -> io::Result<()> {
    let link = link_path(name);
    let own = root_dir.canonicalize()?.join(name);
    fs::create_dir_all(&own)?;
    match link.canonicalize() {
        Ok(target) if target == own => return Ok(()),
        // Its worker's directory has been removed.
        Err(_) if link.is_symlink() => fs::remove_file(&link)?,
        _ => fs::create_dir_all(UPSTREAM_ROOT_DIR)?,
    }
    symlink(own, link)
}

/// Locks a directory, after creating it.
fn lock(dir: &Path) -> io::Result<File> {
    let explain = |error: io::Error| io::Error::other(format!("{}: {error}", dir.display()));
    let file = fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(explain)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(explain(io::Error::other("another worker uses it"))),
        Err(fs::TryLockError::Error(error)) => Err(explain(error)),
    }
}

/// Locks the worker's own directory, so that a restart does not mistake its predecessor for another worker.
async fn wait_for_predecessor(root_dir: &Path) -> Option<File> {
    let deadline = Instant::now() + PREDECESSOR_WAIT;
    loop {
        let locked = lock(root_dir).ok();
        if locked.is_some() || Instant::now() > deadline {
            return locked;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Switches to the conventional CNI directories, unless that would change which network the pods get. Returns `None`
/// if the directories are not the worker's to choose.
fn claim_cni_dirs(config: &mut KubeletConfig) -> io::Result<Option<File>> {
    if config.cni_conf_dir.is_some() || config.pod_network == PodNetwork::External {
        return Ok(None);
    }
    let conventional = Path::new(CNI_CONF_DIR);
    match cni_owner() {
        // What takes precedence by now was installed for this worker, as Multus is.
        Some(owner) if owner == config.cni_data_dir() => {}
        Some(owner) if owner.ancestors().nth(2).is_some_and(Path::exists) => {
            return Err(io::Error::other(format!("{CNI_CONF_DIR} belongs to {}", owner.display())));
        }
        _ => {
            let preferred =
                preferred_config(&config.cni_conf_dir()).or_else(|| preferred_config(conventional));
            if let Some(file) = preferred {
                let file = file.display();
                return Err(io::Error::other(format!(
                    "{file} configures another network; remove it if it is unused"
                )));
            }
        }
    }
    let claimed = lock(conventional)?;
    // Fails on a read-only file system, where the directory may well exist.
    nix::unistd::access(conventional, nix::unistd::AccessFlags::W_OK)?;
    if let Containerd::Managed(managed) = &mut config.containerd
        && managed.links_cni_plugins
    {
        link_plugins(&managed.cni_bin_dir, Path::new(CNI_BIN_DIR))?;
        managed.cni_bin_dir = CNI_BIN_DIR.into();
    }
    config.cni_conf_dir = Some(conventional.to_owned());
    Ok(Some(claimed))
}

/// Returns the directory of IP allocations, `ROOT_DIR/cni/networks`, of the worker that wrote to [`CNI_CONF_DIR`].
fn cni_owner() -> Option<PathBuf> {
    let text = fs::read(Path::new(CNI_CONF_DIR).join(FILE_NAME)).ok()?;
    let list: serde_json::Value = serde_json::from_slice(&text).ok()?;
    list["plugins"][0]["ipam"]["dataDir"].as_str().map(PathBuf::from)
}

/// Returns the directories in which earlier runs of this worker have left the built-in network's configuration.
pub(crate) fn dirs_with_builtin_network(config: &KubeletConfig) -> Vec<PathBuf> {
    let mut dirs = vec![config.cni_conf_dir(), config.private_cni_conf_dir()];
    if config.prefers_host_layout {
        dirs.push(CNI_CONF_DIR.into());
    }
    dirs.retain(|dir| dir.join(FILE_NAME).exists());
    dirs
}

/// Returns a CNI configuration in `dir` that the runtime would prefer to the built-in one.
fn preferred_config(dir: &Path) -> Option<PathBuf> {
    paths_in(dir).find(|path| {
        let extension = path.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("conf" | "conflist" | "json")) && *path < dir.join(FILE_NAME)
    })
}

/// Links the plugins that `to` lacks, since containerd 1.x searches only one directory.
fn link_plugins(from: &Path, to: &Path) -> io::Result<()> {
    let explain = |error: io::Error| io::Error::other(format!("{}: {error}", to.display()));
    fs::create_dir_all(to).map_err(explain)?;
    for plugin in paths_in(from) {
        let link = to.join(plugin.file_name().unwrap_or_default());
        if link.symlink_metadata().is_err() {
            symlink(&plugin, link).map_err(explain)?;
        }
    }
    Ok(())
}

fn claim_kubepods(config: &KubeletConfig) -> io::Result<File> {
    let claimed = lock(&cgroups::memory_mount())?;
    for driver in [CgroupDriver::Cgroupfs, CgroupDriver::Systemd] {
        if cgroups::has_foreign_pods(&Hierarchy::new(KUBEPODS, driver), config) {
            return Err(io::Error::other("pods of another worker or kubelet run in it"));
        }
    }
    Ok(claimed)
}

/// Returns the hierarchy in which the worker's pods run, or else the configured one. Running pods cannot be moved, and
/// their restarted containers must stay below the pod's limits.
fn choose_hierarchy(config: &KubeletConfig, has_kubepods: bool) -> Hierarchy {
    let root = if has_kubepods { KUBEPODS } else { &config.cgroup_root };
    let wanted = Hierarchy::new(root, config.cgroup_driver);
    let mut candidates = vec![wanted.clone()];
    for driver in [CgroupDriver::Cgroupfs, CgroupDriver::Systemd] {
        // An existing runtime accepts only its own driver.
        if driver == config.cgroup_driver || matches!(config.containerd, Containerd::Managed(_)) {
            candidates.push(Hierarchy::new(&config.cgroup_root, driver));
            if config.prefers_host_layout {
                candidates.push(Hierarchy::new(KUBEPODS, driver));
            }
        }
    }
    match candidates.into_iter().find(|hierarchy| cgroups::has_running_pods(hierarchy, config)) {
        Some(used) if used != wanted => {
            tracing::warn!(
                used = used.root(),
                wanted = wanted.root(),
                "keeping the cgroup of the running pods; reboot the node to change it"
            );
            used
        }
        _ => wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_configurations_that_sort_first_take_precedence() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        for name in [FILE_NAME, "87-podman-bridge.conflist", "00-README"] {
            fs::write(dir.path().join(name), "")?;
        }
        assert_eq!(preferred_config(dir.path()), None);
        let flannel = dir.path().join("10-flannel.conflist");
        fs::write(&flannel, "")?;
        assert_eq!(preferred_config(dir.path()), Some(flannel));
        Ok(())
    }

    #[test]
    fn installed_plugins_are_not_replaced() -> io::Result<()> {
        let (packaged, conventional) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(packaged.path().join("bridge"), "packaged")?;
        fs::write(packaged.path().join("loopback"), "packaged")?;
        fs::write(conventional.path().join("loopback"), "installed")?;
        link_plugins(packaged.path(), conventional.path())?;
        assert_eq!(fs::read_to_string(conventional.path().join("bridge"))?, "packaged");
        assert_eq!(fs::read_to_string(conventional.path().join("loopback"))?, "installed");
        Ok(())
    }
}
