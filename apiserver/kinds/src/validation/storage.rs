//! Storage classes, CSI objects and what attaches volumes; and what makes a PersistentVolume one.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, Path, names};
use serde_json::Value;

use super::volume;
use crate::Kind;
use crate::field_ref::FieldRef;
use crate::json::same;

/// The longest name of a CSI driver.
const DRIVER_NAME_MAX: usize = 63;
/// What the spec of a PersistentVolume says beside where the volume is.
const NO_SOURCE: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    match kind.gvk.kind.as_str() {
        "StorageClass" => {
            provisioner(&object.get("provisioner"), errors);
            object.get("reclaimPolicy").one_of(errors, &["Delete", "Retain"]);
            object.get("volumeBindingMode").one_of(errors, &["Immediate", "WaitForFirstConsumer"]);
        }
        "VolumeAttributesClass" => {
            provisioner(&object.get("driverName"), errors);
            let parameters = object.get("parameters");
            if parameters.len() == 0 {
                parameters.missing(errors, "must contain at least one key/value pair");
            }
        }
        "VolumeAttachment" => attachment(&spec, errors),
        "CSIDriver" => {
            driver_name(&object.get2("metadata", "name"), errors);
            // As upstream, an error names the list and not its item.
            let modes = spec.get("volumeLifecycleModes");
            for mode in modes.items() {
                mode.blamed_on(modes.path.clone()).one_of(errors, &["Persistent", "Ephemeral"]);
            }
            spec.get("fsGroupPolicy").one_of(errors, &["File", "None", "ReadWriteOnceWithFSType"]);
        }
        "CSINode" => node_drivers(&spec.get("drivers"), errors),
        "CSIStorageCapacity" => {
            subdomain(&object.get("storageClassName"), errors);
            object.get("nodeTopology").selector(errors);
            let capacity = object.get("capacity");
            if Quantity::from_value(capacity.value).is_some_and(|amount| amount.is_negative()) {
                capacity.invalid(errors, "must be greater than or equal to 0");
            }
        }
        _ => {}
    }
}

pub(super) fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind.gvk.kind.as_str() {
        "StorageClass" => {
            for name in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
                new.get(name).unchanged(&old.get(name), errors);
            }
        }
        "VolumeAttributesClass" => {
            for name in ["driverName", "parameters"] {
                if !same(new.get(name).value, old.get(name).value) {
                    new.get(name).forbidden(errors, &format!("updates to {name} are forbidden."));
                }
            }
        }
        "VolumeAttachment" => new.get("spec").unchanged(&old.get("spec"), errors),
        "CSIDriver" => {
            // The second name is the one by which upstream's error calls the field.
            for (name, called) in
                [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")]
            {
                let now = new.get2("spec", name).blamed_on(Path::new("spec").child(called));
                now.unchanged(&old.get2("spec", name), errors);
            }
        }
        "CSINode" => {
            let before = old.get2("spec", "drivers").items();
            for driver in new.get2("spec", "drivers").items() {
                let same_name = |old: &&FieldRef<'_>| old.get("name").value == driver.get("name").value;
                // How many volumes fit is found out again and again.
                let fixed = |driver: &FieldRef<'_>| {
                    let mut driver = driver.value.clone();
                    driver.as_object_mut().map(|fields| fields.remove("allocatable"));
                    driver
                };
                if let Some(before) = before.iter().find(same_name)
                    && !same(&fixed(&driver), &fixed(before))
                {
                    let path = Path::new("spec.drivers");
                    errors.push(FieldError::immutable(&path, fixed(&driver)));
                }
            }
        }
        "CSIStorageCapacity" => {
            for name in ["nodeTopology", "storageClassName"] {
                new.get(name).unchanged(&old.get(name), errors);
            }
        }
        _ => {}
    }
}

fn provisioner(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    name.require_named(errors, |name| names::qualified_name(&name.to_lowercase()));
}

/// Unlike elsewhere, one that is left out is told like a malformed one.
fn subdomain(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    errors.push_invalid(&name.path, name.text(), names::dns1123_subdomain(name.text()));
}

fn driver_name(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !name.require(errors) {
        return;
    }
    if name.len() > DRIVER_NAME_MAX {
        errors.push(FieldError::too_long(&name.path, DRIVER_NAME_MAX));
    }
    errors.push_invalid(&name.path, name.text(), names::dns1123_subdomain(&name.text().to_lowercase()));
}

fn attachment(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    driver_name(&spec.get("attacher"), errors);
    subdomain(&spec.get("nodeName"), errors);
    let source = spec.get("source");
    let (inline, volume) = (source.get("inlineVolumeSpec"), source.get("persistentVolumeName"));
    let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (inline.is_absent(), volume.is_absent()) {
        (true, true) => source.missing(errors, detail),
        (false, false) => source.forbidden(errors, detail),
        (true, false) if volume.is_zero() => {
            volume.missing(errors, "must specify non empty persistentVolumeName");
        }
        _ => {}
    }
}

fn node_drivers(drivers: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for driver in drivers.items() {
        driver_name(&driver.get("name"), errors);
        driver.get("nodeID").require(errors);
        if !seen.insert(driver.get("name").text()) {
            errors.push(FieldError::duplicate(&driver.get("name").path, driver.get("name").text()));
        }
    }
}

/// The part of a PersistentVolume's spec that says where the volume is.
fn sources<'a>(spec: &FieldRef<'a>) -> Vec<(&'a str, FieldRef<'a>)> {
    let given = spec.value.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    given
        .filter(|(name, _)| !NO_SOURCE.contains(&name.as_str()))
        .map(|(name, value)| (name.as_str(), FieldRef { value, path: spec.path.child(name) }))
        .collect()
}

/// Where a PersistentVolume is: in exactly one place.
pub(super) fn volume_source(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    match sources(spec).as_slice() {
        [] => spec.missing(errors, "must specify a volume type"),
        [(kind, place), others @ ..] => {
            volume::source(kind, place, errors);
            if *kind == "local" {
                place.get("path").require(errors);
                let affinity = spec.get("nodeAffinity");
                if affinity.get("required").is_absent() {
                    affinity.missing(errors, "Local volume requires node affinity");
                }
            }
            for (_, other) in others {
                other.forbidden(errors, "may not specify more than 1 volume type");
            }
        }
    }
}

/// A PersistentVolume stays where it is.
pub(super) fn volume_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get("spec"), old.get("spec"));
    let place = |spec: &FieldRef<'_>| -> Vec<(String, Value)> {
        sources(spec).into_iter().map(|(name, source)| (name.to_owned(), source.value.clone())).collect()
    };
    let (moved, was) = (place(&now), place(&before));
    let stays = moved.len() == was.len()
        && moved.iter().zip(&was).all(|(now, was)| now.0 == was.0 && same(&now.1, &was.1));
    if !stays {
        let detail = "spec.persistentvolumesource is immutable after creation";
        now.get("persistentvolumesource").forbidden(errors, detail);
    }
    volume_mode_changes(new, old, errors);
    let affinity = now.get("nodeAffinity").blamed_on(Path::new("nodeAffinity"));
    let was = before.get("nodeAffinity");
    if !was.is_absent() && !same(affinity.value, was.value) {
        affinity.invalid(errors, "field is immutable, except for updating from beta label to GA");
    }
}

/// Neither a volume nor a claim turns from files to blocks.
pub(super) fn volume_mode_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let now = new.get2("spec", "volumeMode").blamed_on(Path::new("volumeMode"));
    now.unchanged(&old.get2("spec", "volumeMode"), errors);
}
