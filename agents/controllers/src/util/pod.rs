//! Pod helpers shared by controllers: status predicates, creation from a template, disruption and deletion
//! order. The upstream counterpart is `controller_utils.go` in `pkg/controller`.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{Pod, PodCondition, PodTemplateSpec};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
pub use client::pod_resources::is_finished;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult, Response, Target};
use crate::framework::controller_ref::controller_reference;

/// The maximum number of pods created or deleted for one owner in one sync.
pub const BURST_REPLICAS: usize = 500;

/// Adds replica counts, each of which may be as large as `i32::MAX`.
pub fn saturating_sum(counts: impl Iterator<Item = i32>) -> i32 {
    counts.fold(0, i32::saturating_add)
}

/// Returns `status.phase`, or an empty string if it is unset.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns whether the pod has a deletion timestamp.
pub fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Returns whether the pod is neither finished nor terminating.
pub fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && !is_terminating(pod)
}

/// Returns `spec.nodeName`, or an empty string if the pod is unscheduled.
pub fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

/// Returns the condition of the given type.
pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Returns whether the `Ready` condition is true.
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Returns when the pod became ready.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|ready| ready.status == "True")?;
    ready.last_transition_time.as_ref().map(|Time(at)| *at)
}

/// Returns whether the pod has been ready for `min_ready_seconds`.
pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    if !is_ready(pod) {
        return false;
    }
    min_ready_seconds == 0
        || ready_since(pod).is_some_and(|since| seconds_between(since, now) >= i64::from(min_ready_seconds))
}

/// Returns the whole seconds from `from` to `to`.
pub fn seconds_between(from: Timestamp, to: Timestamp) -> i64 {
    to.as_second() - from.as_second()
}

/// Builds a pod from a template, with `owner` as its controller and name prefix.
pub fn from_template<O: Kind>(owner: &O, template: &PodTemplateSpec) -> Value {
    let name = owner.meta().name.clone().unwrap_or_default();
    let meta = template.metadata.clone().unwrap_or_default();
    json!({
        "metadata": {
            "generateName": format!("{name}-"),
            "namespace": owner.meta().namespace,
            "labels": meta.labels,
            "annotations": meta.annotations,
            "finalizers": meta.finalizers,
            "ownerReferences": [controller_reference(owner)],
        },
        "spec": template.spec,
    })
}

/// Returns an action that creates `pod` in its owner's namespace.
pub fn create<O: Kind>(owner: &O, pod: Value) -> Action {
    Action::create_new::<Pod>(owner.meta().namespace.as_deref().unwrap_or_default(), pod)
}

/// Returns a force deletion, for pods that have no running containers or no kubelet.
pub fn force_delete(pod: &Pod) -> Action {
    Action::Delete {
        target: Target::of(pod),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        resource_version: String::new(),
        propagation: "",
        grace_seconds: Some(0),
    }
}

/// Returns a status patch that sets the `DisruptionTarget` condition and, optionally, the phase.
pub fn mark_disrupted(
    pod: &Pod,
    reason: &'static str,
    message: &'static str,
    phase: Option<&'static str>,
    now: Timestamp,
) -> Action {
    let mut conditions: Vec<Value> =
        pod.status.iter().flat_map(|status| status.conditions.iter().flatten()).map(|c| json!(c)).collect();
    conditions.retain(|condition| condition["type"] != "DisruptionTarget");
    conditions.push(json!({
        "type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
        "lastTransitionTime": now.to_string(),
    }));
    let mut status = json!({"conditions": conditions});
    if let Some(phase) = phase {
        status["phase"] = json!(phase);
    }
    Action::patch_exact(pod, "status", json!({"status": status}))
}

/// A failed pod creation or deletion.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// `FailedCreate` or `FailedDelete`.
    pub reason: &'static str,
    /// The API server's error message.
    pub message: String,
}

/// Returns the event for the result of a pod creation or deletion, and the failure if there was one.
pub fn event<O: Kind>(
    owner: &O,
    action: &Action,
    result: ActionResult<'_>,
) -> Option<(Action, Option<Failure>)> {
    let name_of = |result: &Response| match result {
        Response::Object(object) => object["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
        _ => String::new(),
    };
    let (Action::CreateNew { target, .. } | Action::Delete { target, .. }) = action else { return None };
    if !target.is("", "pods") {
        return None;
    }
    match (action, result) {
        (Action::CreateNew { .. }, Ok(result)) => {
            let message = format!("Created pod: {}", name_of(result));
            Some((Action::normal(owner, "SuccessfulCreate", message), None))
        }
        (Action::Delete { target, .. }, Ok(_)) => {
            let message = format!("Deleted pod: {}", target.name);
            Some((Action::normal(owner, "SuccessfulDelete", message), None))
        }
        (Action::CreateNew { .. }, Err(ActionError::Failed { message, .. })) => {
            let event = Action::warning(owner, "FailedCreate", format!("Error creating: {message}"));
            Some((event, Some(Failure { reason: "FailedCreate", message: message.clone() })))
        }
        (Action::Delete { .. }, Err(ActionError::Failed { message, .. })) => {
            let event = Action::warning(owner, "FailedDelete", format!("Error deleting: {message}"));
            Some((event, Some(Failure { reason: "FailedDelete", message: message.clone() })))
        }
        _ => None,
    }
}

/// Converts a count to the API's `i32`, saturating on overflow.
pub fn count_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Maps zero to `None`, because the API omits zero counts.
pub fn positive(count: i32) -> Option<i32> {
    Some(count).filter(|count| *count != 0)
}

/// Returns the time until the next ready pod becomes available.
pub fn next_available(pods: &[Arc<Pod>], min_ready_seconds: i32, now: Timestamp) -> Option<Duration> {
    if min_ready_seconds == 0 {
        return None;
    }
    let waits = pods.iter().filter(|pod| !is_available(pod, min_ready_seconds, now)).filter_map(|pod| {
        let left = i64::from(min_ready_seconds) - seconds_between(ready_since(pod)?, now);
        u64::try_from(left.max(1)).ok()
    });
    waits.min().map(Duration::from_secs)
}

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Compares two active pods for scale-down; the lesser one is deleted first.
///
/// Each pod is paired with the number of related pods on its node.
pub fn deletion_order(a: (&Pod, usize), b: (&Pod, usize), now: Timestamp) -> Ordering {
    deletion_key(a, now).cmp(&deletion_key(b, now))
}

/// Returns the sort key for deletion order, most significant field first. A key guarantees a total order.
/// Upstream's pairwise comparison is not transitive, which would make Rust's sort panic.
///
/// Ages are compared on a logarithmic scale, so pods of similar age rank equally.
fn deletion_key((pod, colocated): (&Pod, usize), now: Timestamp) -> impl Ord {
    let phase_rank = match phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    };
    let age = |since: Option<Timestamp>| since.map(|since| log_age(since, now));
    (
        !node_name(pod).is_empty(),
        phase_rank,
        is_ready(pod),
        deletion_cost(pod),
        Reverse(colocated),
        age(ready_since(pod)),
        Reverse(restarts(pod)),
        age(created(pod)),
        pod.metadata.uid.clone(),
    )
}

/// Returns the base-2 logarithm of the nanoseconds from `since` to `now`.
fn log_age(since: Timestamp, now: Timestamp) -> i64 {
    let age = now.as_nanosecond() - since.as_nanosecond();
    u128::try_from(age).ok().and_then(u128::checked_ilog2).map_or(-1, i64::from)
}

fn created(pod: &Pod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|Time(at)| *at)
}

fn deletion_cost(pod: &Pod) -> i32 {
    super::annotation(pod, DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0)
}

fn restarts(pod: &Pod) -> i32 {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref());
    statuses.unwrap_or_default().iter().map(|container| container.restart_count).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn pod(uid: &str, node: &str, phase: &str, ready_at: Option<&str>, cost: Option<&str>) -> Pod {
        let mut object = json!({
            "metadata": {"name": uid, "uid": uid, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"nodeName": node, "containers": []},
            "status": {"phase": phase, "conditions": []},
        });
        if let Some(at) = ready_at {
            object["status"]["conditions"] =
                json!([{"type": "Ready", "status": "True", "lastTransitionTime": at}]);
        }
        if let Some(cost) = cost {
            object["metadata"]["annotations"] = json!({DELETION_COST: cost});
        }
        typed(object)
    }

    fn check(first: (&Pod, usize), second: (&Pod, usize)) {
        let now = "2026-01-02T00:00:00Z".parse().expect("valid timestamp");
        assert_eq!(deletion_order(first, second, now), Ordering::Less);
        assert_eq!(deletion_order(second, first, now), Ordering::Greater);
    }

    #[test]
    fn deletion_order_prefers_less_ready_pods() {
        let ready = Some("2026-01-01T00:00:00Z");
        let plain = pod("a", "n", "Running", ready, None);
        check((&pod("b", "", "Pending", None, None), 0), (&plain, 0));
        check((&pod("b", "n", "Pending", None, None), 0), (&plain, 0));
        check((&pod("b", "n", "Running", None, None), 0), (&plain, 0));
        check((&pod("b", "n", "Running", ready, Some("-1")), 0), (&plain, 0));
        check((&pod("b", "n", "Running", ready, None), 2), (&plain, 1));
        check((&pod("b", "n", "Running", Some("2026-01-01T23:59:00Z"), None), 0), (&plain, 0));
        check((&plain, 0), (&pod("b", "n", "Running", ready, None), 0));
    }

    #[test]
    fn deletion_order_is_total_for_similar_ages() {
        let ready = |index: usize| format!("2026-01-01T00:00:0{}Z", index % 5);
        let pods: Vec<Pod> = (0..64)
            .map(|index| pod(&format!("{:02}", index * 37 % 64), "n", "Running", Some(&ready(index)), None))
            .collect();
        let now = "2026-01-02T00:00:00Z".parse().expect("valid timestamp");
        let mut order: Vec<&Pod> = pods.iter().collect();
        order.sort_by(|a, b| deletion_order((a, 0), (b, 0), now));
        let names: Vec<&str> = order.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
        assert!(names.is_sorted(), "{names:?}");
    }

    #[test]
    fn availability_waits_for_min_ready_seconds() {
        let pod = pod("a", "n", "Running", Some("2026-01-01T00:00:00Z"), None);
        let at = |text: &str| text.parse::<Timestamp>().expect("valid timestamp");
        assert!(is_available(&pod, 0, at("2026-01-01T00:00:00Z")));
        assert!(!is_available(&pod, 10, at("2026-01-01T00:00:09Z")));
        assert!(is_available(&pod, 10, at("2026-01-01T00:00:10Z")));
    }
}
