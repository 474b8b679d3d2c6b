//! ResourceClaim: defaults, validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/resource/resourceclaim`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::{Fields, field, set_if_zero};
use crate::resource::device_class::validate_device_selectors;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<ResourceClaim>(|kind| {
    kind.not_enforced("dynamic resource allocation is not implemented").strategy(ResourceClaimStrategy)
});

struct ResourceClaimStrategy;

impl Strategy for ResourceClaimStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        set_device_request_defaults(type_name, fields);
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        validate_device_claim(&object.get2("spec", "devices"), errors);
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        new.get("spec").require_unchanged(&old.get("spec"), errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("State"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        let allocated = !row.at(&["status", "allocation"]).is_null();
        let states = [
            (row.deleted(), "deleted"),
            (!allocated && !row.deleted(), "pending"),
            (allocated, "allocated"),
            (allocated && row.len(&["status", "reservedFor"]) > 0, "reserved"),
        ];
        let states: Vec<&str> = states.iter().filter(|(is, _)| *is).map(|(_, name)| *name).collect();
        vec![row.name(), json!(states.join(",")), row.age()]
    }
}

/// Defaults a device request to exactly one device.
pub(crate) fn set_device_request_defaults(type_name: &str, fields: &mut Fields) {
    if matches!(type_name, "ExactDeviceRequest" | "DeviceSubRequest") {
        set_if_zero(fields, "allocationMode", "ExactCount");
        if field(fields, "allocationMode") == "ExactCount" {
            set_if_zero(fields, "count", 1);
        }
    }
}

/// Validates `devices` in the spec of a claim.
pub(crate) fn validate_device_claim(devices: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for request in devices.get("requests").items() {
        let name = request.get("name");
        name.require_name(errors, names::dns1123_label);
        if !name.is_zero() && !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(&request.path, name.text()));
        }
        let (exactly, first) = (request.get("exactly"), request.get("firstAvailable"));
        match (exactly.is_absent(), first.len()) {
            (true, 0) => {
                let detail = "exactly one of `exactly` or `firstAvailable` is required";
                request.required(errors, detail);
            }
            (false, 1..) => {
                let detail =
                    "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
                request.invalid(errors, detail);
            }
            (false, 0) => validate_device_request(&exactly, errors),
            (true, _) => {
                for part in first.items() {
                    part.get("name").require_name(errors, names::dns1123_label);
                    validate_device_request(&part, errors);
                }
            }
        }
    }
}

fn validate_device_request(request: &FieldRef<'_>, errors: &mut FieldErrors) {
    request.get("deviceClassName").require_name(errors, names::dns1123_subdomain);
    validate_device_selectors(&request.get("selectors"), errors);
    request.get("allocationMode").one_of(errors, &["All", "ExactCount"]);
    let count = request.get("count");
    let requested = count.int().unwrap_or(0);
    match request.get("allocationMode").text() {
        "ExactCount" if requested <= 0 => {
            errors.push(FieldError::invalid(&count.path, requested, "must be greater than zero"));
        }
        "All" if requested != 0 => {
            count.invalid(errors, "must not be specified when allocationMode is 'All'");
        }
        _ => {}
    }
}
