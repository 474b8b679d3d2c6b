//! PersistentVolume (PV) and PersistentVolumeClaim (PVC) matching, shared by the binder and the scheduler's
//! volume binding checks. The upstream counterpart is `k8s.io/component-helpers/storage/volume`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume,
};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use sha2::{Digest, Sha256};

use crate::informer::{Index, IndexValue};
use crate::label_selector::selects;
use crate::{Informer, node_selector, quantity};

/// PVC annotation: the node that the scheduler selected for the claim's first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Deprecated PV and PVC annotation for the storage class. It takes precedence over the spec field.
pub const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// PVC annotation: binding has completed.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// PV and PVC annotation: the binding was made by the controller rather than by a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner name of a class without dynamic provisioning.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// PV annotation: the provisioner that created the volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The built-in provisioner. Its volumes are directories that the node's kubelet creates.
pub const LOCAL_PATH: &str = "xebec.io/local-path";
/// Node annotation: the parent directory of the node's local-path volumes.
pub const LOCAL_PATH_DIR: &str = "xebec.io/local-path";
/// Node annotation: a comma-separated list of volume directories to delete. The controller adds entries, and
/// the kubelet removes each after deleting the directory.
pub const REMOVE_DIRS: &str = "xebec.io/remove-local-path";

/// Returns the volume directories that are pending deletion on a node.
pub fn dirs_to_remove(node: &Node) -> Vec<&str> {
    let listed = node.metadata.annotations.as_ref().and_then(|all| all.get(REMOVE_DIRS));
    listed.into_iter().flat_map(|names| names.split(',')).filter(|name| !name.is_empty()).collect()
}

/// Returns the CSI source of a PV, if it has one.
pub fn csi(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// Returns the VolumeAttachment name that external attachers and kubelets expect.
pub fn attachment_name(csi: &CSIPersistentVolumeSource, node: &str) -> String {
    format!("csi-{}", hex::encode(Sha256::digest(format!("{}{}{node}", csi.volume_handle, csi.driver))))
}

/// Returns the VolumeAttachments of a node.
pub fn attachments_on(attachments: &Informer<VolumeAttachment>, node: &str) -> Vec<Arc<VolumeAttachment>> {
    let index = Index {
        name: "node",
        values: |attachment: &VolumeAttachment| vec![IndexValue::of(&attachment.spec.node_name)],
    };
    let mut found = attachments.find(&index, None, &[IndexValue::of(node)]);
    found.retain(|attachment| attachment.spec.node_name == node);
    found
}

/// Returns the name of a CSI volume in a Node's `status.volumesInUse` and `status.volumesAttached`.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Returns the volumes that a node's kubelet may have mounted.
pub fn volumes_in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default()
}

/// Returns the name of the PVC behind a pod's volume, including the generated name for an ephemeral volume.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(source.claim_name.clone());
    }
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    volume.ephemeral.as_ref().map(|_| format!("{name}-{}", volume.name))
}

/// Returns the names of all PVCs that a pod uses, including those of its ephemeral volumes.
pub fn claim_names(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| claim_name(pod, volume)).collect()
}

/// Returns whether a PVC or a ResourceClaim is controlled by this pod, and not by an earlier pod with the same name.
pub fn is_owned_by_pod(claim: &impl ResourceExt, pod: &Pod) -> bool {
    let mut owners = claim.owner_references().iter();
    owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref())
}

/// Returns the VolumeAttributesClasses that a PVC asks for, has, and is changing to.
pub fn attributes_classes(claim: &PersistentVolumeClaim) -> [Option<&str>; 3] {
    let status = claim.status.as_ref();
    let modification = status.and_then(|status| status.modify_volume_status.as_ref());
    [
        claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref()),
        status.and_then(|status| status.current_volume_attributes_class_name.as_deref()),
        modification.and_then(|modification| modification.target_volume_attributes_class_name.as_deref()),
    ]
}

/// Returns an annotation of a PVC.
pub fn annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the storage class of a PVC; empty if unset.
pub fn class_of(claim: &PersistentVolumeClaim) -> &str {
    annotation(claim, CLASS)
        .or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
        .unwrap_or_default()
}

/// Returns the name of the PV that a PVC refers to; empty if unset.
pub fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// Returns whether a PVC is fully bound.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    !volume_name(claim).is_empty() && annotation(claim, BIND_COMPLETED).is_some()
}

/// Returns whether a node satisfies a PV's node affinity.
pub fn is_reachable(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| node_selector::matches(required, node))
}

/// Returns whether a PV's `claimRef` refers to this PVC, by name and, if set, by UID.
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

/// Returns the size that a PVC requests, in bytes.
pub fn requested(claim: &PersistentVolumeClaim) -> i64 {
    storage(claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()))
}

/// Returns the capacity of a PV in bytes.
pub fn capacity(volume: &PersistentVolume) -> i64 {
    storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Returns whether a PV has the capacity, volume mode, attributes class and access modes that a PVC requests.
fn can_serve(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return false };
    let mode = |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    let modes = has.access_modes.as_deref().unwrap_or_default();
    capacity(volume) >= requested(claim)
        && mode(&has.volume_mode) == mode(&wants.volume_mode)
        && has.volume_attributes_class_name.as_deref().unwrap_or_default()
            == wants.volume_attributes_class_name.as_deref().unwrap_or_default()
        && wants.access_modes.iter().flatten().all(|mode| modes.contains(mode))
}

/// Returns whether a PV satisfies a PVC's capacity, modes, storage class and label selector.
pub fn satisfies(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return false };
    let is_selected = wants.selector.is_none() || selects(wants.selector.as_ref(), volume.labels());
    let class = volume
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(CLASS))
        .or(has.storage_class_name.as_ref());
    can_serve(volume, claim) && class.map_or("", String::as_str) == class_of(claim) && is_selected
}

/// Returns the PV to bind to a PVC: one that is reserved for it, regardless of class, or else the smallest
/// available one that satisfies it. `node` restricts the search to PVs reachable from that node, and
/// `reserved_only` to reserved PVs.
pub fn best_volume(
    claim: &PersistentVolumeClaim,
    volumes: &[Arc<PersistentVolume>],
    node: Option<&Node>,
    reserved_only: bool,
) -> Option<Arc<PersistentVolume>> {
    let is_accessible = |volume: &PersistentVolume| node.is_none_or(|node| is_reachable(volume, node));
    let alive = || volumes.iter().filter(|volume| volume.metadata.deletion_timestamp.is_none());
    if let Some(reserved) = alive().find(|volume| is_reserved_for(volume, claim) && can_serve(volume, claim))
    {
        return is_accessible(reserved).then(|| Arc::clone(reserved));
    }
    if reserved_only {
        return None;
    }
    let free = alive().filter(|volume| {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
        let is_reserved = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some());
        !is_reserved && phase == "Available" && satisfies(volume, claim) && is_accessible(volume)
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

    fn check(name: &str, more: Value, reserved_only: bool, expected: Option<&str>) {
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
        let found = best_volume(&claim, &volumes, Some(&node), reserved_only);
        assert_eq!(found.and_then(|volume| volume.metadata.name.clone()).as_deref(), expected);
    }

    #[test]
    fn smallest_matching_volume_is_chosen() {
        check("data", json!({}), false, Some("fits"));
        check("data", json!({}), true, None);
        check("data", json!({"accessModes": ["ReadWriteMany"]}), false, Some("many"));
        check("data", json!({"selector": {"matchLabels": {"name": "large"}}}), false, Some("large"));
        check("data", json!({"resources": {"requests": {"storage": "21Gi"}}}), false, None);
        check("data", json!({"storageClassName": "h"}), false, None);
        check("data", json!({"volumeMode": "Block"}), false, None);
    }

    #[test]
    fn reserved_volume_matches_regardless_of_class() {
        check("old", json!({}), true, Some("held"));
        check("old", json!({}), false, Some("held"));
        check("old", json!({"resources": {"requests": {"storage": "31Gi"}}}), true, None);
    }
}
