//! APIService: defaults, validation and printer columns.
//!
//! The upstream counterpart is `k8s.io/kube-aggregator/pkg/registry/apiservice`.

use apimachinery::{FieldError, FieldErrors};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::{Fields, set_if_absent, text};
use crate::name_rule::NameRule;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<APIService>(|kind| {
    kind.not_enforced("requests are not forwarded to its service")
        .unconditional_update(false)
        .name_rule(NameRule::FromSpec)
        .strategy(APIServiceStrategy)
});

struct APIServiceStrategy;

impl Strategy for APIServiceStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "ServiceReference" {
            set_if_absent(fields, "port", 443);
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let (name, spec) = (object.get2("metadata", "name"), object.get("spec"));
        let required = format!("{}.{}", spec.get("version").text(), spec.get("group").text());
        if !name.is_zero() && name.text() != required {
            let detail = format!("must be `spec.version+\".\"+spec.group`: {required:?}");
            errors.push(FieldError::invalid(&name.path, name.text(), detail));
        }
        for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
            let priority = spec.get(field);
            let value = priority.int().unwrap_or(0);
            if value <= 0 || value > max {
                let detail = format!("must be positive and less than {max}");
                errors.push(FieldError::invalid(&priority.path, value, detail));
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("Service"), Column::string("Available"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        let service = row.at(&["spec", "service"]);
        let name = if service.is_null() {
            "Local".to_owned()
        } else {
            format!("{}/{}", text(service, &["namespace"]), text(service, &["name"]))
        };
        let conditions = row.list(&["status", "conditions"]);
        let available = conditions.iter().find(|item| text(item, &["type"]) == "Available");
        let available = match available.map(|item| (text(item, &["status"]), text(item, &["reason"]))) {
            None => "Unknown".to_owned(),
            Some(("True", _)) => "True".to_owned(),
            Some((status, reason)) => format!("{status} ({reason})"),
        };
        vec![row.name(), json!(name), json!(available), row.age()]
    }
}
