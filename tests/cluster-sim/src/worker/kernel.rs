//! The kubelet's [`PodHost`] on a simulated machine. The host's directory stands for its root file system, so no path in
//! a pod's spec reaches the real one. Mounts are only recorded, and all files belong to the user who runs the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use async_trait::async_trait;
use client::k8s_openapi::api::core::v1::Pod;
use kubelet::{
    Action, CgroupLimits, FenceHost, HandlerError, KubeletConfig, MachineInfo, MountGuard, PodHost,
};
use parking_lot::{Mutex, MutexGuard};

use super::containers::Containers;
use super::services::ServiceRules;
use crate::world::{self, Host, Process};

/// The processes, cgroups and mounts of one machine.
pub(super) struct Kernel {
    pub(super) host: Host,
    /// A reference for the processes that the kernel starts.
    this: Weak<Kernel>,
    containers: Mutex<Containers>,
    pub(super) services: Arc<Mutex<ServiceRules>>,
    /// The mount points of file systems in memory.
    memory_mounts: Mutex<BTreeSet<PathBuf>>,
    /// The source of each bind mount, by its target.
    bind_mounts: Mutex<BTreeMap<PathBuf, PathBuf>>,
    /// The fence enforcers that were started, by PID.
    enforcers: Mutex<BTreeMap<i32, Process>>,
}

impl Kernel {
    pub(super) fn new(host: Host) -> Arc<Kernel> {
        Arc::new_cyclic(|this| Kernel {
            host,
            this: this.clone(),
            containers: Mutex::default(),
            services: Arc::default(),
            memory_mounts: Mutex::default(),
            bind_mounts: Mutex::default(),
            enforcers: Mutex::default(),
        })
    }

    /// Returns the containers as they are now.
    pub(super) fn containers(&self) -> MutexGuard<'_, Containers> {
        let mut containers = self.containers.lock();
        containers.advance(world::now());
        containers
    }

    /// Returns the machine's `/run`.
    pub(super) fn run_dir(&self) -> PathBuf {
        self.host.dir().join("run")
    }

    /// Returns what a container gets if it mounts `path`, relative to the host's directory.
    pub(super) fn mount_source(&self, path: &Path) -> String {
        let binds = self.bind_mounts.lock();
        let source = binds.get(path).map_or(path, PathBuf::as_path);
        source.strip_prefix(self.host.dir()).unwrap_or(source).display().to_string()
    }

    pub(super) fn power_off(&self) {
        self.containers().power_off();
        *self.services.lock() = ServiceRules::default();
        self.bind_mounts.lock().clear();
        let mut in_memory = std::mem::take(&mut *self.memory_mounts.lock());
        in_memory.insert(self.run_dir());
        for dir in in_memory {
            let emptied = remove_if_present(&dir).and_then(|()| fs::create_dir_all(&dir));
            emptied.expect("invariant: the simulator can write to the directories of its hosts");
        }
    }

    fn set_sealed(&self, cgroup: &str, is_sealed: bool) {
        if let Some(cgroup) = self.containers().cgroups.get_mut(pod_uid(cgroup)) {
            cgroup.is_sealed = is_sealed;
        }
    }
}

#[async_trait]
impl PodHost for Kernel {
    fn machine(&self, _root_dir: &Path, runtime: String) -> MachineInfo {
        MachineInfo {
            cpus: 8,
            memory_bytes: 32 << 30,
            storage_bytes: 256 << 30,
            machine_id: self.host.name().to_owned(),
            system_uuid: self.host.name().to_owned(),
            boot_id: self.host.boot_id(),
            kernel: "simulated".to_owned(),
            os_image: "Xebec simulator".to_owned(),
            architecture: "amd64",
            runtime,
            has_apparmor: true,
            has_cgroup_v2: true,
        }
    }

    fn locate(&self, path: &Path) -> PathBuf {
        let mut located = self.host.dir().to_owned();
        // The kubelet's own directories are below the host's already.
        let relative = path.strip_prefix(&located).unwrap_or(path);
        located.extend(relative.components().filter(|part| matches!(part, Component::Normal(_))));
        located
    }

    async fn set_pod_cgroup(
        &self,
        _config: &KubeletConfig,
        pod: &Pod,
        _limits: CgroupLimits,
    ) -> io::Result<()> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.containers().cgroups.entry(uid).or_default().completing = completing_containers(pod);
        Ok(())
    }

    async fn remove_pod_cgroup(&self, _config: &KubeletConfig, uid: &str) {
        let mut containers = self.containers();
        if !containers.has_processes(uid) {
            containers.cgroups.remove(uid);
        }
    }

    async fn filter_source(&self, _: &KubeletConfig, _: &str, _: std::net::Ipv4Addr) -> io::Result<()> {
        Ok(())
    }

    fn mount_memory(&self, dir: &Path, _limit_bytes: Option<i128>) -> io::Result<()> {
        self.memory_mounts.lock().insert(dir.to_owned());
        Ok(())
    }

    fn bind_sub_path(&self, volume: &Path, sub_path: &str, target: &Path) -> io::Result<MountGuard> {
        // The record goes away with the pod's directory, so the guard has nothing to undo.
        self.bind_mounts.lock().insert(target.to_owned(), volume.join(sub_path));
        Ok(Box::new(()))
    }

    fn make_shared(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn unmount_and_remove(&self, dir: &Path) -> io::Result<()> {
        self.memory_mounts.lock().retain(|point| !point.starts_with(dir));
        self.bind_mounts.lock().retain(|point, _| !point.starts_with(dir));
        remove_if_present(dir)
    }

    fn set_owner(&self, _path: &Path, _user: Option<u32>, _group: Option<u32>) -> io::Result<()> {
        Ok(())
    }

    fn has_disks_and_nfs(&self) -> bool {
        false
    }

    async fn send_probe(
        &self,
        _action: &Action,
        container_id: &str,
        _is_hook: bool,
    ) -> Result<(), HandlerError> {
        if self.containers().is_running(container_id) {
            Ok(())
        } else {
            Err(HandlerError::Failed("connect: connection refused".to_owned()))
        }
    }
}

#[async_trait]
impl FenceHost for Kernel {
    fn has_processes(&self, cgroup: &str) -> bool {
        self.containers().has_processes(pod_uid(cgroup))
    }

    fn kill_processes(&self, cgroup: &str) {
        self.containers().enforce_fence(pod_uid(cgroup));
    }

    fn seal(&self, cgroup: &str) {
        self.set_sealed(cgroup, true);
    }

    fn unseal(&self, cgroup: &str, _pids_max: Option<u32>) {
        self.set_sealed(cgroup, false);
    }

    async fn start_enforcer(&self, dir: &Path, _log: &Path) -> io::Result<i32> {
        let kernel = self.this.upgrade().expect("invariant: a kernel exists only in its Arc");
        let dir = dir.to_owned();
        let mut enforcers = self.enforcers.lock();
        let pid = enforcers.keys().next_back().map_or(1, |last| last + 1);
        let process = self.host.spawn("fence-enforcer", async move {
            let process = Process::current();
            Ok(kubelet::enforce_fence(&dir, &*kernel, pid, Box::pin(process.terminated())).await?)
        });
        enforcers.insert(pid, process);
        Ok(pid)
    }

    fn is_enforcer(&self, pid: i32, _dir: &Path) -> bool {
        self.enforcers.lock().get(&pid).is_some_and(Process::is_running)
    }

    fn kill_enforcer(&self, pid: i32) {
        if let Some(process) = self.enforcers.lock().get(&pid) {
            process.kill();
        }
    }
}

/// Returns the UID at the end of the path of a pod's cgroup, `…/podUID`.
fn pod_uid(cgroup: &str) -> &str {
    cgroup.rsplit_once("/pod").map_or(cgroup, |(_, uid)| uid)
}

/// Returns the names of the containers that are meant to run to completion. CRI does not tell them from the others.
fn completing_containers(pod: &Pod) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let Some(spec) = &pod.spec else { return names };
    for container in spec.init_containers.iter().flatten() {
        let is_sidecar = container.restart_policy.as_deref() == Some("Always");
        if !is_sidecar {
            names.insert(container.name.clone());
        }
    }
    if matches!(spec.restart_policy.as_deref(), Some("Never" | "OnFailure")) {
        names.extend(spec.containers.iter().map(|container| container.name.clone()));
    }
    names
}

fn remove_if_present(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
