//! Plain HTTP on the same port: health, version, metrics.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::{Method, Response, StatusCode};
use serde_json::json;
use store_api::metrics;
use tonic::Code;

use crate::facade::Facade;
use crate::grpc::{Answer, RECEIVED_BYTES, SENT_BYTES, plain};
use crate::maintenance::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::methods::{NAMES, STREAMS};
use crate::proto::etcdserverpb::AlarmType;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Answers `path`, if it is one of these.
pub(crate) async fn answer(
    facade: Arc<Facade>,
    method: &Method,
    path: &str,
    query: &str,
) -> Response<Answer> {
    if method != Method::GET && method != Method::HEAD {
        return plain(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
    }
    let asks = |word: &str| query.split('&').any(|part| part == word);
    match path {
        "/version" => {
            let version = json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION });
            plain(StatusCode::OK, JSON, version.to_string())
        }
        "/health" => match health(&facade, asks("serializable=true"), asks("exclude=NOSPACE")).await {
            Ok(()) => plain(StatusCode::OK, JSON, json!({ "health": "true", "reason": "" }).to_string()),
            Err(reason) => {
                let body = json!({ "health": "false", "reason": reason }).to_string();
                plain(StatusCode::SERVICE_UNAVAILABLE, JSON, body)
            }
        },
        // Alive is who answers.
        "/livez" => plain(StatusCode::OK, TEXT, "ok\n"),
        "/readyz" => match health(&facade, false, true).await {
            Ok(()) => plain(StatusCode::OK, TEXT, "ok\n"),
            Err(reason) => plain(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        },
        "/metrics" => {
            plain(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", metrics_text(&facade))
        }
        _ => plain(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
    }
}

/// Why the member is not well, in etcd's words.
async fn health(facade: &Facade, serializable: bool, without_space: bool) -> Result<(), String> {
    for alarm in facade.alarms.all(facade.member_id) {
        match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::Nospace) if without_space => {}
            Ok(alarm) => return Err(format!("ALARM {}", alarm.as_str_name())),
            Err(_) => {}
        }
    }
    if serializable {
        // Asked by who would start the member again, which brings no quorum back.
        return Ok(());
    }
    if facade.operations.member_status().leader.is_none() {
        return Err("RAFT NO LEADER".to_owned());
    }
    facade.linearize().await.map_err(|error| format!("RANGE ERROR:{}", error.message()))
}

/// How many codes gRPC has.
const CODES: usize = 17;

/// What is counted here.
#[derive(Debug)]
pub(crate) struct Counters {
    /// Calls answered.
    pub(crate) calls: AtomicU64,
    /// Open connections.
    pub(crate) connections: AtomicU64,
    /// By the number of the method.
    methods: Vec<Calls>,
}

/// The calls of a method.
#[derive(Debug, Default)]
struct Calls {
    begun: AtomicU64,
    /// By code.
    answered: [AtomicU64; CODES],
}

impl Default for Counters {
    fn default() -> Counters {
        let methods = NAMES.iter().chain(STREAMS).map(|_| Calls::default()).collect();
        Counters { calls: AtomicU64::new(0), connections: AtomicU64::new(0), methods }
    }
}

/// A call of a method, which counts as answered when this is dropped.
pub(crate) struct CountedCall {
    facade: Arc<Facade>,
    method: usize,
    /// How it ended; cancelled until somebody says otherwise.
    pub(crate) code: Code,
}

impl CountedCall {
    pub(crate) fn begin(facade: Arc<Facade>, method: usize) -> CountedCall {
        if let Some(calls) = facade.counters.methods.get(method) {
            calls.begun.fetch_add(1, Ordering::Relaxed);
        }
        CountedCall { facade, method, code: Code::Cancelled }
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let calls = self.facade.counters.methods.get(self.method);
        if let Some(answered) = calls.and_then(|calls| calls.answered.get(self.code as usize)) {
            answered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// Under etcd's names where the meaning is the same.
fn metrics_text(facade: &Facade) -> String {
    let mut text = metrics::render(&facade.store.status()) + &metrics::render_process();
    let Counters { calls, connections, methods } = &facade.counters;
    let rows = [
        ("xebec_store_client_calls_total", "counter", calls, "calls of clients"),
        ("xebec_store_client_connections", "gauge", connections, "open connections of clients"),
        (
            "etcd_network_client_grpc_received_bytes_total",
            "counter",
            &RECEIVED_BYTES,
            "bytes of messages from clients",
        ),
        ("etcd_network_client_grpc_sent_bytes_total", "counter", &SENT_BYTES, "bytes of messages to clients"),
    ];
    for (name, kind, value, help) in rows {
        // Writing to a string does not fail.
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {}\n", load(value));
    }
    let _ = write!(
        text,
        "# HELP etcd_server_version the version of etcd whose API this is\n# TYPE etcd_server_version gauge\n\
         etcd_server_version{{server_version=\"{ETCD_VERSION}\"}} 1\n"
    );
    let unary = NAMES.iter().map(|name| (name, "unary"));
    let names = unary.chain(STREAMS.iter().map(|name| (name, "bidi_stream")));
    let called = names.zip(methods).filter(|(_, calls)| load(&calls.begun) > 0);
    let called: Vec<_> = called
        .map(|(((service, method), kind), calls)| {
            let labels = format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
            (labels, calls)
        })
        .collect();
    text += "# HELP grpc_server_started_total calls begun, by method\n\
             # TYPE grpc_server_started_total counter\n";
    for (labels, calls) in &called {
        let _ = writeln!(text, "grpc_server_started_total{{{labels}}} {}", load(&calls.begun));
    }
    text += "# HELP grpc_server_handled_total calls answered, by method and code\n\
             # TYPE grpc_server_handled_total counter\n";
    for (labels, calls) in &called {
        for (code, answered) in (0..).zip(&calls.answered).filter(|(_, answered)| load(answered) > 0) {
            let code = code_name(Code::from_i32(code));
            let answered = load(answered);
            let _ = writeln!(text, "grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}} {answered}");
        }
    }
    text
}

/// A code as grpc-go calls it.
fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}
