//! Pod, QoS and node-level cgroups, for cgroup v1 and v2. The upstream counterpart is `pkg/kubelet/cm`.
//!
//! A pod's cgroup weighs it against other pods; the runtime manages the container cgroups below it. The
//! values are computed in [`crate::qos`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, PodSpec};
use client::pod_resources::qos_class;

use crate::admission::fit::AdmittedPods;
use crate::config::KubeletConfig;
use crate::context::{NodeContext, node_ref};
use crate::pod::identity;
use crate::qos::{CgroupLimits, PERIOD_MICROS, SHARES_MIN, pod_limits, shares};

const ROOT: &str = "/sys/fs/cgroup";
/// Interval at which the Burstable CPU shares are updated and orphaned cgroups are removed.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the total CPU shares of all Burstable pods.
fn burstable_shares(pods: &[Arc<Pod>]) -> i64 {
    let specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
    let sum: i64 =
        specs.filter(|spec| qos_class(spec) == "Burstable").map(|spec| pod_limits(spec).cpu_shares).sum();
    sum.max(SHARES_MIN)
}

/// Returns the control files to write, relative to the cgroup mount, with their contents.
fn files(is_v2: bool, cgroup: &str, limits: &CgroupLimits) -> Vec<(PathBuf, String)> {
    let cgroup = cgroup.trim_matches('/');
    let path = |controller: &str, file: &str| {
        let dir = if is_v2 { PathBuf::from(cgroup) } else { Path::new(controller).join(cgroup) };
        dir.join(file)
    };
    let mut files = Vec::new();
    if is_v2 {
        // Convert v1 shares (2 to 262144) to a v2 weight (1 to 10000).
        let weight = 1 + (limits.cpu_shares - SHARES_MIN) * 9999 / 262_142;
        files.push((path("", "cpu.weight"), weight.to_string()));
        let quota = limits.cpu_quota_micros.map_or_else(|| "max".to_owned(), |quota| quota.to_string());
        files.push((path("", "cpu.max"), format!("{quota} {PERIOD_MICROS}")));
        let memory = limits.memory_bytes.map_or_else(|| "max".to_owned(), |bytes| bytes.to_string());
        files.push((path("", "memory.max"), memory));
    } else {
        files.push((path("cpu", "cpu.shares"), limits.cpu_shares.to_string()));
        if let Some(quota) = limits.cpu_quota_micros {
            files.push((path("cpu", "cpu.cfs_period_us"), PERIOD_MICROS.to_string()));
            files.push((path("cpu", "cpu.cfs_quota_us"), quota.to_string()));
        }
        if let Some(bytes) = limits.memory_bytes {
            files.push((path("memory", "memory.limit_in_bytes"), bytes.to_string()));
        }
    }
    files
}

/// Creates a cgroup and its ancestors, and applies `limits`.
pub(crate) fn write(cgroup: &str, limits: &CgroupLimits) -> io::Result<()> {
    let root = Path::new(ROOT);
    let is_v2 = root.join("cgroup.controllers").exists();
    if is_v2 {
        // In v2, each ancestor must enable the controllers for its children.
        let mut dir = root.to_owned();
        for part in Path::new(cgroup.trim_matches('/')).components() {
            for controller in ["+cpu", "+memory", "+pids"] {
                // Ignore controllers that the host does not have.
                let _ = fs::write(dir.join("cgroup.subtree_control"), controller);
            }
            dir.push(part);
            fs::create_dir_all(&dir)?;
        }
    }
    let mut wanted: BTreeMap<PathBuf, String> = BTreeMap::new();
    for (file, text) in files(is_v2, cgroup, limits) {
        let file = root.join(file);
        if let Some(dir) = file.parent() {
            fs::create_dir_all(dir)?;
        }
        let current = fs::read_to_string(&file).unwrap_or_default();
        if current.trim() != text {
            wanted.insert(file, text);
        }
    }
    wanted.into_iter().try_for_each(|(file, text)| fs::write(file, text))
}

/// Returns the directories of a cgroup: one in v2, one per hierarchy in v1.
pub(crate) fn dirs(cgroup: &str) -> Vec<PathBuf> {
    let hierarchies = entries(Path::new(ROOT)).map(|entry| entry.path());
    let all = hierarchies.chain([PathBuf::from(ROOT)]).map(|root| root.join(cgroup.trim_matches('/')));
    all.filter(|dir| dir.is_dir()).collect()
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Removes a cgroup and its descendants, unless any of them contains a process.
fn remove_if_unused(dir: &Path) {
    fn is_unused(dir: &Path) -> bool {
        fs::read(dir.join("cgroup.procs")).is_ok_and(|pids| pids.is_empty())
            && below(dir).all(|dir| is_unused(&dir))
    }
    fn below(dir: &Path) -> impl Iterator<Item = PathBuf> {
        entries(dir).map(|entry| entry.path()).filter(|path| path.is_dir())
    }
    fn remove(dir: &Path) {
        below(dir).for_each(|dir| remove(&dir));
        // This fails harmlessly if a process has joined in the meantime.
        let _ = fs::remove_dir(dir);
    }
    if is_unused(dir) {
        remove(dir);
    }
}

/// Periodically applies the node-wide limit and the QoS CPU shares, and removes orphaned cgroups. This
/// corresponds to upstream's `enforceNodeAllocatable: [pods]`.
pub(crate) async fn run(
    node: Arc<NodeContext>,
    admitted: Arc<AdmittedPods>,
    cpu_milli: i128,
    memory_bytes: i128,
) {
    let share = |cpu_shares| CgroupLimits { cpu_shares, ..CgroupLimits::default() };
    let root = node.config.cgroup_root.trim_end_matches('/').to_owned();
    let mut warned = false;
    let mut enforced = false;
    let whole = CgroupLimits {
        memory_bytes: i64::try_from(memory_bytes).ok().filter(|bytes| *bytes > 0),
        ..share(shares(cpu_milli))
    };
    loop {
        let mut all = vec![(root.clone(), whole), (format!("{root}/besteffort"), share(SHARES_MIN))];
        // Keep the existing shares until the set of pods is known.
        let is_known = admitted.is_complete();
        if is_known {
            all.push((format!("{root}/burstable"), share(burstable_shares(&admitted.list()))));
        }
        let written = all.iter().try_for_each(|(cgroup, limits)| write(cgroup, limits));
        match written {
            Ok(()) if !std::mem::replace(&mut enforced, true) => {
                let message = "Updated Node Allocatable limit across pods";
                let object_ref = node_ref(&node.config.node_name);
                node.events.normal(object_ref, "NodeAllocatableEnforced", message);
            }
            Err(error) if !std::mem::replace(&mut warned, true) => {
                tracing::warn!(%error, root, "failed to write pod cgroups; node allocatable is not enforced");
            }
            _ => {}
        }
        if is_known {
            remove_orphans(&node.config, &admitted);
        }
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

/// Removes the cgroups of a terminated pod.
pub(crate) fn remove_pod(config: &KubeletConfig, uid: &str) {
    for qos in ["Guaranteed", "Burstable", "BestEffort"] {
        let cgroup = identity::cgroup_parent(config, qos, uid);
        dirs(&cgroup).iter().for_each(|dir| remove_if_unused(dir));
    }
}

/// Removes the cgroups of pods that are no longer on the node. They leak when a process outlives the
/// pod's cleanup, such as a shim whose containerd was killed.
fn remove_orphans(config: &KubeletConfig, admitted: &AdmittedPods) {
    let root = &config.cgroup_root;
    let parents = [root.clone(), format!("{root}/burstable"), format!("{root}/besteffort")];
    let pods = parents.iter().flat_map(|parent| dirs(parent)).flat_map(|parent| {
        let names = entries(&parent).map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.filter_map(|name| name.strip_prefix("pod").map(str::to_owned)).collect::<Vec<_>>()
    });
    let uids: BTreeSet<String> = pods.collect();
    for uid in uids.iter().filter(|uid| !admitted.contains(uid)) {
        remove_pod(config, uid);
    }
}

/// Creates a pod's cgroup. Must be called before its sandbox is created.
pub(crate) fn create_pod(config: &KubeletConfig, pod: &Pod) -> io::Result<()> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    update_pod(config, pod, spec, &pod_limits(spec))
}

/// Applies `limits` to a pod's cgroup.
pub(crate) fn update_pod(
    config: &KubeletConfig,
    pod: &Pod,
    spec: &PodSpec,
    limits: &CgroupLimits,
) -> io::Result<()> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    write(&identity::cgroup_parent(config, qos_class(spec), uid), limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_map_to_cgroup_v1_and_v2_files() {
        let limits =
            CgroupLimits { cpu_shares: 1024, cpu_quota_micros: Some(50_000), memory_bytes: Some(4096) };
        let text = |is_v2| -> Vec<String> {
            let files = files(is_v2, "/kubepods/podu", &limits);
            files.into_iter().map(|(path, text)| format!("{}={text}", path.display())).collect()
        };
        assert_eq!(
            text(false),
            [
                "cpu/kubepods/podu/cpu.shares=1024",
                "cpu/kubepods/podu/cpu.cfs_period_us=100000",
                "cpu/kubepods/podu/cpu.cfs_quota_us=50000",
                "memory/kubepods/podu/memory.limit_in_bytes=4096",
            ]
        );
        assert_eq!(
            text(true),
            [
                "kubepods/podu/cpu.weight=39",
                "kubepods/podu/cpu.max=50000 100000",
                "kubepods/podu/memory.max=4096",
            ]
        );
    }
}
