//! Dynamic resource allocation: devices, their classes, and claims of them.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};

use crate::Kind;
use crate::field_ref::FieldRef;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    match kind.gvk.kind.as_str() {
        "DeviceClass" => selectors(&spec.get("selectors"), errors),
        "ResourceClaim" => claim(&spec.get("devices"), errors),
        "ResourceClaimTemplate" => claim(&spec.get2("spec", "devices"), errors),
        "ResourceSlice" => slice(&spec, errors),
        _ => {}
    }
}

pub(super) fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get("spec"), old.get("spec"));
    match kind.gvk.kind.as_str() {
        "ResourceClaim" | "ResourceClaimTemplate" => now.unchanged(&before, errors),
        "ResourceSlice" => {
            now.get("driver").unchanged(&before.get("driver"), errors);
            now.get2("pool", "name").unchanged(&before.get2("pool", "name"), errors);
            now.get("nodeName").unchanged(&before.get("nodeName"), errors);
        }
        _ => {}
    }
}

fn selectors(selectors: &FieldRef<'_>, errors: &mut FieldErrors) {
    for selector in selectors.items() {
        if selector.get("cel").is_absent() {
            selector.get("cel").missing(errors, "");
        } else {
            selector.get2("cel", "expression").require(errors);
        }
    }
}

fn claim(devices: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for request in devices.get("requests").items() {
        let name = request.get("name");
        name.require_named(errors, names::dns1123_label);
        if !name.is_zero() && !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(&request.path, name.text()));
        }
        let (exactly, first) = (request.get("exactly"), request.get("firstAvailable"));
        match (exactly.is_absent(), first.len()) {
            (true, 0) => {
                let detail = "exactly one of `exactly` or `firstAvailable` is required";
                request.missing(errors, detail);
            }
            (false, 1..) => {
                let detail =
                    "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
                request.invalid(errors, detail);
            }
            (false, 0) => device_request(&exactly, errors),
            (true, _) => {
                for part in first.items() {
                    part.get("name").require_named(errors, names::dns1123_label);
                    device_request(&part, errors);
                }
            }
        }
    }
}

fn device_request(request: &FieldRef<'_>, errors: &mut FieldErrors) {
    request.get("deviceClassName").require_named(errors, names::dns1123_subdomain);
    selectors(&request.get("selectors"), errors);
    request.get("allocationMode").one_of(errors, &["All", "ExactCount"]);
    let count = request.get("count");
    let wanted = count.int().unwrap_or(0);
    match request.get("allocationMode").text() {
        "ExactCount" if wanted <= 0 => {
            errors.push(FieldError::invalid(&count.path, wanted, "must be greater than zero"));
        }
        "All" if wanted != 0 => {
            count.invalid(errors, "must not be specified when allocationMode is 'All'");
        }
        _ => {}
    }
}

fn slice(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    spec.get("driver").require_named(errors, |name| names::dns1123_subdomain(&name.to_lowercase()));
    spec.get2("pool", "name").require(errors);
    let count = spec.get2("pool", "resourceSliceCount");
    if count.int().unwrap_or(0) <= 0 {
        errors.push(FieldError::invalid(&count.path, count.int().unwrap_or(0), "must be greater than zero"));
    }
    let places = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    let given = places.iter().filter(|name| !spec.get(name).is_zero()).count();
    let detail =
        "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match given {
        0 => spec.missing(errors, detail),
        1 => {}
        _ => spec.invalid(errors, &format!("{detail}, but multiple fields are set")),
    }
    let mut seen = BTreeSet::new();
    for device in spec.get("devices").items() {
        let name = device.get("name");
        name.require_named(errors, names::dns1123_label);
        if !name.is_zero() && !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(&device.path, name.text()));
        }
    }
}
