//! The variables that describe a request to CEL expressions. The upstream counterpart is the activation in
//! `k8s.io/apiserver/pkg/admission/plugin/cel`.

use std::sync::Arc;

use admission::AdmissionRequest;
use apimachinery::ApiError;
use auth::{Attributes, ResourceTarget, Target, UserInfo};
use cel::{AccessCheck, Bindings, Decision, Principal};
use jiff::Timestamp;
use serde_json::Value;
use tokio::runtime::Handle;

use super::context::AdmissionContext;
use super::matching::Match;
use crate::authorizer::ServerAuthorizer;

/// Owns its values, so that it can move to a blocking thread. It must be used on one, because an authorization
/// check may wait for a webhook.
pub(super) struct Activation {
    request: Value,
    object: Value,
    old_object: Value,
    authorizer: Arc<ServerAuthorizer>,
    now: Timestamp,
    principal: Principal,
    resource: AccessCheck,
}

impl Activation {
    pub(super) async fn new(
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
        found: &Match,
    ) -> Result<Activation, ApiError> {
        let mut review = found.review(request).await?;
        let UserInfo { name, uid, groups, extra } = request.user.clone();
        Ok(Activation {
            object: review["object"].take(),
            old_object: review["oldObject"].take(),
            request: review,
            authorizer: Arc::clone(context.server.authorizer),
            now: context.call.now,
            principal: Principal { name, uid, groups, extra },
            resource: AccessCheck {
                group: request.gvr.group.clone(),
                resource: request.gvr.resource.clone(),
                subresource: request.subresource.clone(),
                namespace: request.namespace.clone(),
                name: request.name.clone(),
                ..AccessCheck::default()
            },
        })
    }

    /// Returns the object in the matched version, or null.
    pub(super) fn object(&self) -> &Value {
        &self.object
    }

    /// Binds `object`, `oldObject`, `request` and `authorizer`.
    pub(super) fn bindings(&self) -> Bindings<'_> {
        Bindings::new()
            .json("object", &self.object)
            .json("oldObject", &self.old_object)
            .json("request", &self.request)
            .authorizer(self, &self.principal, &self.resource)
    }
}

impl cel::Authorizer for Activation {
    fn authorize(&self, principal: &Principal, check: &AccessCheck) -> Decision {
        let Principal { name, uid, groups, extra } = principal.clone();
        let resource = ResourceTarget {
            group: &check.group,
            version: "*",
            resource: &check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            field_selector: &check.field_selector,
        };
        let target = check.path.as_deref().map_or(Target::Resource(resource), Target::Path);
        let attributes =
            Attributes { user: &UserInfo { name, uid, groups, extra }, verb: &check.verb, target };
        let decision = Handle::current().block_on(self.authorizer.authorize(&attributes, self.now));
        Decision { allowed: decision.allowed(), reason: decision.reason().to_owned(), error: None }
    }
}
