//! Controllers for PersistentVolumes (PVs) and PersistentVolumeClaims (PVCs). The upstream counterpart is
//! `pkg/controller/volume`.
//!
//! # Not supported
//! The built-in provisioner creates plain directories on one node, which cannot be expanded. A CSI driver brings its
//! own provisioner and resizer.

pub mod attach_detach;
pub mod binder;
pub mod ephemeral;
pub mod protection;
pub mod provision;
pub mod reclaim;

use client::ObjectKey;
use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use crate::framework::action::Action;

/// The claim annotation that names the responsible provisioner.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The deprecated form of [`PROVISIONER`], which is the only one that older provisioners read.
pub const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";

/// Returns a volume's `status.phase`, or an empty string if it is unset.
pub fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns a claim's `status.phase`, or an empty string if it is unset.
pub fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns the key of the claim that a volume is bound to or reserved for.
fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.clone()?;
    Some(ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default()))
}

/// Returns a patch with UID and resourceVersion preconditions.
fn patch<K: Kind>(object: &K, patch: Value) -> Action {
    Action::patch_exact(object, "", patch)
}

/// Returns a status patch with only a UID precondition.
fn patch_status<K: Kind>(object: &K, status: Value) -> Action {
    Action::patch(object, "status", json!({"metadata": {"uid": object.meta().uid}, "status": status}))
}
