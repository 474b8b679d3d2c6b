//! The node's part of a volume expansion, as seen in the claim's status (KEP-1790). The driver's external-resizer
//! grows the PersistentVolume; the kubelet then grows the file system and completes the claim. These are pure
//! functions.

use client::k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimStatus};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::ResourceExt;
use client::quantity;
use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::source::Source;
use crate::plugins::rpc::describe;

/// Claim annotation: the resizer has completed the expansion without the nodes.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expand-not-required";
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];

fn status_of(claim: &PersistentVolumeClaim) -> PersistentVolumeClaimStatus {
    claim.status.clone().unwrap_or_default()
}

/// Returns the size in bytes that the claim reports.
pub(super) fn claimed_bytes(claim: &PersistentVolumeClaim) -> i64 {
    status_of(claim).capacity.and_then(|all| quantity::units(all.get("storage")?)).unwrap_or(0)
}

/// Returns the size to which this node must expand a volume that it knows to have `bytes`, if any.
pub(super) fn due(source: &Source, bytes: i64) -> Option<(&Quantity, i64)> {
    let (claim, size) = (source.claim.as_ref()?, source.spec.capacity.as_ref()?.get("storage")?);
    let wanted = quantity::units(size)?;
    let is_due = if claimed_bytes(claim) < wanted {
        let state = status_of(claim).allocated_resource_statuses.and_then(|mut all| all.remove("storage"));
        matches!(state.as_deref(), None | Some("NodeResizePending" | "NodeResizeInProgress"))
    } else {
        // Another node has completed the claim of a shared volume.
        let is_shared = source.access_modes().iter().any(|mode| mode == "ReadWriteMany");
        bytes < wanted && is_shared && !claim.annotations().contains_key(NOT_REQUIRED)
    };
    is_due.then_some((size, wanted))
}

/// Returns the merge patch for the claim's status after an attempt to expand its volume to `size`.
pub(super) fn status_patch(
    claim: &PersistentVolumeClaim,
    size: &Quantity,
    outcome: &Result<(), Status>,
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
    let status = match outcome {
        Ok(()) => json!({
            "capacity": {"storage": size},
            "conditions": except(&RESIZE_CONDITIONS),
            "allocatedResourceStatuses": null,
        }),
        Err(error) => {
            let mut conditions = except(&["NodeResizeError"]);
            let message = format!("failed to expand pvc with {}", describe(error));
            conditions.push(json!({"type": "NodeResizeError", "status": "True", "lastTransitionTime": Time(now), "message": message}));
            let is_final = matches!(error.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound);
            let state = if is_final { "NodeResizeInfeasible" } else { "NodeResizeInProgress" };
            json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": state}})
        }
    };
    json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": status})
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::core::v1::Pod;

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
            let csi = json!({"driver": "d", "volumeHandle": "h"});
            let volume = json!({"spec": {"capacity": {"storage": "2"}, "accessModes": [mode], "csi": csi}});
            let source = Source::persistent(
                &Pod::default(),
                &serde_json::from_value(claim)?,
                &serde_json::from_value(volume)?,
            );
            assert_eq!(
                due(&source.expect("a CSI volume"), 1).is_some(),
                expected,
                "{mode} {claimed} {state:?}"
            );
        }
        Ok(())
    }
}
