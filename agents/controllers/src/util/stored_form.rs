//! Comparisons in the form that the API server stores, in which many zero values equal an unset field. The
//! upstream counterpart is `equality.Semantic.DeepEqual` on Go types, which cannot tell them apart.

use client::k8s_openapi::api::core::v1::PodTemplateSpec;
use client::zero_values::GoType;
use serde::Serialize;
use serde_json::json;

/// Returns whether two values of the named Go type are stored identically.
pub fn equivalent<T: Serialize + PartialEq>(go_type: &str, left: &T, right: &T) -> bool {
    let go_type = GoType::named(go_type).expect("invariant: a built-in type");
    left == right || go_type.equivalent(json!(left), json!(right))
}

/// Returns whether two templates create the same pods. They may differ in zero values, which the API server
/// does not normalize in the data of a ControllerRevision.
pub fn same_template(left: &PodTemplateSpec, right: &PodTemplateSpec) -> bool {
    equivalent("core/v1.PodTemplateSpec", left, right)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn only_zero_values_behind_pointers_change_a_template() {
        let template = |spec: Value| -> PodTemplateSpec {
            serde_json::from_str(&json!({ "spec": spec }).to_string()).expect("a template")
        };
        let stored =
            template(json!({"containers": [{"name": "c", "env": [{"name": "A"}], "resources": {}}]}));
        let containers = json!([{"name": "c", "tty": false, "env": [{"name": "A", "value": ""}]}]);
        assert!(same_template(&stored, &template(json!({"hostNetwork": false, "containers": containers}))));
        assert!(!same_template(&stored, &template(json!({"hostUsers": false, "containers": containers}))));
    }
}
