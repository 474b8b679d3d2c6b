//! ValidatingAdmissionPolicy (KEP-3488) and MutatingAdmissionPolicy (KEP-3962): defaults, validation and
//! printer columns. CEL expressions are required but not compiled.

use apimachinery::{FieldErrors, names};
use k8s_openapi::api::admissionregistration::v1::{MutatingAdmissionPolicy, ValidatingAdmissionPolicy};
use serde_json::{Value, json};

use crate::admissionregistration::match_resources::{set_match_defaults, validate_resource_rules};
use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::{Fields, set_if_absent, text};
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const VALIDATING: BuiltinKind = BuiltinKind::new::<ValidatingAdmissionPolicy>(|kind| {
    kind.not_enforced("admission policies are not evaluated")
        .generation(true)
        .unconditional_update(false)
        .strategy(ValidatingPolicyStrategy)
});

pub(super) const MUTATING: BuiltinKind = BuiltinKind::new::<MutatingAdmissionPolicy>(|kind| {
    kind.not_enforced("admission policies are not evaluated")
        .generation(true)
        .unconditional_update(false)
        .strategy(MutatingPolicyStrategy)
});

struct ValidatingPolicyStrategy;

impl Strategy for ValidatingPolicyStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        match type_name {
            "ValidatingAdmissionPolicySpec" => set_if_absent(fields, "failurePolicy", "Fail"),
            _ => set_match_defaults(type_name, fields),
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        validate_common_spec(&spec, errors);
        let checks = spec.get("validations");
        if checks.len() + spec.get("auditAnnotations").len() == 0 {
            let detail = "validations or auditAnnotations must contain at least one item";
            checks.required(errors, detail);
            spec.get("auditAnnotations").required(errors, detail);
        }
        for check in checks.items() {
            require_expression(&check, "expression is not specified", errors);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::integer("Validations"), Column::string("ParamKind"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        policy_cells(row, "validations")
    }
}

struct MutatingPolicyStrategy;

impl Strategy for MutatingPolicyStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        match type_name {
            "MutatingAdmissionPolicySpec" => set_if_absent(fields, "failurePolicy", "Fail"),
            _ => set_match_defaults(type_name, fields),
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        validate_common_spec(&spec, errors);
        if spec.get("mutations").is_empty() {
            spec.get("mutations").required(errors, "mutations must contain at least one item");
        }
        for mutation in spec.get("mutations").items() {
            let kind = mutation.get("patchType");
            kind.require_one_of(errors, &["ApplyConfiguration", "JSONPatch"]);
            let patch = match kind.text() {
                "ApplyConfiguration" => mutation.get("applyConfiguration"),
                "JSONPatch" => mutation.get("jsonPatch"),
                _ => continue,
            };
            if patch.is_absent() {
                patch.required(errors, &format!("must be specified when patchType is {}", kind.text()));
            } else {
                require_expression(&patch, "", errors);
            }
        }
        spec.get("reinvocationPolicy").require_one_of(errors, &["IfNeeded", "Never"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::integer("Mutations"), Column::string("ParamKind"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        policy_cells(row, "mutations")
    }
}

/// Validates the fields that both policy kinds share.
fn validate_common_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    spec.get("failurePolicy").one_of(errors, &["Fail", "Ignore"]);
    let matched = spec.get("matchConstraints");
    if matched.is_absent() {
        matched.required(errors, "");
    } else {
        validate_resource_rules(&matched.get("resourceRules"), errors);
        if matched.get("resourceRules").is_empty() {
            matched.get("resourceRules").required(errors, "");
        }
    }
    for condition in spec.get("matchConditions").items() {
        condition.get("name").require_name(errors, names::qualified_name);
        require_expression(&condition, "", errors);
    }
}

fn require_expression(holder: &FieldRef<'_>, detail: &str, errors: &mut FieldErrors) {
    let expression = holder.get("expression");
    if expression.text().trim().is_empty() {
        expression.required(errors, detail);
    }
}

fn policy_cells(row: &Row<'_>, list_field: &str) -> Vec<Value> {
    let kind = row.at(&["spec", "paramKind"]);
    let kind = if kind.is_null() {
        "<unset>".to_owned()
    } else {
        format!("{}/{}", text(kind, &["apiVersion"]), text(kind, &["kind"]))
    };
    vec![row.name(), json!(row.len(&["spec", list_field])), json!(kind), row.age()]
}
