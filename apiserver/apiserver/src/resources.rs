//! The table of built-in resources that need more than the generic handlers, keyed by group and resource. A
//! resource that is not listed here, including any resource of the same name in another group, is served as a
//! plain object. The upstream counterparts are the REST storage providers under `pkg/registry`.

mod certificate_signing_request;
mod component_status;
mod devices;
mod pod_binding;
mod pod_eviction;
mod pod_streams;
mod proxy;
mod rbac;
mod reviews;
mod service_account_token;

use std::collections::HashMap;

use apimachinery::GroupResource;
use axum::body::Body;
use futures::future::BoxFuture;
use http::Request;

use crate::handlers::scope::{ResourcePolicy, ResourceRequest};
use crate::response::HandlerResult;

/// A handler for one specific resource or subresource.
pub(crate) type Handler = for<'a> fn(&'a ResourceRequest<'a>, Request<Body>) -> BoxFuture<'a, HandlerResult>;

/// The ways in which one resource differs from a plain object.
#[derive(Default)]
pub(crate) struct Overrides {
    pub(crate) policy: ResourcePolicy,
    /// Replacement for the generic `create` handler.
    pub(crate) create: Option<Handler>,
    /// Replacement for the generic `get` and `list` handlers.
    pub(crate) read: Option<Handler>,
    /// Handlers by subresource name. Each serves all verbs of its subresource.
    pub(crate) subresources: HashMap<&'static str, Handler>,
}

/// [`Overrides`] by group and resource.
#[derive(Default)]
pub(crate) struct ResourceTable {
    entries: HashMap<GroupResource, Overrides>,
    plain: Overrides,
}

impl ResourceTable {
    /// Returns the overrides of a resource, which are empty if it is not listed.
    pub(crate) fn get(&self, resource: &GroupResource) -> &Overrides {
        self.entries.get(resource).unwrap_or(&self.plain)
    }

    fn entry(&mut self, group: &str, resource: &str) -> &mut Overrides {
        self.entries.entry(GroupResource::new(group, resource)).or_default()
    }

    fn on_create(&mut self, group: &str, resource: &str, handler: Handler) {
        self.entry(group, resource).create = Some(handler);
    }

    fn on_subresource(&mut self, group: &str, resource: &str, name: &'static str, handler: Handler) {
        self.entry(group, resource).subresources.insert(name, handler);
    }
}

/// Turns an `async fn` into a [`Handler`].
macro_rules! handler {
    ($function:path) => {
        |resource, request| Box::pin($function(resource, request))
    };
}

const CORE: &str = "";
const AUTHN: &str = "authentication.k8s.io";
const AUTHZ: &str = "authorization.k8s.io";

/// Returns the overrides of the built-in resources.
pub(crate) fn builtin() -> ResourceTable {
    let mut table = ResourceTable::default();

    table.entry(CORE, "componentstatuses").read = Some(handler!(component_status::read));
    table.on_create(CORE, "bindings", handler!(pod_binding::create));
    table.on_subresource(CORE, "pods", "binding", handler!(pod_binding::create));
    table.on_subresource(CORE, "pods", "eviction", handler!(pod_eviction::create));
    for stream in ["attach", "exec", "log", "portforward"] {
        table.on_subresource(CORE, "pods", stream, handler!(pod_streams::connect));
    }
    table.on_subresource(CORE, "pods", "proxy", handler!(proxy::pod));
    table.on_subresource(CORE, "services", "proxy", handler!(proxy::service));
    table.on_subresource(CORE, "nodes", "proxy", handler!(proxy::node));
    table.on_subresource(CORE, "serviceaccounts", "token", handler!(service_account_token::create));

    for (group, resource) in [
        (AUTHN, "selfsubjectreviews"),
        (AUTHN, "tokenreviews"),
        (AUTHZ, "localsubjectaccessreviews"),
        (AUTHZ, "selfsubjectaccessreviews"),
        (AUTHZ, "selfsubjectrulesreviews"),
        (AUTHZ, "subjectaccessreviews"),
    ] {
        table.on_create(group, resource, handler!(reviews::create));
    }

    table.entry("certificates.k8s.io", "certificatesigningrequests").policy.mutate =
        Some(certificate_signing_request::mutate);
    for roles in ["clusterroles", "roles"] {
        table.entry(auth::rbac::GROUP, roles).policy.authorize = Some(rbac::check_role);
    }
    for bindings in ["clusterrolebindings", "rolebindings"] {
        table.entry(auth::rbac::GROUP, bindings).policy.authorize = Some(rbac::check_binding);
    }
    table.entry(devices::GROUP, "devicetaintrules").policy.mutate = Some(devices::stamp_rule);
    table.entry(devices::GROUP, "resourceslices").policy.mutate = Some(devices::stamp_slice);
    table.entry(devices::GROUP, "resourceclaims").policy.authorize = Some(devices::check_claim_status);

    table.entry(CORE, "namespaces").policy.is_namespace = true;
    table.entry(CORE, "componentstatuses").policy.deprecation_warning =
        Some("v1 ComponentStatus is deprecated in v1.19+");
    table.entry(CORE, "endpoints").policy.deprecation_warning =
        Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice");
    // Upstream sets `ReturnDeletedObject` for these.
    for resource in [
        "persistentvolumeclaims",
        "persistentvolumes",
        "pods",
        "podtemplates",
        "resourcequotas",
        "serviceaccounts",
        "services",
    ] {
        table.entry(CORE, resource).policy.returns_deleted_object = true;
    }
    for (group, resources) in [
        (
            "storage.k8s.io",
            &["csidrivers", "csinodes", "storageclasses", "volumeattachments", "volumeattributesclasses"][..],
        ),
        ("resource.k8s.io", &["deviceclasses", "resourceclaims", "resourceclaimtemplates", "resourceslices"]),
    ] {
        for resource in resources {
            table.entry(group, resource).policy.returns_deleted_object = true;
        }
    }
    table
}
