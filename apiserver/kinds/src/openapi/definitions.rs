//! The schema definitions of the OpenAPI documents.

use apimachinery::GroupVersionKind;
use k8s_openapi as k8s;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::json::{ensure_object, entries};
use crate::kind::Kind;
use crate::schema::facts::{Facts, FieldFacts};
use crate::schema::{ApiType, DELETE_OPTIONS, OBJECT_META, OpenApiSource, QUANTITY, definition_name};

const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// The OpenAPI version of a document.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    V2,
    V3,
}

impl Dialect {
    fn reference(self, name: &str) -> String {
        match self {
            Self::V2 => format!("#/definitions/{name}"),
            Self::V3 => format!("#/components/schemas/{name}"),
        }
    }

    /// Returns the definitions of `kinds` and `bodies` and of every type they refer to.
    pub(super) fn definitions<'a>(
        self,
        kinds: &[&Kind],
        bodies: impl Iterator<Item = &'a ApiType>,
    ) -> Map<String, Value> {
        let mut generator = SchemaSettings::openapi3().into_generator();
        let mut roots: Vec<_> = bodies.map(|body| (body.gvk(), body.define(&mut generator))).collect();
        let mut custom = Vec::new();
        for kind in kinds {
            let name = match &kind.openapi {
                OpenApiSource::Builtin(rust_type) => rust_type.define(&mut generator),
                OpenApiSource::Custom { schema, .. } => {
                    generator.subschema_for::<k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta>();
                    let name = custom_definition_name(&kind.gvk);
                    generator.subschema_for::<k8s::apimachinery::pkg::apis::meta::v1::ListMeta>();
                    let list = kind.group_version().with_kind(&kind.list_kind);
                    custom.push((name.clone(), self.custom_definition(kind, &schema.to_value())));
                    custom.push((custom_definition_name(&list), self.list_definition(&list, kind, &name)));
                    name
                }
            };
            roots.push((kind.gvk.clone(), name));
        }
        generator.subschema_for::<k8s::apimachinery::pkg::apis::meta::v1::Status>();
        let facts = Facts::read();
        let mut definitions = generator.take_definitions(false);
        for (name, schema) in &mut definitions {
            self.complete(name, schema, &facts);
        }
        definitions.extend(custom);
        for (gvk, name) in roots {
            if let Some(schema) = definitions.get_mut(&name).filter(|_| gvk != DELETE_OPTIONS.gvk()) {
                schema["x-kubernetes-group-version-kind"] = json!([gvk_json(&gvk)]);
            }
        }
        definitions
    }

    /// Returns the definition of a kind that is not built in: its schema plus the standard fields.
    fn custom_definition(self, kind: &Kind, schema: &Value) -> Value {
        let mut schema = schema.clone();
        if self == Self::V2 {
            reduce_to_v2(&mut schema);
        }
        let mut definition = schema.as_object().cloned().unwrap_or_default();
        if !kind.selectable_fields.is_empty() {
            let fields = kind.selectable_fields.iter().map(|field| json!({"fieldPath": field.label()}));
            definition.insert("x-kubernetes-selectable-fields".into(), fields.collect());
        }
        let preserves_unknown = schema["x-kubernetes-preserve-unknown-fields"] == true;
        if self == Self::V2 && preserves_unknown {
            definition.retain(|keyword, _| keyword == "x-kubernetes-selectable-fields");
            definition.insert("type".into(), json!("object"));
        } else if let Some(properties) = ensure_object(&mut definition, &["properties"]) {
            properties.extend(self.standard_properties(OBJECT_META, "Standard object's metadata."));
        }
        Value::Object(definition)
    }

    fn list_definition(self, list: &GroupVersionKind, kind: &Kind, item: &str) -> Value {
        let mut properties = self.standard_properties(LIST_META, "Standard list metadata.");
        let description = format!("List of {}.", kind.plural);
        let items =
            json!({"type": "array", "description": description, "items": {"$ref": self.reference(item)}});
        properties.insert("items".into(), items);
        json!({
            "description": format!("{} is a list of {}", list.kind, kind.gvk.kind),
            "type": "object",
            "required": ["items"],
            "properties": properties,
            "x-kubernetes-group-version-kind": [gvk_json(list)],
        })
    }

    fn standard_properties(self, metadata_type: &str, description: &str) -> Map<String, Value> {
        let mut metadata = json!({"$ref": metadata_type, "description": description});
        self.rewrite_references(&mut metadata);
        let string = |description: &str| json!({"type": "string", "description": description});
        Map::from_iter([
            (
                "apiVersion".into(),
                string("APIVersion defines the versioned schema of this representation of an object."),
            ),
            (
                "kind".into(),
                string("Kind is a string value representing the REST resource this object represents."),
            ),
            ("metadata".into(), metadata),
        ])
    }

    fn complete(self, name: &str, schema: &mut Value, facts: &Facts) {
        if schema.get("x-kubernetes-int-or-string").is_some() {
            self.int_or_string(name == QUANTITY, schema);
            return;
        }
        if name.ends_with(".apiextensions.v1.JSON") || name.contains(".v1.JSONSchemaPropsOr") {
            *schema = json!({"description": schema["description"]});
            return;
        }
        if let Some(required) = schema.get_mut("required").and_then(Value::as_array_mut) {
            required.retain(|field| field != "metadata");
            if required.is_empty()
                && let Some(fields) = schema.as_object_mut()
            {
                fields.remove("required");
            }
        }
        if facts.of(name, ".").is_some_and(|facts| facts.map_atomic) {
            schema["x-kubernetes-map-type"] = json!("atomic");
        }
        for (field, value) in
            schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten()
        {
            self.rewrite_references(value);
            if let Some(facts) = facts.of(name, field) {
                add_extensions(value, facts);
            }
        }
    }

    /// Rewrites the references inside a schema for this OpenAPI version.
    fn rewrite_references(self, value: &mut Value) {
        for inner in ["items", "additionalProperties"] {
            if let Some(inner) = value.get_mut(inner).filter(|inner| inner.is_object()) {
                self.rewrite_references(inner);
            }
        }
        let Some(fields) = value.as_object_mut() else { return };
        let Some(reference) = fields.remove("$ref") else { return };
        let target = self.reference(definition_name(reference.as_str().unwrap_or_default()));
        match self {
            Self::V2 => fields.insert("$ref".into(), json!(target)),
            Self::V3 => fields.insert("allOf".into(), json!([{"$ref": target}])),
        };
    }

    fn int_or_string(self, quantity: bool, schema: &mut Value) {
        let Some(fields) = schema.as_object_mut() else { return };
        fields.remove("x-kubernetes-int-or-string");
        match (self, quantity) {
            (Self::V2, true) => fields.insert("type".into(), json!("string")),
            (Self::V3, true) => {
                fields.insert("oneOf".into(), json!([{"type": "string"}, {"type": "number"}]))
            }
            (Self::V2, false) => {
                fields.insert("type".into(), json!("string"));
                fields.insert("format".into(), json!("int-or-string"))
            }
            (Self::V3, false) => {
                fields.insert("format".into(), json!("int-or-string"));
                fields.insert("oneOf".into(), json!([{"type": "integer"}, {"type": "string"}]))
            }
        };
    }
}

/// Removes what OpenAPI v2 cannot express, and whatever would then make a client reject a valid object.
fn reduce_to_v2(schema: &mut Value) {
    let is_opaque = |schema: &Value| schema["nullable"] == true;
    let nullable: Vec<String> = entries(schema, &["properties"])
        .filter(|(_, field)| is_opaque(field))
        .map(|(name, _)| name.into())
        .collect();
    // Clients reject null values of a declared type, and every field that `properties` does not list.
    let is_open = is_opaque(schema) || schema["x-kubernetes-preserve-unknown-fields"] == true;
    let Some(fields) = schema.as_object_mut() else { return };
    fields.retain(|keyword, _| match keyword.as_str() {
        "allOf" | "anyOf" | "oneOf" | "not" | "nullable" | "default" => false,
        "type" | "items" | "properties" => !is_open,
        _ => true,
    });
    for (keyword, value) in fields {
        match (keyword.as_str(), value) {
            ("required", Value::Array(names)) => {
                names.retain(|name| !nullable.iter().any(|other| name == other))
            }
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(reduce_to_v2),
            ("items" | "additionalProperties", inner) => reduce_to_v2(inner),
            _ => {}
        }
    }
}

/// Returns a name in reverse domain notation, such as `com.example.v1.Widget`.
fn custom_definition_name(gvk: &GroupVersionKind) -> String {
    let parts: Vec<&str> = gvk.group.rsplit('.').chain([gvk.version.as_str(), gvk.kind.as_str()]).collect();
    parts.join(".")
}

pub(super) fn gvk_json(gvk: &GroupVersionKind) -> Value {
    json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
}

/// Adds the `x-kubernetes-*` extensions and the default of a field.
fn add_extensions(value: &mut Value, facts: &FieldFacts) {
    let Some(fields) = value.as_object_mut() else { return };
    let mut set = |name: &str, value: Value| {
        fields.insert(name.to_owned(), value);
    };
    if facts.list_set {
        set("x-kubernetes-list-type", json!("set"));
    } else if !facts.list_keys.is_empty() {
        set("x-kubernetes-list-type", json!("map"));
        set("x-kubernetes-list-map-keys", json!(facts.list_keys));
    } else if facts.list_atomic {
        set("x-kubernetes-list-type", json!("atomic"));
    }
    if facts.map_atomic {
        set("x-kubernetes-map-type", json!("atomic"));
    }
    let strategy = match (facts.merge.is_some(), facts.retain_keys) {
        (true, true) => "merge,retainKeys",
        (true, false) => "merge",
        (false, true) => "retainKeys",
        (false, false) => "",
    };
    if !strategy.is_empty() {
        set("x-kubernetes-patch-strategy", json!(strategy));
    }
    if let Some(key) = facts.merge.filter(|key| !key.is_empty()) {
        set("x-kubernetes-patch-merge-key", json!(key));
    }
    if let Some(default) = &facts.default {
        set("default", default.clone());
    }
}
