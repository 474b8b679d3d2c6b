//! Accessors for JSON objects that have already been checked against their schema. They add paths to the readers of
//! [`resources::json`].

use std::collections::BTreeMap;

use resources::json;
pub(crate) use resources::json::is_zero;
use serde_json::{Map, Value};

/// The fields of a JSON object.
pub type Fields = Map<String, Value>;

static NULL: Value = Value::Null;

/// Returns the value at a path of field names, or null.
pub(crate) fn at<'a>(value: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().try_fold(value, |value, name| value.get(name)).unwrap_or(&NULL)
}

/// Returns the string at a path, or the empty string.
pub(crate) fn text<'a>(value: &'a Value, path: &[&str]) -> &'a str {
    json::text(at(value, path))
}

/// Returns the integer at a path.
pub(crate) fn int(value: &Value, path: &[&str]) -> Option<i64> {
    at(value, path).as_i64()
}

/// Returns the boolean at a path, or `false`.
pub(crate) fn is_true(value: &Value, path: &[&str]) -> bool {
    at(value, path).as_bool().unwrap_or(false)
}

/// Returns the list at a path, or an empty slice.
pub(crate) fn list<'a>(value: &'a Value, path: &[&str]) -> &'a [Value] {
    json::items(at(value, path))
}

/// Returns the entries of the object at a path, sorted by key.
pub(crate) fn entries<'a>(value: &'a Value, path: &[&str]) -> impl Iterator<Item = (&'a str, &'a Value)> {
    json::fields(at(value, path)).map(|(key, value)| (key.as_str(), value))
}

/// Indexes a list by the string field `key`. The first of several items with the same key wins.
pub(crate) fn by_key<'a>(items: &'a [Value], key: &str) -> BTreeMap<&'a str, &'a Value> {
    items.iter().rev().map(|item| (text(item, &[key]), item)).collect()
}

/// Compares two values, treating absent, null and empty lists and maps as equal, as upstream's
/// `equality.Semantic.DeepEqual` does.
pub(crate) fn semantic_eq(a: &Value, b: &Value) -> bool {
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(Value::is_null),
        _ => false,
    };
    match (a, b) {
        (Value::Object(x), Value::Object(y)) => {
            x.iter().all(|(key, value)| semantic_eq(value, y.get(key).unwrap_or(&NULL)))
                && y.iter().all(|(key, value)| x.contains_key(key) || is_empty(value))
        }
        (Value::Array(x), Value::Array(y)) => {
            x.len() == y.len() && x.iter().zip(y).all(|(x, y)| semantic_eq(x, y))
        }
        _ => a == b || (is_empty(a) && is_empty(b)),
    }
}

/// Returns the fields of the object at a path, creating missing objects along it.
pub(crate) fn ensure_object<'a>(fields: &'a mut Fields, path: &[&str]) -> Option<&'a mut Fields> {
    path.iter().try_fold(fields, |fields, name| {
        let value = fields.entry(*name).or_insert(Value::Null);
        if value.is_null() {
            *value = Value::Object(Fields::new());
        }
        value.as_object_mut()
    })
}

/// Sets a field if it is absent or null.
pub(crate) fn set_if_absent(fields: &mut Fields, name: &str, value: impl Into<Value>) {
    if fields.get(name).is_none_or(Value::is_null) {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Sets a field if it is absent or zero, which non-pointer Go fields cannot distinguish.
pub(crate) fn set_if_zero(fields: &mut Fields, name: &str, value: impl Into<Value>) {
    if fields.get(name).is_none_or(is_zero) {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Returns the string in a field, or the empty string.
pub(crate) fn field<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Sets a field to a copy of `value`, or removes it if there is none.
pub(crate) fn set_or_remove(fields: &mut Fields, name: &str, value: Option<&Value>) {
    match value {
        Some(value) => fields.insert(name.to_owned(), value.clone()),
        None => fields.remove(name),
    };
}

/// Copies the entries of the map `source` that the map `target` lacks.
pub(crate) fn copy_missing_entries(fields: &mut Fields, source: &str, target: &str) {
    let entries = fields.get(source).and_then(Value::as_object).cloned().unwrap_or_default();
    if !entries.is_empty()
        && let Some(target) = ensure_object(fields, &[target])
    {
        for (key, value) in entries {
            target.entry(key).or_insert(value);
        }
    }
}
