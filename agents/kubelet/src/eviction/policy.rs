//! Eviction policy: threshold evaluation, local storage limits and victim ranking, as pure functions. The
//! ranking and the messages follow `pkg/kubelet/eviction`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use tokio::time::Instant;

use crate::eviction::thresholds::{Signal, Threshold};
use crate::pod::identity::runtime_uid;
use crate::pod::resources::{amount, binary, value};
use crate::pod::spec::{all_containers, is_critical, is_terminal};
use crate::stats::{ContainerUsage, PodUsage, Snapshot};

/// A pod selected for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Victim {
    /// The pod's UID in the container runtime.
    pub(crate) uid: String,
    pub(crate) message: String,
    pub(crate) cause: Cause,
}

/// Why a pod is evicted, which determines its grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A hard threshold, or the pod's own limit. It gets no grace period.
    Hard,
    /// A soft threshold. The grace period is capped.
    Soft,
    /// A critical pod needs its resources. It gets its whole grace period.
    Preemption,
}

/// The time since which each threshold has been met. Bounded by the number of thresholds.
#[derive(Debug, Default)]
pub(crate) struct ThresholdTimers(Vec<(Threshold, Instant)>);

impl ThresholdTimers {
    /// Returns the thresholds in `met` whose grace period has elapsed.
    pub(crate) fn due<'a>(
        &mut self,
        met: &[(&'a Threshold, u64)],
        now: Instant,
    ) -> Vec<(&'a Threshold, u64)> {
        self.0.retain(|(threshold, _)| met.iter().any(|(other, _)| *other == threshold));
        for (threshold, _) in met {
            if !self.0.iter().any(|(known, _)| known == *threshold) {
                self.0.push((**threshold, now));
            }
        }
        let is_due = |threshold: &Threshold| {
            let since = self.0.iter().find(|(known, _)| known == threshold).map(|(_, since)| *since);
            since.is_some_and(|since| now.saturating_duration_since(since) >= threshold.grace_period)
        };
        met.iter().filter(|(threshold, _)| is_due(threshold)).copied().collect()
    }
}

/// Returns the thresholds that are met, each with the available amount.
pub(crate) fn met<'a>(thresholds: &'a [Threshold], snapshot: &Snapshot) -> Vec<(&'a Threshold, u64)> {
    let short = |threshold: &'a Threshold| {
        let (available, capacity) = threshold.signal.observe(snapshot)?;
        (available < threshold.quantity(capacity)).then_some((threshold, available))
    };
    thresholds.iter().filter_map(short).collect()
}

/// Returns the pods that exceed their own ephemeral storage limits. They are evicted regardless of node
/// pressure.
pub(crate) fn over_storage_limits(pods: &[Arc<Pod>], snapshot: &Snapshot) -> Vec<Victim> {
    let victims = pods.iter().filter(|pod| is_active(pod)).filter_map(|pod| {
        let uid = runtime_uid(pod);
        let message = over_limit(pod, snapshot.pods.get(uid)?)?;
        Some(Victim { uid: uid.to_owned(), message, cause: Cause::Hard })
    });
    victims.collect()
}

fn over_limit(pod: &Pod, usage: &PodUsage) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    for volume in spec.volumes.iter().flatten() {
        let limit = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref());
        let Some(limit) = limit.filter(|limit| value(&limit.0).is_some_and(|bytes| bytes > 0)) else {
            continue;
        };
        let used = usage.volumes.get(&volume.name).map_or(0, |used| used.bytes);
        if Some(i128::from(used)) > value(&limit.0) {
            return Some(format!(
                "Usage of EmptyDir volume {:?} exceeds the limit {:?}. ",
                volume.name, limit.0
            ));
        }
    }
    let limit_of = |container: &Container| {
        let limits = container.resources.as_ref()?.limits.as_ref()?;
        Some(limits.get("ephemeral-storage")?.0.clone())
    };
    let mut total = Some(0);
    for container in &spec.containers {
        let Some(limit) = limit_of(container) else {
            total = None;
            continue;
        };
        let bytes = value(&limit).unwrap_or(i128::MAX);
        total = total.map(|total| total + bytes);
        let used = usage.containers.iter().find(|used| used.name == container.name);
        if used.is_some_and(|used| i128::from(used.disk_bytes()) > bytes) {
            let name = &container.name;
            return Some(format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. "));
        }
    }
    let total = total.filter(|total| *total > 0)?;
    (i128::from(usage.disk_bytes()) > total).then(|| {
        let total = binary(u64::try_from(total).unwrap_or(u64::MAX));
        format!("Pod ephemeral local storage usage exceeds the total limit of containers {total}. ")
    })
}

/// Chooses the pod to evict for a met threshold. Pods are ranked by whether usage exceeds requests, then by
/// lowest priority, then by the largest usage above requests.
pub(crate) fn choose(
    threshold: &Threshold,
    available: u64,
    pods: &[Arc<Pod>],
    snapshot: &Snapshot,
    evicted: &BTreeSet<String>,
) -> Option<Victim> {
    let signal = threshold.signal;
    let rank = |pod: &Pod, used: u64| {
        let used = i128::from(used);
        let requested = requests(pod, signal);
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        (used <= requested, priority, Reverse(used - requested), runtime_uid(pod).to_owned())
    };
    let candidates = pods
        .iter()
        .filter(|pod| is_active(pod) && !is_critical(pod) && !evicted.contains(runtime_uid(pod)))
        .filter_map(|pod| Some((pod, signal.used(snapshot, runtime_uid(pod))?)));
    let (pod, _) = candidates.min_by_key(|(pod, used)| rank(pod, *used))?;
    let (_, capacity) = signal.observe(snapshot)?;
    let resource = signal.resource();
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        format_amount(signal, threshold.quantity(capacity)),
        format_amount(signal, available),
    );
    if signal.counts_bytes()
        && let Some(usage) = snapshot.pods.get(runtime_uid(pod))
    {
        message.extend(usage.containers.iter().map(|container| above_request(pod, container, signal)));
    }
    let cause = if threshold.is_hard() { Cause::Hard } else { Cause::Soft };
    Some(Victim { uid: runtime_uid(pod).to_owned(), message, cause })
}

fn above_request(pod: &Pod, usage: &ContainerUsage, signal: Signal) -> String {
    let spec = pod.spec.iter().flat_map(all_containers).find(|spec| spec.name == usage.name);
    let requested = spec.map_or(0, |spec| request(spec.resources.as_ref(), signal));
    let used = if signal == Signal::MemoryAvailable { usage.working_set_bytes } else { usage.disk_bytes() };
    if i128::from(used) <= requested {
        return String::new();
    }
    format!(
        "Container {} was using {}, request is {}, has larger consumption of {}. ",
        usage.name,
        binary(used),
        binary(u64::try_from(requested).unwrap_or(0)),
        signal.resource(),
    )
}

fn format_amount(signal: Signal, amount: u64) -> String {
    if signal.counts_bytes() { binary(amount) } else { amount.to_string() }
}

fn requests(pod: &Pod, signal: Signal) -> i128 {
    let Some(spec) = &pod.spec else { return 0 };
    let from_containers =
        || spec.containers.iter().map(|container| request(container.resources.as_ref(), signal)).sum();
    amount(spec.resources.as_ref(), false, signal.resource()).unwrap_or_else(from_containers)
}

fn request(resources: Option<&ResourceRequirements>, signal: Signal) -> i128 {
    amount(resources, false, signal.resource()).unwrap_or(0)
}

fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;
    use crate::eviction::thresholds;
    use crate::pod::spec::CRITICAL_PRIORITY;
    use crate::stats::Holdings;
    use crate::stats::machine::{DiskUsage, FileSystem, MachineUsage};

    fn pod(name: &str, priority: i32, request: &str, volumes: Value) -> Arc<Pod> {
        let container = json!({ "name": "c", "resources": {
            "requests": { "memory": request }, "limits": { "ephemeral-storage": "1Gi" },
        } });
        let pod = json!({
            "metadata": { "name": name, "uid": name },
            "spec": { "priority": priority, "containers": [container], "volumes": volumes },
        });
        Arc::new(serde_json::from_value(pod).expect("valid pod"))
    }

    fn uses(name: &str, memory_mi: u64, volume_mi: u64) -> (String, PodUsage) {
        let container = ContainerUsage {
            name: "c".to_owned(),
            working_set_bytes: memory_mi << 20,
            ..ContainerUsage::default()
        };
        let volumes = [("v".to_owned(), DiskUsage { bytes: volume_mi << 20, inodes: 1 })].into();
        (name.to_owned(), PodUsage { containers: vec![container], volumes, ..PodUsage::default() })
    }

    fn snapshot(used_mi: u64, pods: Vec<(String, PodUsage)>) -> Snapshot {
        Snapshot {
            machine: MachineUsage {
                memory_capacity_bytes: 1000 << 20,
                working_set_bytes: used_mi << 20,
                ..MachineUsage::default()
            },
            node_fs: FileSystem { capacity_bytes: 100, available_bytes: 50, inodes: 100, inodes_free: 50 },
            pods: pods.into_iter().collect(),
            ..Snapshot::default()
        }
    }

    #[test]
    fn pods_exceeding_their_requests_are_evicted_first() {
        let pods = [
            pod("modest", 0, "500Mi", json!([])),
            pod("greedy", 0, "10Mi", json!([])),
            pod("greedier", 0, "10Mi", json!([])),
            pod("important", 5, "0", json!([])),
            pod("critical", CRITICAL_PRIORITY, "0", json!([])),
        ];
        let used = ["modest", "greedy", "greedier", "important", "critical"]
            .into_iter()
            .zip([400, 100, 200, 300, 400]);
        let snapshot = snapshot(950, used.map(|(name, mi)| uses(name, mi, 0)).collect());
        let thresholds = thresholds::parse("memory.available<100Mi").expect("valid thresholds");
        let met = met(&thresholds, &snapshot);
        let (threshold, available) = met[0];
        let mut evicted = BTreeSet::new();
        let mut order = Vec::new();
        while let Some(victim) = choose(threshold, available, &pods, &snapshot, &evicted) {
            if order.is_empty() {
                assert_eq!(
                    victim.message,
                    "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
                     Container c was using 200Mi, request is 10Mi, has larger consumption of memory. "
                );
            }
            evicted.insert(victim.uid.clone());
            order.push(victim.uid);
        }
        assert_eq!(order, ["greedier", "greedy", "important", "modest"]);
    }

    #[test]
    fn pods_are_ranked_by_the_resource_that_is_short() {
        let held = [("large", 1 << 30, 1, 1), ("many-files", 1, 9000, 1), ("many-threads", 1, 1, 500)];
        let pods = held.map(|(name, ..)| pod(name, 0, "0", json!([])));
        // The pod with the files has crashed.
        let mut snapshot = snapshot(0, vec![uses("large", 1, 0), uses("many-threads", 1, 0)]);
        snapshot.machine.processes_max = 1000;
        for (name, bytes, inodes, processes) in held {
            let holdings: &mut Holdings = snapshot.holdings.entry(name.to_owned()).or_default();
            holdings.disk = DiskUsage { bytes, inodes };
            holdings.processes = processes;
        }
        let thresholds = thresholds::parse("nodefs.available<1,nodefs.inodesFree<1,pid.available<1");
        let victim =
            |threshold: Threshold| Some(choose(&threshold, 0, &pods, &snapshot, &BTreeSet::new())?.uid);
        let victims: Vec<_> = thresholds.expect("valid thresholds").into_iter().filter_map(victim).collect();
        assert_eq!(victims, ["large", "many-files", "many-threads"]);
    }

    #[test]
    fn pods_near_their_common_limit_meet_the_memory_threshold() {
        let thresholds = thresholds::parse("memory.available<100Mi").expect("valid thresholds");
        for (available_mi, expected) in [(99, 1), (100, 0)] {
            let pods_memory_available_bytes = Some(available_mi << 20);
            let snapshot = Snapshot { pods_memory_available_bytes, ..snapshot(500, Vec::new()) };
            assert_eq!(met(&thresholds, &snapshot).len(), expected);
        }
    }

    #[test]
    fn threshold_is_met_only_below_its_minimum() {
        let thresholds = thresholds::parse(crate::config::DEFAULT_EVICTION_HARD).expect("valid thresholds");
        assert!(met(&thresholds, &snapshot(900, Vec::new())).is_empty());
        assert_eq!(met(&thresholds, &snapshot(901, Vec::new())).len(), 1);
    }

    #[test]
    fn soft_threshold_grace_period_restarts_after_recovery() {
        let soft = "memory.available<100Mi";
        let thresholds =
            thresholds::all("memory.available<10Mi", soft, "memory.available=1m").expect("valid thresholds");
        let mut timers = ThresholdTimers::default();
        let start = Instant::now();
        let mut due = |used_mi, seconds| {
            let met = met(&thresholds, &snapshot(used_mi, Vec::new()));
            let due = timers.due(&met, start + Duration::from_secs(seconds));
            due.iter().map(|(threshold, _)| threshold.is_hard()).collect::<Vec<_>>()
        };
        assert_eq!(due(950, 0), [] as [bool; 0]);
        assert_eq!(due(950, 59), [] as [bool; 0]);
        assert_eq!(due(950, 60), [false]);
        assert_eq!(due(995, 70), [true, false], "a hard threshold is due immediately");
        assert_eq!(due(800, 80), [] as [bool; 0]);
        assert_eq!(due(950, 90), [] as [bool; 0], "the grace period restarts");
    }

    #[test]
    fn exceeding_a_storage_limit_evicts_the_pod() {
        let volumes = json!([{ "name": "v", "emptyDir": { "sizeLimit": "10Mi" } }]);
        let pods = [pod("within", 0, "0", volumes.clone()), pod("above", 0, "0", volumes)];
        let snapshot = snapshot(0, vec![uses("within", 0, 10), uses("above", 0, 11)]);
        let victims = over_storage_limits(&pods, &snapshot);
        let message = "Usage of EmptyDir volume \"v\" exceeds the limit \"10Mi\". ".to_owned();
        assert_eq!(victims, [Victim { uid: "above".to_owned(), message, cause: Cause::Hard }]);
        let plain = [pod("above", 0, "0", json!([{ "name": "v", "emptyDir": {} }]))];
        let snapshot = Snapshot { pods: [uses("above", 0, 1025)].into(), ..Snapshot::default() };
        let message =
            "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ".to_owned();
        assert_eq!(
            over_storage_limits(&plain, &snapshot),
            [Victim { uid: "above".to_owned(), message, cause: Cause::Hard }]
        );
    }
}
