//! The default backend: serves every kind in the catalog by dispatching on verb and subresource. The upstream
//! counterpart is the API installer, `k8s.io/apiserver/pkg/endpoints/installer.go`.

use apimachinery::{ApiError, GroupVersion, names};
use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use kinds::{Catalog, Kind};
use registry::UpdatePart;

use super::{ApiBackend, ApiResource};
use crate::handlers::scope::ResourceRequest;
use crate::handlers::{create, delete, get, patch, scale, update, watch_websocket};
use crate::request::call::ApiCall;
use crate::request::info::RequestInfo;
use crate::resources::{Overrides, ResourceTable};
use crate::response::HandlerResult;
use crate::state::ServerState;
use ::resources::methods::{Methods, verb_of};

/// Serves the kinds in the catalog with the generic handlers, except where `overrides` has a specific one.
pub(crate) struct CatalogBackend {
    overrides: ResourceTable,
}

impl CatalogBackend {
    pub(crate) fn new(overrides: ResourceTable) -> CatalogBackend {
        CatalogBackend { overrides }
    }
}

#[async_trait]
impl ApiBackend for CatalogBackend {
    fn resources(&self, catalog: &Catalog, version: &GroupVersion) -> Vec<ApiResource> {
        catalog.in_group_version(version).map(|kind| describe(kind)).collect()
    }

    async fn serve(&self, server: &ServerState, call: &ApiCall, request: Request<Body>) -> HandlerResult {
        let info = &call.info;
        let kind = call
            .catalog
            .resource(&info.group, &info.version, &info.resource)
            .ok_or_else(ApiError::no_such_path)?;
        let overrides = self.overrides.get(&kind.group_resource());
        let resource = ResourceRequest { server, call, kind, policy: &overrides.policy };
        if !path_matches_scope(&resource, info) {
            return Err(ApiError::no_such_path());
        }
        if info.name_in_path
            && let Some(reason) = names::path_segment_name(&info.name).first()
        {
            return Err(ApiError::bad_request(format!("Name parameter invalid: {:?}: {reason}", info.name)));
        }
        if let Some(warning) = overrides.policy.deprecation_warning.or(kind.deprecation_warning.as_deref()) {
            call.warn(warning);
        }
        if info.subresource.is_empty() {
            serve_resource(&resource, overrides, request).await
        } else {
            serve_subresource(&resource, overrides, request).await
        }
    }
}

fn describe(kind: &Kind) -> ApiResource {
    ApiResource {
        gvk: kind.gvk.clone(),
        plural: kind.plural.clone(),
        singular: kind.singular.clone(),
        namespaced: kind.namespaced(),
        verbs: kind.verbs.clone(),
        short_names: kind.short_names.clone(),
        categories: kind.categories.clone(),
        storage: kind.has_verb("watch").then(|| kind.storage.clone()),
        subresources: kind.subresources.clone(),
    }
}

/// Returns whether the namespace and name in the path are valid for the scope of the kind.
fn path_matches_scope(resource: &ResourceRequest<'_>, info: &RequestInfo) -> bool {
    // A percent-encoded slash would be ambiguous in a store key.
    if info.name.contains('/') || info.namespace.contains('/') {
        return false;
    }
    if resource.kind.namespaced() {
        return !(info.namespace.is_empty() && info.name_in_path);
    }
    // A request for a Namespace is authorized within that namespace, so it must not name a different one.
    info.namespace.is_empty() || (resource.policy.is_namespace && info.name == info.namespace)
}

async fn serve_resource(
    resource: &ResourceRequest<'_>,
    overrides: &Overrides,
    request: Request<Body>,
) -> HandlerResult {
    let (kind, info) = (resource.kind, &resource.call.info);
    let verb = info.verb.as_str();
    // Only reads may span all namespaces, so that omitting the namespace cannot delete everything.
    let all_namespaces = kind.namespaced() && info.namespace.is_empty();
    let is_served = Methods::of("").accepts(request.method()) && kind.has_verb(verb);
    let needs_name = matches!(verb, "update" | "patch");
    let is_misdirected = (needs_name && info.name.is_empty()) || (verb == "create" && info.name_in_path);
    if !is_served || is_misdirected || (all_namespaces && !matches!(verb, "list" | "watch")) {
        return Err(ApiError::method_not_allowed());
    }
    if let ("get" | "list", Some(handler)) = (verb, overrides.read) {
        return handler(resource, request).await;
    }
    match (verb, overrides.create) {
        ("create", Some(handler)) => handler(resource, request).await,
        ("create", None) if !kind.create_only() => create::create(resource, request.into_body()).await,
        ("get", _) => get::get(resource).await,
        ("list", _) => get::list(resource).await,
        ("watch", _) => watch_websocket::watch(resource, request).await,
        ("update", _) => update::update(resource, UpdatePart::Main, request.into_body()).await,
        ("patch", _) => patch::patch(resource, UpdatePart::Main, request.into_body()).await,
        ("delete", _) => delete::delete(resource, request.into_body()).await,
        ("deletecollection", _) => delete::delete_collection(resource, request.into_body()).await,
        _ => Err(ApiError::method_not_allowed()),
    }
}

async fn serve_subresource(
    resource: &ResourceRequest<'_>,
    overrides: &Overrides,
    request: Request<Body>,
) -> HandlerResult {
    let info = &resource.call.info;
    let (name, verb) = (info.subresource.as_str(), info.verb.as_str());
    let subresource = resource.kind.subresource(name).ok_or_else(ApiError::no_such_path)?;
    // A method without a verb, such as OPTIONS through a proxy, is not listed in discovery.
    let method = request.method();
    let has_verb = verb_of(method).is_empty() || subresource.verbs.contains(&verb);
    if !Methods::of(name).accepts(method) || !has_verb {
        return Err(ApiError::method_not_allowed());
    }
    if let Some(handler) = overrides.subresources.get(name) {
        return handler(resource, request).await;
    }
    let part = if name == "status" { UpdatePart::Status } else { UpdatePart::Exact };
    match (name, verb) {
        ("scale", "get") => scale::get(resource).await,
        ("scale", "update") => scale::update(resource, request.into_body()).await,
        ("scale", "patch") => scale::patch(resource, request.into_body()).await,
        (_, "get") => get::get(resource).await,
        (_, "update") => update::update(resource, part, request.into_body()).await,
        (_, "patch") => patch::patch(resource, part, request.into_body()).await,
        _ => Err(ApiError::method_not_allowed()),
    }
}
