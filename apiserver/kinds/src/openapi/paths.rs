//! The `paths` section of the OpenAPI documents. The upstream counterpart is the route documentation in
//! `k8s.io/apiserver/pkg/endpoints/installer.go`.
//!
//! kubectl maps resources to kinds with it, and detects server-side field validation and strategic merge patch from
//! the `patch` operation.

use apimachinery::{GroupVersion, GroupVersionKind};
use serde_json::{Map, Value, json};

use super::definitions::{Dialect, META, definition_names, gvk_json};
use crate::kind::{Kind, Subresource};
use crate::schema::BODIES;

/// Query parameters and their types.
type Query = &'static [(&'static str, &'static str)];

const LIST: Query = &[
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const SELECT: Query = &[("fieldSelector", "string"), ("labelSelector", "string")];
const WRITE: Query = &[("dryRun", "string"), ("fieldManager", "string"), ("fieldValidation", "string")];
const FORCE: Query = &[("force", "boolean")];
const DELETE: Query = &[
    ("dryRun", "string"),
    ("gracePeriodSeconds", "integer"),
    ("orphanDependents", "boolean"),
    ("propagationPolicy", "string"),
];
/// The last one is for built-in kinds only.
const PATCH_TYPES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const PROXY_METHODS: [&str; 7] = ["delete", "get", "head", "options", "patch", "post", "put"];

/// An operation: the API verb that enables it, its HTTP method, its `x-kubernetes-action` and its query.
type Action = (&'static str, &'static str, &'static str, &'static [Query]);

const CREATE: Action = ("create", "post", "post", &[WRITE]);
const COLLECTION: &[Action] = &[
    ("list", "get", "list", &[LIST]),
    CREATE,
    ("deletecollection", "delete", "deletecollection", &[DELETE, SELECT]),
];
const ITEM: &[Action] = &[
    ("get", "get", "get", &[]),
    ("update", "put", "put", &[WRITE]),
    ("patch", "patch", "patch", &[WRITE, FORCE]),
    ("delete", "delete", "delete", &[DELETE]),
];
const WATCH_COLLECTION: Action = ("watch", "get", "watchlist", &[LIST]);
const WATCH_ITEM: Action = ("watch", "get", "watch", &[LIST]);

/// Returns the URL path of a group version, such as `api/v1` or `apis/apps/v1`.
pub fn group_path(group_version: &GroupVersion) -> String {
    let prefix = if group_version.group.is_empty() { "api" } else { "apis" };
    format!("{prefix}/{group_version}")
}

pub(super) fn paths(kinds: &[&Kind], dialect: Dialect) -> Value {
    let mut paths = Map::new();
    for kind in kinds {
        let (name, list) = definition_names(kind);
        let target = Target { dialect, kind, gvk: &kind.gvk, verbs: &kind.verbs, name: &name, list: &list };
        let (root, plural) = (format!("/{}", group_path(&kind.group_version())), &kind.plural);
        let scoped =
            if kind.namespaced() { format!("namespaces/{{namespace}}/{plural}") } else { plural.clone() };
        let mut routes = vec![(scoped.clone(), COLLECTION), (format!("{scoped}/{{name}}"), ITEM)];
        routes.extend(kind.namespaced().then(|| (plural.clone(), &COLLECTION[..1])));
        if kind.is_builtin() {
            paths.insert(format!("{root}/"), read_only(&format!("{META}APIResourceList"), dialect));
            routes.push((format!("watch/{scoped}/{{name}}"), &[WATCH_ITEM]));
            routes.push((format!("watch/{scoped}"), &[WATCH_COLLECTION]));
            routes.extend(kind.namespaced().then(|| (format!("watch/{plural}"), &[WATCH_COLLECTION][..])));
        }
        for (suffix, actions) in routes {
            target.add(&mut paths, format!("{root}/{suffix}"), actions);
        }
        for subresource in &kind.subresources {
            target.add_subresource(
                &mut paths,
                format!("{root}/{scoped}/{{name}}/{}", subresource.name),
                subresource,
            );
        }
    }
    Value::Object(paths)
}

/// Returns the path item of a document that can only be read.
pub(super) fn read_only(definition: &str, dialect: Dialect) -> Value {
    json!({"get": {"responses": responses(Some(definition), dialect)}})
}

/// A resource or subresource, and the names of the definitions of its objects and lists.
#[derive(Clone, Copy)]
struct Target<'a> {
    dialect: Dialect,
    kind: &'a Kind,
    gvk: &'a GroupVersionKind,
    verbs: &'a [&'static str],
    name: &'a str,
    list: &'a str,
}

impl Target<'_> {
    fn add(self, paths: &mut Map<String, Value>, path: String, actions: &[Action]) {
        let enabled = actions.iter().filter(|(verb, ..)| self.verbs.contains(verb));
        self.insert(
            paths,
            path,
            enabled.map(|action| (action.1.to_owned(), self.operation(action))).collect(),
        );
    }

    fn add_subresource(self, paths: &mut Map<String, Value>, path: String, subresource: &Subresource) {
        let gvk = subresource.kind.as_ref().unwrap_or(self.gvk);
        let target = Target { gvk, verbs: &subresource.verbs, ..self };
        if gvk.kind.ends_with("Options") && gvk != self.gvk {
            let is_proxy = subresource.name == "proxy";
            let methods = if is_proxy { &PROXY_METHODS[..] } else { &["get", "post"] };
            let connect = |method: &&'static str| {
                ((*method).to_owned(), target.operation(&("connect", *method, "connect", &[])))
            };
            let operations: Map<String, Value> = methods.iter().map(connect).collect();
            if is_proxy {
                self.insert(paths, format!("{path}/{{path}}"), operations.clone());
            }
            return self.insert(paths, path, operations);
        }
        let name = match BODIES.iter().find(|body| body.gvk() == *gvk) {
            Some(body) => (body.name)().into_owned(),
            // The kind itself, or another of its group, such as Binding.
            None => {
                format!("{}{}", self.name.strip_suffix(self.gvk.kind.as_str()).unwrap_or(self.name), gvk.kind)
            }
        };
        Target { name: &name, ..target }.add(paths, path, &[ITEM, &[CREATE]].concat());
    }

    fn insert(self, paths: &mut Map<String, Value>, path: String, mut operations: Map<String, Value>) {
        if operations.is_empty() {
            return;
        }
        let variables = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        let parameters = variables.map(|name| parameter(name, "path", "string", self.dialect));
        let pretty = parameter("pretty", "query", "string", self.dialect);
        operations.insert("parameters".into(), parameters.chain([pretty]).collect());
        paths.insert(path, Value::Object(operations));
    }

    fn operation(self, &(verb, method, action, query): &Action) -> Value {
        let meta = |name: &str| Some(format!("{META}{name}"));
        let own = || Some(self.name.to_owned());
        let (request, response) = match verb {
            "connect" => (None, None),
            "get" => (None, own()),
            "list" => (None, Some(self.list.to_owned())),
            "watch" => (None, meta("WatchEvent")),
            "patch" => (meta("Patch"), own()),
            "delete" | "deletecollection" => (meta("DeleteOptions"), meta("Status")),
            _ => (own(), own()),
        };
        let group = self.kind.gvk.group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
        let mut operation = json!({
            "description": format!("{verb} {}", self.kind.plural),
            "tags": [format!("{group}_{}", self.kind.gvk.version)],
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": gvk_json(self.gvk),
            "responses": responses(response.as_deref(), self.dialect),
        });
        let query = query.iter().copied().flatten();
        let mut parameters: Vec<Value> =
            query.map(|(name, value_type)| parameter(name, "query", value_type, self.dialect)).collect();
        if let Some(request) = request {
            let (schema, required) = (json!({"$ref": self.dialect.reference(&request)}), method != "delete");
            let patch_types = &PATCH_TYPES[..PATCH_TYPES.len() - usize::from(!self.kind.is_builtin())];
            let types = if verb == "patch" { patch_types } else { &["*/*"] };
            if self.dialect == Dialect::V2 {
                operation["consumes"] = json!(types);
                parameters
                    .push(json!({"name": "body", "in": "body", "required": required, "schema": schema}));
            } else {
                let content: Value = types.iter().map(|name| (*name, json!({"schema": schema}))).collect();
                operation["requestBody"] = json!({"content": content, "required": required});
            }
        }
        if !parameters.is_empty() {
            operation["parameters"] = Value::Array(parameters);
        }
        operation
    }
}

fn responses(definition: Option<&str>, dialect: Dialect) -> Value {
    let schema =
        definition.map_or(json!({"type": "string"}), |name| json!({"$ref": dialect.reference(name)}));
    let ok = match dialect {
        Dialect::V2 => json!({"description": "OK", "schema": schema}),
        Dialect::V3 => json!({"description": "OK", "content": {"application/json": {"schema": schema}}}),
    };
    json!({"200": ok, "401": {"description": "Unauthorized"}})
}

fn parameter(name: &str, location: &str, value_type: &str, dialect: Dialect) -> Value {
    let mut parameter = match dialect {
        Dialect::V2 => json!({"name": name, "in": location, "type": value_type, "uniqueItems": true}),
        Dialect::V3 => {
            json!({"name": name, "in": location, "schema": {"type": value_type, "uniqueItems": true}})
        }
    };
    if location == "path" {
        parameter["required"] = json!(true);
    }
    parameter
}
