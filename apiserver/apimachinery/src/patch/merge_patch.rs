//! JSON merge patch (RFC 7386).

use serde_json::Value;

/// Returns `target` with the patch applied: `null` removes a field, objects are merged recursively, and any
/// other value replaces the old one.
pub fn apply(target: &Value, patch: &Value) -> Value {
    let mut result = target.clone();
    json_patch::merge(&mut result, patch);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(target: Value, patch: Value, result: Value) {
        assert_eq!(apply(&target, &patch), result, "{patch}");
    }

    #[test]
    fn objects_merge_and_everything_else_replaces() {
        check(
            json!({"a": "b", "c": {"d": 1, "e": 2}}),
            json!({"a": "z", "c": {"d": null}}),
            json!({"a": "z", "c": {"e": 2}}),
        );
        check(json!({"a": [1, 2]}), json!({"a": [3]}), json!({"a": [3]}));
        check(json!({"a": "b"}), json!({"b": null}), json!({"a": "b"}));
        check(json!({"a": 1}), json!({"a": {"b": null, "c": 1}}), json!({"a": {"c": 1}}));
        check(json!([1]), json!({"a": 1}), json!({"a": 1}));
        check(json!({"a": 1}), json!(["x"]), json!(["x"]));
    }
}
