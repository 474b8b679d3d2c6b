//! Schema-driven defaulting.
//!
//! An object is walked along its schema, outer objects first. Each object gets the defaults of the kind's
//! strategy and then those declared in the schema. The upstream counterparts are the generated
//! `SetObjectDefaults_*` functions and `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/defaulting`.

use apimachinery::schema::{Field, ObjectSchema, Schema, SchemaNode};
use serde_json::Value;

use crate::strategy::Strategy;

/// Applies all defaults to `object`.
///
/// With `omit_empty`, optional empty lists and maps are removed, as `omitempty` on upstream's Go types does.
/// Custom resources keep them outside of `metadata`.
pub(crate) fn apply(strategy: &dyn Strategy, schema: Schema<'_>, omit_empty: bool, object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    strategy.set_defaults(fields);
    let walker = Walker { strategy, omit_empty };
    walker.visit_children(schema, object);
    if !omit_empty
        && let (Some(schema), Some(metadata)) = (schema.field("metadata"), object.get_mut("metadata"))
    {
        Walker { omit_empty: true, ..walker }.visit_children(schema, metadata);
    }
}

#[derive(Clone, Copy)]
struct Walker<'a> {
    strategy: &'a dyn Strategy,
    omit_empty: bool,
}

impl Walker<'_> {
    fn visit(self, schema: Schema<'_>, value: &mut Value) {
        if let (SchemaNode::Object(object), Some(fields)) = (schema.node(), value.as_object_mut()) {
            self.strategy.set_nested_defaults(&object.name, fields);
        }
        self.visit_children(schema, value);
    }

    fn visit_children(self, schema: Schema<'_>, value: &mut Value) {
        match (schema.node(), value) {
            (SchemaNode::Object(object), Value::Object(fields)) => {
                // Most fields of a type are absent, so iterate over the value rather than the schema.
                fields.retain(|name, value| {
                    let Some(field) = object.field(name) else { return true };
                    let schema = schema.at(field.schema);
                    self.visit(schema, value);
                    !self.omit_empty || field.required || is_serialized(schema, object, field, value)
                });
                for field in &object.fields {
                    if let Some(default) = &field.default
                        && fields
                            .get(field.name.as_ref())
                            .is_none_or(|value| value.is_null() && !field.nullable)
                    {
                        fields.insert(field.name.to_string(), (**default).clone());
                    }
                }
            }
            (SchemaNode::Map(map), Value::Object(fields)) => {
                for value in fields.values_mut() {
                    self.visit(schema.at(map.value), value);
                }
            }
            (SchemaNode::List(list), Value::Array(items)) => {
                for item in items {
                    self.visit(schema.at(list.item), item);
                }
            }
            _ => {}
        }
    }
}

/// Optional fields, by type and name, that lack `omitempty` in upstream's Go types.
const SERIALIZED_WHEN_EMPTY: [(&str, &str); 5] = [
    ("ClusterRole", "rules"),
    ("Role", "rules"),
    ("EndpointSlice", "ports"),
    ("CustomResourceDefinitionStatus", "conditions"),
    ("CustomResourceDefinitionStatus", "storedVersions"),
];

/// Returns whether upstream serializes this value of an optional field.
fn is_serialized(schema: Schema<'_>, object: &ObjectSchema, field: &Field, value: &Value) -> bool {
    let is_empty = match (schema.node(), value) {
        (SchemaNode::List(_), Value::Array(items)) => items.is_empty(),
        (SchemaNode::Map(_), Value::Object(entries)) => entries.is_empty(),
        _ => false,
    };
    !is_empty || SERIALIZED_WHEN_EMPTY.contains(&(object.name.as_ref(), field.name.as_ref()))
}
