//! Deletes the pods that a node's Lease records as fenced, and releases their volumes (ADR 26). The closest upstream
//! counterpart is non-graceful node shutdown, in which a person declares that all pods of a node are dead.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Taint};
use client::kube::ResourceExt;
use client::volume_claims::{claim_names, csi, unique_volume_name, volume_name, volumes_in_use};
use client::{Informer, Informers, ObjectKey};
use fencing::{ANNOTATION, LEASE_NAMESPACE, Phase, Record, TAINT, Timing};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::lookup::{self, taints};
use crate::util::pod::{condition, force_delete, is_finished, is_terminating, mark_disrupted, node_name};

/// The reason of a fenced pod's `DisruptionTarget` condition.
const REASON: &str = "DeletionByFencing";

/// Creates the controller. Keys identify nodes.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("fencing-controller", informers);
    let nodes = builder.cache::<Node>();
    let leases = builder.cache::<Lease>();
    let pods = builder.cache::<Pod>();
    let claims = builder.cache::<PersistentVolumeClaim>();
    let volumes = builder.cache::<PersistentVolume>();
    builder.start_with(&nodes, Informer::keys);
    builder.on_change(&leases, move |change, queue| {
        for lease in change.old.iter().chain(&change.new).filter(|lease| fence_of(lease).is_some()) {
            queue.add(ObjectKey::new("", lease.name_any()));
        }
    });
    builder.enqueue_if(&nodes, is_tainted);
    builder.plan_with(move |key, now| {
        let Some(node) = nodes.get(key) else { return Plan::default() };
        let lease = leases.get(&ObjectKey::new(LEASE_NAMESPACE, &key.name));
        let pods = || lookup::pods_on_node(&pods, &key.name);
        let volumes_of = &|pod: &Pod| volumes_of(pod, &claims, &volumes);
        plan(&View { node: &node, lease: lease.as_deref(), pods: &pods, volumes_of, now }).into()
    })
}

/// Returns a pod's CSI volumes, named as in a Node's `status.volumesInUse`.
fn volumes_of(
    pod: &Pod,
    claims: &Informer<PersistentVolumeClaim>,
    volumes: &Informer<PersistentVolume>,
) -> Vec<String> {
    let resolve = |claim: String| {
        let claim = claims.get(&ObjectKey::new(pod.namespace()?, claim))?;
        let volume = volumes.get(&ObjectKey::new("", volume_name(&claim)))?;
        csi(&volume).map(|csi| unique_volume_name(&csi.driver, &csi.volume_handle))
    };
    claim_names(pod).into_iter().filter_map(resolve).collect()
}

/// The inputs for syncing a node.
struct View<'a> {
    node: &'a Node,
    lease: Option<&'a Lease>,
    /// Returns at least the node's pods.
    pods: &'a dyn Fn() -> Vec<Arc<Pod>>,
    volumes_of: &'a dyn Fn(&Pod) -> Vec<String>,
    now: Timestamp,
}

/// Plans the next step. The taint precedes any replacement, and volumes are released while their pods still name them.
fn plan(view: &View<'_>) -> Vec<Action> {
    let record = view.lease.and_then(fence_of);
    if record.is_some() != is_tainted(view.node) {
        return vec![toggle_taint(view.node)];
    }
    let (Some(lease), Some(record @ Record { phase: Phase::Fenced, .. })) = (view.lease, record) else {
        return Vec::new();
    };
    let mut pods = (view.pods)();
    // A node writes its own Lease, and could list the pods of others.
    pods.retain(|pod| node_name(pod) == view.node.name_any());
    let (fenced, others): (Vec<_>, Vec<_>) =
        pods.into_iter().partition(|pod| pod.uid().is_some_and(|uid| record.pods.contains(&uid)));
    let mut actions: Vec<Action> = release_volumes(view, &fenced, &others).into_iter().collect();
    actions.extend(Action::per_object(fenced.iter().map(|pod| delete(pod, view.now))));
    let release = record.advance(Phase::Released, &lease.resource_version().unwrap_or_default());
    actions.push(Action::patch(lease, "", release));
    actions
}

/// Returns the record of a node that has been fenced and has not returned.
fn fence_of(lease: &Lease) -> Option<Record> {
    let renewal = lease.spec.as_ref()?.renew_time.as_ref()?.0.as_microsecond();
    Record::parse(lease.annotations().get(ANNOTATION)?, renewal).filter(|record| record.phase != Phase::Armed)
}

fn is_tainted(node: &Node) -> bool {
    taints(node).any(|taint| taint.key == TAINT)
}

fn toggle_taint(node: &Node) -> Action {
    let mut after: Vec<Taint> = taints(node).filter(|taint| taint.key != TAINT).cloned().collect();
    if !is_tainted(node) {
        after.push(Taint { key: TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() });
    }
    Action::patch_version(node, "", json!({"spec": {"taints": after}}))
}

/// Lets the attach/detach controller detach the volumes that only the `fenced` pods use.
fn release_volumes(view: &View<'_>, fenced: &[Arc<Pod>], others: &[Arc<Pod>]) -> Option<Action> {
    let mut released: BTreeSet<String> = fenced.iter().flat_map(|pod| (view.volumes_of)(pod)).collect();
    for volume in others.iter().filter(|pod| !is_finished(pod)).flat_map(|pod| (view.volumes_of)(pod)) {
        released.remove(&volume);
    }
    let before = volumes_in_use(view.node);
    let after: Vec<&String> = before.iter().filter(|volume| !released.contains(*volume)).collect();
    if after.len() == before.len() {
        return None;
    }
    Some(Action::patch_version(view.node, "status", json!({"status": {"volumesInUse": after}})))
}

fn delete(pod: &Pod, now: Timestamp) -> Vec<Action> {
    if is_finished(pod) {
        let reason = condition(pod, "DisruptionTarget").and_then(|condition| condition.reason.as_deref());
        // A pod that has ended by itself keeps its result.
        return if is_terminating(pod) || reason == Some(REASON) {
            vec![force_delete(pod)]
        } else {
            Vec::new()
        };
    }
    let Timing { permit, wait } = Timing::STANDARD;
    let message = format!(
        "Safe to replace: node {} committed to kill this pod {permit:?} after its last lease renewal, and for \
         {wait:?} it has had neither a renewal nor an extension from the masters",
        node_name(pod)
    );
    vec![
        mark_disrupted(pod, REASON, "The pod's node has lost its lease and killed it", Some("Failed"), now),
        Action::warning(pod, "Fenced", message),
        force_delete(pod),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::{flatten, typed};

    /// Plans for a node whose Lease lists all pods but `plain`, and describes the writes.
    fn writes(phase: Phase, taints: Value) -> Vec<String> {
        let node = json!({"metadata": {"name": "a"}, "spec": {"taints": taints},
            "status": {"volumesInUse": ["armed", "plain", "shared"]}});
        let pods = ["armed", "foreign", "done"].map(str::to_owned).into();
        let record = Record { phase, pods, witnesses: BTreeSet::new(), renewal: 0 };
        let lease = json!({"metadata": {"name": "a", "annotations": {ANNOTATION: record.encode()}},
            "spec": {"renewTime": "1970-01-01T00:00:00.000000Z"}});
        let pod = |name: &str, node: &str, phase: &str| {
            typed::<Arc<Pod>>(
                json!({"metadata": {"name": name, "uid": name}, "spec": {"nodeName": node, "containers": []},
                "status": {"phase": phase}}),
            )
        };
        let actions = plan(&View {
            node: &typed(node),
            lease: Some(&typed(lease)),
            pods: &|| {
                vec![
                    pod("armed", "a", "Running"),
                    pod("plain", "a", "Running"),
                    pod("foreign", "b", "Running"),
                    pod("done", "a", "Succeeded"),
                ]
            },
            volumes_of: &|pod| vec![pod.name_any(), "shared".to_owned()],
            now: Timestamp::UNIX_EPOCH,
        });
        let describe = |action| match action {
            Action::Patch { target, patch, .. } if target.plural == "nodes" => {
                Some(patch.get("spec").unwrap_or(&patch["status"]).to_string())
            }
            Action::Patch { target, .. } => Some(format!("patch {}/{}", target.plural, target.name)),
            Action::Delete { target, .. } => Some(format!("delete {}", target.name)),
            _ => None,
        };
        flatten(actions).into_iter().filter_map(describe).collect()
    }

    #[test]
    fn only_the_nodes_own_armed_pods_and_their_volumes_are_released() {
        assert_eq!(
            writes(Phase::Fenced, json!([{"key": TAINT, "effect": "NoSchedule"}])),
            [r#"{"volumesInUse":["plain","shared"]}"#, "patch pods/armed", "delete armed", "patch leases/a"]
        );
    }

    #[test]
    fn taint_comes_first_and_stays_until_the_node_returns() {
        let tainted = json!([{"effect": "NoSchedule", "key": TAINT}]);
        assert!(writes(Phase::Armed, json!([])).is_empty());
        assert_eq!(writes(Phase::Fenced, json!([])), [json!({"taints": tainted}).to_string()]);
        assert!(writes(Phase::Released, tainted.clone()).is_empty());
        assert_eq!(writes(Phase::Armed, tainted), [r#"{"taints":[]}"#]);
    }
}
