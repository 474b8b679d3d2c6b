//! Flow control: which requests share which level of priority.

use apimachinery::{FieldError, FieldErrors};

use crate::Kind;
use crate::field_ref::FieldRef;

const PRECEDENCE_MAX: i64 = 10_000;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    let name = object.get2("metadata", "name").text();
    if kind.gvk.kind == "FlowSchema" {
        flow_schema(name, &spec, errors);
        return;
    }
    let level = spec.get("type");
    if (name == "exempt") != (level.text() == "Exempt") {
        let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.push(FieldError::invalid(&level.path, level.text(), detail));
    }
    priority_level(&spec, errors);
}

fn flow_schema(name: &str, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let precedence = spec.get("matchingPrecedence");
    match precedence.int().unwrap_or(0) {
        ..=0 => precedence.invalid(errors, "must be a positive value"),
        1 if name != "exempt" => {
            precedence.invalid(errors, "only the schema named 'exempt' may have matchingPrecedence 1");
        }
        value if value > PRECEDENCE_MAX => {
            precedence.invalid(errors, &format!("must not be greater than {PRECEDENCE_MAX}"));
        }
        _ => {}
    }
    spec.get2("distinguisherMethod", "type").one_of(errors, &["ByNamespace", "ByUser"]);
    let level = spec.get2("priorityLevelConfiguration", "name");
    if level.is_zero() {
        level.missing(errors, "must reference a priority level");
    }
    for rule in spec.get("rules").items() {
        if rule.get("subjects").len() == 0 {
            rule.get("subjects").missing(errors, "subjects must contain at least one value");
        }
        for subject in rule.get("subjects").items() {
            subject.get("kind").require_one_of(errors, &["Group", "ServiceAccount", "User"]);
        }
        let (resources, others) = (rule.get("resourceRules"), rule.get("nonResourceRules"));
        if resources.len() + others.len() == 0 {
            let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
            rule.missing(errors, detail);
        }
        for rule in resources.items().iter().chain(&others.items()) {
            if rule.get("verbs").len() == 0 {
                rule.get("verbs").missing(errors, "verbs must contain at least one value");
            }
        }
    }
}

fn priority_level(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (kind, limited) = (spec.get("type"), spec.get("limited"));
    kind.require_one_of(errors, &["Exempt", "Limited"]);
    match kind.text() {
        "Exempt" if !limited.is_absent() => {
            limited.forbidden(errors, "must be nil if the type is not Limited");
        }
        "Limited" if limited.is_absent() => {
            limited.missing(errors, "must not be empty when type is Limited");
        }
        "Limited" => level_limits(&limited, errors),
        _ => {}
    }
}

fn level_limits(limited: &FieldRef<'_>, errors: &mut FieldErrors) {
    let shares = limited.get("nominalConcurrencyShares");
    if shares.int().is_some_and(|shares| shares < 0) {
        shares.invalid(errors, "must be a non-negative integer");
    }
    let response = limited.get("limitResponse");
    let queuing = response.get("queuing");
    response.get("type").require_one_of(errors, &["Queue", "Reject"]);
    match response.get("type").text() {
        "Reject" if !queuing.is_absent() => {
            queuing.forbidden(errors, "must be nil if limited.limitResponse.type is not Limited");
        }
        "Queue" if queuing.is_absent() => {
            queuing.missing(errors, "must not be empty if limited.limitResponse.type is Limited");
        }
        "Queue" => {
            for name in ["queueLengthLimit", "queues", "handSize"] {
                let number = queuing.get(name);
                if number.int().unwrap_or(0) <= 0 {
                    let value = number.int().unwrap_or(0);
                    errors.push(FieldError::invalid(&number.path, value, "must be positive"));
                }
            }
            let (hand, queues) = (queuing.get("handSize"), queuing.get("queues").int().unwrap_or(0));
            if hand.int().is_some_and(|hand| hand > queues) {
                hand.invalid(errors, &format!("should not be greater than queues ({queues})"));
            }
        }
        _ => {}
    }
}
