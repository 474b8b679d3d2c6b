//! The node's part of a volume expansion, as seen in the claim's status (KEP-1790). The driver's external-resizer
//! grows the PersistentVolume; the kubelet then grows the file system and completes the claim.

use client::k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeSpec,
};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::api::{Patch, PatchParams};
use client::kube::{self, Api, Client, ResourceExt};
use client::quantity;
use component_base::env;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Claim annotation: the resizer has completed the expansion without the nodes.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expand-not-required";
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];

/// A failed attempt to expand a volume.
pub(super) struct Failure {
    pub(super) message: String,
    /// Whether another attempt at the same size would fail too.
    pub(super) is_infeasible: bool,
}

fn status_of(claim: &PersistentVolumeClaim) -> PersistentVolumeClaimStatus {
    claim.status.clone().unwrap_or_default()
}

/// Returns the size in bytes that the claim reports.
pub(super) fn claimed_bytes(claim: &PersistentVolumeClaim) -> i64 {
    status_of(claim).capacity.and_then(|all| quantity::units(all.get("storage")?)).unwrap_or(0)
}

/// Returns the size to which this node must expand a volume that it knows to have `bytes`, if any.
pub(super) fn due<'a>(
    claim: &PersistentVolumeClaim,
    volume: &'a PersistentVolumeSpec,
    bytes: i64,
) -> Option<(&'a Quantity, i64)> {
    let size = volume.capacity.as_ref()?.get("storage")?;
    let wanted = quantity::units(size)?;
    let is_due = if claimed_bytes(claim) < wanted {
        let state = status_of(claim).allocated_resource_statuses.and_then(|mut all| all.remove("storage"));
        matches!(state.as_deref(), None | Some("NodeResizePending" | "NodeResizeInProgress"))
    } else {
        // Another node has completed the claim of a shared volume.
        let is_shared = volume.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
        bytes < wanted && is_shared && !claim.annotations().contains_key(NOT_REQUIRED)
    };
    is_due.then_some((size, wanted))
}

/// Records an attempt to expand a claim's volume to `size` in the claim's status.
pub(super) async fn report(
    client: &Client,
    claim: &PersistentVolumeClaim,
    size: &Quantity,
    failure: Option<Failure>,
) -> Result<(), kube::Error> {
    let patch = Patch::Merge(status_patch(claim, size, failure, env::now()));
    let claims =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
    claims.patch_status(&claim.name_any(), &PatchParams::default(), &patch).await.map(drop)
}

fn status_patch(
    claim: &PersistentVolumeClaim,
    size: &Quantity,
    failure: Option<Failure>,
    now: Timestamp,
) -> Value {
    let before = status_of(claim).conditions.unwrap_or_default();
    let except = |types: &[&str]| -> Vec<Value> {
        before
            .iter()
            .filter(|condition| !types.contains(&condition.type_.as_str()))
            .map(|kept| json!(kept))
            .collect()
    };
    let status = match failure {
        None => json!({
            "capacity": {"storage": size},
            "conditions": except(&RESIZE_CONDITIONS),
            "allocatedResourceStatuses": null,
        }),
        Some(Failure { message, is_infeasible }) => {
            let mut conditions = except(&["NodeResizeError"]);
            let message = format!("failed to expand pvc with {message}");
            conditions.push(json!({"type": "NodeResizeError", "status": "True", "lastTransitionTime": Time(now), "message": message}));
            let state = if is_infeasible { "NodeResizeInfeasible" } else { "NodeResizeInProgress" };
            json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": state}})
        }
    };
    json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": status})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_expands_after_the_resizer_and_shared_volumes_on_every_node() -> serde_json::Result<()> {
        for (mode, claimed, state, expected) in [
            ("ReadWriteOnce", "1", Some("NodeResizePending"), true),
            ("ReadWriteOnce", "1", None, true),
            ("ReadWriteOnce", "1", Some("ControllerResizeInProgress"), false),
            ("ReadWriteOnce", "1", Some("NodeResizeInfeasible"), false),
            ("ReadWriteOnce", "2", None, false),
            ("ReadWriteMany", "2", None, true),
        ] {
            let states = state.map(|state| json!({"storage": state}));
            let claim =
                json!({"status": {"capacity": {"storage": claimed}, "allocatedResourceStatuses": states}});
            let volume = json!({"capacity": {"storage": "2"}, "accessModes": [mode]});
            assert_eq!(
                due(&serde_json::from_value(claim)?, &serde_json::from_value(volume)?, 1).is_some(),
                expected,
                "{mode} {claimed} {state:?}"
            );
        }
        Ok(())
    }
}
