//! Publishes the registered drivers in the node's CSINode, labels and annotations, where the scheduler and the
//! drivers' sidecars read them. The upstream counterpart is `pkg/volume/csi/nodeinfomanager`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use client::kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use client::kube::{self, Api, Client, Resource, ResourceExt};
use serde_json::json;

use super::registration::Driver;

/// Node annotation: a JSON object that maps driver names to their IDs for this node.
const NODE_ID: &str = "csi.volume.kubernetes.io/nodeid";

pub(super) async fn publish(
    client: &Client,
    node: &Node,
    drivers: &BTreeMap<String, Arc<Driver>>,
) -> Result<(), kube::Error> {
    let (name, params) = (node.name_any(), PatchParams::default());
    // The labels come first, because a provisioner fails on a topology key that the Node lacks.
    if !drivers.is_empty() || node.annotations().contains_key(NODE_ID) {
        let ids: BTreeMap<_, _> = drivers.iter().map(|(name, driver)| (name, &driver.node_id)).collect();
        let labels: BTreeMap<_, _> = drivers.values().flat_map(|driver| &driver.topology).collect();
        let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
        let patch = json!({"metadata": {"labels": labels, "annotations": {NODE_ID: ids}}});
        Api::<Node>::all(client.clone()).patch(&name, &params, &Patch::Merge(patch)).await?;
    }

    let wanted: Vec<CSINodeDriver> = drivers.values().map(|driver| entry(driver)).collect();
    let api: Api<CSINode> = Api::all(client.clone());
    if let Some(existing) = api.get_opt(&name).await? {
        if existing.owner_references().iter().any(|owner| Some(&owner.uid) == node.metadata.uid.as_ref()) {
            // An entry is immutable, so a changed one is removed first.
            let unchanged =
                existing.spec.drivers.iter().filter(|old| wanted.contains(old)).cloned().collect();
            let mut current = existing.spec.drivers;
            for next in [unchanged, wanted] {
                if next != current {
                    api.patch(&name, &params, &Patch::Merge(json!({"spec": {"drivers": next}}))).await?;
                    current = next;
                }
            }
            return Ok(());
        }
        // It belongs to an earlier Node of this name, and the garbage collector is about to delete it.
        api.delete(&name, &DeleteParams::default()).await?;
    }
    let owner_references = node.owner_ref(&()).map(|owner| vec![owner]);
    let metadata = ObjectMeta { name: Some(name), owner_references, ..ObjectMeta::default() };
    api.create(
        &PostParams::default(),
        &CSINode { metadata, spec: CSINodeSpec { drivers: wanted }, status: None },
    )
    .await
    .map(drop)
}

fn entry(driver: &Driver) -> CSINodeDriver {
    let keys: Vec<String> = driver.topology.keys().cloned().collect();
    let limit = Some(driver.max_volumes_per_node).filter(|limit| *limit > 0);
    CSINodeDriver {
        name: driver.name.clone(),
        node_id: driver.node_id.clone(),
        topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
        allocatable: limit
            .map(|limit| VolumeNodeResources { count: Some(limit.try_into().unwrap_or(i32::MAX)) }),
    }
}
