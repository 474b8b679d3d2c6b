//! Adapter between the registry's [`AdmissionHook`] and the admission plugin chain, including quota charging.

use std::sync::Arc;

use admission::{AdmissionRequest, Diagnostics, Operation, View};
use apimachinery::{ApiError, GroupResource, object};
use async_trait::async_trait;
use registry::{AdmissionHook, Change, Companion, ReadAt};
use serde_json::Value;

use crate::handlers::scope::ResourceRequest;
use crate::state::ServerState;

/// Admission control for one request.
pub(crate) struct RequestAdmission<'a> {
    resource: &'a ResourceRequest<'a>,
    operation: Operation,
    options: Option<Value>,
    random_suffix: String,
    dry_run: bool,
}

impl<'a> RequestAdmission<'a> {
    pub(crate) fn new(
        resource: &'a ResourceRequest<'a>,
        operation: Operation,
        options: Option<Value>,
    ) -> RequestAdmission<'a> {
        RequestAdmission {
            resource,
            operation,
            options,
            random_suffix: resource.server.registry.random_suffix(8),
            dry_run: resource.call.dry_run(),
        }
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

    /// Runs the admission checks that need the authorizer, such as signer permissions and RBAC escalation
    /// prevention.
    fn check_permissions(
        &self,
        request: &AdmissionRequest,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        let server = self.resource.server;
        let authorizer = server.authorizer.read();
        let authorize = |attributes: &auth::Attributes<'_>| authorizer.authorize(attributes);
        server.admission.authorize(request, authorize)?;
        self.resource
            .policy
            .authorize
            .map_or(Ok(()), |hook| hook(&authorizer, &self.resource.call.user, object, old))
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
        let lock = if self.dry_run { None } else { server.quota_locks.lock(&request.namespace).await };
        let charged = match server.admission.charge(request, &quotas(ReadAt::Any).await?) {
            Ok(charged) => charged,
            Err(_) => server.admission.charge(request, &quotas(ReadAt::Newest).await?)?,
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
        let object = change.object.take();
        let mut request = self.request(change, object);
        let server = self.resource.server;
        server.admission.mutate(&mut request, &ServerView(server)).await?;
        change.object = request.object.take();
        if let (Some(hook), Some(object)) = (self.resource.policy.mutate, &mut change.object) {
            hook(self.resource.call, self.operation, object, change.old.as_deref());
        }
        Ok(())
    }

    async fn validate(&self, change: &mut Change) -> Result<(), ApiError> {
        let object = change.object.take();
        let mut request = self.request(change, object);
        let server = self.resource.server;
        let mut diagnostics = Diagnostics::default();
        let validated = server.admission.validate(&request, &ServerView(server), &mut diagnostics).await;
        let call = self.resource.call;
        call.annotations.lock().extend(diagnostics.audit);
        validated?;
        diagnostics.warnings.into_iter().for_each(|warning| call.warn(warning));
        if let Some(object) = &request.object {
            if call.info.subresource.is_empty() {
                let warnings = self.resource.kind.warnings(object, change.old.as_deref());
                warnings.into_iter().for_each(|warning| call.warn(warning));
            }
            self.check_permissions(&request, object, change.old.as_deref())?;
        }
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

    fn allows(&self, attributes: &auth::Attributes<'_>) -> bool {
        self.0.authorizer.read().authorize(attributes).allowed()
    }
}
