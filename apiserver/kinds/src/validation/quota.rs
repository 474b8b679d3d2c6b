//! ResourceQuotas: what may be limited, and for whom.

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, names};
use serde_json::Value;

use crate::field_ref::FieldRef;

const COMPUTE: [&str; 7] =
    ["pods", "cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const CLAIMS: [&str; 2] = ["persistentvolumeclaims", "requests.storage"];
/// The names without a domain that a quota may limit beside those.
const OTHERS: [&str; 10] = [
    "ephemeral-storage",
    "requests.ephemeral-storage",
    "limits.ephemeral-storage",
    "resourcequotas",
    "services",
    "services.nodeports",
    "services.loadbalancers",
    "replicationcontrollers",
    "secrets",
    "configmaps",
];
const SCOPES: [&str; 7] = [
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];
const CONFLICTS: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];

pub(super) fn rules(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    for (name, amount) in spec.get("hard").entries() {
        errors.push_invalid(&amount.path, name, names::qualified_name(name));
        if !name.contains('/') && !is_standard(name) {
            if name != "storage" {
                let detail = "must be a standard resource type or fully qualified";
                errors.push(FieldError::invalid(&amount.path, name, detail));
            }
            errors.push(FieldError::invalid(&amount.path, name, "must be a standard resource for quota"));
        }
        let Some(quantity) = Quantity::from_value(amount.value) else { continue };
        if quantity.is_negative() {
            amount.invalid(errors, "must be greater than or equal to 0");
        }
        if is_whole(name) && !quantity.is_integer() {
            amount.invalid(errors, "must be an integer");
        }
    }
    let listed = spec.get("scopes");
    let names: Vec<&str> = listed.items().iter().map(FieldRef::text).collect();
    scopes(&listed, &names, &spec, errors);
    let expressions = spec.get("scopeSelector").get("matchExpressions");
    let selected: Vec<&str> = expressions.items().iter().map(|item| item.get("scopeName").text()).collect();
    scopes(&expressions, &selected, &spec, errors);
    for expression in expressions.items() {
        // As upstream, an error names the list and not its item.
        selector(&expression.blamed_on(expressions.path.clone()), errors);
    }
}

fn scopes(place: &FieldRef<'_>, names: &[&str], spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in names {
        if !SCOPES.contains(name) {
            place.invalid(errors, "unsupported scope");
            continue;
        }
        for (resource, _) in spec.get("hard").entries() {
            if is_standard(resource) && !may_be_scoped(name, resource) {
                place.invalid(errors, "unsupported scope applied to resource");
            }
        }
    }
    for pair in CONFLICTS {
        if pair.iter().all(|name| names.contains(name)) {
            place.invalid(errors, "conflicting scopes");
        }
    }
}

fn selector(expression: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (operator, values) = (expression.get("operator"), expression.get("values"));
    let named = ["PriorityClass", "VolumeAttributesClass"].contains(&expression.get("scopeName").text());
    if !named && operator.text() != "Exists" {
        let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                      ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                      ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
        operator.invalid(errors, detail);
    }
    match operator.text() {
        "In" | "NotIn" if values.len() == 0 => {
            values.missing(
                errors,
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            );
        }
        "Exists" | "DoesNotExist" if values.len() > 0 => {
            values.invalid(
                errors,
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            );
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => operator.invalid(errors, "not a valid selector operator"),
    }
}

fn is_standard(name: &str) -> bool {
    COMPUTE.contains(&name)
        || CLAIMS.contains(&name)
        || OTHERS.contains(&name)
        || name.starts_with("hugepages-")
        || name.starts_with("requests.hugepages-")
}

/// Whether only whole numbers of it exist.
fn is_whole(name: &str) -> bool {
    name.starts_with("count/")
        || matches!(
            name,
            "pods"
                | "persistentvolumeclaims"
                | "resourcequotas"
                | "services"
                | "services.nodeports"
                | "services.loadbalancers"
                | "replicationcontrollers"
                | "secrets"
                | "configmaps"
        )
}

fn may_be_scoped(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => CLAIMS.contains(&resource),
        _ => COMPUTE.contains(&resource),
    }
}

/// The scopes of a quota stay: what is charged depends on them.
pub(super) fn changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let names = |place: &FieldRef<'_>| {
        let mut names: Vec<Value> = place.items().iter().map(|item| item.value.clone()).collect();
        names.sort_by_key(ToString::to_string);
        names
    };
    let (now, before) = (new.get2("spec", "scopes"), old.get2("spec", "scopes"));
    if names(&now) != names(&before) {
        now.invalid(errors, "field is immutable");
    }
}
