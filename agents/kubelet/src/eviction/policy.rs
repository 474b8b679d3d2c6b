//! Eviction policy: threshold evaluation, local storage limits and victim ranking, as pure functions. The
//! ranking and the messages follow `pkg/kubelet/eviction`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use client::pod_resources::{self, Section};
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
/// pressure, unless they are critical.
pub(crate) fn over_storage_limits(pods: &[Arc<Pod>], snapshot: &Snapshot) -> Vec<Victim> {
    let victims = pods.iter().filter(|pod| is_active(pod) && !is_critical(pod)).filter_map(|pod| {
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
    for container in &spec.containers {
        let Some(limit) = limit_of(container) else { continue };
        let bytes = value(&limit).unwrap_or(i128::MAX);
        let used = usage.containers.iter().find(|used| used.name == container.name);
        if used.is_some_and(|used| i128::from(used.disk_bytes()) > bytes) {
            let name = &container.name;
            return Some(format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. "));
        }
    }
    if spec.containers.iter().any(|container| limit_of(container).is_none()) {
        return None;
    }
    // This includes the limits of init containers and sidecars, which write to the same volumes.
    let total = *pod_resources::total(pod, Section::Limits).get("ephemeral-storage")?;
    let total = u64::try_from(total).ok().filter(|total| (1..usage.disk_bytes()).contains(total))?;
    Some(format!(
        "Pod ephemeral local storage usage exceeds the total limit of containers {}. ",
        binary(total)
    ))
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
mod tests;
