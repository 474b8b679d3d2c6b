//! The OpenAPI documents, made when they are asked for and not kept: with descriptions they are larger
//! than all other tables together. Whoever serves them compresses and may cache the compressed bytes;
//! [`v3_index`] carries a hash, so clients fetch a document once for each version of the server.
//!
//! `/openapi/v2` is here as JSON. Clients that accept only its protobuf form get a document that describes
//! nothing: kubectl asks for it at every apply, and knows the built-in kinds without it.

mod paths;

use std::hash::{DefaultHasher, Hash, Hasher};

use apimachinery::{GroupVersion, GroupVersionKind};
use k8s_openapi as k8s;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::catalog::Catalog;
use crate::json::ensure;
use crate::kind::Kind;
use crate::schema::{
    BODIES, DELETE_OPTIONS, Facts, FieldFacts, OBJECT_META, OpenApiSource, QUANTITY, TypeRow, definition_name,
};

/// The index of `/openapi/v3`: paths such as `apis/apps/v1` with the URL of each document, which carries
/// a hash so that clients can keep them.
pub fn v3_index(catalog: &Catalog) -> Value {
    let mut paths = Map::new();
    for (group, versions) in catalog.groups() {
        for version in versions {
            let group_version = GroupVersion::new(group, version);
            let path = group_path(&group_version);
            let url = format!("/openapi/v3/{path}?hash={}", hash(catalog, &group_version));
            paths.insert(path, json!({"serverRelativeURL": url}));
        }
    }
    json!({"paths": paths})
}

/// Where a group and version is served: `api/v1` or `apis/apps/v1`.
pub fn group_path(group_version: &GroupVersion) -> String {
    let prefix = if group_version.group.is_empty() { "api" } else { "apis" };
    format!("{prefix}/{group_version}")
}

/// A hash of what a document is made from, in hexadecimal.
fn hash(catalog: &Catalog, group_version: &GroupVersion) -> String {
    let mut hasher = DefaultHasher::new();
    (group_path(group_version), env!("CARGO_PKG_VERSION")).hash(&mut hasher);
    (include_str!("../facts/resources.txt"), include_str!("../facts/schema.txt")).hash(&mut hasher);
    for kind in catalog.in_group_version(group_version) {
        if let OpenApiSource::Custom { hash, .. } = &kind.openapi {
            (&kind.gvk, &kind.plural, kind.namespaced(), &kind.verbs, &kind.subresources, hash)
                .hash(&mut hasher);
        }
    }
    format!("{:016X}", hasher.finish())
}

/// The document of one group and version; nothing if there is no such version.
pub fn v3(catalog: &Catalog, group_version: &GroupVersion) -> Option<Value> {
    let kinds: Vec<&Kind> = catalog.in_group_version(group_version).map(AsRef::as_ref).collect();
    if kinds.is_empty() {
        return None;
    }
    // Subresource bodies such as Scale and Eviction belong to other groups, but the paths of this one refer to them.
    let referenced: Vec<&GroupVersionKind> =
        kinds.iter().flat_map(|kind| &kind.subresources).filter_map(|sub| sub.kind.as_ref()).collect();
    let bodies = BODIES.iter().filter(|body| {
        let gvk = body.gvk();
        gvk.group_version() == *group_version || referenced.contains(&&gvk)
    });
    let schemas = Dialect::V3.definitions(&kinds, bodies.chain([&DELETE_OPTIONS]));
    Some(json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": paths::paths(kinds.iter().copied(), Dialect::V3),
        "components": {"schemas": schemas, "securitySchemes": {"BearerToken": {
            "type": "apiKey", "name": "authorization", "in": "header",
            "description": "Bearer Token authentication"}}},
    }))
}

/// The document of `/openapi/v2`.
pub fn v2(catalog: &Catalog) -> Value {
    let kinds: Vec<&Kind> = catalog.kinds().iter().map(AsRef::as_ref).collect();
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": paths::paths(kinds.iter().copied(), Dialect::V2),
        "definitions": Dialect::V2.definitions(&kinds, BODIES.iter()),
        "securityDefinitions": {"BearerToken": {
            "type": "apiKey", "name": "authorization", "in": "header",
            "description": "Bearer Token authentication"}},
        "security": [{"BearerToken": []}],
    })
}

/// The version of OpenAPI that a document is written in.
#[derive(Clone, Copy, PartialEq)]
enum Dialect {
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

    /// The schemas of the rows and of all that they refer to.
    fn definitions<'a>(
        self,
        kinds: &[&Kind],
        bodies: impl Iterator<Item = &'a TypeRow>,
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
                    custom.push((name.clone(), self.custom_definition(schema)));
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
    fn custom_definition(self, schema: &Value) -> Value {
        let mut definition = schema.as_object().cloned().unwrap_or_default();
        let preserves_unknown = schema["x-kubernetes-preserve-unknown-fields"] == true;
        if self == Self::V2 && preserves_unknown {
            // OpenAPI v2 clients reject every field that `properties` does not list.
            definition.remove("properties");
        } else if let Some(properties) = ensure(&mut definition, &["properties"]) {
            let mut metadata = json!({"$ref": OBJECT_META});
            self.value(&mut metadata);
            properties.insert("apiVersion".into(), json!({"type": "string"}));
            properties.insert("kind".into(), json!({"type": "string"}));
            properties.insert("metadata".into(), metadata);
        }
        Value::Object(definition)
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
            self.value(value);
            if let Some(facts) = facts.of(name, field) {
                extend(value, facts);
            }
        }
    }

    /// References inside a schema, in the form of the dialect.
    fn value(self, value: &mut Value) {
        for inner in ["items", "additionalProperties"] {
            if let Some(inner) = value.get_mut(inner).filter(|inner| inner.is_object()) {
                self.value(inner);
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

/// Returns a name in reverse domain notation, such as `com.example.v1.Widget`.
fn custom_definition_name(gvk: &GroupVersionKind) -> String {
    let parts: Vec<&str> = gvk.group.rsplit('.').chain([gvk.version.as_str(), gvk.kind.as_str()]).collect();
    parts.join(".")
}

fn gvk_json(gvk: &GroupVersionKind) -> Value {
    json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
}

/// What the types lack, in the words of Kubernetes' extensions.
fn extend(value: &mut Value, facts: &FieldFacts) {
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
