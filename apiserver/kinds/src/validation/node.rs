//! Nodes.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};

use super::addresses::network;
use crate::field_ref::FieldRef;

pub(super) fn node(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    taints(&object.get2("spec", "taints"), errors);
    for cidr in object.get2("spec", "podCIDRs").items() {
        network(&cidr, None, errors);
    }
    addresses(&object.get("status"), errors);
}

pub(super) fn addresses(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = Vec::new();
    for address in status.get("addresses").items() {
        if seen.contains(&address.value) {
            errors.push(FieldError::duplicate(&address.path, address.value.clone()));
        }
        seen.push(address.value);
    }
}

fn taints(taints: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    // Upstream reports these below metadata.
    let place = apimachinery::Path::new("metadata").child("taints");
    for (index, taint) in taints.items().iter().enumerate() {
        let path = place.index(index);
        let (key, value, effect) = (taint.get("key").text(), taint.get("value").text(), taint.get("effect"));
        errors.push_invalid(&path.child("key"), key, names::qualified_name(key));
        let messages = names::label_value(value);
        if !messages.is_empty() {
            errors.push(FieldError::invalid(&path.child("value"), value, messages.join(";")));
        }
        let effects = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        if effect.is_zero() {
            errors.push(FieldError::required(&path.child("effect"), ""));
        } else if !effects.contains(&effect.text()) {
            errors.push(FieldError::not_supported(&path.child("effect"), effect.text(), &effects));
        }
        if !seen.insert((key, effect.text())) {
            let mut error = FieldError::duplicate(&path, taint.value.clone());
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
}

pub(super) fn changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get("spec"), old.get("spec"));
    if before.get("podCIDRs").len() > 0 && now.get("podCIDRs").value != before.get("podCIDRs").value {
        let detail = "node updates may not change podCIDR except from \"\" to valid";
        now.get("podCIDRs").forbidden(errors, detail);
    }
    if !before.get("providerID").is_zero() && now.get("providerID").value != before.get("providerID").value {
        let detail = "node updates may not change providerID except from \"\" to valid";
        now.get("providerID").forbidden(errors, detail);
    }
}
