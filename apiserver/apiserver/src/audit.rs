//! Audit logging: `audit.k8s.io/v1` events as selected by an [`AuditPolicy`]. Without a policy, every mutating,
//! exec, attach or port-forward request gets one event at level `Metadata`. The upstream counterpart is
//! `k8s.io/apiserver/pkg/audit`.

mod abandoned;
mod capture;
mod own_endpoints;
mod policy;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use apimachinery::{ApiError, GroupVersionKind, time};
use async_trait::async_trait;
use auth::UserInfo;
use axum::body::Body;
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{Request, Response};
use jiff::Timestamp;
use parking_lot::Mutex;
use registry::{Registry, Tally};
use serde_json::{Value, json};

pub(crate) use self::abandoned::AbandonedRequests;
use self::capture::{Captured, Observed};
pub(crate) use self::own_endpoints::Disclosure;
pub use self::policy::{AuditPolicy, AuditPolicyError};
use self::policy::{Level, Stage, Treatment};
use crate::flow_control::{Account, Charge, Purpose};
use crate::request::call::AuditAnnotations;
use crate::request::info::RequestInfo;

/// Audit policy: the resources whose error messages are omitted because they may quote a credential.
const SENSITIVE_RESOURCES: [(&str, &str); 2] = [("", "secrets"), ("", "serviceaccounts/token")];

/// A destination for audit events.
#[async_trait]
pub trait AuditSink: Send + Sync + 'static {
    /// Records one event. The response is delayed until this returns, so no request completes unaudited. A sink
    /// that has to wait encodes and drops the event first, because the decoded form can be a hundred times as large.
    async fn record(&self, event: Value);

    /// Returns the policy that selects the events for this sink, if one is configured.
    fn policy(&self) -> Option<&AuditPolicy> {
        None
    }
}

/// Audit information that the filters collect while handling a request.
#[derive(Default)]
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
    /// Whether the handler panicked.
    pub(crate) panicked: bool,
    /// Kept until the last event is recorded, so that a slow sink holds back new requests even if clients hang up.
    pub(crate) account: Option<Arc<Account>>,
    /// `None` if auditing is disabled.
    trail: Option<Trail>,
}

/// Response extension through which the create handler reports the name of the new object.
#[derive(Clone, Debug)]
pub(crate) struct CreatedName(pub(crate) String);

/// Response extension of an upgraded connection. The request's last event is recorded and its memory is returned when
/// all clones are gone, so whatever serves the connection keeps one.
#[derive(Clone, Default)]
pub(crate) struct UpgradeScope {
    end: Arc<OnceLock<StreamEnd>>,
    pub(crate) memory: Arc<Mutex<Charge>>,
}

/// The state from which the events of one request are built.
struct Trail {
    sink: Arc<dyn AuditSink>,
    registry: Arc<Registry>,
    audit_id: String,
    uri: String,
    user_agent: String,
    source: Option<IpAddr>,
    received: Timestamp,
    /// `None` until the request is authenticated.
    treatment: Option<Treatment>,
    /// What the handler has read of the request body, up to one byte more than is recorded.
    body: Arc<Mutex<Vec<u8>>>,
}

impl AuditContext {
    /// Creates the context of a request that has just arrived.
    pub(crate) fn new(
        sink: Option<&Arc<dyn AuditSink>>,
        registry: &Arc<Registry>,
        request: &Request<Body>,
        source: Option<IpAddr>,
        audit_id: &str,
    ) -> AuditContext {
        let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok());
        let trail = sink.map(|sink| Trail {
            sink: Arc::clone(sink),
            registry: Arc::clone(registry),
            audit_id: audit_id.to_owned(),
            uri: request.uri().path_and_query().map(ToString::to_string).unwrap_or_default(),
            user_agent: user_agent.unwrap_or_default().to_owned(),
            source,
            received: registry.now(),
            treatment: None,
            body: Arc::default(),
        });
        AuditContext { trail, ..AuditContext::default() }
    }

    /// Records the stage `RequestReceived` once the user is known, and starts capturing the body if required.
    pub(crate) async fn begin(&mut self, info: &RequestInfo, request: Request<Body>) -> Request<Body> {
        let Some(trail) = &mut self.trail else { return request };
        let treatment = trail.evaluate(&self.user, info);
        trail.treatment = Some(treatment.clone());
        let (sink, captured) = (Arc::clone(&trail.sink), Arc::clone(&trail.body));
        if let Some(event) = self.event(info, &treatment, Stage::RequestReceived, None) {
            sink.record(event).await;
        }
        if treatment.level < Level::Request || !info.is_resource || info.is_long_running() {
            return request;
        }
        let observe = move |data: &[u8]| {
            let mut captured = captured.lock();
            let free = capture::BYTES_MAX + 1 - captured.len();
            captured.extend_from_slice(&data[..data.len().min(free)]);
        };
        request.map(|body| Body::new(Observed { body, observe }))
    }

    /// Notes what the status code does not tell: that nobody received the response, or that a request failed after
    /// some of its writes had taken effect, or may have.
    pub(crate) fn annotate_end(&self, is_hung_up: bool, writes: Tally) {
        let mut annotations = self.annotations.lock();
        if is_hung_up {
            annotations.insert("xebec.io/client-hung-up".to_owned(), "true".to_owned());
        }
        if writes.applied > 0 && (self.error.is_some() || self.panicked) {
            annotations.insert("xebec.io/writes-applied".to_owned(), writes.applied.to_string());
        }
        if writes.indeterminate > 0 {
            annotations.insert("xebec.io/writes-indeterminate".to_owned(), writes.indeterminate.to_string());
        }
    }

    /// Records the remaining stages. `kind` is the kind of the requested resource.
    pub(crate) async fn finish(
        &self,
        info: &RequestInfo,
        kind: Option<&GroupVersionKind>,
        abandoned: &AbandonedRequests,
        mut response: Response<Body>,
    ) -> Response<Body> {
        let Some(trail) = &self.trail else { return response };
        let treatment = trail.treatment.clone().unwrap_or_else(|| trail.evaluate(&self.user, info));
        let has_policy = trail.sink.policy().is_some();
        let is_stream = info.is_long_running();
        let stage = match (has_policy, self.panicked, &trail.treatment) {
            (true, true, _) => Stage::Panic,
            // Upstream reports failed authentication at this stage only.
            (true, _, None) => Stage::ResponseStarted,
            _ if is_stream => Stage::ResponseStarted,
            _ => Stage::ResponseComplete,
        };
        if let Some(event) = self.event(info, &treatment, stage, Some(&response)) {
            let mut bodies = Vec::new();
            let sent = Bytes::from(std::mem::take(&mut *trail.body.lock()));
            if !sent.is_empty() {
                let options =
                    info.verb.starts_with("delete").then(|| GroupVersionKind::new("", "v1", "DeleteOptions"));
                let sent = Some(sent).filter(|sent| sent.len() <= capture::BYTES_MAX);
                bodies.push(Captured {
                    field: "requestObject",
                    content: sent,
                    kind: options.or(kind.cloned()),
                });
            }
            if treatment.level == Level::RequestResponse && info.is_resource && !is_stream {
                let (body, content) = capture::peek(std::mem::take(response.body_mut())).await;
                *response.body_mut() = body;
                bodies.push(Captured { field: "responseObject", content, kind: kind.cloned() });
            }
            self.record(Arc::clone(&trail.sink), event, bodies, treatment.omit_managed_fields).await;
        }
        let disclosure: Disclosure = response.extensions_mut().remove().unwrap_or_default();
        for list in &disclosure.lists {
            if let Some(event) = self.disclosure_event(trail, list, &response) {
                trail.sink.record(event).await;
            }
        }
        if has_policy
            && is_stream
            && trail.treatment.is_some()
            && let Some(event) = self.event(info, &treatment, Stage::ResponseComplete, Some(&response))
        {
            let (sink, registry) = (Arc::clone(&trail.sink), Arc::clone(&trail.registry));
            let end = StreamEnd { event, sink, registry, abandoned: abandoned.clone() };
            if let Some(UpgradeScope { end: slot, .. }) = response.extensions_mut().remove() {
                slot.get_or_init(|| end);
                return response;
            }
            let observe = move |_: &[u8]| {
                let _held = &end;
            };
            return response.map(|body| Body::new(Observed { body, observe }));
        }
        response
    }

    /// Records `event` with `bodies`. They are charged to the request while it waits. Large ones are decoded in the CPU
    /// pool, in the same step in which the sink encodes them, so only one event for each thread is in decoded form.
    async fn record(
        &self,
        sink: Arc<dyn AuditSink>,
        mut event: Value,
        bodies: Vec<Captured>,
        omit_managed_fields: bool,
    ) {
        let bytes: usize = bodies.iter().flat_map(|body| &body.content).map(Bytes::len).sum();
        let record = async move {
            for body in bodies {
                body.attach(&mut event, omit_managed_fields);
            }
            sink.record(event).await;
        };
        match &self.account {
            Some(account) if bytes > 0 => {
                let _memory = account.overdraw(Purpose::Body, bytes);
                let offloading = Arc::clone(account);
                let work = async move {
                    offloading.offload_if_large(bytes).await;
                    record.await;
                };
                account.run(Box::pin(work)).await;
            }
            _ => record.await,
        }
    }

    /// Builds the one event for a collection that a response has revealed, if the policy records `list`. The event has
    /// no body, because the response also holds other collections, whose bodies the policy may exclude.
    fn disclosure_event(
        &self,
        trail: &Trail,
        list: &RequestInfo,
        response: &Response<Body>,
    ) -> Option<Value> {
        let mut treatment = trail.evaluate(&self.user, list);
        treatment.level = treatment.level.min(Level::Metadata);
        self.event(list, &treatment, Stage::ResponseComplete, Some(response))
            .or_else(|| self.event(list, &treatment, Stage::RequestReceived, None))
    }

    /// Builds the event of a stage, or returns `None` if the stage is not recorded.
    fn event(
        &self,
        info: &RequestInfo,
        treatment: &Treatment,
        stage: Stage,
        response: Option<&Response<Body>>,
    ) -> Option<Value> {
        let is_recorded = treatment.level != Level::None && !treatment.omit_stages.contains(&stage);
        let trail = self.trail.as_ref().filter(|_| is_recorded)?;
        let mut event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": treatment.level,
            "auditID": trail.audit_id,
            "stage": stage,
            "requestURI": trail.uri,
            "verb": info.verb,
            "user": self.user,
            "requestReceivedTimestamp": stamp(trail.received),
            "stageTimestamp": stamp(trail.registry.now()),
        });
        if let Some(response) = response {
            event["responseStatus"] = status(info, self.error.as_ref(), response.status().as_u16());
        }
        if let Some(user) = &self.impersonated {
            event["impersonatedUser"] = json!(user);
        }
        if let Some(source) = trail.source {
            event["sourceIPs"] = json!([source.to_string()]);
        }
        if !trail.user_agent.is_empty() {
            event["userAgent"] = json!(trail.user_agent);
        }
        if info.is_resource {
            event["objectRef"] =
                object_reference(info, response.and_then(|response| response.extensions().get()));
        }
        if let Some((allowed, reason)) = &self.decision {
            event["annotations"] = json!({
                "authorization.k8s.io/decision": if *allowed { "allow" } else { "forbid" },
                "authorization.k8s.io/reason": reason,
            });
        }
        for (name, text) in self.annotations.lock().iter() {
            event["annotations"][name] = json!(text);
        }
        Some(event)
    }
}

impl Trail {
    fn evaluate(&self, user: &UserInfo, info: &RequestInfo) -> Treatment {
        if let Some(policy) = self.sink.policy() {
            return policy.evaluate(user, info);
        }
        let is_connect =
            info.is_resource && matches!(info.subresource.as_str(), "exec" | "attach" | "portforward");
        let level = if info.is_mutating() || is_connect { Level::Metadata } else { Level::None };
        Treatment { level, omit_stages: vec![Stage::RequestReceived], omit_managed_fields: false }
    }
}

/// Records the last event of a streaming response when dropped.
struct StreamEnd {
    event: Value,
    sink: Arc<dyn AuditSink>,
    registry: Arc<Registry>,
    abandoned: AbandonedRequests,
}

impl Drop for StreamEnd {
    fn drop(&mut self) {
        let (mut event, sink) = (self.event.take(), Arc::clone(&self.sink));
        event["stageTimestamp"] = json!(stamp(self.registry.now()));
        self.abandoned.finish(Box::pin(async move { sink.record(event).await }));
    }
}

fn stamp(at: Timestamp) -> String {
    time::format_micro_time(at.as_microsecond())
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
