//! Adapter between the registry's [`AdmissionHook`] and the admission plugin chain, including quota charging.

use std::sync::Arc;

use admission::{AdmissionRequest, Diagnostics, Operation, View};
use apimachinery::{ApiError, GroupResource, GroupVersionKind, object};
use async_trait::async_trait;
use axum::body::Body;
use kinds::Kind;
use registry::{AdmissionHook, Change, Companion, ReadAt};
use serde_json::{Value, json};

use crate::dynamic_admission::context::{AdmissionContext, Dependencies};
use crate::dynamic_admission::reinvocation::Reinvocation;
use crate::handlers::decode;
use crate::handlers::scope::ResourceRequest;
use crate::state::ServerState;

/// Admission control for one request.
pub(crate) struct RequestAdmission<'a> {
    resource: &'a ResourceRequest<'a>,
    operation: Operation,
    options: Option<Value>,
    random_suffix: String,
    dry_run: bool,
    context: AdmissionContext<'a>,
    projection: Option<Projection>,
}

/// A subresource that is a view of the stored object, such as `scale`. Dynamic admission sees only the view.
pub(crate) struct Projection {
    pub(crate) gvk: GroupVersionKind,
    /// Computes the view of an object.
    pub(crate) read: fn(&Kind, &Value) -> Result<Value, ApiError>,
    /// Copies a mutated view to the object.
    pub(crate) write: fn(&Kind, &Value, &mut Value) -> Result<(), ApiError>,
}

/// Decodes a body that is not stored as it is, such as an Eviction, and runs dynamic admission on it.
pub(crate) async fn body(
    resource: &ResourceRequest<'_>,
    gvk: &GroupVersionKind,
    body: Body,
) -> Result<Value, ApiError> {
    let object = decode::body(resource, gvk, body).await?;
    Box::pin(RequestAdmission::new(resource, Operation::Create, None).admit_transient(gvk, object)).await
}

/// Runs dynamic admission on a connection. `options` has the fields of the subresource's options kind.
pub(crate) async fn connect(resource: &ResourceRequest<'_>, mut options: Value) -> Result<(), ApiError> {
    let subresource = resource.kind.subresource(&resource.call.info.subresource);
    let gvk = subresource.and_then(|subresource| subresource.kind.as_ref()).unwrap_or(&resource.kind.gvk);
    object::set_type_meta(&mut options, &gvk.group_version().to_string(), &gvk.kind);
    let mut admission = RequestAdmission::new(resource, Operation::Connect, None);
    // A connection is made whatever its query says, so it must not look like a dry run.
    admission.dry_run = false;
    Box::pin(admission.admit_transient(gvk, options)).await.map(drop)
}

/// Returns the CreateOptions, UpdateOptions or DeleteOptions of a request. `body` is the last of these.
fn typed_options(resource: &ResourceRequest<'_>, operation: Operation, body: Option<Value>) -> Option<Value> {
    let kind = match operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return None,
    };
    let mut options = body.filter(Value::is_object).unwrap_or_else(|| json!({}));
    object::set_type_meta(&mut options, "meta.k8s.io/v1", kind);
    if resource.call.dry_run() {
        options["dryRun"] = json!(["All"]);
    }
    for field in ["fieldManager", "fieldValidation"] {
        if let Some(value) = resource.call.query.get(field).filter(|_| operation != Operation::Delete) {
            options[field] = json!(value);
        }
    }
    Some(options)
}

impl<'a> RequestAdmission<'a> {
    pub(crate) fn new(
        resource: &'a ResourceRequest<'a>,
        operation: Operation,
        options: Option<Value>,
    ) -> RequestAdmission<'a> {
        let options = typed_options(resource, operation, options);
        let ServerState { registry, lookup, authorizer, webhook_client, metrics, .. } = resource.server;
        let dependencies = Dependencies { registry, lookup, authorizer, webhook_client, metrics };
        RequestAdmission {
            resource,
            operation,
            random_suffix: resource.server.registry.random_suffix(8),
            dry_run: options.as_ref().is_some_and(|options| !options["dryRun"][0].is_null()),
            options,
            context: AdmissionContext::new(dependencies, resource.call),
            projection: None,
        }
    }

    /// Shows dynamic admission `projection` instead of the stored object.
    pub(crate) fn through(self, projection: Projection) -> RequestAdmission<'a> {
        RequestAdmission { projection: Some(projection), ..self }
    }

    /// Returns whether the request body is of the stored kind. Other bodies are admitted by [`body`].
    fn is_about_stored_object(&self) -> bool {
        let (kind, info) = (self.resource.kind, &self.resource.call.info);
        let body = kind.subresource(&info.subresource).and_then(|subresource| subresource.kind.as_ref());
        kind.plural == info.resource && body.is_none_or(|body| *body == kind.gvk)
    }

    fn project(
        &self,
        projection: &Projection,
        request: &AdmissionRequest,
    ) -> Result<AdmissionRequest, ApiError> {
        let read = |object: &Value| (projection.read)(self.resource.kind, object);
        Ok(AdmissionRequest {
            gvk: projection.gvk.clone(),
            object: request.object.as_ref().map(read).transpose()?,
            old_object: request.old_object.as_deref().map(read).transpose()?.map(Arc::new),
            ..request.clone()
        })
    }

    /// Runs one round of dynamic mutating admission.
    async fn mutate_dynamically(
        &self,
        request: &mut AdmissionRequest,
        reinvocation: &mut Reinvocation,
    ) -> Result<(), ApiError> {
        let plugins = &self.resource.server.dynamic_admission;
        if let Some(projection) = &self.projection {
            let mut projected = self.project(projection, request)?;
            plugins.mutate(&self.context, &mut projected, reinvocation).await?;
            if let (Some(view), Some(object)) = (&projected.object, &mut request.object) {
                (projection.write)(self.resource.kind, view, object)?;
            }
        } else if self.is_about_stored_object() {
            plugins.mutate(&self.context, request, reinvocation).await?;
        }
        Ok(())
    }

    async fn validate_dynamically(&self, request: &AdmissionRequest) -> Result<(), ApiError> {
        let plugins = &self.resource.server.dynamic_admission;
        match &self.projection {
            Some(projection) => plugins.validate(&self.context, &self.project(projection, request)?).await,
            None if self.is_about_stored_object() => plugins.validate(&self.context, request).await,
            None => Ok(()),
        }
    }

    async fn admit_transient(self, gvk: &GroupVersionKind, object: Value) -> Result<Value, ApiError> {
        let name = if self.resource.name().is_empty() { object::name(&object) } else { self.resource.name() };
        let change = Change { name: name.to_owned(), ..Change::default() };
        let mut request = self.request(&change, None);
        (request.gvk, request.object) = (gvk.clone(), Some(object));
        let (plugins, mut reinvocation) = (&self.resource.server.dynamic_admission, Reinvocation::default());
        plugins.mutate(&self.context, &mut request, &mut reinvocation).await?;
        if reinvocation.next_round() {
            plugins.mutate(&self.context, &mut request, &mut reinvocation).await?;
        }
        plugins.validate(&self.context, &request).await?;
        Ok(request.object.unwrap_or_default())
    }

    /// Builds the request that is passed to the admission plugins.
    pub(crate) fn request(&self, change: &Change, object: Option<Value>) -> AdmissionRequest {
        let (call, kind) = (self.resource.call, self.resource.kind);
        let namespace = if self.resource.policy.is_namespace {
            change.name.clone()
        } else if kind.namespaced() {
            let in_object =
                object.as_ref().or(change.old.as_deref()).map(object::namespace).unwrap_or_default();
            if in_object.is_empty() { call.info.namespace.clone() } else { in_object.to_owned() }
        } else {
            String::new()
        };
        AdmissionRequest {
            operation: self.operation,
            gvk: kind.gvk.clone(),
            gvr: kind.gvr(),
            subresource: call.info.subresource.clone(),
            namespace,
            name: change.name.clone(),
            object,
            old_object: change.old.clone(),
            options: self.options.clone(),
            user: call.user.clone(),
            dry_run: self.dry_run,
            now: call.now,
            random_suffix: self.random_suffix.clone(),
        }
    }

    /// Moves the object of `change` into a request, and charges for its memory before anything waits with it.
    fn take_request(&self, change: &mut Change) -> Result<AdmissionRequest, ApiError> {
        let object = change.object.take();
        if let Some(object) = object.as_ref().or(change.old.as_deref()) {
            self.resource.call.account.require_for(object)?;
        }
        Ok(self.request(change, object))
    }

    /// Runs the admission checks that need the authorizer, such as signer permissions and RBAC escalation
    /// prevention.
    async fn check_permissions(
        &self,
        request: &AdmissionRequest,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        let ResourceRequest { server, call, policy, .. } = self.resource;
        server
            .with_decisions(|authorizer, decide| {
                server.admission.authorize(request, decide)?;
                policy.authorize.map_or(Ok(()), |hook| hook(authorizer, decide, call, object, old))
            })
            .await
    }
}

/// Group and resource of ResourceQuotas.
const QUOTAS: (&str, &str) = ("", "resourcequotas");

impl RequestAdmission<'_> {
    /// Charges the ResourceQuotas of the namespace, if any. A rejection based on possibly stale state is
    /// confirmed against the latest state.
    async fn charge_quotas(
        &self,
        change: &mut Change,
        request: &admission::AdmissionRequest,
    ) -> Result<(), ApiError> {
        let server = self.resource.server;
        if !server.admission.affects_quota(request) {
            return Ok(());
        }
        let quotas = |at| server.lookup.list_at(QUOTAS.0, QUOTAS.1, &request.namespace, at);
        if quotas(ReadAt::Any).await?.is_empty() {
            return Ok(());
        }
        let lock = if self.dry_run { None } else { server.quota_locks.acquire(&request.namespace).await };
        let view = ServerView(server);
        let charged = match server.admission.charge(request, &view, &quotas(ReadAt::Any).await?).await {
            Ok(charged) => charged,
            Err(_) => server.admission.charge(request, &view, &quotas(ReadAt::Newest).await?).await?,
        };
        if !charged.is_empty() {
            let resource = GroupResource::new(QUOTAS.0, QUOTAS.1);
            let companion = |object| Companion { resource: resource.clone(), object };
            change.companions.extend(charged.into_iter().map(companion));
            change.lock = lock;
        }
        Ok(())
    }
}

#[async_trait]
impl AdmissionHook for RequestAdmission<'_> {
    async fn mutate(&self, change: &mut Change) -> Result<(), ApiError> {
        let mut request = self.take_request(change)?;
        let server = self.resource.server;
        server.admission.mutate(&mut request, &ServerView(server)).await?;
        let mut reinvocation = Reinvocation::default();
        self.mutate_dynamically(&mut request, &mut reinvocation).await?;
        if reinvocation.next_round() {
            let before = request.object.clone();
            server.admission.mutate(&mut request, &ServerView(server)).await?;
            if request.object != before {
                reinvocation.changed();
            }
            self.mutate_dynamically(&mut request, &mut reinvocation).await?;
            if let Some(object) = &request.object {
                decode::check_namespace(self.resource, object)?;
            }
        }
        change.object = request.object.take();
        if let (Some(hook), Some(object)) = (self.resource.policy.mutate, &mut change.object) {
            hook(self.resource.call, self.operation, object, change.old.as_deref());
        }
        Ok(())
    }

    async fn validate(&self, change: &mut Change) -> Result<(), ApiError> {
        let mut request = self.take_request(change)?;
        let server = self.resource.server;
        let mut diagnostics = Diagnostics::default();
        let validated = server.admission.validate(&request, &ServerView(server), &mut diagnostics).await;
        let call = self.resource.call;
        call.annotations.lock().extend(diagnostics.audit);
        validated?;
        diagnostics.warnings.into_iter().for_each(|warning| call.warn(warning));
        if let Some(object) = &request.object {
            let warnings = match call.info.subresource.as_str() {
                "" => self.resource.kind.warnings(object, change.old.as_deref()),
                "status" => self.resource.kind.status_warnings(object),
                _ => Vec::new(),
            };
            warnings.into_iter().for_each(|warning| call.warn(warning));
            self.check_permissions(&request, object, change.old.as_deref()).await?;
        }
        self.validate_dynamically(&request).await?;
        self.charge_quotas(change, &request).await?;
        change.object = request.object.take();
        Ok(())
    }
}

/// The stored objects and the authorizer, as plugins see them.
struct ServerView<'a>(&'a ServerState);

#[async_trait]
impl View for ServerView<'_> {
    async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        self.0.lookup.get(group, resource, namespace, name).await
    }

    async fn get_or_wait(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        self.0.lookup.get_or_wait(group, resource, namespace, name).await
    }

    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError> {
        self.0.lookup.list(group, resource, namespace).await
    }

    async fn allows(&self, attributes: &auth::Attributes<'_>) -> bool {
        self.0.authorize(attributes).await.allowed()
    }
}
