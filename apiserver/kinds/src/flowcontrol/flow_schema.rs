//! FlowSchema: defaults, validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/flowcontrol/flowschema`.

use apimachinery::FieldErrors;
use k8s_openapi::api::flowcontrol::v1::FlowSchema;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::{Fields, set_if_zero};
use crate::strategy::Strategy;
use crate::table::{Column, Row};

const PRECEDENCE_MAX: i64 = 10_000;

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<FlowSchema>(|kind| {
    kind.not_enforced("only the in-flight limits apply").generation(true).strategy(FlowSchemaStrategy)
});

struct FlowSchemaStrategy;

impl Strategy for FlowSchemaStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "FlowSchemaSpec" {
            set_if_zero(fields, "matchingPrecedence", 1000);
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        let name = object.get2("metadata", "name").text();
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
            level.required(errors, "must reference a priority level");
        }
        for rule in spec.get("rules").items() {
            if rule.get("subjects").is_empty() {
                rule.get("subjects").required(errors, "subjects must contain at least one value");
            }
            for subject in rule.get("subjects").items() {
                subject.get("kind").require_one_of(errors, &["Group", "ServiceAccount", "User"]);
            }
            let (resources, others) = (rule.get("resourceRules"), rule.get("nonResourceRules"));
            if resources.len() + others.len() == 0 {
                let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
                rule.required(errors, detail);
            }
            for rule in resources.items().iter().chain(&others.items()) {
                if rule.get("verbs").is_empty() {
                    rule.get("verbs").required(errors, "verbs must contain at least one value");
                }
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            Column::name(),
            Column::string("PriorityLevel"),
            Column::string("MatchingPrecedence"),
            Column::string("DistinguisherMethod"),
            Column::age(),
            Column::string("MissingPL"),
        ]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![
            row.name(),
            json!(row.text(&["spec", "priorityLevelConfiguration", "name"])),
            json!(row.count(&["spec", "matchingPrecedence"])),
            json!(row.text_or(&["spec", "distinguisherMethod", "type"], "<none>")),
            row.age(),
            json!(match row.condition("Dangling") {
                "" => "?",
                found => found,
            }),
        ]
    }
}
