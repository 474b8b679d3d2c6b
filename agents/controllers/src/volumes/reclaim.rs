//! What becomes of a volume: free, bound, or without the claim that it was for.

use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use client::volume_claims::{
    BOUND_BY_CONTROLLER, LOCAL_PATH, PROVISIONED_BY, REMOVE_DIRS, dirs_to_remove, volume_name,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::provision::ON_NODE;
use super::{patch, patch_status, volume_phase};
use crate::action::{Action, Target};
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Queue, keys_of, queue_changed};

/// The annotation of a volume whose node has been asked to remove its folder.
const REMOVAL_ASKED: &str = "xebec.io/removal-asked";
/// A node is asked for so many folders at a time; an annotation must stay small.
const FOLDERS_MAX: usize = 100;

/// See the module. Keys are volumes.
pub struct VolumeReclaimer {
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    nodes: Informer<Node>,
}

impl VolumeReclaimer {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> VolumeReclaimer {
        VolumeReclaimer { volumes: informers.of(), claims: informers.of(), nodes: informers.of() }
    }
}

impl Controller for VolumeReclaimer {
    fn name(&self) -> &'static str {
        "persistentvolume-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.volumes), Cached::new(&self.claims), Cached::new(&self.nodes)]
    }

    fn watch(&self, queue: &Queue) {
        queue_changed(&self.volumes, queue);
        let own = queue.clone();
        self.claims.on_change(move |change| {
            for claim in [&change.old, &change.new].into_iter().flatten() {
                if !volume_name(claim).is_empty() {
                    own.add(ObjectKey::new("", volume_name(claim)));
                }
            }
        });
        let (queue, volumes) = (queue.clone(), self.volumes.clone());
        self.nodes.on_change(move |change| {
            let Some(before) = &change.old else { return };
            let is_same =
                change.new.as_ref().is_some_and(|now| dirs_to_remove(now) == dirs_to_remove(before));
            let name = before.metadata.name.as_deref();
            for volume in volumes.list().iter().filter(|_| !is_same) {
                if place(volume).map(|(node, _)| node) == name {
                    queue.add(ObjectKey::of(volume.as_ref()));
                }
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.volumes)
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Planned {
        let Some(volume) = self.volumes.get(key) else { return Planned::default() };
        let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
        let claim = holder.and_then(|holder| {
            self.claims
                .get(&ObjectKey::new(holder.namespace.unwrap_or_default(), holder.name.unwrap_or_default()))
        });
        let node = place(&volume).and_then(|(node, _)| self.nodes.get(&ObjectKey::new("", node)));
        plan(&volume, claim.as_deref(), node.as_deref()).into()
    }
}

/// The node of a local-path volume, and the name of its folder there.
fn place(volume: &PersistentVolume) -> Option<(&str, &str)> {
    annotation(volume, PROVISIONED_BY).filter(|by| *by == LOCAL_PATH)?;
    let path = &volume.spec.as_ref()?.host_path.as_ref()?.path;
    Some((annotation(volume, ON_NODE)?, path.rsplit_once('/')?.1))
}

/// What to do about a volume. `claim` is the one of the name that it is held for, `node` the one that a
/// local-path volume is on.
pub fn plan(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
    node: Option<&Node>,
) -> Vec<Action> {
    let phase = |wanted: &str| {
        if volume_phase(volume) == wanted {
            return Vec::new();
        }
        vec![patch_status(volume, json!({"phase": wanted}))]
    };
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let Some(holder) = holder else { return phase("Available") };
    let Some(uid) = holder.uid.filter(|uid| !uid.is_empty()) else {
        // Kept for a claim of this name, whichever comes.
        return phase("Available");
    };
    let claim = claim.filter(|claim| claim.metadata.uid.as_deref() == Some(uid.as_str()));
    let Some(claim) = claim else {
        if !matches!(volume_phase(volume), "Released" | "Failed") {
            let (namespace, name) = (holder.namespace.unwrap_or_default(), holder.name.unwrap_or_default());
            // The cache of claims may be behind that of volumes.
            let at = Target::new("v1", "persistentvolumeclaims", namespace, name);
            let mut actions = vec![Action::VerifyAbsent { at, uid }];
            // A volume that was deleted before its claim goes once it is released: nobody would know of its
            // folder then.
            let is_last_moment =
                volume.metadata.deletion_timestamp.is_some() && policy(volume) == Some("Delete");
            if let (Some((_, folder)), Some(node)) = (place(volume).filter(|_| is_last_moment), node) {
                let Some(asked) = ask(node, folder) else { return Vec::new() };
                actions.extend(asked);
            }
            actions.push(patch_status(volume, json!({"phase": "Released"})));
            return actions;
        }
        return reclaim(volume, node);
    };
    let named = volume_name(claim);
    if named.is_empty() {
        // The binder is at it.
        return Vec::new();
    }
    if volume.metadata.name.as_deref() == Some(named) {
        return phase("Bound");
    }
    // The claim has another volume.
    if annotation(volume, PROVISIONED_BY) == Some(LOCAL_PATH) {
        return if volume_phase(volume) == "Released" { reclaim(volume, node) } else { phase("Released") };
    }
    if annotation(volume, BOUND_BY_CONTROLLER).is_some() {
        let free = json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: Value::Null}}, "spec": {"claimRef": Value::Null}});
        return vec![patch(volume, free)];
    }
    vec![patch(volume, json!({"spec": {"claimRef": {"uid": Value::Null, "resourceVersion": Value::Null}}}))]
}

fn annotation<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a str> {
    volume.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn policy(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref()
}

/// Carries out the reclaim policy of a volume whose claim is gone.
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
        // It is deprecated, and upstream knows it for two kinds of volumes only.
        Some("Recycle") if volume_phase(volume) != "Failed" => {
            return failed("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned());
        }
        _ => return Vec::new(),
    }
    match annotation(volume, PROVISIONED_BY) {
        Some(LOCAL_PATH) => remove(volume, node),
        // Its own provisioner removes it.
        Some(_) => Vec::new(),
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

/// Has the folder removed, then the volume. With the node its folders are gone.
fn remove(volume: &PersistentVolume, node: Option<&Node>) -> Vec<Action> {
    let (Some((_, folder)), Some(node)) = (place(volume), node) else {
        return vec![Action::delete(volume, "")];
    };
    let is_asked = annotation(volume, REMOVAL_ASKED).is_some();
    match (is_asked, dirs_to_remove(node).contains(&folder)) {
        (true, true) => Vec::new(),
        (true, false) => vec![Action::delete(volume, "")],
        (false, _) => {
            let Some(mut actions) = ask(node, folder) else { return Vec::new() };
            actions.push(patch(volume, json!({"metadata": {"annotations": {REMOVAL_ASKED: "yes"}}})));
            actions
        }
    }
}

/// Has a node remove a folder. `None`: it is asked for too many already; when it has removed one, its volumes
/// are looked at again.
fn ask(node: &Node, folder: &str) -> Option<Vec<Action>> {
    let mut listed = dirs_to_remove(node);
    if listed.contains(&folder) {
        return Some(Vec::new());
    }
    if listed.len() >= FOLDERS_MAX {
        return None;
    }
    listed.push(folder);
    let names = json!({REMOVE_DIRS: listed.join(",")});
    Some(vec![patch(node, json!({"metadata": {"annotations": names}}))])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(volume: Value, claim: Option<(&str, &str)>, expected: &[&str]) {
        let mut object = json!({"metadata": {"name": "v", "uid": "v"}});
        for (key, value) in volume.as_object().into_iter().flatten() {
            let place = if key == "annotations" { &mut object["metadata"] } else { &mut object };
            place[key] = value.clone();
        }
        let volume = serde_json::from_value(object).expect("a volume");
        let claim = claim.map(|(uid, named)| {
            let claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": uid}, "spec": {"volumeName": named}});
            serde_json::from_value(claim).expect("a claim")
        });
        let word = |action: &Action| match action {
            Action::Patch { subresource: "status", patch, .. } => {
                patch["status"]["phase"].as_str().unwrap_or_default().to_owned()
            }
            Action::Patch { patch, .. } => patch["spec"].to_string(),
            Action::Delete { .. } => "deleted".to_owned(),
            Action::VerifyAbsent { .. } => "verified".to_owned(),
            Action::Event { reason, .. } => (*reason).to_owned(),
            other => panic!("not expected: {other:?}"),
        };
        let told: Vec<String> = plan(&volume, claim.as_ref(), None).iter().map(word).collect();
        assert_eq!(told, expected);
    }

    fn held(policy: &str, phase: &str, annotations: Value) -> Value {
        let holder = json!({"namespace": "ns", "name": "data", "uid": "u"});
        json!({
            "spec": {"claimRef": holder, "persistentVolumeReclaimPolicy": policy},
            "status": {"phase": phase}, "annotations": annotations,
        })
    }

    #[test]
    fn phases_follow_the_claim() {
        check(json!({}), None, &["Available"]);
        check(json!({"status": {"phase": "Available"}}), None, &[]);
        check(held("Retain", "Available", json!({})), Some(("u", "v")), &["Bound"]);
        check(held("Retain", "Available", json!({})), Some(("u", "")), &[]);
        check(held("Retain", "Bound", json!({})), Some(("other", "v")), &["verified", "Released"]);
        check(held("Retain", "Bound", json!({})), None, &["verified", "Released"]);
        let ours = json!({BOUND_BY_CONTROLLER: "yes"});
        check(held("Retain", "Bound", ours), Some(("u", "other")), &["{\"claimRef\":null}"]);
    }

    #[test]
    fn the_reclaim_policy_is_carried_out() {
        let made = |by: &str| json!({PROVISIONED_BY: by});
        check(held("Retain", "Released", made(LOCAL_PATH)), None, &[]);
        check(held("Delete", "Released", made(LOCAL_PATH)), None, &["deleted"]);
        check(held("Delete", "Released", made("example.com/x")), None, &[]);
        check(held("Delete", "Released", json!({})), None, &["Failed", "VolumeFailedDelete"]);
        check(held("Delete", "Failed", json!({})), None, &[]);
        check(held("Recycle", "Released", json!({})), None, &["Failed", "VolumeFailedRecycle"]);
        check(held("Recycle", "Failed", json!({})), None, &[]);
    }

    #[test]
    fn the_folder_goes_before_the_volume() {
        let check = |asked: bool, listed: Option<&str>, expected: &[&str]| {
            let mut volume = json!({
                "metadata": {"name": "pvc-u", "uid": "v", "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "u"},
                    "persistentVolumeReclaimPolicy": "Delete",
                    "hostPath": {"path": "/data/pvc-u_ns_data"}},
                "status": {"phase": "Released"},
            });
            if asked {
                volume["metadata"]["annotations"][REMOVAL_ASKED] = json!("yes");
            }
            let volume = serde_json::from_value(volume).expect("a volume");
            let node = listed.map(|listed| {
                let annotations = json!({REMOVE_DIRS: listed});
                let node = json!({"metadata": {"name": "n", "annotations": annotations}});
                serde_json::from_value::<Node>(node).expect("a Node")
            });
            let word = |action: &Action| match action {
                Action::Patch { at, patch, .. } if at.plural == "nodes" => {
                    patch["metadata"]["annotations"][REMOVE_DIRS].as_str().unwrap_or_default().to_owned()
                }
                Action::Patch { .. } => "asked".to_owned(),
                Action::Delete { .. } => "deleted".to_owned(),
                other => panic!("not expected: {other:?}"),
            };
            let told: Vec<String> = plan(&volume, None, node.as_ref()).iter().map(word).collect();
            assert_eq!(told, expected, "{asked} {listed:?}");
        };
        check(false, Some(""), &["pvc-u_ns_data", "asked"]);
        check(false, Some("other"), &["other,pvc-u_ns_data", "asked"]);
        check(false, Some("pvc-u_ns_data"), &["asked"]);
        check(true, Some("other,pvc-u_ns_data"), &[]);
        check(true, Some("other"), &["deleted"]);
        check(false, None, &["deleted"]);
    }

    #[test]
    fn a_volume_deleted_before_its_claim_leaves_no_folder() {
        let check = |policy: &str, expected: &[&str]| {
            let volume = json!({
                "metadata": {"name": "pvc-u", "uid": "v", "deletionTimestamp": "2026-01-01T00:00:00Z",
                    "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "u"},
                    "persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/data/pvc-u_ns_data"}},
                "status": {"phase": "Bound"},
            });
            let volume = serde_json::from_value(volume).expect("a volume");
            let node: Node = serde_json::from_value(json!({"metadata": {"name": "n"}})).expect("a Node");
            let word = |action: &Action| match action {
                Action::VerifyAbsent { .. } => "verified".to_owned(),
                Action::Patch { at, patch, .. } if at.plural == "nodes" => {
                    patch["metadata"]["annotations"][REMOVE_DIRS].as_str().unwrap_or_default().to_owned()
                }
                Action::Patch { patch, .. } => {
                    patch["status"]["phase"].as_str().unwrap_or_default().to_owned()
                }
                other => panic!("not expected: {other:?}"),
            };
            let told: Vec<String> = plan(&volume, None, Some(&node)).iter().map(word).collect();
            assert_eq!(told, expected, "{policy}");
        };
        check("Delete", &["verified", "pvc-u_ns_data", "Released"]);
        check("Retain", &["verified", "Released"]);
    }
}
