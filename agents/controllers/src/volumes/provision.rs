//! Dynamic provisioning. The built-in local-path provisioner backs a volume with a directory on the node
//! selected for its first pod, like `rancher/local-path-provisioner`.
//!
//! The kubelet creates the directory, world-writable, on first mount, and removes it when [`super::reclaim`]
//! requests that.

use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use client::k8s_openapi::api::storage::v1::StorageClass;
use client::kube::ResourceExt;
use client::volume_claims::{
    LOCAL_PATH, LOCAL_PATH_DIR, NO_PROVISIONER, PROVISIONED_BY, SELECTED_NODE, annotation,
};
use serde_json::{Value, json};

use super::{PROVISIONER, PROVISIONER_BETA, patch};
use crate::framework::action::Action;

/// The volume annotation that names the node holding the directory.
pub const ON_NODE: &str = "xebec.io/node";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// The reason why a volume cannot be provisioned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum ProvisionError {
    #[error("configuration error, no node was specified")]
    NoNode,
    #[error("node {0:?} no longer exists")]
    NodeGone(String),
    #[error("node {0:?} has no directory for local-path volumes")]
    NoDirectory(String),
    #[error("Only support ReadWriteOnce and ReadWriteOncePod access modes")]
    AccessModes,
    #[error("claim.Spec.Selector is not supported")]
    Selector,
    #[error("block volume provisioning is not supported")]
    Block,
    #[error("a local-path volume cannot have a {0}; use the StorageClass of a CSI driver")]
    NeedsDriver(&'static str),
}

/// Provisions a local-path volume for a claim, or annotates the claim for an external provisioner.
pub fn provision(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Option<Option<Arc<Node>>>,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let provisioner = class.provisioner.as_str();
    if provisioner == NO_PROVISIONER {
        // Another claim took the volume on the selected node. Clear the selection so that the pod is
        // rescheduled.
        if annotation(claim, SELECTED_NODE).is_some() {
            return vec![patch(claim, json!({"metadata": {"annotations": {SELECTED_NODE: Value::Null}}}))];
        }
        let message = "no volume plugin matched name: kubernetes.io/no-provisioner";
        return vec![Action::normal(claim, "FailedBinding", message.to_owned())];
    }
    let mut annotations = json!({});
    for name in [PROVISIONER, PROVISIONER_BETA] {
        if annotation(claim, name) != Some(provisioner) {
            annotations[name] = json!(provisioner);
        }
    }
    let created = if provisioner == LOCAL_PATH { Some(local_path(claim, class, node)) } else { None };
    // Clearing the annotation makes the scheduler select another node.
    if matches!(created, Some(Err(ProvisionError::NodeGone(_)))) {
        annotations[SELECTED_NODE] = Value::Null;
    }
    if annotations != json!({}) {
        actions.push(patch(claim, json!({"metadata": {"annotations": annotations}})));
    }
    match created {
        None => {
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by \
                 the system administrator. If volume creation is delayed, please verify that the provisioner is \
                 running and correctly registered."
            );
            actions.push(Action::normal(claim, "ExternalProvisioning", message));
        }
        Some(Err(error)) => {
            let name = class.metadata.name.as_deref().unwrap_or_default();
            let message = format!("failed to provision volume with StorageClass {name:?}: {error}");
            actions.push(Action::warning(claim, "ProvisioningFailed", message));
        }
        Some(Ok(volume)) => {
            let message =
                format!("External provisioner is provisioning volume for claim \"{}\"", ObjectKey::of(claim));
            actions.push(Action::normal(claim, "Provisioning", message));
            actions.push(Action::create::<PersistentVolume>("", volume));
        }
    }
    actions
}

fn local_path(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Option<Option<Arc<Node>>>,
) -> Result<Value, ProvisionError> {
    let spec = claim.spec.clone().unwrap_or_default();
    if spec.selector.is_some() {
        return Err(ProvisionError::Selector);
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err(ProvisionError::Block);
    }
    // An empty directory would pass for a restored snapshot.
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Err(ProvisionError::NeedsDriver("data source"));
    }
    if spec.volume_attributes_class_name.as_ref().is_some_and(|name| !name.is_empty()) {
        return Err(ProvisionError::NeedsDriver("VolumeAttributesClass"));
    }
    let modes = spec.access_modes.unwrap_or_default();
    if !modes.iter().all(|mode| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod")) {
        return Err(ProvisionError::AccessModes);
    }
    let node = match node {
        None => return Err(ProvisionError::NoNode),
        Some(None) => {
            return Err(ProvisionError::NodeGone(
                annotation(claim, SELECTED_NODE).unwrap_or_default().to_owned(),
            ));
        }
        Some(Some(node)) => node,
    };
    let node_name = node.metadata.name.as_deref().unwrap_or_default();
    let dir = node.annotations().get(LOCAL_PATH_DIR);
    let dir = dir.ok_or_else(|| ProvisionError::NoDirectory(node_name.to_owned()))?;
    let label = node.labels().get(HOSTNAME);
    let hostname = label.map_or(node_name, String::as_str);
    let ObjectKey { namespace, name: claim_name } = ObjectKey::of(claim);
    let name = format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default());
    Ok(json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: node_name}},
        "spec": {
            "accessModes": modes,
            "capacity": {"storage": spec.resources.and_then(|r| r.requests?.get("storage").cloned())},
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "namespace": namespace, "name": claim_name, "uid": claim.metadata.uid,
            },
            "hostPath": {
                "path": format!("{dir}/{name}_{namespace}_{claim_name}"),
                "type": "DirectoryOrCreate",
            },
            "nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]},
            ]}},
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "volumeMode": "Filesystem",
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    #[test]
    fn volume_has_node_affinity() {
        let claim = typed(json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "u"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        }));
        let class = typed(json!({
            "metadata": {"name": "local-path"}, "provisioner": LOCAL_PATH, "reclaimPolicy": "Retain",
        }));
        let node = serde_json::from_value(json!({"metadata": {
            "name": "n", "labels": {HOSTNAME: "host-n"}, "annotations": {LOCAL_PATH_DIR: "/data/local-path"},
        }}));
        let volume = local_path(&claim, &class, &Some(Some(Arc::new(node.expect("valid Node")))))
            .expect("valid volume");
        let spec = &volume["spec"];
        assert_eq!(volume["metadata"]["name"], "pvc-u");
        assert_eq!(volume["metadata"]["annotations"], json!({PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}));
        assert_eq!(spec["hostPath"]["path"], "/data/local-path/pvc-u_ns_data");
        assert_eq!(spec["capacity"], json!({"storage": "1Gi"}));
        assert_eq!(spec["persistentVolumeReclaimPolicy"], "Retain");
        let term = &spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
        assert_eq!(term["values"], json!(["host-n"]));
        typed::<PersistentVolume>(volume);
    }

    #[test]
    fn claim_gets_current_and_beta_provisioner_annotations() {
        let claim = typed(json!({"metadata": {"name": "data", "namespace": "ns"}}));
        let class = typed(json!({"metadata": {"name": "c"}, "provisioner": "example.com/p"}));
        let actions = provision(&claim, &class, &None);
        let Some(Action::Patch { patch, .. }) = actions.first() else { panic!("{actions:?}") };
        let expected = json!({
            "volume.kubernetes.io/storage-provisioner": "example.com/p",
            "volume.beta.kubernetes.io/storage-provisioner": "example.com/p",
        });
        assert_eq!(patch["metadata"]["annotations"], expected);
    }
}
