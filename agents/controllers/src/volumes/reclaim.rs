//! Volume phases and reclaim policies. The upstream counterpart is `syncVolume` in
//! `pkg/controller/volume/persistentvolume`.

use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use client::volume_claims::{
    BOUND_BY_CONTROLLER, LOCAL_PATH, PROVISIONED_BY, REMOVE_DIRS, csi, dirs_to_remove, volume_name,
};
use client::{Informers, ObjectKey};
use serde_json::{Value, json};

use super::binder::RESYNC;
use super::provision::ON_NODE;
use super::{claim_key, patch, patch_status, volume_phase};
use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::annotation;

/// The volume annotation that records that its node was asked to remove the directory.
const REMOVAL_REQUESTED: &str = "xebec.io/removal-asked";
/// The maximum number of pending directory removals per node, which bounds the annotation's size.
const PENDING_REMOVALS_MAX: usize = 100;

/// Creates the volume reclaim controller. Keys identify volumes.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("persistentvolume-controller", informers).queue_name("volumes");
    let volumes = builder.primary::<PersistentVolume>();
    let claims = builder.cache::<PersistentVolumeClaim>();
    let nodes = builder.cache::<Node>();
    builder.on_change(&claims, move |change, queue| {
        for claim in [&change.old, &change.new].into_iter().flatten() {
            if !volume_name(claim).is_empty() {
                queue.add(ObjectKey::new("", volume_name(claim)));
            }
        }
    });
    let cached_volumes = volumes.clone();
    builder.on_change(&nodes, move |change, queue| {
        let Some(before) = &change.old else { return };
        let is_same = change.new.as_ref().is_some_and(|now| dirs_to_remove(now) == dirs_to_remove(before));
        let name = before.metadata.name.as_deref();
        for volume in cached_volumes.list().iter().filter(|_| !is_same) {
            if location(volume).map(|(node, _)| node) == name {
                queue.add(ObjectKey::of(volume.as_ref()));
            }
        }
    });
    builder.plan_with(move |key, _| {
        let Some(volume) = volumes.get(key) else { return Plan::default() };
        let claim = claim_key(&volume).and_then(|claim| claims.get(&claim));
        let node = location(&volume).and_then(|(node, _)| nodes.get(&ObjectKey::new("", node)));
        // A claim that does not name a volume yet cannot enqueue this one.
        let requeue_after = claim.as_ref().filter(|claim| volume_name(claim).is_empty()).map(|_| RESYNC);
        Plan { actions: plan(&volume, claim.as_deref(), node.as_deref()), requeue_after }
    })
}

/// Returns the node and directory name of a local-path volume.
fn location(volume: &PersistentVolume) -> Option<(&str, &str)> {
    annotation(volume, PROVISIONED_BY).filter(|by| *by == LOCAL_PATH)?;
    let path = &volume.spec.as_ref()?.host_path.as_ref()?.path;
    Some((annotation(volume, ON_NODE)?, path.rsplit_once('/')?.1))
}

/// Returns the actions that sync a volume. `claim` is the claim named by its `claimRef`, and `node` is the
/// node of a local-path volume.
pub fn plan(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
    node: Option<&Node>,
) -> Vec<Action> {
    if !is_reclaimable(volume, claim)
        && let Some(withdrawal) = withdraw_removal(volume, node)
    {
        return vec![withdrawal];
    }
    let phase = |wanted: &str| {
        if volume_phase(volume) == wanted {
            return Vec::new();
        }
        // A provisioner deletes a released volume, so this must fail if the volume has got another claim.
        vec![Action::patch_exact(volume, "status", json!({"status": {"phase": wanted}}))]
    };
    let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let Some(claim_ref) = claim_ref else { return phase("Available") };
    let Some(uid) = claim_ref.uid.filter(|uid| !uid.is_empty()) else {
        // The volume is pre-bound by name only.
        return phase("Available");
    };
    let claim = claim.filter(|claim| claim.metadata.uid.as_deref() == Some(uid.as_str()));
    let Some(claim) = claim else {
        if !matches!(volume_phase(volume), "Released" | "Failed") {
            let ObjectKey { namespace, name } = claim_key(volume).unwrap_or_default();
            // The claim cache may lag behind the volume cache.
            let target = Target::new("v1", "persistentvolumeclaims", namespace, name);
            let mut actions = vec![Action::VerifyAbsent { target, uid }];
            // A volume deleted before its claim disappears as soon as it is released, so this is the last
            // chance to remove its directory.
            let is_last_chance =
                volume.metadata.deletion_timestamp.is_some() && policy(volume) == Some("Delete");
            if let (Some((_, dir)), Some(node)) = (location(volume).filter(|_| is_last_chance), node) {
                let Some(requested) = request_removal(volume, node, dir) else { return Vec::new() };
                actions.extend(requested);
            }
            actions.extend(phase("Released"));
            return actions;
        }
        return reclaim(volume, node);
    };
    let named = volume_name(claim);
    if named.is_empty() {
        // Binding is in progress.
        return Vec::new();
    }
    if volume.metadata.name.as_deref() == Some(named) {
        return phase("Bound");
    }
    // The claim is bound to a different volume.
    let provisioner = annotation(volume, PROVISIONED_BY);
    if provisioner == Some(LOCAL_PATH) || (provisioner.is_some() && policy(volume) == Some("Delete")) {
        return if volume_phase(volume) == "Released" { reclaim(volume, node) } else { phase("Released") };
    }
    if annotation(volume, BOUND_BY_CONTROLLER).is_some() {
        let free = json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: Value::Null}}, "spec": {"claimRef": Value::Null}});
        return vec![patch(volume, free)];
    }
    vec![patch(volume, json!({"spec": {"claimRef": {"uid": Value::Null, "resourceVersion": Value::Null}}}))]
}

fn policy(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref()
}

/// Returns whether a volume has the policy `Delete`, and is bound to a claim that is gone or uses another volume.
fn is_reclaimable(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> bool {
    let uid =
        volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref()).unwrap_or_default();
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let is_claimed = claim.is_some_and(|claim| {
        claim.metadata.uid.as_deref() == Some(uid) && ["", name].contains(&volume_name(claim))
    });
    policy(volume) == Some("Delete") && !uid.is_empty() && !is_claimed
}

/// Returns the next step in taking back a request to remove the volume's directory, if one was made. An administrator
/// can rescue a released volume for as long as its node is down.
fn withdraw_removal(volume: &PersistentVolume, node: Option<&Node>) -> Option<Action> {
    let (_, dir) = location(volume)?;
    if let Some(node) = node
        && dirs_to_remove(node).contains(&dir)
    {
        let others: Vec<&str> = dirs_to_remove(node).into_iter().filter(|listed| *listed != dir).collect();
        return Some(set_removals(node, &others));
    }
    annotation(volume, REMOVAL_REQUESTED)?;
    Some(patch(volume, json!({"metadata": {"annotations": {REMOVAL_REQUESTED: Value::Null}}})))
}

/// Applies the reclaim policy of a released volume.
fn reclaim(volume: &PersistentVolume, node: Option<&Node>) -> Vec<Action> {
    if volume.metadata.deletion_timestamp.is_some() {
        return Vec::new();
    }
    let failed = |reason, message: String| {
        let status = json!({"phase": "Failed", "message": message});
        vec![patch_status(volume, status), Action::warning(volume, reason, message)]
    };
    match policy(volume) {
        Some("Delete") => {}
        // `Recycle` is deprecated, and upstream supports it for only two volume types.
        Some("Recycle") if volume_phase(volume) != "Failed" => {
            return failed("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned());
        }
        _ => return Vec::new(),
    }
    match annotation(volume, PROVISIONED_BY) {
        Some(LOCAL_PATH) => remove(volume, node),
        // The external provisioner deletes the volume.
        Some(_) => Vec::new(),
        None if csi(volume).is_some() => Vec::new(),
        None if volume_phase(volume) == "Failed" => Vec::new(),
        None => {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let message = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched"
            );
            failed("VolumeFailedDelete", message)
        }
    }
}

/// Requests removal of the directory, then deletes the volume. If the node is gone, so is the directory.
fn remove(volume: &PersistentVolume, node: Option<&Node>) -> Vec<Action> {
    let (Some((_, dir)), Some(node)) = (location(volume), node) else {
        return vec![Action::delete(volume, "")];
    };
    let is_requested = annotation(volume, REMOVAL_REQUESTED).is_some();
    match (is_requested, dirs_to_remove(node).contains(&dir)) {
        (true, true) => Vec::new(),
        (true, false) => vec![Action::delete(volume, "")],
        (false, _) => {
            let Some(mut actions) = request_removal(volume, node, dir) else { return Vec::new() };
            actions.push(patch(volume, json!({"metadata": {"annotations": {REMOVAL_REQUESTED: "yes"}}})));
            actions
        }
    }
}

/// Asks a node to remove a directory. Returns `None` if too many removals are pending; the node's volumes are
/// requeued when one completes.
fn request_removal(volume: &PersistentVolume, node: &Node, dir: &str) -> Option<Vec<Action>> {
    let mut listed = dirs_to_remove(node);
    if listed.contains(&dir) {
        return Some(Vec::new());
    }
    if listed.len() >= PENDING_REMOVALS_MAX {
        return None;
    }
    listed.push(dir);
    Some(vec![Action::verify_unchanged(volume), set_removals(node, &listed)])
}

fn set_removals(node: &Node, dirs: &[&str]) -> Action {
    let names = (!dirs.is_empty()).then(|| dirs.join(","));
    patch(node, json!({"metadata": {"annotations": {REMOVE_DIRS: names}}}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn check(volume: Value, claim: Option<(&str, &str)>, expected: &[&str]) {
        let mut object = json!({"metadata": {"name": "v", "uid": "v"}});
        for (key, value) in volume.as_object().into_iter().flatten() {
            let location = if key == "annotations" { &mut object["metadata"] } else { &mut object };
            location[key] = value.clone();
        }
        let volume = typed(object);
        let claim = claim.map(|(uid, named)| {
            typed(json!({"metadata": {"name": "data", "namespace": "ns", "uid": uid}, "spec": {"volumeName": named}}))
        });
        let described: Vec<String> = plan(&volume, claim.as_ref(), None).iter().map(describe).collect();
        assert_eq!(described, expected);
    }

    fn reserved(policy: &str, phase: &str, annotations: Value) -> Value {
        let claim_ref = json!({"namespace": "ns", "name": "data", "uid": "u"});
        json!({
            "spec": {"claimRef": claim_ref, "persistentVolumeReclaimPolicy": policy},
            "status": {"phase": phase}, "annotations": annotations,
        })
    }

    fn describe(action: &Action) -> String {
        let text = match action {
            Action::Patch { subresource: "status", patch, .. } => patch["status"]["phase"].as_str(),
            Action::Patch { target, patch, .. } if target.plural == "nodes" => {
                patch["metadata"]["annotations"][REMOVE_DIRS].as_str()
            }
            Action::Patch { patch, .. } if patch["spec"].is_object() => return patch["spec"].to_string(),
            Action::Patch { .. } => Some("asked"),
            Action::Delete { .. } => Some("deleted"),
            Action::VerifyAbsent { .. } => Some("verified"),
            Action::VerifyUnchanged { .. } => Some("unchanged"),
            Action::Event { reason, .. } => Some(*reason),
            other => panic!("unexpected action: {other:?}"),
        };
        text.unwrap_or_default().to_owned()
    }

    #[test]
    fn phases_follow_the_claim() {
        check(json!({}), None, &["Available"]);
        check(json!({"status": {"phase": "Available"}}), None, &[]);
        check(reserved("Retain", "Available", json!({})), Some(("u", "v")), &["Bound"]);
        check(reserved("Retain", "Available", json!({})), Some(("u", "")), &[]);
        check(reserved("Retain", "Bound", json!({})), Some(("other", "v")), &["verified", "Released"]);
        check(reserved("Retain", "Bound", json!({})), None, &["verified", "Released"]);
        let ours = json!({BOUND_BY_CONTROLLER: "yes"});
        check(reserved("Retain", "Bound", ours), Some(("u", "other")), &["{\"claimRef\":null}"]);
    }

    #[test]
    fn reclaim_policy_is_applied() {
        let created = |by: &str| json!({PROVISIONED_BY: by});
        check(reserved("Retain", "Released", created(LOCAL_PATH)), None, &[]);
        check(reserved("Delete", "Released", created(LOCAL_PATH)), None, &["deleted"]);
        check(reserved("Delete", "Released", created("example.com/x")), None, &[]);
        check(reserved("Delete", "Released", json!({})), None, &["Failed", "VolumeFailedDelete"]);
        check(reserved("Delete", "Failed", json!({})), None, &[]);
        check(reserved("Recycle", "Released", json!({})), None, &["Failed", "VolumeFailedRecycle"]);
        check(reserved("Recycle", "Failed", json!({})), None, &[]);
    }

    #[test]
    fn directory_is_removed_before_the_volume() {
        let check = |requested: bool, listed: Option<&str>, expected: &[&str]| {
            let mut volume = json!({
                "metadata": {"name": "pvc-u", "uid": "v", "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "u"},
                    "persistentVolumeReclaimPolicy": "Delete",
                    "hostPath": {"path": "/data/pvc-u_ns_data"}},
                "status": {"phase": "Released"},
            });
            if requested {
                volume["metadata"]["annotations"][REMOVAL_REQUESTED] = json!("yes");
            }
            let volume = typed(volume);
            let node = listed.map(|listed| {
                let annotations = json!({REMOVE_DIRS: listed});
                typed::<Node>(json!({"metadata": {"name": "n", "annotations": annotations}}))
            });
            let described: Vec<String> = plan(&volume, None, node.as_ref()).iter().map(describe).collect();
            assert_eq!(described, expected, "{requested} {listed:?}");
        };
        check(false, Some(""), &["unchanged", "pvc-u_ns_data", "asked"]);
        check(false, Some("other"), &["unchanged", "other,pvc-u_ns_data", "asked"]);
        check(false, Some("pvc-u_ns_data"), &["asked"]);
        check(true, Some("other,pvc-u_ns_data"), &[]);
        check(true, Some("other"), &["deleted"]);
        check(false, None, &["deleted"]);
    }

    #[test]
    fn directory_is_removed_when_volume_is_deleted_before_its_claim() {
        let check = |policy: &str, expected: &[&str]| {
            let volume = typed(json!({
                "metadata": {"name": "pvc-u", "uid": "v", "deletionTimestamp": "2026-01-01T00:00:00Z",
                    "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "u"},
                    "persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/data/pvc-u_ns_data"}},
                "status": {"phase": "Bound"},
            }));
            let node: Node = typed(json!({"metadata": {"name": "n"}}));
            let described: Vec<String> = plan(&volume, None, Some(&node)).iter().map(describe).collect();
            assert_eq!(described, expected, "{policy}");
        };
        check("Delete", &["verified", "unchanged", "pvc-u_ns_data", "Released"]);
        check("Retain", &["verified", "Released"]);
    }
}
