//! The `paths` section of the OpenAPI documents, limited to what clients use.
//!
//! kubectl maps resources to kinds with it, and detects server-side field validation from the `patch`
//! parameters.

use apimachinery::{GroupVersion, GroupVersionKind};
use serde_json::{Map, Value, json};

use super::definitions::{Dialect, gvk_json};
use crate::kind::Kind;

/// The operations on a collection: HTTP method, `x-kubernetes-action`, and the API verb that enables it.
const COLLECTION: &[(&str, &str, &str)] = &[
    ("get", "list", "list"),
    ("post", "post", "create"),
    ("delete", "deletecollection", "deletecollection"),
];
const ITEM: &[(&str, &str, &str)] = &[
    ("get", "get", "get"),
    ("put", "put", "update"),
    ("patch", "patch", "patch"),
    ("delete", "delete", "delete"),
    ("post", "post", "create"),
];

/// Returns the URL path of a group version, such as `api/v1` or `apis/apps/v1`.
pub fn group_path(group_version: &GroupVersion) -> String {
    let prefix = if group_version.group.is_empty() { "api" } else { "apis" };
    format!("{prefix}/{group_version}")
}

pub(super) fn paths<'a>(kinds: impl Iterator<Item = &'a Kind>, dialect: Dialect) -> Map<String, Value> {
    let mut paths = Map::new();
    for kind in kinds {
        let root = format!("/{}", group_path(&kind.group_version()));
        let scoped = if kind.namespaced() {
            paths.insert(
                format!("{root}/{}", kind.plural),
                path(kind, &kind.gvk, &[("get", "list", "list")], &kind.verbs, &[], dialect),
            );
            format!("{root}/namespaces/{{namespace}}/{}", kind.plural)
        } else {
            format!("{root}/{}", kind.plural)
        };
        let collection_parameters: &[&str] = if kind.namespaced() { &["namespace"] } else { &[] };
        let item_parameters: &[&str] = if kind.namespaced() { &["name", "namespace"] } else { &["name"] };
        paths.insert(
            scoped.clone(),
            path(kind, &kind.gvk, COLLECTION, &kind.verbs, collection_parameters, dialect),
        );
        if !kind.create_only() {
            let verbs: Vec<&str> = kind.verbs.iter().copied().filter(|verb| *verb != "create").collect();
            let item = path(kind, &kind.gvk, ITEM, &verbs, item_parameters, dialect);
            paths.insert(format!("{scoped}/{{name}}"), item);
        }
        for sub in &kind.subresources {
            let body = sub.kind.as_ref().unwrap_or(&kind.gvk);
            let item = path(kind, body, ITEM, &sub.verbs, item_parameters, dialect);
            paths.insert(format!("{scoped}/{{name}}/{}", sub.name), item);
        }
    }
    paths.retain(|_, path| path.as_object().is_some_and(|path| path.keys().any(|key| key != "parameters")));
    paths
}

fn path(
    kind: &Kind,
    body: &GroupVersionKind,
    methods: &[(&str, &str, &str)],
    verbs: &[&str],
    parameters: &[&str],
    dialect: Dialect,
) -> Value {
    let mut path = Map::new();
    for (method, action, verb) in methods.iter().filter(|(_, _, verb)| verbs.contains(verb)) {
        let mut operation = json!({
            "description": format!("{verb} {}", kind.plural),
            "tags": [tag(kind)],
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": gvk_json(body),
            "responses": {"200": {"description": "OK"}, "401": {"description": "Unauthorized"}},
        });
        if matches!(*method, "post" | "put" | "patch") {
            let names = ["dryRun", "fieldManager", "fieldValidation"];
            let mut query: Vec<Value> =
                names.iter().map(|name| parameter(name, "query", "string", dialect)).collect();
            if *method == "patch" {
                query.push(parameter("force", "query", "boolean", dialect));
            }
            operation["parameters"] = Value::Array(query);
        }
        path.insert((*method).to_owned(), operation);
    }
    let parameters: Vec<Value> =
        parameters.iter().map(|name| parameter(name, "path", "string", dialect)).collect();
    if !parameters.is_empty() {
        path.insert("parameters".to_owned(), Value::Array(parameters));
    }
    Value::Object(path)
}

fn tag(kind: &Kind) -> String {
    let group = kind.gvk.group.split('.').next().unwrap_or_default();
    format!("{}_{}", if group.is_empty() { "core" } else { group }, kind.gvk.version)
}

fn parameter(name: &str, location: &str, value_type: &str, dialect: Dialect) -> Value {
    let mut parameter = json!({"name": name, "in": location});
    match dialect {
        Dialect::V2 => parameter["type"] = json!(value_type),
        Dialect::V3 => parameter["schema"] = json!({"type": value_type, "uniqueItems": true}),
    }
    if dialect == Dialect::V2 {
        parameter["uniqueItems"] = json!(true);
    }
    if location == "path" {
        parameter["required"] = json!(true);
    }
    parameter
}
