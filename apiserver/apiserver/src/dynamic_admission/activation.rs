//! The variables that describe a request to CEL expressions. The upstream counterpart is the activation in
//! `k8s.io/apiserver/pkg/admission/plugin/cel`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admission::AdmissionRequest;
use apimachinery::{ApiError, interrupt};
use auth::{Attributes, ResourceTarget, Target, UserInfo};
use cel::{AccessCheck, Bindings, Decision, Principal};
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use super::context::AdmissionContext;
use super::matching::Match;
use crate::authorizer::ServerAuthorizer;
use crate::flow_control::Account;

/// The duration of an evaluation after which the request gives up its turn in the CPU pool.
const LONG_EVALUATION: Duration = Duration::from_millis(1);

/// A call of `authorizer` in an expression.
type Question = (Principal, AccessCheck);

/// The values of the variables for one request.
pub(super) struct Activation {
    request: Value,
    object: Value,
    old_object: Value,
    authorizer: Arc<ServerAuthorizer>,
    now: Timestamp,
    principal: Principal,
    resource: AccessCheck,
    /// The decisions for which an authorization webhook had to be called.
    decided: Vec<(Question, Decision)>,
    /// The first question of the current evaluation that waits for a webhook.
    undecided: Mutex<Option<(Question, BoxFuture<'static, Decision>)>>,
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
            decided: Vec::new(),
            undecided: Mutex::default(),
        })
    }

    /// Calls `work`, which evaluates expressions and has no side effects, in the CPU pool.
    ///
    /// An evaluation cannot wait, so if it asks a question that needs an authorization webhook, its result is
    /// discarded and it is repeated once the webhook has responded.
    pub(super) async fn evaluate<T>(
        mut self,
        account: &Account,
        work: impl Fn(&Activation) -> T,
    ) -> Result<T, ApiError> {
        account.offload().await;
        loop {
            let started = Instant::now();
            let result = work(&self);
            // An interrupted evaluation has failed, and `failurePolicy: Ignore` must not turn that into consent.
            interrupt::check()?;
            if started.elapsed() > LONG_EVALUATION {
                tokio::task::yield_now().await;
            }
            let Some((question, decision)) = self.undecided.get_mut().take() else { return Ok(result) };
            account.enter_webhook()?;
            self.decided.push((question, decision.await));
        }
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
        let question = (principal.clone(), check.clone());
        if let Some((_, decision)) = self.decided.iter().find(|(decided, _)| *decided == question) {
            return decision.clone();
        }
        let mut undecided = self.undecided.lock();
        if undecided.is_none() {
            let mut decision = decide(Arc::clone(&self.authorizer), question.clone(), self.now).boxed();
            if let Some(decision) = (&mut decision).now_or_never() {
                return decision;
            }
            *undecided = Some((question, decision));
        }
        Decision::default()
    }
}

async fn decide(authorizer: Arc<ServerAuthorizer>, (principal, check): Question, now: Timestamp) -> Decision {
    let Principal { name, uid, groups, extra } = principal;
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
    let attributes = Attributes { user: &UserInfo { name, uid, groups, extra }, verb: &check.verb, target };
    let decision = authorizer.authorize(&attributes, now).await;
    Decision { allowed: decision.allowed(), reason: decision.reason().to_owned(), error: None }
}
