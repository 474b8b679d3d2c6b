//! Audit logging: one `audit.k8s.io/v1` event at level `Metadata` for every mutating, exec, attach or
//! port-forward request. Events never include request or response bodies. The upstream counterpart is
//! `k8s.io/apiserver/pkg/audit`.

use std::net::IpAddr;

use apimachinery::{ApiError, time};
use async_trait::async_trait;
use auth::UserInfo;
use axum::body::Body;
use http::Request;
use http::header::USER_AGENT;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::request::call::AuditAnnotations;
use crate::request::info::RequestInfo;

/// Audit policy: the resources whose error messages are omitted because they may quote a credential.
const SENSITIVE_RESOURCES: [(&str, &str); 2] = [("", "secrets"), ("", "serviceaccounts/token")];

/// A destination for audit events.
#[async_trait]
pub trait AuditSink: Send + Sync + 'static {
    /// Records one event. The response is delayed until this returns, so no request completes unaudited.
    async fn record(&self, event: Value);
}

/// Audit information that the filters collect while handling a request.
#[derive(Debug, Default)]
pub(crate) struct AuditContext {
    /// Authenticated user. Empty until authentication succeeds.
    pub(crate) user: UserInfo,
    /// Impersonated user, if any.
    pub(crate) impersonated: Option<UserInfo>,
    /// Authorization decision (`true` if allowed) and its reason.
    pub(crate) decision: Option<(bool, String)>,
    /// Error with which the request failed.
    pub(crate) error: Option<ApiError>,
    /// Annotations added by admission.
    pub(crate) annotations: AuditAnnotations,
}

/// Response extension through which the create handler reports the name of the new object.
#[derive(Clone, Debug)]
pub(crate) struct CreatedName(pub(crate) String);

/// Request attributes kept for the audit event until the response is ready.
#[derive(Debug)]
pub(crate) struct PendingEvent {
    uri: String,
    user_agent: String,
    source: Option<IpAddr>,
    received: Timestamp,
}

impl PendingEvent {
    /// Captures the attributes of `request`, or returns `None` if it is not audited.
    pub(crate) fn capture(
        info: &RequestInfo,
        request: &Request<Body>,
        source: Option<IpAddr>,
        now: Timestamp,
    ) -> Option<PendingEvent> {
        let is_connect =
            info.is_resource && matches!(info.subresource.as_str(), "exec" | "attach" | "portforward");
        if !info.is_mutating() && !is_connect {
            return None;
        }
        let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok());
        Some(PendingEvent {
            uri: request.uri().path_and_query().map(ToString::to_string).unwrap_or_default(),
            user_agent: user_agent.unwrap_or_default().to_owned(),
            source,
            received: now,
        })
    }

    /// Builds the audit event of a request that has been handled.
    pub(crate) fn event(
        self,
        info: &RequestInfo,
        audit_id: &str,
        context: &AuditContext,
        created: Option<&CreatedName>,
        code: u16,
        now: Timestamp,
    ) -> Value {
        let stamp = |at: Timestamp| time::format_micro_time(at.as_microsecond());
        let mut event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": "Metadata",
            "auditID": audit_id,
            // A streaming response continues after its headers are sent.
            "stage": if info.is_long_running() { "ResponseStarted" } else { "ResponseComplete" },
            "requestURI": self.uri,
            "verb": info.verb,
            "user": context.user,
            "responseStatus": status(info, context.error.as_ref(), code),
            "requestReceivedTimestamp": stamp(self.received),
            "stageTimestamp": stamp(now),
        });
        if let Some(user) = &context.impersonated {
            event["impersonatedUser"] = json!(user);
        }
        if let Some(source) = self.source {
            event["sourceIPs"] = json!([source.to_string()]);
        }
        if !self.user_agent.is_empty() {
            event["userAgent"] = json!(self.user_agent);
        }
        if info.is_resource {
            event["objectRef"] = object_reference(info, created);
        }
        if let Some((allowed, reason)) = &context.decision {
            event["annotations"] = json!({
                "authorization.k8s.io/decision": if *allowed { "allow" } else { "forbid" },
                "authorization.k8s.io/reason": reason,
            });
        }
        for (name, text) in context.annotations.lock().iter() {
            event["annotations"][name] = json!(text);
        }
        event
    }
}

fn status(info: &RequestInfo, error: Option<&ApiError>, code: u16) -> Value {
    let mut status = json!({"metadata": {}, "code": code});
    let Some(error) = error else { return status };
    status["status"] = json!("Failure");
    status["reason"] = json!(error.reason.as_str());
    if !SENSITIVE_RESOURCES.contains(&(&info.group, &info.resource_and_subresource())) {
        status["message"] = json!(error.message);
    }
    status
}

fn object_reference(info: &RequestInfo, created: Option<&CreatedName>) -> Value {
    let name = if info.name.is_empty() { created.map_or("", |created| &created.0) } else { &info.name };
    let fields = [
        ("resource", info.resource.as_str()),
        ("namespace", &info.namespace),
        ("name", name),
        ("apiGroup", &info.group),
        ("apiVersion", &info.version),
        ("subresource", &info.subresource),
    ];
    let present = fields.into_iter().filter(|(_, text)| !text.is_empty());
    present.map(|(field, text)| (field, json!(text))).collect()
}
