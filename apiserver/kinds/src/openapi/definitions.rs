//! The schema definitions of the OpenAPI documents.

use std::collections::BTreeSet;

use apimachinery::{GroupVersion, GroupVersionKind};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::apimachinery::pkg::version::Info;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::json::{ensure_object, entries};
use crate::kind::Kind;
use crate::schema::facts::{Facts, FieldFacts};
use crate::schema::{BODIES, OBJECT_META, OpenApiSource, QUANTITY, definition_name};

/// The prefix of the names of the types in `meta/v1`.
pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
/// The types of `meta/v1` that are served as kinds of the core group, and those that every group has.
const UNVERSIONED: [&str; 5] = ["APIGroup", "APIGroupList", "APIResourceList", "APIVersions", "Status"];
const IN_EVERY_GROUP: [&str; 2] = ["DeleteOptions", "WatchEvent"];

/// The OpenAPI version of a document.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    V2,
    V3,
}

impl Dialect {
    pub(super) fn reference(self, name: &str) -> String {
        match self {
            Self::V2 => format!("#/definitions/{name}"),
            Self::V3 => format!("#/components/schemas/{name}"),
        }
    }

    /// Returns the definitions that `paths`, which are those of `kinds`, refer to.
    pub(super) fn definitions(self, kinds: &[&Kind], paths: &Value) -> Map<String, Value> {
        let mut generator = SchemaSettings::openapi3().into_generator();
        for define in [
            schemars::SchemaGenerator::subschema_for::<meta::APIGroupList>,
            schemars::SchemaGenerator::subschema_for::<meta::APIResourceList>,
            schemars::SchemaGenerator::subschema_for::<meta::APIVersions>,
            schemars::SchemaGenerator::subschema_for::<meta::Patch>,
            schemars::SchemaGenerator::subschema_for::<meta::Status>,
            schemars::SchemaGenerator::subschema_for::<meta::WatchEvent<()>>,
            schemars::SchemaGenerator::subschema_for::<Info>,
        ] {
            define(&mut generator);
        }
        let mut roots: Vec<_> = BODIES.iter().map(|body| (body.gvk(), body.define(&mut generator))).collect();
        let (mut lists, mut custom) = (Vec::new(), Vec::new());
        for kind in kinds {
            let (name, list_name) = definition_names(kind);
            let mut list = list_definition(kind, &name);
            match &kind.openapi {
                OpenApiSource::Builtin(rust_type) => {
                    rust_type.define(&mut generator);
                    lists.push((list_name.clone(), list));
                }
                OpenApiSource::Custom { schema, .. } => {
                    custom.push((name.clone(), self.custom_definition(kind, schema.to_value())));
                    self.rewrite_reference(&mut list["properties"]["metadata"]);
                    self.rewrite_reference(&mut list["properties"]["items"]["items"]);
                    custom.push((list_name.clone(), list));
                }
            }
            roots.extend([
                (kind.gvk.clone(), name),
                (kind.group_version().with_kind(&kind.list_kind), list_name),
            ]);
        }
        let facts = Facts::read();
        let mut definitions = generator.take_definitions(false);
        definitions.extend(lists);
        for (name, schema) in &mut definitions {
            self.complete(name, schema, &facts);
        }
        definitions.extend(custom);
        let mut set_kinds = |name: &str, kinds: Vec<GroupVersionKind>| {
            if let Some(schema) = definitions.get_mut(name) {
                schema["x-kubernetes-group-version-kind"] = kinds.iter().map(gvk_json).collect();
            }
        };
        roots.into_iter().for_each(|(gvk, name)| set_kinds(&name, vec![gvk]));
        let core = GroupVersion::new("", "v1");
        let mut versions = vec![core.clone()];
        for version in kinds.iter().filter(|kind| kind.is_builtin()).map(|kind| kind.group_version()) {
            if !versions.contains(&version) {
                versions.push(version);
            }
        }
        for name in UNVERSIONED {
            set_kinds(&format!("{META}{name}"), vec![core.with_kind(name)]);
        }
        for name in IN_EVERY_GROUP {
            set_kinds(
                &format!("{META}{name}"),
                versions.iter().map(|version| version.with_kind(name)).collect(),
            );
        }
        take_reachable(paths, &mut definitions).0
    }

    /// Returns the definition of a kind that is not built in: its schema plus the standard fields.
    fn custom_definition(self, kind: &Kind, mut schema: Value) -> Value {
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
            let mut standard = standard_properties(OBJECT_META, "Standard object's metadata.");
            standard.values_mut().for_each(|property| self.rewrite_reference(property));
            properties.extend(standard);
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
        if name.strip_prefix(META) == Some("WatchEvent") {
            // k8s-openapi omits this description.
            schema["properties"]["object"]["description"] = json!("The object, or a Status for an error.");
        }
        let own = facts.of(name, ".").cloned().unwrap_or_default();
        if !own.required.is_empty() {
            schema["required"] = json!(own.required);
        } else if let Some(fields) = schema.as_object_mut() {
            fields.remove("required");
        }
        if own.map_atomic {
            schema["x-kubernetes-map-type"] = json!("atomic");
        }
        if let Some(unions) = own.unions {
            schema["x-kubernetes-unions"] = serde_json::from_str(unions).unwrap_or_default();
        }
        for (field, value) in
            schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten()
        {
            if own.zero.contains(&field.as_str()) {
                self.set_zero_default(value);
            }
            if let Some(facts) = facts.of(name, field) {
                self.add_extensions(value, facts);
            }
            self.complete_elements(value);
            self.rewrite_reference(value);
        }
    }

    /// Rewrites the references in the elements of a list or a map.
    fn complete_elements(self, value: &mut Value) {
        for keyword in ["items", "additionalProperties"] {
            if let Some(element) = value.get_mut(keyword).filter(|element| element.is_object()) {
                self.complete_elements(element);
                self.rewrite_reference(element);
            }
        }
    }

    /// Declares the zero value of a Go type as the default. As upstream, only OpenAPI v3 has defaults.
    fn set_zero_default(self, value: &mut Value) {
        value["default"] = match value["type"].as_str() {
            _ if self == Self::V2 => return,
            Some("string") => json!(""),
            Some("integer" | "number") => json!(0),
            Some("boolean") => json!(false),
            Some(_) => return,
            None => json!({}),
        };
    }

    /// Rewrites a reference for this OpenAPI version. In v3, it cannot have sibling keywords.
    fn rewrite_reference(self, value: &mut Value) {
        let Some(fields) = value.as_object_mut() else { return };
        let Some(reference) = fields.remove("$ref") else { return };
        let target = self.reference(definition_name(reference.as_str().unwrap_or_default()));
        if self == Self::V2 || fields.is_empty() {
            fields.insert("$ref".into(), json!(target));
        } else {
            fields.insert("allOf".into(), json!([{"$ref": target}]));
        }
    }

    /// Adds the `x-kubernetes-*` extensions, the allowed values and the default of a field.
    fn add_extensions(self, value: &mut Value, facts: &FieldFacts) {
        if let Some(allowed) = facts.allowed {
            let target =
                match ["items", "additionalProperties"].into_iter().find(|key| value[key].is_object()) {
                    Some(elements) => &mut value[elements],
                    None => &mut *value,
                };
            target["enum"] = serde_json::from_str(allowed).unwrap_or_default();
        }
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
        } else if facts.map_granular {
            set("x-kubernetes-map-type", json!("granular"));
        }
        let strategy = match (facts.merge.is_some(), facts.retain_keys) {
            (true, true) => "merge,retainKeys",
            (true, false) => "merge",
            (false, true) => "retainKeys",
            (false, false) if facts.replace => "replace",
            (false, false) => "",
        };
        if !strategy.is_empty() {
            set("x-kubernetes-patch-strategy", json!(strategy));
        }
        if let Some(key) = facts.merge.filter(|key| !key.is_empty()) {
            set("x-kubernetes-patch-merge-key", json!(key));
        }
        if let Some(default) = facts.default.as_ref().filter(|_| self == Self::V3) {
            set("default", default.clone());
        }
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

fn list_definition(kind: &Kind, item: &str) -> Value {
    let mut properties = standard_properties(LIST_META, "Standard list metadata.");
    let description = format!("List of {}.", kind.plural);
    properties.insert(
        "items".into(),
        json!({"type": "array", "description": description, "items": {"$ref": item}}),
    );
    json!({
        "description": format!("{} is a list of {}", kind.list_kind, kind.gvk.kind),
        "type": "object",
        "required": ["items"],
        "properties": properties,
    })
}

fn standard_properties(metadata_type: &str, description: &str) -> Map<String, Value> {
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
        ("metadata".into(), json!({"$ref": metadata_type, "description": description})),
    ])
}

/// Removes and returns the definitions that `root` refers to, directly or not. Also returns whether all exist.
pub(super) fn take_reachable(
    root: &Value,
    definitions: &mut Map<String, Value>,
) -> (Map<String, Value>, bool) {
    fn collect(value: &Value, names: &mut Vec<String>) {
        names.extend(value["$ref"].as_str().map(|reference| definition_name(reference).to_owned()));
        let fields = value.as_object().into_iter().flat_map(Map::values);
        fields.chain(value.as_array().into_iter().flatten()).for_each(|child| collect(child, names));
    }
    let (mut reached, mut pending, mut is_complete) = (Map::new(), Vec::new(), true);
    collect(root, &mut pending);
    while let Some(name) = pending.pop() {
        if let Some(definition) = definitions.remove(&name) {
            collect(&definition, &mut pending);
            reached.insert(name, definition);
        } else {
            is_complete &= reached.contains_key(&name);
        }
    }
    (reached, is_complete)
}

/// Returns the names of the definitions of a kind and of its list.
pub(super) fn definition_names(kind: &Kind) -> (String, String) {
    let name = match &kind.openapi {
        OpenApiSource::Builtin(rust_type) => (rust_type.name)().into_owned(),
        OpenApiSource::Custom { .. } => custom_definition_name(&kind.gvk),
    };
    let list = format!("{}{}", name.strip_suffix(kind.gvk.kind.as_str()).unwrap_or(&name), kind.list_kind);
    (name, list)
}

/// Removes what OpenAPI v2 cannot express, and whatever would then make a client reject a valid object.
fn reduce_to_v2(schema: &mut Value) {
    let is_opaque = |schema: &Value| schema["nullable"] == true;
    let nullable: BTreeSet<String> = entries(schema, &["properties"])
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
                names.retain(|name| !name.as_str().is_some_and(|name| nullable.contains(name)))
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
