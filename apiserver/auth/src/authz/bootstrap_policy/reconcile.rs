//! Reconciliation of existing default roles and bindings: an upgrade adds missing permissions and removes
//! none. Objects annotated `rbac.authorization.kubernetes.io/autoupdate: "false"` are skipped. The upstream
//! counterpart is `k8s.io/component-helpers/auth/rbac/reconciliation`.

use serde_json::{Map, Value, json};

use crate::authz::rbac::{PolicyRule, uncovered_rules};

/// The annotation that opts an object out of reconciliation.
const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// The action to take for an existing object.
#[derive(Clone, Debug, PartialEq)]
pub enum Reconciled {
    /// The object is up to date or has opted out.
    Unchanged,
    /// Update the object to this value.
    Update(Value),
    /// Delete and recreate the binding, because its immutable `roleRef` differs.
    Recreate,
}

/// Compares an existing role or binding with its default.
pub fn reconcile(existing: &Value, expected: &Value) -> Reconciled {
    if existing["metadata"]["annotations"][AUTO_UPDATE] == "false" {
        return Reconciled::Unchanged;
    }
    if existing["roleRef"] != expected["roleRef"] {
        return Reconciled::Recreate;
    }
    let mut merged = existing.clone();
    for field in ["labels", "annotations"] {
        add_missing_keys(&mut merged["metadata"], field, expected["metadata"][field].as_object());
    }
    let missing = uncovered_rules(&PolicyRule::list_from(existing), &PolicyRule::list_from(expected));
    append(&mut merged, "rules", missing.iter().map(|rule| json!(rule)));
    append(&mut merged, "subjects", absent(&existing["subjects"], &expected["subjects"]));
    let selectors = |role: &Value| role["aggregationRule"]["clusterRoleSelectors"].clone();
    let missing_selectors = absent(&selectors(existing), &selectors(expected));
    if !missing_selectors.is_empty() {
        if merged["aggregationRule"].is_null() {
            merged["aggregationRule"] = json!({});
        }
        append(&mut merged["aggregationRule"], "clusterRoleSelectors", missing_selectors);
    }
    if merged == *existing { Reconciled::Unchanged } else { Reconciled::Update(merged) }
}

/// Adds missing keys and leaves existing values unchanged.
fn add_missing_keys(metadata: &mut Value, field: &str, wanted: Option<&Map<String, Value>>) {
    let Some(wanted) = wanted else { return };
    if metadata[field].is_null() {
        metadata[field] = json!({});
    }
    let Some(found) = metadata[field].as_object_mut() else { return };
    for (key, value) in wanted {
        found.entry(key.clone()).or_insert_with(|| value.clone());
    }
}

fn absent(found: &Value, wanted: &Value) -> Vec<Value> {
    let found = found.as_array().map(Vec::as_slice).unwrap_or_default();
    let wanted = wanted.as_array().into_iter().flatten();
    wanted.filter(|item| !found.contains(item)).cloned().collect()
}

fn append(object: &mut Value, field: &str, items: impl IntoIterator<Item = Value>) {
    let mut items = items.into_iter().peekable();
    if items.peek().is_none() {
        return;
    }
    match object[field].as_array_mut() {
        Some(list) => list.extend(items),
        None => object[field] = items.collect(),
    }
}
