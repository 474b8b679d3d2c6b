//! Decides whether a claim can have its old volume again, and which deletions destroy data. Everything here is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use apimachinery::json::{items, text};
use apimachinery::object;
use serde_json::Value;

use super::restorable::{is_core, is_present};

/// The annotation of a local volume whose node has been told to remove the directory. `Retain` comes too late then.
const REMOVAL_REQUESTED: &str = "xebec.io/removal-asked";
const SNAPSHOT_API: &str = "snapshot.storage.k8s.io/v1";

/// PersistentVolumes by name. One that does not exist is `null`, and one that the caller may not use is missing.
pub(super) type Volumes = BTreeMap<String, Value>;

/// What the change feed has shown of a volume.
#[derive(Default)]
pub(super) struct VolumeHistory {
    /// The latest version, even if the volume is gone. Its reclaim policy has decided the fate of the storage.
    pub(super) last: Value,
    /// The UID of the latest claim that was bound to it.
    pub(super) last_claim: Option<String>,
}

impl VolumeHistory {
    pub(super) fn record(&mut self, version: &Value) {
        if !version.is_null() {
            self.last = version.clone();
        }
        if !claim_uid(version).is_empty() {
            self.last_claim = Some(claim_uid(version).to_owned());
        }
    }
}

/// What has become of a claim's volume.
pub(super) enum Binding<'a> {
    /// It is unbound, or still names the deleted claim.
    Available(&'a Value),
    /// The PersistentVolume has been deleted, but not its storage.
    StorageRetained,
    /// The caller lacks the permissions to find out, or to bind it.
    Forbidden,
    /// It is not to be had. The text follows its name.
    Lost(&'static str),
}

/// Returns the volume of a claim, or an empty string for an unbound claim or another object.
pub(super) fn name(claim: &Value) -> &str {
    if is_core(claim, "PersistentVolumeClaim") { text(&claim["spec"]["volumeName"]) } else { "" }
}

pub(super) fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}

/// Returns the UID of the claim to which a volume is or was bound, or an empty string.
pub(super) fn claim_uid(volume: &Value) -> &str {
    text(&volume["spec"]["claimRef"]["uid"])
}

/// Returns the namespace and the name of the claim for which a volume is reserved.
fn reserved_for(volume: &Value) -> (&str, &str) {
    let reference = &volume["spec"]["claimRef"];
    (text(&reference["namespace"]), text(&reference["name"]))
}

/// `uids` are those of the claim and of its restored copies. Anyone can name a volume in a claim, or reuse the name of
/// a claim, so only they prove that the data is this claim's.
pub(super) fn binding<'a>(
    claim: &Value,
    uids: &BTreeSet<String>,
    volume: Option<&'a Value>,
    history: Option<&VolumeHistory>,
) -> Binding<'a> {
    let Some(volume) = volume else { return Binding::Forbidden };
    let last_claim = match claim_uid(volume) {
        "" => history.and_then(|history| history.last_claim.as_deref()),
        uid => Some(uid),
    };
    let is_reserved_for_other = !volume["spec"]["claimRef"].is_null()
        && reserved_for(volume) != (object::namespace(claim), object::name(claim));
    if is_reserved_for_other || last_claim.is_some_and(|uid| !uids.contains(uid)) {
        return Binding::Lost("has been given to another claim");
    }
    if !is_present(volume) {
        return match history {
            Some(history) if !is_storage_deleted(&history.last) => Binding::StorageRetained,
            _ => Binding::Lost("has been deleted"),
        };
    }
    if is_removal_requested(volume) || (is_storage_deleted(volume) && !claim_uid(volume).is_empty()) {
        return Binding::Lost("is being reclaimed");
    }
    Binding::Available(volume)
}

fn is_removal_requested(volume: &Value) -> bool {
    object::annotation(volume, REMOVAL_REQUESTED).is_some()
}

/// Returns whether `object` is a volume whose provisioner deletes the storage once the claim is gone.
pub(super) fn is_storage_deleted(object: &Value) -> bool {
    let is_provisioned = object::annotation(object, "pv.kubernetes.io/provisioned-by").is_some();
    is_core(object, "PersistentVolume")
        && (is_removal_requested(object) || (is_provisioned && !is_retained(object)))
}

/// Returns whether creating `object` takes a new snapshot of a volume, as opposed to importing an existing one.
pub(super) fn takes_snapshot(object: &Value) -> bool {
    let source = &object["spec"]["source"];
    is_snapshot(object)
        && (source["persistentVolumeClaimName"].is_string() || source["volumeHandle"].is_string())
}

fn is_snapshot(object: &Value) -> bool {
    object::api_version(object) == SNAPSHOT_API && object["spec"]["source"].is_object()
}

/// Returns whether `object` stands for stored data: a claim, a volume or a snapshot.
pub(in crate::commands) fn is_storage(object: &Value) -> bool {
    is_core(object, "PersistentVolumeClaim") || is_core(object, "PersistentVolume") || is_snapshot(object)
}

/// Returns whether deleting `object` may destroy the contents of a volume.
pub(super) fn holds_data(object: &Value, volumes: &Volumes) -> bool {
    match name(object) {
        "" => is_storage_deleted(object) || is_snapshot(object),
        volume => !volumes.get(volume).is_some_and(is_retained),
    }
}

/// Returns whether reverting `live` to `old` lets a controller delete the contents of a volume.
pub(super) fn endangers_data(old: &Value, live: &Value) -> bool {
    let ends_retention = is_retained(live) && !is_retained(old);
    let (kept, current) = (ordinals(old), ordinals(live));
    let removes_replicas = !current.is_empty() && (current.start < kept.start || kept.end < current.end);
    let deletes_claims = old["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete";
    ends_retention || (removes_replicas && deletes_claims)
}

/// Returns whether reverting `live` to `old` takes a volume away from the claim that has bound it since.
pub(super) fn takes_from_claim(old: &Value, live: &Value) -> bool {
    is_core(live, "PersistentVolume")
        && !claim_uid(live).is_empty()
        && reserved_for(old) != reserved_for(live)
}

/// Returns the ordinals of a StatefulSet's replicas.
fn ordinals(set: &Value) -> Range<u64> {
    let start = set["spec"]["ordinals"]["start"].as_u64().unwrap_or_default();
    start..start.saturating_add(set["spec"]["replicas"].as_u64().unwrap_or_default())
}

/// Returns whether `set` is a StatefulSet that creates an empty claim of this name if there is none.
pub(super) fn is_claim_of_set(claim: &Value, set: &Value) -> bool {
    let Some((prefix, ordinal)) = object::name(claim).rsplit_once('-') else { return false };
    let templates = items(&set["spec"]["volumeClaimTemplates"]);
    is_core(claim, "PersistentVolumeClaim")
        && object::namespace(claim) == object::namespace(set)
        && templates
            .iter()
            .any(|template| prefix == format!("{}-{}", object::name(template), object::name(set)))
        && ordinal.parse().is_ok_and(|ordinal| ordinals(set).contains(&ordinal))
}
