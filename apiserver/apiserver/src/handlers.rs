//! Room 6: from a request to an operation of the registry. One file a verb; this one chooses.

mod backends;
pub(crate) mod connect;
mod create;
mod decode;
mod delete;
mod eviction;
mod gate;
pub(crate) mod get;
mod links;
mod past;
mod patch;
mod pods;
mod reviews;
mod scale;
mod update;
mod watch;

use apimachinery::{ApiError, object};
use auth::{Attributes, ResourceTarget, Target};
use axum::body::Body;
use http::{Method, Request};
use kinds::Kind;
use registry::{RequestContext, UpdatePart};
use serde_json::Value;

use crate::call::Call;
use crate::response::{self, Answer};
use crate::serve::Tasks;
use crate::server::Server;
use crate::usage;

/// Kinds of the first group that upstream would rather not be asked for, and what it says to those who do.
const DEPRECATED: [(&str, &str); 2] = [
    ("ComponentStatus", "v1 ComponentStatus is deprecated in v1.19+"),
    ("Endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
];

/// A request for a resource that is served.
pub(crate) struct Resource<'a> {
    pub(crate) server: &'a Server,
    pub(crate) tasks: &'a Tasks,
    pub(crate) call: &'a Call,
    pub(crate) kind: &'static Kind,
}

impl Resource<'_> {
    /// The namespace in the path; empty for cluster-scoped resources.
    fn namespace(&self) -> &str {
        if self.kind.namespaced() { &self.call.info.namespace } else { "" }
    }

    fn name(&self) -> &str {
        &self.call.info.name
    }

    /// Refuses who may not `create` what the path names, where a request of another verb comes to the same.
    fn may_create(&self) -> Result<(), ApiError> {
        let info = &self.call.info;
        let target = Target::Resource(ResourceTarget {
            group: &info.group,
            version: &info.version,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
            field_selector: "",
        });
        let attributes = Attributes { user: &self.call.user, verb: "create", target };
        let decision = self.server.authorization.read().authorize(&attributes);
        if decision.allowed() { Ok(()) } else { Err(auth::forbidden(&attributes, decision.reason())) }
    }

    fn context(&self) -> RequestContext {
        RequestContext {
            write: self.call.write_context(),
            now: self.call.now,
            dry_run: self.call.dry_run(),
            is_apply: false,
        }
    }

    /// What an apply or a replacement that found nothing creates. The user must be allowed to create, too, and an
    /// object that names its UID has been another one, which is gone.
    fn to_create(&self, mut object: Value) -> Result<Value, ApiError> {
        let uid = object::uid(&object);
        if !uid.is_empty() {
            return Err(ApiError::uid_mismatch(&self.kind.group_resource(), self.name(), uid, ""));
        }
        self.may_create()?;
        object::set_resource_version(&mut object, "");
        Ok(object)
    }
}

/// Answers a request for a resource.
pub(crate) async fn handle(server: &Server, tasks: &Tasks, call: Call, request: Request<Body>) -> Answer {
    let info = &call.info;
    if info.group == usage::GROUP {
        return usage::answer(server, &call).await;
    }
    let kind = server.kinds.resource(&info.group, &info.version, &info.resource);
    let Some(kind) = kind.filter(|kind| path_fits(kind, &call)) else {
        return Err(ApiError::no_such_path());
    };
    if kind.gvk.group.is_empty() {
        let advice = DEPRECATED.iter().find(|(name, _)| *name == kind.gvk.kind);
        advice.into_iter().for_each(|(_, advice)| call.warn(*advice));
    }
    let resource = Resource { server, tasks, call: &call, kind };
    let mut response = route(&resource, request).await?;
    response::add_warnings(&mut response, &call.take_warnings());
    Ok(response)
}

/// Whether namespace and name are where this kind has them.
fn path_fits(kind: &Kind, call: &Call) -> bool {
    let info = &call.info;
    // A slash that came in encoded is no part of any name.
    if info.name.contains('/') || info.namespace.contains('/') {
        return false;
    }
    if kind.namespaced() {
        return !(info.namespace.is_empty() && info.name_in_path);
    }
    // A Namespace is in itself: who may do something in one namespace must not reach the others through it.
    info.namespace.is_empty() || (info.resource == "namespaces" && info.name == info.namespace)
}

async fn route(resource: &Resource<'_>, request: Request<Body>) -> Answer {
    let (kind, info) = (resource.kind, &resource.call.info);
    let verb = info.verb.as_str();
    if info.subresource.is_empty() {
        // Across all namespaces there is only reading: whoever forgets to name one must not empty them all.
        let is_across = kind.namespaced() && info.namespace.is_empty();
        if !kind.has_verb(verb) || (is_across && !matches!(verb, "list" | "watch")) {
            return Err(ApiError::method_not_allowed());
        }
        return match verb {
            "create" if kind.gvk.kind == "Binding" => pods::binding(resource, request.into_body()).await,
            "create" if kind.create_only() => reviews::create(resource, request.into_body()).await,
            "create" => create::create(resource, request.into_body()).await,
            "get" => get::get(resource).await,
            "list" => get::list(resource).await,
            "watch" => watch::watch(resource).await,
            "update" => update::update(resource, UpdatePart::Main, request.into_body()).await,
            "patch" => patch::patch(resource, UpdatePart::Main, request.into_body()).await,
            "delete" => delete::delete(resource, request.into_body()).await,
            "deletecollection" => delete::delete_collection(resource, request.into_body()).await,
            _ => Err(ApiError::method_not_allowed()),
        };
    }
    let Some(subresource) = kind.subresource(&info.subresource) else {
        return Err(ApiError::no_such_path());
    };
    // What is behind a proxy may be asked for its options, too, for which the API has no verb.
    let passes = info.subresource == "proxy" && request.method() == Method::OPTIONS;
    if !passes && !subresource.verbs.contains(&verb) {
        return Err(ApiError::method_not_allowed());
    }
    let part = if info.subresource == "status" { UpdatePart::Status } else { UpdatePart::Exact };
    match (info.subresource.as_str(), verb) {
        ("log" | "exec" | "attach" | "portforward" | "proxy", _) => connect::connect(resource, request).await,
        ("binding", _) => pods::binding(resource, request.into_body()).await,
        ("eviction", _) => eviction::evict(resource, request.into_body()).await,
        ("token", _) => reviews::token(resource, request.into_body()).await,
        ("scale", "get") => scale::get(resource).await,
        ("scale", "update") => scale::update(resource, request.into_body()).await,
        ("scale", "patch") => scale::patch(resource, request.into_body()).await,
        (_, "get") => get::get(resource).await,
        (_, "update") => update::update(resource, part, request.into_body()).await,
        (_, "patch") => patch::patch(resource, part, request.into_body()).await,
        _ => Err(ApiError::method_not_allowed()),
    }
}
