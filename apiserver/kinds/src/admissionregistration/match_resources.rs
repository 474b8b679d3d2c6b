//! Defaults and validation of the rules that select the requests a webhook or a policy applies to.

use apimachinery::FieldErrors;
use serde_json::json;

use crate::field_ref::FieldRef;
use crate::json::{Fields, set_if_absent};

/// Sets the defaults of `MatchResources` and of resource rules.
pub(crate) fn set_match_defaults(type_name: &str, fields: &mut Fields) {
    match type_name {
        "MatchResources" => {
            set_if_absent(fields, "matchPolicy", "Equivalent");
            set_if_absent(fields, "namespaceSelector", json!({}));
            set_if_absent(fields, "objectSelector", json!({}));
        }
        "RuleWithOperations" | "NamedRuleWithOperations" => set_if_absent(fields, "scope", "*"),
        _ => {}
    }
}

/// Validates a list of `RuleWithOperations`.
pub(crate) fn validate_resource_rules(rules: &FieldRef<'_>, errors: &mut FieldErrors) {
    for rule in rules.items() {
        for list in ["operations", "apiGroups", "apiVersions", "resources"].map(|name| rule.get(name)) {
            if list.is_empty() {
                list.required(errors, "");
            }
        }
        for operation in rule.get("operations").items() {
            operation.one_of(errors, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
        }
        rule.get("scope").one_of(errors, &["*", "Cluster", "Namespaced"]);
    }
}
