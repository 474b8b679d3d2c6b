//! Decides whether a claim can have its old volume again, and which deletions destroy data. Everything here is pure.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::object;
use serde_json::Value;

use super::restorable::{is_core, is_present};
use crate::api::text;

/// PersistentVolumes by name. One that does not exist is `null`, and one that the caller may not read is missing.
pub(super) type Volumes = BTreeMap<String, Value>;

/// What has become of a claim's volume.
pub(super) enum Binding<'a> {
    /// It accepts the claim as it is.
    Free,
    /// It still names the deleted claim's UID.
    Released(&'a Value),
    /// It is not to be had. The text follows its name.
    Lost(&'static str),
}

/// Returns the volume of a claim, or an empty string for an unbound claim or another object.
pub(super) fn name(claim: &Value) -> &str {
    if is_core(claim, "PersistentVolumeClaim") { text(&claim["spec"]["volumeName"]) } else { "" }
}

fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}

/// `uids` are those that the claim has had. Anyone can name a volume in a claim, so only they prove that it was bound.
pub(super) fn binding<'a>(claim: &Value, uids: &BTreeSet<String>, volumes: &'a Volumes) -> Binding<'a> {
    let Some(volume) = volumes.get(name(claim)) else {
        return Binding::Lost(
            "is not readable for you; if it was retained, let an administrator run this undo",
        );
    };
    if !is_present(volume) {
        return Binding::Lost("has been deleted");
    }
    let reference = &volume["spec"]["claimRef"];
    let names_claim =
        reference["name"] == object::name(claim) && reference["namespace"] == object::namespace(claim);
    match text(&reference["uid"]) {
        "" if reference.is_null() || names_claim => Binding::Free,
        uid if !uids.contains(uid) => Binding::Lost("belongs to another claim"),
        _ if is_storage_deleted(volume) => Binding::Lost("is being reclaimed"),
        _ => Binding::Released(volume),
    }
}

/// Returns whether `object` is a volume whose provisioner deletes the storage once the claim is gone.
pub(super) fn is_storage_deleted(object: &Value) -> bool {
    is_core(object, "PersistentVolume")
        && !is_retained(object)
        && object::annotation(object, "pv.kubernetes.io/provisioned-by").is_some()
}

/// Returns whether deleting `object` may destroy the contents of a volume.
pub(super) fn holds_data(object: &Value, volumes: &Volumes) -> bool {
    match name(object) {
        "" => is_storage_deleted(object),
        volume => !volumes.get(volume).is_some_and(is_retained),
    }
}

/// Returns whether reverting `live` to `old` lets a controller delete the contents of a volume.
pub(super) fn endangers_data(old: &Value, live: &Value) -> bool {
    let ends_retention = is_retained(live) && !is_retained(old);
    let scales_claims_away = old["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete"
        && old["spec"]["replicas"].as_u64() < live["spec"]["replicas"].as_u64();
    ends_retention || scales_claims_away
}

/// Returns whether `live` is a new claim with another volume, while that of `old` still waits for it.
pub(super) fn has_replaced_retained(old: &Value, live: &Value, volumes: &Volumes) -> bool {
    let uids = BTreeSet::from([object::uid(old).to_owned()]);
    name(old) != name(live) && matches!(binding(old, &uids, volumes), Binding::Released(_))
}
