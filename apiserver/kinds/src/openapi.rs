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

use apimachinery::{GroupVersion, GroupVersionKind};
use serde_json::{Map, Value, json};

use self::definitions::Dialect;
pub use self::paths::group_path;
pub use self::protobuf::v2_protobuf;
use crate::catalog::Catalog;
use crate::kind::Kind;
use crate::schema::{BODIES, DELETE_OPTIONS, OpenApiSource};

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
    if kinds.is_empty() {
        return None;
    }
    // Subresource bodies such as Scale and Eviction belong to other groups, but the paths of this one refer
    // to them.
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

/// Returns the `/openapi/v2` document.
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
