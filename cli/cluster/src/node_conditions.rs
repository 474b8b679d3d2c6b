//! Reads the conditions of a Node object.

use serde_json::Value;

/// Returns true if the Node's Ready condition is `True`.
pub(crate) fn is_ready(node: &Value) -> bool {
    let conditions = node["status"]["conditions"].as_array();
    conditions.is_some_and(|all| all.iter().any(|c| c["type"] == "Ready" && c["status"] == "True"))
}
