//! PersistentVolumes and their claims: binding, provisioning, reclaiming, protection.
//!
//! Reading order: [`binder`] (a claim gets its volume), [`provision`] (one is made for it),
//! [`reclaim`] (what becomes of a volume whose claim is gone), [`protection`] (nothing goes while it is
//! used), [`ephemeral`] (claims that live as long as their pod), [`attach`] (volumes of CSI drivers come to the
//! nodes of their pods).
//!
//! # Deliberately absent
//! Growing volumes: what is provisioned here is a folder of one node.

pub mod attach;
pub mod binder;
pub mod ephemeral;
pub mod protection;
pub mod provision;
pub mod reclaim;

use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use client::kube::Resource;
use serde_json::{Value, json};

use crate::action::{Action, Target};

/// The annotation of a claim with who is to make its volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// What it was called before. Older provisioners look for this one alone.
pub const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";

/// The phase of a volume; empty if it has none yet.
pub fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// The phase of a claim; empty if it has none yet.
pub fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// A patch of just this state of an object.
fn patch<K: Resource<DynamicType = ()>>(object: &K, mut patch: Value) -> Action {
    patch["metadata"]["uid"] = json!(object.meta().uid);
    patch["metadata"]["resourceVersion"] = json!(object.meta().resource_version);
    Action::Patch { at: Target::of(object), subresource: "", patch }
}

/// A patch of the status of this object, in whatever state it is by now.
fn patch_status<K: Resource<DynamicType = ()>>(object: &K, status: Value) -> Action {
    let patch = json!({"metadata": {"uid": object.meta().uid}, "status": status});
    Action::Patch { at: Target::of(object), subresource: "status", patch }
}
