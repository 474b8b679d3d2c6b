//! Validation of the fields that a schema marks as required.

use apimachinery::field_error::{ERRORS_MAX, LazyPath};
use apimachinery::schema::{Schema, SchemaNode};
use apimachinery::{FieldError, FieldErrors, Path};
use serde_json::Value;

/// Fields of built-in types that are required in the schema, only because they lack `omitempty`, but may be
/// omitted.
const OMITTABLE: &[(&str, &str)] = &[
    ("EndpointSlice", "endpoints"),
    ("Event", "eventTime"),
    ("HTTPHeader", "value"),
    ("Sysctl", "value"),
    ("NetworkPolicySpec", "podSelector"),
    ("PodSchedulingGate", "name"),
    ("ControllerRevision", "revision"),
    ("PodTemplateSpec", "spec"),
    ("Eviction", "metadata"),
    ("LabelSelectorRequirement", "key"),
    ("NodeSelectorTerm", "matchExpressions"),
    ("CSINodeSpec", "drivers"),
    ("DaemonSetSpec", "selector"),
    ("LimitRangeSpec", "limits"),
    ("PodFailurePolicy", "rules"),
    // The Node strategy reports these under another path.
    ("Taint", "effect"),
    ("Taint", "key"),
];

/// Reports every required field that is absent, unless `errors` already covers it.
///
/// For built-in kinds, absent numbers and booleans are not reported, because upstream decodes them as zero.
pub(crate) fn check(schema: Schema<'_>, builtin: bool, object: &Value, errors: &mut FieldErrors) {
    let mut missing = Vec::new();
    walk(schema, builtin, object, &LazyPath::Root, &mut missing);
    let known: Vec<String> = errors.iter().map(|error| error.field.clone()).collect();
    let covered = |path: &Path| {
        let mut rests = known.iter().filter_map(|field| field.strip_prefix(path.as_str()));
        rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let new = missing.into_iter().filter(|path| !covered(path));
    errors.extend(new.map(|path| FieldError::required(&path, "")));
}

fn walk(schema: Schema<'_>, builtin: bool, value: &Value, path: &LazyPath<'_>, missing: &mut Vec<Path>) {
    // Each of these becomes an error unless one covers it already, so more could not be reported.
    if missing.len() >= ERRORS_MAX {
        return;
    }
    match (schema.node(), value) {
        (SchemaNode::Object(object), Value::Object(fields)) => {
            for field in &object.fields {
                // Status is written by controllers, and metadata is validated separately.
                if builtin && matches!(field.name.as_ref(), "status" | "metadata" | "managedFields") {
                    continue;
                }
                let path = LazyPath::Field(path, &field.name);
                match fields.get(field.name.as_ref()) {
                    Some(value) if !value.is_null() => {
                        walk(schema.at(field.schema), builtin, value, &path, missing)
                    }
                    None if field.required && !builtin => missing.push(path.path()),
                    _ if field.required && builtin && is_checked(schema.at(field.schema)) => {
                        let name = (object.name.as_ref(), field.name.as_ref());
                        if !OMITTABLE.contains(&name) {
                            missing.push(path.path());
                        }
                    }
                    _ => {}
                }
            }
        }
        (SchemaNode::Map(map), Value::Object(fields)) => {
            for (key, value) in fields {
                walk(schema.at(map.value), builtin, value, &LazyPath::Key(path, key), missing);
            }
        }
        (SchemaNode::List(list), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                walk(schema.at(list.item), builtin, item, &LazyPath::Item(path, index), missing);
            }
        }
        _ => {}
    }
}

fn is_checked(schema: Schema<'_>) -> bool {
    use apimachinery::schema::ScalarType::String;
    match schema.node() {
        SchemaNode::Scalar(scalar) => scalar.scalar_type == String,
        SchemaNode::Any | SchemaNode::Quantity => false,
        SchemaNode::Object(_) | SchemaNode::Map(_) | SchemaNode::List(_) | SchemaNode::IntOrString => true,
    }
}
