//! What is served, in the documents that clients ask for first.

use std::hash::{DefaultHasher, Hash, Hasher};

use apimachinery::{GroupVersion, GroupVersionKind};
use axum::body::Body;
use http::header::{CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, VARY};
use http::{HeaderMap, Response, StatusCode};
use kinds::{Catalog, Kind};
use serde_json::{Map, Value, json};

use crate::negotiate;
use crate::response;
use crate::usage;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// `/`: where there is something to see.
pub(crate) fn paths(table: &Catalog) -> Value {
    let mut paths = vec!["/api".to_owned(), "/api/v1".to_owned(), "/apis".to_owned()];
    for (group, versions) in table.groups() {
        if group.is_empty() {
            continue;
        }
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths.extend([format!("/apis/{}", usage::GROUP), format!("/apis/{}/{}", usage::GROUP, usage::VERSION)]);
    let others = [
        "/.well-known/openid-configuration",
        "/healthz",
        "/livez",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
        "/xebec/v1/leader",
        "/xebec/v1/status",
    ];
    paths.extend(others.map(str::to_owned));
    json!({ "paths": paths })
}

/// `/api`.
pub(crate) fn core_versions() -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [],
    })
}

/// `/apis`.
pub(crate) fn groups(table: &Catalog) -> Value {
    let table = table.groups();
    let stored = table.iter().filter(|(group, _)| !group.is_empty());
    let groups: Vec<Value> = stored
        .map(|(group, versions)| Value::Object(group_body(group, versions)))
        .chain([Value::Object(group_body(usage::GROUP, &[usage::VERSION]))])
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// `/apis/<group>`.
pub(crate) fn group(table: &Catalog, wanted: &str) -> Option<Value> {
    let groups = table.groups();
    let mut body = if wanted == usage::GROUP {
        group_body(usage::GROUP, &[usage::VERSION])
    } else {
        let (group, versions) = groups.iter().find(|(group, _)| !group.is_empty() && *group == wanted)?;
        group_body(group, versions)
    };
    body.insert("kind".into(), json!("APIGroup"));
    body.insert("apiVersion".into(), json!("v1"));
    Some(Value::Object(body))
}

fn group_body(group: &str, versions: &[&str]) -> Map<String, Value> {
    let version = |version: &&str| json!({"groupVersion": format!("{group}/{version}"), "version": version});
    let mut body = Map::new();
    body.insert("name".into(), json!(group));
    body.insert("versions".into(), versions.iter().map(version).collect());
    body.insert("preferredVersion".into(), versions.first().map(version).unwrap_or_default());
    body
}

/// `/api/v1` and `/apis/<group>/<version>`.
pub(crate) fn resources(table: &Catalog, version: &GroupVersion) -> Option<Value> {
    let mut resources = Vec::new();
    for kind in table.in_group_version(version) {
        resources.push(resource(kind));
        for subresource in &kind.subresources {
            let mut entry = json!({
                "name": format!("{}/{}", kind.plural, subresource.name),
                "singularName": "",
                "namespaced": kind.namespaced(),
                "kind": subresource.kind.as_ref().unwrap_or(&kind.gvk).kind,
                "verbs": subresource.verbs,
            });
            if let Some(other) = &subresource.kind
                && other.group_version() != *version
            {
                entry["group"] = json!(other.group);
                entry["version"] = json!(other.version);
            }
            resources.push(entry);
        }
    }
    if *version == GroupVersion::new(usage::GROUP, usage::VERSION) {
        resources.extend(usage::RESOURCES.map(|(name, kind, namespaced)| {
            json!({
                "name": name, "singularName": "", "namespaced": namespaced, "kind": kind, "verbs": usage::VERBS,
            })
        }));
    }
    if resources.is_empty() {
        return None;
    }
    Some(json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": version.to_string(),
        "resources": resources,
    }))
}

fn resource(kind: &Kind) -> Value {
    let mut entry = json!({
        "name": kind.plural,
        "singularName": kind.singular,
        "namespaced": kind.namespaced(),
        "kind": kind.gvk.kind,
        "verbs": kind.verbs,
    });
    if !kind.short_names.is_empty() {
        entry["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        entry["categories"] = json!(kind.categories);
    }
    if !kind.create_only() {
        entry["storageVersionHash"] = json!(storage_version_hash(&kind.storage));
    }
    entry
}

/// Changes when objects are stored in another version; clients only compare it.
fn storage_version_hash(storage: &GroupVersionKind) -> String {
    let mut hasher = DefaultHasher::new();
    storage.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// All groups with all resources in one document, if the client asks for that form. `core` is the
/// document of `/api`, otherwise that of `/apis`.
pub(crate) fn aggregated(table: &Catalog, headers: &HeaderMap, core: bool) -> Option<Response<Body>> {
    if !negotiate::wants_aggregated_discovery(headers) {
        return None;
    }
    let mut items: Vec<Value> = table
        .groups()
        .iter()
        .filter(|(group, _)| group.is_empty() == core)
        .map(|(group, versions)| {
            let versions: Vec<Value> = versions
                .iter()
                .map(|version| {
                    let resources: Vec<Value> = table
                        .in_group_version(&GroupVersion::new(*group, *version))
                        .map(|kind| aggregated_resource(kind))
                        .collect();
                    json!({"version": version, "resources": resources, "freshness": "Current"})
                })
                .collect();
            let mut metadata = json!({"creationTimestamp": null});
            if !group.is_empty() {
                metadata["name"] = json!(group);
            }
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    if !core {
        items.push(aggregated_usage());
    }
    let document = json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    });
    let mut response = self::document(headers, &document);
    if response.status() == StatusCode::OK {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(AGGREGATED));
    }
    Some(response)
}

/// The group whose resources are not stored.
fn aggregated_usage() -> Value {
    let resources = usage::RESOURCES.map(|(name, kind, namespaced)| {
        json!({
            "resource": name,
            "responseKind": { "group": usage::GROUP, "version": usage::VERSION, "kind": kind },
            "scope": if namespaced { "Namespaced" } else { "Cluster" },
            "singularResource": "",
            "verbs": usage::VERBS,
        })
    });
    let version = json!({"version": usage::VERSION, "resources": resources, "freshness": "Current"});
    json!({"metadata": {"creationTimestamp": null, "name": usage::GROUP}, "versions": [version]})
}

fn aggregated_resource(kind: &Kind) -> Value {
    let response_kind =
        |gvk: &GroupVersionKind| json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind});
    let mut entry = json!({
        "resource": kind.plural,
        "responseKind": response_kind(&kind.gvk),
        "scope": if kind.namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": kind.singular,
        "verbs": kind.verbs,
    });
    if !kind.short_names.is_empty() {
        entry["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        entry["categories"] = json!(kind.categories);
    }
    if !kind.subresources.is_empty() {
        let subresources = kind.subresources.iter().map(|subresource| {
            json!({
                "subresource": subresource.name,
                "responseKind": response_kind(subresource.kind.as_ref().unwrap_or(&kind.gvk)),
                "verbs": subresource.verbs,
            })
        });
        entry["subresources"] = subresources.collect();
    }
    entry
}

/// A document that clients keep: with an ETag, and 304 if theirs is the same.
pub(crate) fn document(headers: &HeaderMap, value: &Value) -> Response<Body> {
    let body = serde_json::to_vec(value).expect("invariant: a JSON value serialises");
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    let etag = format!("\"{:016X}\"", hasher.finish());
    let known = headers.get(IF_NONE_MATCH).and_then(|value| value.to_str().ok()) == Some(etag.as_str());
    let mut response = if known {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        response::bytes(StatusCode::OK, "application/json", body)
    };
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(ETAG, etag);
    }
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    response
}
