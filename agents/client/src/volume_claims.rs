//! What claims and volumes say to each other: for the binder, and for the scheduler, which must not
//! send a Pod where no volume can follow.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::core::{Selector, SelectorExt};

use crate::{node_selector, quantity};

/// The annotation of a claim with the node that the scheduler chose for its first Pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation that named the class of a claim or a volume before there was a field for it. It still counts first.
pub const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// The annotation of a claim that was bound once.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The annotation of what the controller, and not a user, bound.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner that makes nothing: its class only groups volumes made by hand.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The annotation of a volume with who made it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The embedded provisioner: its volumes are folders, which the kubelet of their node makes.
pub const LOCAL_PATH: &str = "xebec.io/local-path";
/// The annotation of a Node with the folder that local-path volumes on it are made in.
pub const LOCAL_PATH_DIR: &str = "xebec.io/local-path";
/// The annotation of a Node with the folders of volumes that are to be removed there, separated by
/// commas. The controller adds names, the node's kubelet takes them out when they are gone.
pub const REMOVE_DIRS: &str = "xebec.io/remove-local-path";

/// The folders that are to be removed on a node.
pub fn dirs_to_remove(node: &Node) -> Vec<&str> {
    let listed = node.metadata.annotations.as_ref().and_then(|all| all.get(REMOVE_DIRS));
    listed.into_iter().flat_map(|names| names.split(',')).filter(|name| !name.is_empty()).collect()
}

/// The name of the claim that a volume of a Pod uses: its own word, or the one made for the Pod.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(source.claim_name.clone());
    }
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    volume.ephemeral.as_ref().map(|_| format!("{name}-{}", volume.name))
}

/// The names of the claims that a Pod uses, those made for its ephemeral volumes included.
pub fn claim_names(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| claim_name(pod, volume)).collect()
}

/// Whether a claim was made for an ephemeral volume of this very Pod, not for an earlier one of its name.
pub fn is_owned_by_pod(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref())
}

/// An annotation of a claim.
pub fn annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The class that a claim asks for; empty if none.
pub fn class_of(claim: &PersistentVolumeClaim) -> &str {
    annotation(claim, CLASS)
        .or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
        .unwrap_or_default()
}

/// The volume that a claim names; empty if none.
pub fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// Whether claim and volume name each other and both are settled.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    !volume_name(claim).is_empty() && annotation(claim, BIND_COMPLETED).is_some()
}

/// Whether a volume may be mounted on a node.
pub fn is_reachable(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| node_selector::matches(required, node))
}

/// Whether a volume is held for a claim, by name or, once it is certain, by UID.
pub fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(holder) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    let uid = holder.uid.as_ref().filter(|uid| !uid.is_empty());
    holder.namespace == claim.metadata.namespace
        && holder.name == claim.metadata.name
        && uid.is_none_or(|uid| Some(uid) == claim.metadata.uid.as_ref())
}

fn storage(quantities: Option<&BTreeMap<String, Quantity>>) -> i64 {
    quantities.and_then(|all| all.get("storage")).and_then(quantity::units).unwrap_or(0)
}

/// The size of a volume in bytes.
pub fn capacity(volume: &PersistentVolume) -> i64 {
    storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Whether a volume can serve a claim: it is large enough, of its mode, with all its ways of access.
fn can_serve(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return false };
    let mode = |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    let wanted = storage(wants.resources.as_ref().and_then(|resources| resources.requests.as_ref()));
    let modes = has.access_modes.as_deref().unwrap_or_default();
    capacity(volume) >= wanted
        && mode(&has.volume_mode) == mode(&wants.volume_mode)
        && wants.access_modes.iter().flatten().all(|mode| modes.contains(mode))
}

/// Whether a volume is what a claim asks for: it can serve the claim, and is of the class and labels wanted.
pub fn satisfies(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return false };
    let labels = volume.metadata.labels.clone().unwrap_or_default();
    let is_selected = wants.selector.as_ref().is_none_or(|selector| {
        Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(&labels))
    });
    let class = volume
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(CLASS))
        .or(has.storage_class_name.as_ref());
    can_serve(volume, claim) && class.map_or("", String::as_str) == class_of(claim) && is_selected
}

/// The volume to bind to a claim: one that is held for it, of whatever class, or else the smallest free one
/// that satisfies it. With `node` only volumes that it can reach count; with `held_only`, only those held.
pub fn best_volume(
    claim: &PersistentVolumeClaim,
    volumes: &[Arc<PersistentVolume>],
    node: Option<&Node>,
    held_only: bool,
) -> Option<Arc<PersistentVolume>> {
    let is_near = |volume: &PersistentVolume| node.is_none_or(|node| is_reachable(volume, node));
    let alive = || volumes.iter().filter(|volume| volume.metadata.deletion_timestamp.is_none());
    if let Some(held) = alive().find(|volume| is_reserved_for(volume, claim) && can_serve(volume, claim)) {
        return is_near(held).then(|| Arc::clone(held));
    }
    if held_only {
        return None;
    }
    let free = alive().filter(|volume| {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
        let is_held = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some());
        !is_held && phase == "Available" && satisfies(volume, claim) && is_near(volume)
    });
    free.min_by_key(|volume| (capacity(volume), volume.metadata.name.clone())).cloned()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(name: &str, size: &str, more: Value) -> Arc<PersistentVolume> {
        let mut volume = json!({
            "metadata": {"name": name, "labels": {"name": name}},
            "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "c"},
            "status": {"phase": "Available"},
        });
        for (key, value) in more.as_object().into_iter().flatten() {
            volume["spec"][key] = value.clone();
        }
        Arc::new(serde_json::from_value(volume).expect("a volume"))
    }

    fn check(name: &str, more: Value, held_only: bool, expected: Option<&str>) {
        let mut claim = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": "u"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "c",
                "resources": {"requests": {"storage": "5Gi"}}},
        });
        for (key, value) in more.as_object().into_iter().flatten() {
            claim["spec"][key] = value.clone();
        }
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).expect("a claim");
        let on = |node: &str| {
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": "host", "operator": "In", "values": [node]}]}]}}})
        };
        let volumes = [
            volume("small", "1Gi", json!({})),
            volume("large", "20Gi", json!({})),
            volume("away", "5Gi", on("other")),
            volume("fits", "10Gi", on("here")),
            volume("taken", "5Gi", json!({"claimRef": {"name": "x", "namespace": "ns", "uid": "x"}})),
            volume("many", "5Gi", json!({"accessModes": ["ReadWriteMany"]})),
            volume(
                "held",
                "30Gi",
                json!({"storageClassName": "h", "claimRef": {"name": "old", "namespace": "ns"}}),
            ),
        ];
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n", "labels": {"host": "here"}}}))
                .expect("a Node");
        let found = best_volume(&claim, &volumes, Some(&node), held_only);
        assert_eq!(found.and_then(|volume| volume.metadata.name.clone()).as_deref(), expected);
    }

    #[test]
    fn the_smallest_volume_that_will_do_is_chosen() {
        check("data", json!({}), false, Some("fits"));
        check("data", json!({}), true, None);
        check("data", json!({"accessModes": ["ReadWriteMany"]}), false, Some("many"));
        check("data", json!({"selector": {"matchLabels": {"name": "large"}}}), false, Some("large"));
        check("data", json!({"resources": {"requests": {"storage": "21Gi"}}}), false, None);
        check("data", json!({"storageClassName": "h"}), false, None);
        check("data", json!({"volumeMode": "Block"}), false, None);
    }

    #[test]
    fn a_volume_that_is_held_for_a_claim_need_not_be_of_its_class() {
        check("old", json!({}), true, Some("held"));
        check("old", json!({}), false, Some("held"));
        check("old", json!({"resources": {"requests": {"storage": "31Gi"}}}), true, None);
    }
}
