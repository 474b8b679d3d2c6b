//! The rules of `resource.k8s.io` that need the clock or the authorizer. The upstream counterpart is
//! `pkg/registry/resource`.

use std::collections::BTreeSet;

use admission::Operation;
use apimachinery::json::{items, items_mut, text};
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path, object, time};
use auth::{Attributes, Authorizer, EXTRA_NODE_NAME, ResourceTarget, Target, UserInfo};
use serde_json::{Value, json};

use crate::authorizer::Decide;
use crate::request::call::ApiCall;

pub(super) const GROUP: &str = "resource.k8s.io";

/// Dates the taints of a ResourceSlice. Tolerations count from that time.
pub(super) fn stamp_slice(call: &ApiCall, _: Operation, slice: &mut Value, _: Option<&Value>) {
    for device in items_mut(slice, &["spec", "devices"]) {
        for taint in items_mut(device, &["taints"]).iter_mut().filter(|taint| taint["timeAdded"].is_null()) {
            stamp(call, taint);
        }
    }
}

/// Dates the taint of a DeviceTaintRule, and again when its effect changes.
pub(super) fn stamp_rule(call: &ApiCall, _: Operation, rule: &mut Value, old: Option<&Value>) {
    let Some(taint) = rule.pointer_mut("/spec/taint") else { return };
    let before = old.map(|old| &old["spec"]["taint"]);
    let is_outdated = before.is_some_and(|before| {
        before["effect"] != taint["effect"] && before["timeAdded"] == taint["timeAdded"]
    });
    if is_outdated || taint["timeAdded"].is_null() {
        stamp(call, taint);
    }
}

fn stamp(call: &ApiCall, taint: &mut Value) {
    if taint.is_object() {
        taint["timeAdded"] = json!(time::format_time(call.now.as_second()));
    }
}

/// Checks a write of a ResourceClaim's status, which schedulers share with drivers. Each needs a permission for its part.
pub(super) fn check_claim_status(
    _: &Authorizer,
    decide: &Decide<'_>,
    call: &ApiCall,
    claim: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    let Some(old) = old else { return Ok(()) };
    let (after, before) = (&claim["status"], &old["status"]);
    let denial = |verb: &str, subresource: &str, namespace: &str, name: &str| {
        let target = ResourceTarget {
            group: GROUP,
            version: "v1",
            resource: "resourceclaims",
            subresource,
            namespace,
            name,
            ..Default::default()
        };
        let attributes = Attributes { user: &call.user, verb, target: Target::Resource(target) };
        if decide(&attributes).allowed() {
            return None;
        }
        let reason = auth::forbidden(&attributes, "");
        Some(format!(
            r#"requires resource="resourceclaims/{subresource}", verb="{verb}" permission: {reason}"#
        ))
    };
    let verb = &call.info.verb;
    let mut errors = FieldErrors::new();
    if (after["allocation"] != before["allocation"]
        || items(&after["reservedFor"]) != items(&before["reservedFor"]))
        && let Some(denial) = denial(verb, "binding", "", "")
    {
        let detail = format!("changing status.allocation or status.reservedFor {denial}");
        errors.push(FieldError::forbidden(&Path::new("status.allocation"), detail));
    }
    for driver in changed_drivers(after, before) {
        let on = |nodes: &str| denial(&format!("{nodes}:{verb}"), "driver", object::namespace(claim), driver);
        let mut denial = on("arbitrary-node");
        if denial.is_some() && runs_on_allocated_node(&call.user, &after["allocation"]) {
            denial = on("associated-node");
        }
        if let Some(denial) = denial {
            errors.push(FieldError::forbidden(
                &Path::new("status.devices"),
                format!("changing status.devices {denial}"),
            ));
        }
    }
    errors.aggregate(&GroupKind::new(GROUP, "ResourceClaim"), object::name(claim))
}

/// Returns the drivers whose entries in `devices` differ between two statuses, unless that follows from a deallocation.
fn changed_drivers<'a>(after: &'a Value, before: &'a Value) -> BTreeSet<&'a str> {
    if after["allocation"].is_null() {
        return BTreeSet::new();
    }
    let (new, old) = (items(&after["devices"]), items(&before["devices"]));
    let changed = new.iter().chain(old).filter(|entry| !new.contains(entry) || !old.contains(entry));
    changed.map(|entry| text(&entry["driver"])).collect()
}

/// Returns whether the user is the service account of a pod on the one node to which an allocation is tied.
fn runs_on_allocated_node(user: &UserInfo, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(EXTRA_NODE_NAME).map(Vec::as_slice) else { return false };
    let only_there = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
    user.service_account_name().is_some() && allocation["nodeSelector"]["nodeSelectorTerms"] == only_there
}
