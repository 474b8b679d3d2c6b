//! Routing of resource requests by group-version, unless the `aggregator` has delegated it to another server.
//!
//! A group-version is served by the [`ApiBackend`] registered for it, or else by the default backend, which
//! serves the kinds in the catalog. Discovery is assembled from the same backends, so it always matches the
//! routing.

pub(crate) mod catalog;
pub(crate) mod metrics_api;
pub(crate) mod pod_peers;

use apimachinery::{GroupVersion, GroupVersionKind};
use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use kinds::{Catalog, Subresource};

use crate::request::call::ApiCall;
use crate::request::negotiate::Format;
use crate::response::{self, HandlerResult};
use crate::state::ServerState;

/// A resource as listed in discovery.
#[derive(Clone, Debug)]
pub(crate) struct ApiResource {
    pub(crate) gvk: GroupVersionKind,
    pub(crate) plural: String,
    pub(crate) singular: String,
    pub(crate) namespaced: bool,
    pub(crate) verbs: Vec<&'static str>,
    pub(crate) short_names: Vec<String>,
    pub(crate) categories: Vec<String>,
    /// Storage version, or `None` if objects are not persisted.
    pub(crate) storage: Option<GroupVersionKind>,
    pub(crate) subresources: Vec<Subresource>,
}

/// An API group as listed in discovery.
#[derive(Clone, Debug)]
pub(crate) struct ApiGroup {
    /// Group name. Empty for the core group.
    pub(crate) name: String,
    /// Served versions, the preferred one first.
    pub(crate) versions: Vec<String>,
}

/// The implementation of one or more API group-versions.
#[async_trait]
pub(crate) trait ApiBackend: Send + Sync {
    /// Returns the resources of `version` in discovery order. The result is empty if `version` is not served.
    fn resources(&self, catalog: &Catalog, version: &GroupVersion) -> Vec<ApiResource>;

    /// Serves an authenticated and authorized resource request.
    async fn serve(&self, server: &ServerState, call: &ApiCall, request: Request<Body>) -> HandlerResult;
}

/// The routing table from group-version to backend.
pub(crate) struct Backends {
    /// Registered backends in discovery order. They take precedence over the default backend.
    registered: Vec<(GroupVersion, Box<dyn ApiBackend>)>,
    default: Box<dyn ApiBackend>,
}

impl Backends {
    /// Creates a table that routes every request to `default`.
    pub(crate) fn new(default: impl ApiBackend + 'static) -> Backends {
        Backends { registered: Vec::new(), default: Box::new(default) }
    }

    /// Routes the requests for `version` to `backend`.
    pub(crate) fn register(&mut self, version: GroupVersion, backend: impl ApiBackend + 'static) {
        self.registered.push((version, Box::new(backend)));
    }

    fn route(&self, group: &str, version: &str) -> &dyn ApiBackend {
        let registered = self.registered.iter().find(|(key, _)| key.group == group && key.version == version);
        registered.map_or(self.default.as_ref(), |(_, backend)| backend.as_ref())
    }

    /// Serves a resource request with the backend of its group-version.
    pub(crate) async fn serve(
        &self,
        server: &ServerState,
        call: &ApiCall,
        request: Request<Body>,
    ) -> HandlerResult {
        let result = self.route(&call.info.group, &call.info.version).serve(server, call, request).await;
        let warnings = call.take_warnings();
        let mut response = match result {
            // A rejection has warnings too. The error travels with its response, for the audit log.
            Err(error) if !warnings.is_empty() => {
                let mut response = response::error(&error, call.format().unwrap_or(Format::JSON));
                response.extensions_mut().insert(error);
                response
            }
            result => result?,
        };
        response::add_warnings(&mut response, &warnings);
        Ok(response)
    }

    /// Returns all served groups in discovery order: those in `catalog`, then those of the registered
    /// backends that list any resource.
    pub(crate) fn groups(&self, catalog: &Catalog) -> Vec<ApiGroup> {
        let to_group = |(name, versions): (&str, Vec<&str>)| ApiGroup {
            name: name.to_owned(),
            versions: versions.into_iter().map(str::to_owned).collect(),
        };
        let mut groups: Vec<ApiGroup> = catalog.groups().into_iter().map(to_group).collect();
        let listed = self
            .registered
            .iter()
            .filter(|(version, backend)| !backend.resources(catalog, version).is_empty());
        for (GroupVersion { group: name, version }, _) in listed {
            match groups.iter_mut().find(|group| group.name == *name) {
                Some(group) if group.versions.contains(version) => {}
                Some(group) => group.versions.push(version.clone()),
                None => groups.push(ApiGroup { name: name.clone(), versions: vec![version.clone()] }),
            }
        }
        groups
    }

    /// Returns the resources of `version` in discovery order. The result is empty if `version` is not served.
    pub(crate) fn resources(&self, catalog: &Catalog, version: &GroupVersion) -> Vec<ApiResource> {
        self.route(&version.group, &version.version).resources(catalog, version)
    }
}
