//! Validation of the fields that a schema marks as required.

use apimachinery::field_error::{ERRORS_MAX, LazyPath};
use apimachinery::schema::{Schema, SchemaNode};
use apimachinery::{FieldError, FieldErrors, Path};
use serde_json::Value;

/// Reports every required field that is absent, unless `errors` already covers it.
pub(crate) fn check(schema: Schema<'_>, object: &Value, errors: &mut FieldErrors) {
    let mut missing = Vec::new();
    walk(schema, object, &LazyPath::Root, &mut missing);
    let known: Vec<String> = errors.iter().map(|error| error.field.clone()).collect();
    let covered = |path: &Path| {
        let mut rests = known.iter().filter_map(|field| field.strip_prefix(path.as_str()));
        rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let new = missing.into_iter().filter(|path| !covered(path));
    errors.extend(new.map(|path| FieldError::required(&path, "")));
}

fn walk(schema: Schema<'_>, value: &Value, path: &LazyPath<'_>, missing: &mut Vec<Path>) {
    // Each of these becomes an error unless one covers it already, so more could not be reported.
    if missing.len() >= ERRORS_MAX {
        return;
    }
    match (schema.node(), value) {
        (SchemaNode::Object(object), Value::Object(fields)) => {
            for field in &object.fields {
                let path = LazyPath::Field(path, &field.name);
                match fields.get(field.name.as_ref()) {
                    Some(value) if !value.is_null() => walk(schema.at(field.schema), value, &path, missing),
                    None if field.required => missing.push(path.path()),
                    _ => {}
                }
            }
        }
        (SchemaNode::Map(map), Value::Object(fields)) => {
            for (key, value) in fields {
                walk(schema.at(map.value), value, &LazyPath::Key(path, key), missing);
            }
        }
        (SchemaNode::List(list), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                walk(schema.at(list.item), item, &LazyPath::Item(path, index), missing);
            }
        }
        _ => {}
    }
}
