//! PriorityLevelConfiguration: defaults, validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/flowcontrol/prioritylevelconfiguration`.

use apimachinery::{FieldError, FieldErrors};
use k8s_openapi::api::flowcontrol::v1::PriorityLevelConfiguration;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::{Fields, at, set_if_absent, set_if_zero};
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<PriorityLevelConfiguration>(|kind| {
    kind.not_enforced("only the in-flight limits apply")
        .generation(true)
        .strategy(PriorityLevelConfigurationStrategy)
});

struct PriorityLevelConfigurationStrategy;

impl Strategy for PriorityLevelConfigurationStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        match type_name {
            "ExemptPriorityLevelConfiguration" => {
                set_if_absent(fields, "lendablePercent", 0);
                set_if_absent(fields, "nominalConcurrencyShares", 0);
            }
            "LimitedPriorityLevelConfiguration" => {
                set_if_absent(fields, "lendablePercent", 0);
                set_if_absent(fields, "nominalConcurrencyShares", 30);
            }
            "QueuingConfiguration" => {
                set_if_zero(fields, "handSize", 8);
                set_if_zero(fields, "queueLengthLimit", 50);
                set_if_zero(fields, "queues", 64);
            }
            _ => {}
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        let level_type = spec.get("type");
        if (object.get2("metadata", "name").text() == "exempt") != (level_type.text() == "Exempt") {
            let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
            errors.push(FieldError::invalid(&level_type.path, level_type.text(), detail));
        }
        validate_level_spec(&spec, errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            Column::name(),
            Column::string("Type"),
            Column::string("NominalConcurrencyShares"),
            Column::string("Queues"),
            Column::string("HandSize"),
            Column::string("QueueLengthLimit"),
            Column::age(),
        ]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        let limited = row.at(&["spec", "limited"]);
        let number = |path: &[&str]| match at(limited, path) {
            Value::Null => json!("<none>"),
            found => found.clone(),
        };
        vec![
            row.name(),
            json!(row.text(&["spec", "type"])),
            number(&["nominalConcurrencyShares"]),
            number(&["limitResponse", "queuing", "queues"]),
            number(&["limitResponse", "queuing", "handSize"]),
            number(&["limitResponse", "queuing", "queueLengthLimit"]),
            row.age(),
        ]
    }
}

fn validate_level_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (kind, limited) = (spec.get("type"), spec.get("limited"));
    kind.require_one_of(errors, &["Exempt", "Limited"]);
    match kind.text() {
        "Exempt" if !limited.is_absent() => {
            limited.forbidden(errors, "must be nil if the type is not Limited");
        }
        "Limited" if limited.is_absent() => {
            limited.required(errors, "must not be empty when type is Limited");
        }
        "Limited" => validate_limited(&limited, errors),
        _ => {}
    }
}

fn validate_limited(limited: &FieldRef<'_>, errors: &mut FieldErrors) {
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
            queuing.required(errors, "must not be empty if limited.limitResponse.type is Limited");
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
