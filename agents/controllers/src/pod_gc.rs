//! Pod garbage collector. The upstream counterpart is `pkg/controller/podgc`.
//!
//! Force-deletes pods that are bound to a deleted node, terminating pods that are unscheduled or on an
//! out-of-service node, and the oldest terminated pods above a threshold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::{Node, Pod};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::lookup::{BY_NODE, taints};
use crate::util::pod::{force_delete, is_finished, is_terminating, mark_disrupted, node_name};

const FINISHED: Index<Pod> = Index { name: "finished", values: |pod| IndexValue::match_if(is_finished(pod)) };
const TERMINATING: Index<Pod> =
    Index { name: "terminating", values: |pod| IndexValue::match_if(is_terminating(pod)) };

/// The maximum number of terminated pods to keep.
pub const TERMINATED_MAX: usize = 12_500;
/// How long a node must be missing before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);
const PERIOD: Duration = Duration::from_secs(20);
/// The delay of the sync after a node is deleted. A sync reads all nodes, so many deletions share one.
const NODE_DELETION_DELAY: Duration = Duration::from_secs(1);
/// The taint with which an administrator marks a node as shut down (non-graceful node shutdown).
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

struct PodGcController {
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    /// Missing nodes that still have pods, and when each was first found missing.
    missing: Mutex<BTreeMap<String, Timestamp>>,
}

/// Creates the pod garbage collector.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("pod-garbage-collector", informers);
    let pods = builder.cache::<Pod>();
    let nodes = builder.cache::<Node>();
    builder.start_with_keys(|| vec![ObjectKey::default()]);
    pods.add_index(&FINISHED);
    pods.add_index(&TERMINATING);
    builder.on_change(&nodes, move |change, queue| {
        if change.new.is_none() {
            queue.add_after(ObjectKey::default(), NODE_DELETION_DELAY);
        }
    });
    builder.build(PodGcController { pods, nodes, missing: Mutex::default() })
}

impl PodGcController {
    /// Returns the pods that [`plan`] may delete, given the names of the existing `nodes`.
    fn candidates(&self, nodes: &BTreeSet<String>) -> Vec<Arc<Pod>> {
        let mut keys = BTreeSet::from_iter(self.pods.find_keys(&TERMINATING, IndexValue::MATCH));
        let finished = self.pods.find_keys(&FINISHED, IndexValue::MATCH);
        if finished.len() > TERMINATED_MAX {
            keys.extend(finished);
        }
        let present: BTreeSet<IndexValue> =
            nodes.iter().map(String::as_str).chain([""]).map(IndexValue::of).collect();
        for (node, _) in self.pods.index_values(&BY_NODE) {
            if !present.contains(&node) {
                keys.extend(self.pods.find_keys(&BY_NODE, node));
            }
        }
        keys.iter().filter_map(|key| self.pods.peek(key)).collect()
    }
}

impl Controller for PodGcController {
    fn reset(&self) {
        self.missing.lock().clear();
    }

    fn plan(&self, _: &ObjectKey, now: Timestamp) -> Plan {
        let all = self.nodes.list();
        let names = |wanted: fn(&Node) -> bool| -> BTreeSet<String> {
            all.iter().filter(|node| wanted(node)).filter_map(|node| node.metadata.name.clone()).collect()
        };
        let (nodes, out_of_service) = (names(|_| true), names(is_out_of_service));
        let pods = self.candidates(&nodes);
        let mut missing = self.missing.lock();
        let before = std::mem::take(&mut *missing);
        for pod in &pods {
            let node = node_name(pod);
            if !node.is_empty() && !nodes.contains(node) && !missing.contains_key(node) {
                missing.insert(node.to_owned(), before.get(node).copied().unwrap_or(now));
            }
        }
        let actions = plan(&pods, &missing, &out_of_service, TERMINATED_MAX, now);
        Plan { actions, requeue_after: Some(PERIOD) }
    }
}

/// Returns whether a node has the out-of-service taint and is not ready.
pub(crate) fn is_out_of_service(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    taints(node).any(|taint| taint.key == OUT_OF_SERVICE)
        && !conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Marks a pod as failed. No kubelet will report a terminal phase, and controllers such as Job need one.
fn fail(pod: &Pod) -> Action {
    Action::patch_exact(pod, "status", json!({"status": {"phase": "Failed"}}))
}

/// Returns the pod deletions. `missing` maps deleted nodes to when they were first found missing.
pub fn plan(
    pods: &[Arc<Pod>],
    missing: &BTreeMap<String, Timestamp>,
    out_of_service: &BTreeSet<String>,
    terminated_max: usize,
    now: Timestamp,
) -> Vec<Action> {
    let mut lists = Vec::new();
    let mut terminated: Vec<&Arc<Pod>> =
        pods.iter().filter(|pod| is_finished(pod) && !is_terminating(pod)).collect();
    if terminated.len() > terminated_max {
        terminated.sort_by_key(|pod| (&pod.metadata.creation_timestamp, &pod.metadata.name));
        let surplus = terminated.len() - terminated_max;
        lists.extend(terminated.into_iter().take(surplus).map(|pod| vec![force_delete(pod)]));
    }
    for pod in pods {
        let (node, mut actions) = (node_name(pod), Vec::new());
        if is_terminating(pod) && (node.is_empty() || out_of_service.contains(node)) {
            actions.extend((!is_finished(pod)).then(|| fail(pod)));
            actions.push(force_delete(pod));
        }
        let waited = missing.get(node).map(|since| now.duration_since(*since));
        if waited.is_some_and(|waited| waited.unsigned_abs() >= QUARANTINE) {
            actions.push(Action::VerifyAbsent {
                target: Target::new("v1", "nodes", "", node),
                uid: String::new(),
            });
            if !is_finished(pod) {
                let message = "PodGC: node no longer exists";
                actions.push(mark_disrupted(pod, "DeletionByPodGC", message, Some("Failed"), now));
            }
            actions.push(force_delete(pod));
        }
        lists.push(actions);
    }
    Vec::from_iter(Action::per_object(lists))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{at, deleted_at, flatten, typed};

    fn pod(name: &str, node: &str, phase: &str, terminating: bool) -> Arc<Pod> {
        typed(json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name,
                         "deletionTimestamp": deleted_at(terminating)},
            "spec": {"nodeName": node, "containers": []}, "status": {"phase": phase},
        }))
    }

    fn check(pods: &[Arc<Pod>], missing: &[(&str, i64)], expected: &[&str]) {
        let now = at(1000);
        let missing = missing.iter().map(|(node, ago)| ((*node).to_owned(), at(1000 - ago))).collect();
        let actions = plan(pods, &missing, &BTreeSet::from(["lost".to_owned()]), 1, now);
        let described: Vec<String> = flatten(actions)
            .iter()
            .filter_map(|action| match action {
                Action::Delete { target, .. } => Some(format!("delete {}", target.name)),
                Action::Patch { target, patch, .. } if patch["status"]["phase"] == "Failed" => {
                    Some(format!("fail {}", target.name))
                }
                _ => None,
            })
            .collect();
        assert_eq!(described, expected);
    }

    #[test]
    fn orphaned_pods_are_failed_and_deleted() {
        check(&[pod("a", "gone", "Running", false)], &[("gone", 40)], &["fail a", "delete a"]);
        check(&[pod("a", "gone", "Running", false)], &[("gone", 39)], &[]);
        check(&[pod("a", "n", "Running", true)], &[], &[]);
        check(&[pod("a", "", "Pending", true)], &[], &["fail a", "delete a"]);
        check(&[pod("a", "", "Succeeded", true)], &[], &["delete a"]);
        check(&[pod("a", "lost", "Running", true)], &[], &["fail a", "delete a"]);
        check(&[pod("a", "lost", "Running", false)], &[], &[]);
        check(&[pod("a", "n", "Failed", false), pod("b", "n", "Succeeded", false)], &[], &["delete a"]);
    }

    #[test]
    fn out_of_service_requires_taint_and_not_ready() {
        let check = |taint: &str, ready: &str, expected: bool| {
            let node: Node = typed(json!({
                "metadata": {"name": "n"},
                "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            }));
            assert_eq!(is_out_of_service(&node), expected, "{taint} {ready}");
        };
        check(OUT_OF_SERVICE, "Unknown", true);
        check(OUT_OF_SERVICE, "True", false);
        check("other", "False", false);
    }
}
