//! The cgroups above containers: one a pod, one a quality of service, one for all pods of the node. What
//! a pod asked for counts against other pods here; inside it, its containers' own values count.
//!
//! What they should say is pure; writing it is below. Values are upstream's, for both versions of cgroups.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use super::execute::Node;
use super::identity;
use super::resources::{PERIOD_MICROS, SHARES_MIN, amount, peak, qos_class, quota, shares};
use crate::node::Offered;

const ROOT: &str = "/sys/fs/cgroup";
/// How often the share of all burstable pods together is brought up to date, and abandoned cgroups are removed.
const LOOK: Duration = Duration::from_secs(10);

/// What a cgroup is to allow. `None` leaves the kernel's value, which is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowance {
    pub(crate) cpu_shares: i64,
    pub(crate) cpu_quota_micros: Option<i64>,
    pub(crate) memory_bytes: Option<i64>,
}

impl Allowance {
    /// What allows as much as either.
    pub(super) fn or_more(self, other: Allowance) -> Allowance {
        // Where one has no limit, there is none.
        let most = |a: Option<i64>, b: Option<i64>| a.zip(b).map(|(a, b)| a.max(b));
        Allowance {
            cpu_shares: self.cpu_shares.max(other.cpu_shares),
            cpu_quota_micros: most(self.cpu_quota_micros, other.cpu_quota_micros),
            memory_bytes: most(self.memory_bytes, other.memory_bytes),
        }
    }
}

/// What a pod's own cgroup is to allow: its requests as share, its limits if it or every container has one.
pub(crate) fn of_pod(spec: &PodSpec) -> Allowance {
    if qos_class(spec) == "BestEffort" {
        return Allowance { cpu_shares: SHARES_MIN, ..Allowance::default() };
    }
    let own = |limits: bool, name: &str| amount(spec.resources.as_ref(), limits, name);
    let of =
        |container: &Container, limits: bool, name: &str| amount(container.resources.as_ref(), limits, name);
    let request = |container: &Container| of(container, false, "cpu").or(of(container, true, "cpu"));
    let of_containers = || peak(spec, |container| Some(request(container).unwrap_or(0)));
    let cpu = own(false, "cpu").or_else(of_containers).unwrap_or(0);
    let limit = |name: &str| own(true, name).or_else(|| peak(spec, |container| of(container, true, name)));
    let (cpu_limit, memory_limit) = (limit("cpu"), limit("memory"));
    Allowance {
        cpu_shares: shares(cpu),
        cpu_quota_micros: cpu_limit.filter(|limit| *limit > 0).map(quota),
        memory_bytes: memory_limit.filter(|limit| *limit > 0).and_then(|limit| i64::try_from(limit).ok()),
    }
}

/// The share of all burstable pods together.
fn burstable_shares(pods: &[Arc<Pod>]) -> i64 {
    let specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
    let sum: i64 =
        specs.filter(|spec| qos_class(spec) == "Burstable").map(|spec| of_pod(spec).cpu_shares).sum();
    sum.max(SHARES_MIN)
}

/// Files below the cgroups' root and what to write to them, in order.
fn files(is_v2: bool, cgroup: &str, allowance: &Allowance) -> Vec<(PathBuf, String)> {
    let cgroup = cgroup.trim_matches('/');
    let path = |controller: &str, file: &str| {
        let folder = if is_v2 { PathBuf::from(cgroup) } else { Path::new(controller).join(cgroup) };
        folder.join(file)
    };
    let mut files = Vec::new();
    if is_v2 {
        // The kernel's two scales, from 2 to 262144 and from 1 to 10000.
        let weight = 1 + (allowance.cpu_shares - SHARES_MIN) * 9999 / 262_142;
        files.push((path("", "cpu.weight"), weight.to_string()));
        let quota = allowance.cpu_quota_micros.map_or_else(|| "max".to_owned(), |quota| quota.to_string());
        files.push((path("", "cpu.max"), format!("{quota} {PERIOD_MICROS}")));
        let memory = allowance.memory_bytes.map_or_else(|| "max".to_owned(), |bytes| bytes.to_string());
        files.push((path("", "memory.max"), memory));
    } else {
        files.push((path("cpu", "cpu.shares"), allowance.cpu_shares.to_string()));
        if let Some(quota) = allowance.cpu_quota_micros {
            files.push((path("cpu", "cpu.cfs_period_us"), PERIOD_MICROS.to_string()));
            files.push((path("cpu", "cpu.cfs_quota_us"), quota.to_string()));
        }
        if let Some(bytes) = allowance.memory_bytes {
            files.push((path("memory", "memory.limit_in_bytes"), bytes.to_string()));
        }
    }
    files
}

/// Makes a cgroup with those above it, and writes what it is to allow.
pub(crate) fn write(cgroup: &str, allowance: &Allowance) -> io::Result<()> {
    let root = Path::new(ROOT);
    let is_v2 = root.join("cgroup.controllers").exists();
    if is_v2 {
        // A cgroup has the controllers that the one above it hands down.
        let mut folder = root.to_owned();
        for part in Path::new(cgroup.trim_matches('/')).components() {
            for controller in ["+cpu", "+memory", "+pids"] {
                // A controller that the machine does not have is not there to be limited.
                let _ = fs::write(folder.join("cgroup.subtree_control"), controller);
            }
            folder.push(part);
            fs::create_dir_all(&folder)?;
        }
    }
    let mut wanted: BTreeMap<PathBuf, String> = BTreeMap::new();
    for (file, text) in files(is_v2, cgroup, allowance) {
        let file = root.join(file);
        if let Some(folder) = file.parent() {
            fs::create_dir_all(folder)?;
        }
        let current = fs::read_to_string(&file).unwrap_or_default();
        if current.trim() != text {
            wanted.insert(file, text);
        }
    }
    wanted.into_iter().try_for_each(|(file, text)| fs::write(file, text))
}

/// The folders of a cgroup: one in the second version, one a hierarchy in the first.
pub(crate) fn folders(cgroup: &str) -> Vec<PathBuf> {
    let hierarchies = entries(Path::new(ROOT)).map(|entry| entry.path());
    let all = hierarchies.chain([PathBuf::from(ROOT)]).map(|root| root.join(cgroup.trim_matches('/')));
    all.filter(|folder| folder.is_dir()).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Removes a cgroup with those below it, unless a process is in any.
fn remove_if_unused(folder: &Path) {
    fn is_unused(folder: &Path) -> bool {
        fs::read(folder.join("cgroup.procs")).is_ok_and(|pids| pids.is_empty())
            && below(folder).all(|folder| is_unused(&folder))
    }
    fn below(folder: &Path) -> impl Iterator<Item = PathBuf> {
        entries(folder).map(|entry| entry.path()).filter(|path| path.is_dir())
    }
    fn remove(folder: &Path) {
        below(folder).for_each(|folder| remove(&folder));
        // One that a process came into meanwhile stays.
        let _ = fs::remove_dir(folder);
    }
    if is_unused(folder) {
        remove(folder);
    }
}

impl Node {
    /// Removes the cgroups of a pod that has ended.
    pub(super) fn remove_cgroups(&self, uid: &str) {
        for qos in ["Guaranteed", "Burstable", "BestEffort"] {
            let cgroup = identity::cgroup_parent(&self.config, qos, uid);
            folders(&cgroup).iter().for_each(|folder| remove_if_unused(folder));
        }
    }

    /// Removes the cgroups of pods that are not on the node. One is left where something of the pod outlived
    /// the pod's own clean-up, as a shim whose containerd was killed.
    fn remove_abandoned_cgroups(&self) {
        let root = &self.config.cgroup_root;
        let parents = [root.clone(), format!("{root}/burstable"), format!("{root}/besteffort")];
        let pods = parents.iter().flat_map(|parent| folders(parent)).flat_map(|parent| {
            let names = entries(&parent).map(|entry| entry.file_name().to_string_lossy().into_owned());
            names.filter_map(|name| name.strip_prefix("pod").map(str::to_owned)).collect::<Vec<_>>()
        });
        let uids: BTreeSet<String> = pods.collect();
        for uid in uids.iter().filter(|uid| !self.admitted.contains(uid)) {
            self.remove_cgroups(uid);
        }
    }
}

/// Keeps what all pods together may have, and the shares of the qualities of service among them, for
/// ever, and no cgroup of a pod that is gone. As upstream's `enforceNodeAllocatable: [pods]`.
pub(crate) async fn keep(node: Arc<Node>, offered: Offered) {
    let share = |cpu_shares| Allowance { cpu_shares, ..Allowance::default() };
    let root = node.config.cgroup_root.trim_end_matches('/').to_owned();
    let mut told = false;
    let mut enforced = false;
    let whole = Allowance {
        memory_bytes: i64::try_from(offered.memory_bytes).ok().filter(|bytes| *bytes > 0),
        ..share(shares(offered.cpu_milli))
    };
    loop {
        let mut all = vec![(root.clone(), whole), (format!("{root}/besteffort"), share(SHARES_MIN))];
        // What runs keeps its share until it is known which pods there are.
        let is_known = node.admitted.is_complete();
        if is_known {
            all.push((format!("{root}/burstable"), share(burstable_shares(&node.admitted.list()))));
        }
        let written = all.iter().try_for_each(|(cgroup, allowance)| write(cgroup, allowance));
        match written {
            Ok(()) if !std::mem::replace(&mut enforced, true) => {
                let message = "Updated Node Allocatable limit across pods";
                let about = crate::node::reference(&node.config.node_name);
                node.events.normal(about, "NodeAllocatableEnforced", message);
            }
            Err(error) if !std::mem::replace(&mut told, true) => {
                tracing::warn!(%error, root, "the cgroups of pods cannot be written: nothing bounds them together");
            }
            _ => {}
        }
        if is_known {
            node.remove_abandoned_cgroups();
        }
        tokio::time::sleep(LOOK).await;
    }
}

impl Node {
    /// Makes the cgroup of a pod before anything of it runs.
    pub(super) fn prepare_cgroup(&self, pod: &Pod) -> io::Result<()> {
        let Some(spec) = &pod.spec else { return Ok(()) };
        self.write_cgroup(pod, spec, &of_pod(spec))
    }

    /// Tells the cgroup of a pod what it is to allow.
    pub(super) fn write_cgroup(&self, pod: &Pod, spec: &PodSpec, allowance: &Allowance) -> io::Result<()> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        write(&identity::cgroup_parent(&self.config, qos_class(spec), uid), allowance)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(spec: Value, expected: (i64, Option<i64>, Option<i64>)) {
        let parsed: PodSpec = serde_json::from_value(spec.clone()).expect("a spec");
        let allowance = of_pod(&parsed);
        assert_eq!(
            (allowance.cpu_shares, allowance.cpu_quota_micros, allowance.memory_bytes),
            expected,
            "{spec}"
        );
    }

    fn container(requests: Value, limits: Value) -> Value {
        json!({ "name": "c", "resources": { "requests": requests, "limits": limits } })
    }

    #[test]
    fn a_pod_has_what_its_containers_have_together() {
        check(json!({ "containers": [{ "name": "c" }] }), (2, None, None));
        let limited = || container(json!({ "cpu": "250m" }), json!({ "cpu": "500m", "memory": "64Mi" }));
        check(json!({ "containers": [limited(), limited()] }), (512, Some(100_000), Some(128 << 20)));
        let open = container(json!({ "cpu": "1" }), json!({}));
        check(json!({ "containers": [limited(), open] }), (1280, None, None));
        let sidecar =
            json!({ "name": "s", "restartPolicy": "Always", "resources": { "requests": { "cpu": "100m" } } });
        let init = container(json!({ "cpu": "2" }), json!({}));
        check(json!({ "initContainers": [sidecar, init], "containers": [limited()] }), (2150, None, None));
        let own = json!({ "requests": { "cpu": "1" }, "limits": { "cpu": "2", "memory": "1Mi" } });
        let open = json!({ "resources": own, "containers": [limited(), { "name": "c" }] });
        check(open, (1024, Some(200_000), Some(1 << 20)));
    }

    #[test]
    fn on_the_way_to_other_values_the_larger_ones_count() {
        let allow = |cpu_shares, cpu_quota_micros, memory_bytes| Allowance {
            cpu_shares,
            cpu_quota_micros,
            memory_bytes,
        };
        let (before, after) = (allow(5, Some(100), None), allow(9, Some(50), Some(1)));
        assert_eq!(before.or_more(after), allow(9, Some(100), None));
    }

    #[test]
    fn both_versions_of_cgroups_are_written() {
        let allowance =
            Allowance { cpu_shares: 1024, cpu_quota_micros: Some(50_000), memory_bytes: Some(4096) };
        let text = |is_v2| -> Vec<String> {
            let files = files(is_v2, "/kubepods/podu", &allowance);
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
