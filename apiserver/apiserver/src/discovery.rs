//! API discovery documents, in both the legacy and the aggregated format (KEP-3352). They are built per
//! request from the backends and a catalog snapshot. The upstream counterpart is
//! `k8s.io/apiserver/pkg/endpoints/discovery`.

use std::sync::Arc;

use apimachinery::{GroupVersion, GroupVersionKind};
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use kinds::Catalog;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::aggregator::Remote;
use crate::backends::{ApiGroup, ApiResource, Backends, metrics_api};
use crate::request::negotiate;
use crate::response::document::Document;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Non-resource paths listed at `/`.
const NON_RESOURCE_PATHS: [&str; 15] = [
    "/.well-known/openid-configuration",
    "/flagz",
    "/healthz",
    "/livez",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/readyz",
    "/statusz",
    "/version",
    "/xebec/v1/changes",
    "/xebec/v1/leader",
    "/xebec/v1/status",
];

/// The served APIs at one point in time.
pub(crate) struct Discovery {
    pub(crate) backends: Arc<Backends>,
    pub(crate) catalog: Arc<Catalog>,
    /// The extension API servers in discovery order.
    pub(crate) remotes: Vec<Arc<Remote>>,
}

impl Discovery {
    /// Returns the local groups, followed by those that only extension API servers serve.
    fn all_groups(&self) -> Vec<ApiGroup> {
        let mut groups = self.backends.groups(&self.catalog);
        // Otherwise clients would prefer the built-in `v1` to a metrics-server that has only `v1beta1`.
        if self.remotes.iter().any(|remote| remote.version.group == metrics_api::GROUP) {
            groups.retain(|group| group.name != metrics_api::GROUP);
        }
        for GroupVersion { group: name, version } in self.remotes.iter().map(|remote| &remote.version) {
            match groups.iter_mut().find(|group| group.name == *name) {
                Some(group) if group.versions.contains(version) => {}
                Some(group) => group.versions.push(version.clone()),
                None => groups.push(ApiGroup { name: name.clone(), versions: vec![version.clone()] }),
            }
        }
        groups
    }

    /// Returns the groups under `/apis`, which excludes the core group.
    fn named_groups(&self) -> impl Iterator<Item = ApiGroup> {
        self.all_groups().into_iter().filter(|group| !group.name.is_empty())
    }

    /// Returns the index of paths served at `/`.
    pub(crate) fn paths(&self) -> Value {
        let mut paths = vec!["/api".to_owned(), "/api/v1".to_owned(), "/apis".to_owned()];
        for ApiGroup { name, versions } in self.named_groups() {
            paths.push(format!("/apis/{name}"));
            paths.extend(versions.iter().map(|version| format!("/apis/{name}/{version}")));
        }
        paths.extend(NON_RESOURCE_PATHS.map(str::to_owned));
        json!({ "paths": paths })
    }

    /// Returns the `APIGroupList` served at `/apis`.
    pub(crate) fn groups(&self) -> Value {
        let groups: Value = self.named_groups().map(|group| legacy_group(&group)).collect();
        json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
    }

    /// Returns the `APIGroup` served at `/apis/<group>`, or `None` if the group is not served.
    pub(crate) fn group(&self, name: &str) -> Option<Value> {
        let mut body = legacy_group(&self.named_groups().find(|group| group.name == name)?);
        body["kind"] = json!("APIGroup");
        body["apiVersion"] = json!("v1");
        Some(body)
    }

    /// Returns the `APIResourceList` of a group-version, or `None` if it is not served.
    pub(crate) fn resources(&self, version: &GroupVersion) -> Option<Value> {
        let resources = self.backends.resources(&self.catalog, version);
        if resources.is_empty() {
            return None;
        }
        let entries: Value = resources.iter().flat_map(legacy_entries).collect();
        Some(json!({
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": version.to_string(),
            "resources": entries,
        }))
    }

    /// Returns the aggregated discovery response for `/api` (if `core` is set) or `/apis`, or `None` if the
    /// client did not request that format.
    pub(crate) fn aggregated(&self, headers: &HeaderMap, core: bool) -> Option<Response<Body>> {
        if !negotiate::wants_aggregated_discovery(headers) {
            return None;
        }
        let groups = self.all_groups();
        let groups = groups.iter().filter(|group| group.name.is_empty() == core);
        let items: Value = groups.map(|group| self.aggregated_group(group)).collect();
        let list = json!({
            "kind": "APIGroupDiscoveryList",
            "apiVersion": "apidiscovery.k8s.io/v2",
            "metadata": {},
            "items": items,
        });
        let mut response = document(headers, &list);
        if response.status() == StatusCode::OK {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(AGGREGATED));
        }
        Some(response)
    }

    fn aggregated_group(&self, group: &ApiGroup) -> Value {
        let versions = group.versions.iter().map(|version| {
            let group_version = GroupVersion::new(&group.name, version);
            if let Some(remote) = self.remotes.iter().find(|remote| remote.version == group_version) {
                return remote.discovery();
            }
            let resources = self.backends.resources(&self.catalog, &group_version);
            let resources: Value = resources.iter().map(aggregated_resource).collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        });
        let mut metadata = json!({});
        if !group.name.is_empty() {
            metadata["name"] = json!(group.name);
        }
        json!({"metadata": metadata, "versions": versions.collect::<Value>()})
    }
}

/// Returns the `APIVersions` served at `/api`.
pub(crate) fn core_versions() -> Value {
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})
}

fn legacy_group(ApiGroup { name, versions }: &ApiGroup) -> Value {
    let entry = |version: &String| json!({"groupVersion": format!("{name}/{version}"), "version": version});
    let versions: Vec<Value> = versions.iter().map(entry).collect();
    json!({"name": name, "preferredVersion": versions.first(), "versions": versions})
}

/// Returns the legacy discovery entries of a resource and its subresources.
fn legacy_entries(resource: &ApiResource) -> Vec<Value> {
    let mut entry = json!({
        "name": resource.plural,
        "singularName": resource.singular,
        "namespaced": resource.namespaced,
        "kind": resource.gvk.kind,
        "verbs": resource.verbs,
    });
    add_aliases(&mut entry, resource);
    if let Some(storage) = &resource.storage {
        entry["storageVersionHash"] = json!(storage_version_hash(storage));
    }
    let mut entries = vec![entry];
    for subresource in &resource.subresources {
        let gvk = subresource.kind.as_ref().unwrap_or(&resource.gvk);
        let mut entry = json!({
            "name": format!("{}/{}", resource.plural, subresource.name),
            "singularName": "",
            "namespaced": resource.namespaced,
            "kind": gvk.kind,
            "verbs": subresource.verbs,
        });
        if gvk.group_version() != resource.gvk.group_version() {
            entry["group"] = json!(gvk.group);
            entry["version"] = json!(gvk.version);
        }
        entries.push(entry);
    }
    entries
}

fn aggregated_resource(resource: &ApiResource) -> Value {
    // Upstream leaves out the group and version that a built-in resource is listed under.
    let own = &resource.gvk;
    let is_builtin = Catalog::builtin().kind(&own.group, &own.version, &own.kind).is_some();
    let response_kind = |gvk: &GroupVersionKind| {
        let is_implied = is_builtin && gvk.group_version() == own.group_version();
        let (group, version) = if is_implied { ("", "") } else { (gvk.group.as_str(), gvk.version.as_str()) };
        json!({"group": group, "version": version, "kind": gvk.kind})
    };
    let mut entry = json!({
        "resource": resource.plural,
        "responseKind": response_kind(&resource.gvk),
        "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": resource.verbs,
    });
    add_aliases(&mut entry, resource);
    if !resource.subresources.is_empty() {
        let subresources = resource.subresources.iter().map(|subresource| {
            json!({
                "subresource": subresource.name,
                "responseKind": response_kind(subresource.kind.as_ref().unwrap_or(&resource.gvk)),
                "verbs": subresource.verbs,
            })
        });
        entry["subresources"] = subresources.collect();
    }
    entry
}

fn add_aliases(entry: &mut Value, resource: &ApiResource) {
    for (field, names) in [("shortNames", &resource.short_names), ("categories", &resource.categories)] {
        if !names.is_empty() {
            entry[field] = json!(names);
        }
    }
}

/// Returns an opaque hash that changes when the storage version does.
fn storage_version_hash(storage: &GroupVersionKind) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}", storage.group, storage.version, storage.kind));
    STANDARD.encode(&digest[..8])
}

/// Builds a cacheable response with an ETag, or a 304 if it matches `If-None-Match`.
pub(crate) fn document(headers: &HeaderMap, value: &Value) -> Response<Body> {
    Document::json(value).respond(headers)
}
