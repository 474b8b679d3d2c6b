//! The schema by which server-side apply merges custom resources. The upstream counterpart is
//! `k8s.io/kube-openapi/pkg/schemaconv`.
//!
//! It describes only structure. Types and constraints are checked by `validation`.

use std::sync::{Arc, LazyLock};

use apimachinery::schema::{
    Field, ListSchema, ListType, MapSchema, ObjectSchema, OwnedSchema, SchemaId, SchemaNode, SchemaTable,
};

use super::structural::{STANDARD_FIELDS, Structural};
use crate::schema::add_standard_fields;

pub(super) fn build(root: Structural<'_>) -> OwnedSchema {
    static BASE: LazyLock<(SchemaTable, Vec<Field>)> = LazyLock::new(|| {
        let mut table = SchemaTable::new();
        let standard = add_standard_fields(&mut table);
        (table, standard)
    });
    let mut table = BASE.0.clone();
    let any = table.add(SchemaNode::Any);
    let mut builder = Builder { table, standard: &BASE.1, any };
    let root = builder.object(root, true, &[]);
    builder.table.shrink_to_fit();
    OwnedSchema::new(Arc::new(builder.table), root)
}

struct Builder<'a> {
    table: SchemaTable,
    standard: &'a [Field],
    any: SchemaId,
}

impl Builder<'_> {
    /// `keys` are the key fields, if the node is an item of a map list.
    fn node(&mut self, schema: Structural<'_>, keys: &[&str]) -> SchemaId {
        match (schema.type_name(), schema.items()) {
            ("object", _) => self.object(schema, schema.is_embedded_resource(), keys),
            ("array", Some(items)) => {
                let keys: Vec<&str> = schema.list_map_keys().collect();
                let list_type = match schema.list_type() {
                    "set" => ListType::Set,
                    "map" => ListType::Map(keys.iter().map(|key| (*key).into()).collect()),
                    _ => ListType::Atomic,
                };
                let item = self.node(items, &keys);
                self.table.add(SchemaNode::List(ListSchema { list_type, ..ListSchema::atomic(item) }))
            }
            _ => self.any,
        }
    }

    fn object(&mut self, schema: Structural<'_>, is_resource: bool, keys: &[&str]) -> SchemaId {
        let atomic = schema.0["x-kubernetes-map-type"] == "atomic";
        if let Some(values) = schema.additional().filter(|_| !is_resource) {
            let value = self.node(values, &[]);
            return self.table.add(SchemaNode::Map(MapSchema { value, atomic }));
        }
        let mut fields = if is_resource { self.standard.to_vec() } else { Vec::new() };
        for (name, property) in schema.properties() {
            if !(is_resource && STANDARD_FIELDS.contains(&name)) {
                let default =
                    property.default_value().filter(|_| keys.contains(&name)).cloned().map(Box::new);
                let field = Field::new(name, self.node(property, &[]));
                fields.push(Field { nullable: property.is_nullable(), default, ..field });
            }
        }
        let is_open = schema.preserves_unknown_fields()
            || schema.0["additionalProperties"] == true
            || fields.is_empty();
        let additional = is_open.then_some(self.any);
        let object = ObjectSchema { fields: fields.into(), additional, atomic, ..ObjectSchema::default() };
        self.table.add(SchemaNode::Object(object))
    }
}
