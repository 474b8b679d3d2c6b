//! OpenAPI v2 and v3 documents for the kinds of a [`Catalog`]. The upstream counterpart is
//! `k8s.io/kube-openapi`.
//!
//! Documents are generated on demand and not retained, because their descriptions make them larger than all
//! schemas together. Callers may cache the compressed bytes by catalog generation. [`v3_index`] includes a
//! hash per document, so clients fetch each only once.

mod definitions;
mod paths;
mod protobuf;

use std::hash::{DefaultHasher, Hash, Hasher};

use apimachinery::{GroupVersion, weight};
use serde_json::{Map, Value, json};

use self::definitions::{Dialect, META};
pub use self::paths::group_path;
pub use self::protobuf::v2_protobuf;
use crate::catalog::Catalog;
use crate::kind::Kind;
use crate::schema::OpenApiSource;

/// Returns the `/openapi/v3` index, which maps paths such as `apis/apps/v1` to URLs that include a content
/// hash.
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
    // No group version has an empty name, so this depends only on the release.
    let release = hash(catalog, &GroupVersion::new("", ""));
    for (path, _) in endpoints() {
        let url = format!("/openapi/v3/{path}?hash={release}");
        paths.insert(path, json!({"serverRelativeURL": url}));
    }
    json!({"paths": paths})
}

/// Hashes the inputs of a document. The result is the same on all masters of one release.
fn hash(catalog: &Catalog, group_version: &GroupVersion) -> String {
    let mut hasher = DefaultHasher::new();
    (group_path(group_version), env!("CARGO_PKG_VERSION")).hash(&mut hasher);
    (include_str!("../facts/resources.txt"), include_str!("../facts/schema.txt")).hash(&mut hasher);
    for kind in catalog.in_group_version(group_version) {
        if let OpenApiSource::Custom { hash, .. } = &kind.openapi {
            kind.selectable_fields.iter().for_each(|field| field.label().hash(&mut hasher));
            (
                &kind.gvk,
                &kind.list_kind,
                &kind.plural,
                kind.namespaced(),
                &kind.verbs,
                &kind.subresources,
                hash,
            )
                .hash(&mut hasher);
        }
    }
    format!("{:016X}", hasher.finish())
}

/// Returns the OpenAPI v3 document of a group version, or `None` if it is not served.
pub fn v3(catalog: &Catalog, group_version: &GroupVersion) -> Option<Value> {
    let kinds: Vec<&Kind> = catalog.in_group_version(group_version).map(AsRef::as_ref).collect();
    (!kinds.is_empty()).then(|| v3_document(&kinds, paths::paths(&kinds, Dialect::V3)))
}

/// Returns the OpenAPI v3 document of a path that is not a group version, such as `version` or `apis/apps`.
pub fn v3_of_endpoint(path: &str) -> Option<Value> {
    let (_, definition) = endpoints().into_iter().find(|(known, _)| known == path)?;
    Some(v3_document(&[], json!({format!("/{path}/"): paths::read_only(&definition, Dialect::V3)})))
}

/// Returns the documented paths that are not group versions, each with the definition of its response.
fn endpoints() -> Vec<(String, String)> {
    let mut endpoints = vec![
        ("api".to_owned(), format!("{META}APIVersions")),
        ("apis".to_owned(), format!("{META}APIGroupList")),
        ("version".to_owned(), "io.k8s.apimachinery.pkg.version.Info".to_owned()),
    ];
    for (group, _) in Catalog::builtin().groups() {
        endpoints.extend((!group.is_empty()).then(|| (format!("apis/{group}"), format!("{META}APIGroup"))));
    }
    endpoints
}

fn v3_document(kinds: &[&Kind], paths: Value) -> Value {
    let mut document = json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "components": {"securitySchemes": security_schemes()},
    });
    // Assigned separately because `json!` would copy the trees.
    document["components"]["schemas"] = Value::Object(Dialect::V3.definitions(kinds, &paths));
    document["paths"] = paths;
    document
}

fn security_schemes() -> Value {
    json!({"BearerToken": {
        "type": "apiKey", "name": "authorization", "in": "header", "description": "Bearer Token authentication",
    }})
}

/// Returns the `/openapi/v2` document.
pub fn v2(catalog: &Catalog) -> Value {
    let kinds: Vec<&Kind> = catalog.kinds().iter().map(AsRef::as_ref).collect();
    let mut paths = paths::paths(&kinds, Dialect::V2);
    for (path, definition) in endpoints() {
        paths[format!("/{path}/")] = paths::read_only(&definition, Dialect::V2);
    }
    let mut document = json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "parameters": {},
        "securityDefinitions": security_schemes(),
        "security": [{"BearerToken": []}],
    });
    document["definitions"] = Value::Object(Dialect::V2.definitions(&kinds, &paths));
    document["paths"] = paths;
    document
}

/// Adds the paths of `version` in an extension API server's OpenAPI v2 document to `document`, with the definitions
/// that they need. A definition that exists already is kept. Returns `false`, and adds nothing, if a reference does
/// not resolve, because clients would then reject the whole document.
pub fn merge_v2(document: &mut Value, version: &GroupVersion, mut other: Value) -> bool {
    let mut section = |name: &str| match other.get_mut(name).map(Value::take) {
        Some(Value::Object(entries)) => entries,
        _ => Map::new(),
    };
    let (mut paths, mut definitions, shared) =
        (section("paths"), section("definitions"), section("parameters"));
    let prefix = format!("/{}/", group_path(version));
    paths.retain(|path, item| path.starts_with(&prefix) && item.is_object());
    let (mut paths, mut weight_left) = (Value::Object(paths), weight::MAX);
    inline_parameters(&mut paths, &shared, &mut weight_left);
    let (definitions, true) = definitions::take_reachable(&paths, &mut definitions) else { return false };
    for (name, definition) in definitions {
        if document["definitions"].get(&name).is_none() {
            document["definitions"][name] = definition;
        }
    }
    if let (Some(all), Value::Object(paths)) = (document["paths"].as_object_mut(), paths) {
        all.extend(paths);
    }
    true
}

/// Replaces the references to shared parameters, as long as the copies weigh less than `weight_left`.
fn inline_parameters(value: &mut Value, shared: &Map<String, Value>, weight_left: &mut usize) {
    let name = value["$ref"].as_str().and_then(|reference| reference.strip_prefix("#/parameters/"));
    match (name.and_then(|name| shared.get(name)), value) {
        (Some(parameter), value) if *weight_left > 0 => {
            *weight_left = weight_left.saturating_sub(weight::of(parameter));
            *value = parameter.clone();
        }
        (_, Value::Object(fields)) => {
            fields.values_mut().for_each(|child| inline_parameters(child, shared, weight_left))
        }
        (_, Value::Array(items)) => {
            items.iter_mut().for_each(|child| inline_parameters(child, shared, weight_left))
        }
        _ => {}
    }
}
