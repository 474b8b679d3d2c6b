//! Strategic merge patch: a merge patch that merges lists by the merge keys in the schema. The upstream
//! counterpart is `k8s.io/apimachinery/pkg/util/strategicpatch`. Supported directives:
//!
//! - `$patch: delete | replace | merge`, in a map or as an item of a list of maps.
//! - `$deleteFromPrimitiveList/<field>`: values to remove from a list of scalars.
//! - `$setElementOrder/<field>`: the order of a merged list.
//! - `$retainKeys`: the only fields to keep in a map.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::error::PatchError;
use crate::schema::{PatchStrategy, Schema, SchemaNode};
use crate::weight;

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList/";
const SET_ORDER: &str = "$setElementOrder/";

/// Returns `target` with the patch applied.
pub fn apply(target: &Value, patch: &Value, schema: Schema<'_>) -> Result<Value, PatchError> {
    let Value::Object(changes) = patch else {
        return Err(PatchError::Malformed("invalid JSON document".into()));
    };
    let original = target.as_object().cloned().unwrap_or_default();
    let mut budget = weight::MAX;
    merge_map(original, changes, Some(schema), &mut budget).map(Value::Object)
}

type Fields = Map<String, Value>;

/// Merges a map. `budget` is the weight of the list items that may still be merged more than once.
fn merge_map(
    mut original: Fields,
    patch: &Fields,
    schema: Option<Schema<'_>>,
    budget: &mut usize,
) -> Result<Fields, PatchError> {
    match patch.get(PATCH).map(Value::as_str) {
        None | Some(Some("merge")) => {}
        Some(Some("replace")) => original.clear(),
        Some(Some("delete")) => return Ok(Fields::new()),
        Some(_) => return Err(bad_directive(&patch[PATCH], patch)),
    }
    if let Some(keep) = patch.get(RETAIN_KEYS) {
        retain_keys(&mut original, patch, keep)?;
    }
    let server_orders: Fields = patch
        .keys()
        .filter_map(|name| name.strip_prefix(SET_ORDER))
        .filter_map(|field| {
            Some((field.to_owned(), original.get(field).filter(|list| list.is_array())?.clone()))
        })
        .collect();
    for (name, change) in patch {
        if name == PATCH || name == RETAIN_KEYS || name.starts_with(SET_ORDER) {
            continue;
        }
        if let Some(field) = name.strip_prefix(DELETE_FROM_LIST) {
            delete_from_list(&mut original, field, change)?;
            continue;
        }
        if change.is_null() {
            original.remove(name);
            continue;
        }
        let is_replaced = matches!(schema.map(Schema::node), Some(SchemaNode::Object(object))
            if object.field(name).is_some_and(|field| field.replaced_by_patch));
        let old = original.remove(name).filter(|_| !is_replaced);
        if let Some(merged) = merge_value(old, change, field_schema(schema, name), budget)? {
            original.insert(name.clone(), merged);
        }
    }
    for (name, order) in patch {
        if let Some(field) = name.strip_prefix(SET_ORDER) {
            let server_order = server_orders.get(field).and_then(Value::as_array).map(Vec::as_slice);
            let server_order = server_order.unwrap_or_default();
            set_order(&mut original, patch, field, order, server_order, field_schema(schema, field))?;
        }
    }
    Ok(original)
}

fn field_schema<'a>(schema: Option<Schema<'a>>, name: &str) -> Option<Schema<'a>> {
    schema.and_then(|schema| schema.field(name))
}

/// Merges one field. Returns `None` if the patch deletes a map that does not exist.
fn merge_value(
    old: Option<Value>,
    change: &Value,
    schema: Option<Schema<'_>>,
    budget: &mut usize,
) -> Result<Option<Value>, PatchError> {
    Ok(Some(match change {
        Value::Object(change) => {
            let any = schema.is_some_and(|schema| matches!(schema.node(), SchemaNode::Any));
            let existed = matches!(old, Some(Value::Object(_)));
            let old = match old {
                Some(Value::Object(fields)) => fields,
                _ => Fields::new(),
            };
            if !existed && change.get(PATCH).is_some_and(|directive| directive == "delete") {
                return Ok(None);
            }
            Value::Object(merge_map(old, change, if any { None } else { schema }, budget)?)
        }
        Value::Array(change) => {
            let old = match old {
                Some(Value::Array(items)) => items,
                _ => Vec::new(),
            };
            Value::Array(merge_list(old, change, schema, budget)?)
        }
        scalar => scalar.clone(),
    }))
}

fn merge_list(
    old: Vec<Value>,
    patch: &[Value],
    schema: Option<Schema<'_>>,
    budget: &mut usize,
) -> Result<Vec<Value>, PatchError> {
    let Some(SchemaNode::List(list)) = schema.map(Schema::node) else {
        return Ok(plain_items(patch));
    };
    if list.patch_strategy == PatchStrategy::Replace {
        return Ok(plain_items(patch));
    }
    let item = schema.map(|schema| schema.at(list.item));
    let key = list.patch_merge_key.as_ref();
    let of_maps = !key.is_empty() || patch.iter().chain(&old).any(Value::is_object);
    if !of_maps {
        let mut known: BTreeSet<String> = old.iter().map(|value| identity(value, "")).collect();
        let mut merged = old.clone();
        merged.extend(patch.iter().filter(|value| known.insert(identity(value, ""))).cloned());
        return Ok(ordered(merged, patch, &old, ""));
    }
    if key.is_empty() {
        return Err(PatchError::Unprocessable("a list of maps without merge key cannot be merged".into()));
    }
    merge_maps_by_key(old, patch, item, key, budget)
}

fn merge_maps_by_key(
    mut old: Vec<Value>,
    patch: &[Value],
    item: Option<Schema<'_>>,
    key: &str,
    budget: &mut usize,
) -> Result<Vec<Value>, PatchError> {
    let mut changes: Vec<&Fields> = Vec::new();
    let mut deleted = BTreeSet::new();
    let mut replace = false;
    for entry in patch {
        let Value::Object(entry) = entry else {
            return Err(PatchError::Unprocessable(format!(
                "list item {entry} is not a map, but the list has a merge key"
            )));
        };
        match entry.get(PATCH).map(Value::as_str) {
            None => changes.push(entry),
            Some(Some("delete")) => {
                let wanted = entry.get(key).ok_or_else(|| no_merge_key(entry, key))?;
                deleted.insert(wanted.to_string());
            }
            Some(Some("replace")) => {
                replace = true;
                // An item with fields besides the directive is also part of the new list.
                if entry.len() > 1 {
                    changes.push(entry);
                }
            }
            Some(Some("merge")) => changes.push(entry),
            Some(_) => return Err(bad_directive(&entry[PATCH], entry)),
        }
    }
    if replace {
        old.clear();
    }
    old.retain(|item| !deleted.contains(&identity(item, key)));
    let server_order = old.clone();
    let mut merged = old;
    let mut positions = positions(&merged, key);
    let mut visited = BTreeSet::new();
    for change in &changes {
        let wanted = change.get(key).ok_or_else(|| no_merge_key(change, key))?.to_string();
        match positions.get(&wanted) {
            Some(at) => {
                // Each merge traverses the whole item, so a patch that names it repeatedly costs more than its size.
                if !visited.insert(*at) {
                    *budget = budget.checked_sub(weight::of(&merged[*at])).ok_or_else(|| {
                        PatchError::TooLarge(format!(
                            "the patch names the item with {key} {wanted} too often; combine its changes"
                        ))
                    })?;
                }
                let fields = merged[*at].as_object_mut().map(std::mem::take).unwrap_or_default();
                merged[*at] = Value::Object(merge_map(fields, change, item, budget)?);
            }
            None => {
                positions.insert(wanted, merged.len());
                merged.push(Value::Object(merge_map(Fields::new(), change, item, budget)?));
            }
        }
    }
    let order: Vec<Value> = changes.into_iter().cloned().map(Value::Object).collect();
    Ok(ordered(merged, &order, &server_order, key))
}

/// Returns the identity of a list item: its merge key value, or the whole item if there is no merge key.
fn identity(item: &Value, key: &str) -> String {
    match item.get(key) {
        Some(value) if !key.is_empty() => value.to_string(),
        _ => item.to_string(),
    }
}

/// Maps each item's identity to the index of its first occurrence.
fn positions(list: &[Value], key: &str) -> BTreeMap<String, usize> {
    list.iter().enumerate().rev().map(|(at, item)| (identity(item, key), at)).collect()
}

/// Orders a merged list. Items in `patch_order` follow that order and the others follow `server_order`. The
/// two sequences are interleaved by server position where both items have one.
fn ordered(merged: Vec<Value>, patch_order: &[Value], server_order: &[Value], key: &str) -> Vec<Value> {
    let (patch_positions, server_positions) = (positions(patch_order, key), positions(server_order, key));
    // Each entry is (sort position, server position, item).
    let (mut named, mut others) = (Vec::new(), Vec::new());
    for item in merged {
        let identity = identity(&item, key);
        let server_position = server_positions.get(&identity).copied();
        match patch_positions.get(&identity) {
            Some(position) => named.push((*position, server_position, item)),
            None => others.push((server_position.unwrap_or(usize::MAX), server_position, item)),
        }
    }
    named.sort_by_key(|(position, ..)| *position);
    others.sort_by_key(|(position, ..)| *position);
    let mut result = Vec::with_capacity(named.len() + others.len());
    let mut named = named.into_iter().peekable();
    let mut others = others.into_iter().peekable();
    loop {
        let other_first = match (others.peek(), named.peek()) {
            (None, None) => return result,
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (Some((_, Some(other), _)), Some((_, Some(name), _))) => other < name,
            _ => false,
        };
        let next = if other_first { others.next() } else { named.next() };
        result.extend(next.map(|(.., item)| item));
    }
}

fn set_order(
    original: &mut Fields,
    patch: &Fields,
    field: &str,
    order: &Value,
    server_order: &[Value],
    schema: Option<Schema<'_>>,
) -> Result<(), PatchError> {
    let Value::Array(order) = order else {
        return Err(PatchError::Malformed(format!("{SET_ORDER}{field} must be a list")));
    };
    let key = match schema.map(Schema::node) {
        Some(SchemaNode::List(list)) => list.patch_merge_key.as_ref(),
        _ => "",
    };
    if let Some(Value::Array(changes)) = patch.get(field) {
        let named = positions(order, key);
        let unnamed =
            |change: &&Value| change.get(PATCH).is_none() && !named.contains_key(&identity(change, key));
        if let Some(change) = changes.iter().find(unnamed) {
            return Err(PatchError::Unprocessable(format!(
                "patch item {change} is missing from {SET_ORDER}{field}"
            )));
        }
    }
    if let Some(Value::Array(items)) = original.get_mut(field) {
        *items = ordered(std::mem::take(items), order, server_order, key);
    }
    Ok(())
}

fn delete_from_list(original: &mut Fields, field: &str, deleted: &Value) -> Result<(), PatchError> {
    let Value::Array(deleted) = deleted else {
        return Err(PatchError::Malformed(format!(
            "invalid patch format of primitive list: {DELETE_FROM_LIST}{field}"
        )));
    };
    let deleted = positions(deleted, "");
    if let Some(Value::Array(items)) = original.get_mut(field) {
        items.retain(|item| !deleted.contains_key(&identity(item, "")));
    }
    Ok(())
}

fn retain_keys(original: &mut Fields, patch: &Fields, keep: &Value) -> Result<(), PatchError> {
    let malformed = || PatchError::Malformed("invalid patch format of retainKeys".into());
    let keep = keep.as_array().ok_or_else(malformed)?;
    let keep: BTreeSet<&str> = keep.iter().filter_map(Value::as_str).collect();
    let kept = |name: &str| keep.contains(name);
    for (name, change) in patch {
        if !name.starts_with('$') && !change.is_null() && !kept(name) {
            return Err(malformed());
        }
    }
    original.retain(|name, _| kept(name));
    Ok(())
}

/// Returns the items of a replacement list, without directives and null fields.
fn plain_items(items: &[Value]) -> Vec<Value> {
    items.iter().filter(|item| !is_directive(item)).map(plain).collect()
}

fn is_directive(item: &Value) -> bool {
    item.as_object().is_some_and(|fields| {
        fields.get(PATCH).is_some_and(|directive| directive == "delete" || fields.len() == 1)
    })
}

fn plain(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, value)| !value.is_null() && !is_directive_name(name))
            .map(|(name, value)| (name.clone(), plain(value)))
            .collect(),
        Value::Array(items) => Value::Array(plain_items(items)),
        scalar => scalar.clone(),
    }
}

fn is_directive_name(name: &str) -> bool {
    matches!(name, PATCH | RETAIN_KEYS) || name.starts_with(SET_ORDER) || name.starts_with(DELETE_FROM_LIST)
}

fn no_merge_key(entry: &Fields, key: &str) -> PatchError {
    let entry = Value::Object(entry.clone());
    PatchError::Unprocessable(format!("map: {entry} does not contain declared merge key: {key}"))
}

fn bad_directive(directive: &Value, entry: &Fields) -> PatchError {
    let entry = Value::Object(entry.clone());
    PatchError::Unprocessable(format!("unknown patch type {directive} in map: {entry}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::schema::sample::workload;

    fn patched(target: &Value, patch: &Value) -> Result<Value, String> {
        super::apply(target, patch, workload().schema()).map_err(|error| error.to_string())
    }

    fn check(target: Value, patch: Value, result: Value) {
        assert_eq!(patched(&target, &patch), Ok(result), "{patch}");
    }

    fn containers(list: Value) -> Value {
        json!({"spec": {"containers": list}})
    }

    #[test]
    fn maps_merge_and_null_removes() {
        check(
            json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {"replicas": 1}}),
            json!({"metadata": {"labels": {"a": null, "c": "3"}}, "spec": {"paused": true}}),
            json!({"metadata": {"labels": {"b": "2", "c": "3"}}, "spec": {"replicas": 1, "paused": true}}),
        );
        check(
            json!({}),
            json!({"spec": {"strategy": {"type": "x", "rollingUpdate": null}}}),
            json!({"spec": {"strategy": {"type": "x"}}}),
        );
    }

    #[test]
    fn lists_merge_by_their_key() {
        check(
            containers(json!([{"name": "a", "image": "1", "args": ["x"]}, {"name": "b", "image": "1"}])),
            containers(json!([{"name": "b", "image": "2"}, {"name": "c"}])),
            containers(
                json!([{"name": "a", "image": "1", "args": ["x"]}, {"name": "b", "image": "2"}, {"name": "c"}]),
            ),
        );
        // A list without a merge strategy is replaced; ports are merged by port number.
        check(
            containers(json!([{"name": "a", "args": ["x"], "ports": [{"containerPort": 1}]}])),
            containers(json!([{"name": "a", "args": ["y", "z"], "ports": [{"containerPort": 2}]}])),
            containers(
                json!([{"name": "a", "args": ["y", "z"], "ports": [{"containerPort": 2}, {"containerPort": 1}]}]),
            ),
        );
    }

    #[test]
    fn directives_delete_and_replace() {
        let two = || containers(json!([{"name": "a", "image": "1"}, {"name": "b"}]));
        check(
            two(),
            containers(json!([{"name": "a", "$patch": "delete"}])),
            containers(json!([{"name": "b"}])),
        );
        check(
            two(),
            containers(json!([{"$patch": "replace"}, {"name": "c"}])),
            containers(json!([{"name": "c"}])),
        );
        check(
            json!({"spec": {"strategy": {"type": "x", "rollingUpdate": {"maxSurge": 1}}}}),
            json!({"spec": {"strategy": {"$patch": "replace", "type": "y"}}}),
            json!({"spec": {"strategy": {"type": "y"}}}),
        );
        check(
            json!({"spec": {"strategy": {"type": "x", "rollingUpdate": {"maxSurge": 1}}}}),
            json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "y"}}}),
            json!({"spec": {"strategy": {"type": "y"}}}),
        );
        check(
            json!({"metadata": {"finalizers": ["a", "b", "c"]}}),
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["b"], "finalizers": ["d", "a"]}}),
            json!({"metadata": {"finalizers": ["d", "a", "c"]}}),
        );
    }

    #[test]
    fn set_element_order_is_honored() {
        check(
            containers(json!([{"name": "a"}, {"name": "b"}, {"name": "server"}])),
            json!({"spec": {
                "$setElementOrder/containers": [{"name": "b"}, {"name": "a"}, {"name": "n"}],
                "containers": [{"name": "n", "image": "1"}],
            }}),
            containers(
                json!([{"name": "b"}, {"name": "a"}, {"name": "n", "image": "1"}, {"name": "server"}]),
            ),
        );
    }

    #[test]
    fn directives_never_reach_the_object() {
        check(
            json!({}),
            json!({"spec": {
                "containers": [{"name": "gone", "$patch": "delete"}, {"name": "a", "image": null}],
                "$setElementOrder/containers": [{"name": "a"}],
                "strategy": {"$retainKeys": ["type"], "type": "x"},
            }}),
            json!({"spec": {"containers": [{"name": "a"}], "strategy": {"type": "x"}}}),
        );
    }

    #[test]
    fn long_lists_merge_without_quadratic_cost() {
        let list =
            |from: usize| (from..from + 20_000).map(|n| json!({"name": n.to_string()})).collect::<Value>();
        let merged = patched(&containers(list(0)), &containers(list(10_000))).expect("merged");
        assert_eq!(merged["spec"]["containers"].as_array().map(Vec::len), Some(30_000));
    }

    #[test]
    fn malformed_patches_are_rejected() {
        let check_rejected = |patch: Value, expected: &str| {
            let error = patched(&containers(json!([{"name": "a"}])), &patch).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        };
        check_rejected(json!([]), "invalid JSON document");
        check_rejected(containers(json!([{"image": "x"}])), "does not contain declared merge key: name");
        check_rejected(containers(json!(["x"])), "is not a map");
        check_rejected(json!({"spec": {"$patch": "explode"}}), "unknown patch type \"explode\" in map");
        check_rejected(json!({"spec": {"strategy": {"$retainKeys": ["type"], "x": 1}}}), "retainKeys");
        check_rejected(json!({"metadata": {"$deleteFromPrimitiveList/finalizers": 1}}), "primitive list");
    }
}
