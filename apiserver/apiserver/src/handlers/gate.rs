//! Admission as the registry calls it.

use admission::{AdmissionRequest, Diagnostics, Operation};
use apimachinery::{ApiError, GroupResource, object, time};
use async_trait::async_trait;
use auth::rbac;
use registry::{Change, Companion, Gate, ReadAt};
use serde_json::Value;

use super::Resource;

/// The chain of admission for one request.
pub(crate) struct AdmissionGate<'a> {
    resource: &'a Resource<'a>,
    operation: Operation,
    options: Option<Value>,
    random_suffix: String,
    dry_run: bool,
}

impl<'a> AdmissionGate<'a> {
    pub(crate) fn new(
        resource: &'a Resource<'a>,
        operation: Operation,
        options: Option<Value>,
    ) -> AdmissionGate<'a> {
        AdmissionGate {
            resource,
            operation,
            options,
            random_suffix: resource.server.registry.random_suffix(8),
            dry_run: resource.call.dry_run(),
        }
    }

    /// The request as the plugins see it; the object is moved in.
    pub(crate) fn request(&self, change: &Change, object: Option<Value>) -> AdmissionRequest {
        let (call, kind) = (self.resource.call, self.resource.kind);
        let namespace = if kind.gvk.kind == "Namespace" && kind.gvk.group.is_empty() {
            change.name.clone()
        } else if kind.namespaced() {
            let seen = object.as_ref().or(change.old.as_deref()).map(object::namespace).unwrap_or_default();
            if seen.is_empty() { call.info.namespace.clone() } else { seen.to_owned() }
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
}

impl AdmissionGate<'_> {
    /// A certificate request says who made it; that is for the server to say.
    fn stamp_requestor(&self, object: &mut Value) {
        let kind = self.resource.kind;
        if kind.gvk.kind != "CertificateSigningRequest" || self.operation != Operation::Create {
            return;
        }
        let user = &self.resource.call.user;
        let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
        for field in ["username", "uid", "groups", "extra"] {
            spec.remove(field);
        }
        if let Ok(Value::Object(fields)) = serde_json::to_value(user) {
            spec.extend(fields);
        }
    }

    /// The conditions of a certificate request say since when they hold: it is cleaned up some time after.
    fn stamp_conditions(&self, object: &mut Value, old: Option<&Value>) {
        let call = self.resource.call;
        if self.resource.kind.gvk.kind != "CertificateSigningRequest" || call.info.subresource.is_empty() {
            return;
        }
        let now = Value::from(time::format_time(call.now.as_second()));
        let before = old.and_then(|old| old.pointer("/status/conditions")).and_then(Value::as_array);
        let conditions = object.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        for fields in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
            let is_same = |old: &&Value| {
                old.get("type") == fields.get("type") && old.get("status") == fields.get("status")
            };
            let held = before.into_iter().flatten().find(is_same);
            let since = held.and_then(|old| old.get("lastTransitionTime")).filter(|since| !since.is_null());
            for (name, time) in [("lastUpdateTime", &now), ("lastTransitionTime", since.unwrap_or(&now))] {
                if fields.get(name).is_none_or(Value::is_null) {
                    fields.insert(name.to_owned(), time.clone());
                }
            }
        }
    }

    /// Nobody grants what they do not hold, or decides on certificates without a say over their signer.
    fn check_permissions(
        &self,
        request: &AdmissionRequest,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        let kind = self.resource.kind;
        let server = self.resource.server;
        let authorizer = server.authorization.read();
        let authorize = |attributes: &auth::Attributes<'_>| authorizer.authorize(attributes);
        server.admission.authorize(request, authorize)?;
        if kind.gvk.group != rbac::GROUP {
            return Ok(());
        }
        let user = &self.resource.call.user;
        match kind.gvk.kind.as_str() {
            "Role" | "ClusterRole" => rbac::check_role(&authorizer.rbac, authorize, user, object, old),
            "RoleBinding" | "ClusterRoleBinding" => {
                rbac::check_binding(&authorizer.rbac, authorize, user, object, old)
            }
            _ => Ok(()),
        }
    }
}

/// ResourceQuotas as they are looked up.
const QUOTAS: (&str, &str) = ("", "resourcequotas");

impl AdmissionGate<'_> {
    /// Charges the quotas of the namespace, if it has any. A refusal by a state that may be old is checked
    /// against the newest.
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
        let turn = if self.dry_run { None } else { server.quota_turns.take(&request.namespace).await };
        let charged = match server.admission.charge(request, &quotas(ReadAt::Any).await?) {
            Ok(charged) => charged,
            Err(_) => server.admission.charge(request, &quotas(ReadAt::Newest).await?)?,
        };
        if !charged.is_empty() {
            let resource = GroupResource::new(QUOTAS.0, QUOTAS.1);
            let companion = |object| Companion { resource: resource.clone(), object };
            change.companions.extend(charged.into_iter().map(companion));
            change.turn = turn;
        }
        Ok(())
    }
}

#[async_trait]
impl Gate for AdmissionGate<'_> {
    async fn mutate(&self, change: &mut Change) -> Result<(), ApiError> {
        let object = change.object.take();
        let mut request = self.request(change, object);
        let server = self.resource.server;
        server.admission.mutate(&mut request, server.lookup.as_ref()).await?;
        change.object = request.object.take();
        if let Some(object) = &mut change.object {
            self.stamp_requestor(object);
            self.stamp_conditions(object, change.old.as_deref());
        }
        Ok(())
    }

    async fn validate(&self, change: &mut Change) -> Result<(), ApiError> {
        let object = change.object.take();
        let mut request = self.request(change, object);
        let server = self.resource.server;
        let mut remarks = Diagnostics::default();
        let validated = server.admission.validate(&request, server.lookup.as_ref(), &mut remarks).await;
        let call = self.resource.call;
        call.notes.add(remarks.audit);
        validated?;
        remarks.warnings.into_iter().for_each(|warning| call.warn(warning));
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
