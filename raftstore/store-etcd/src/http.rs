//! The plain HTTP endpoints: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`. The counterpart is
//! etcd's `etcdserver/api/etcdhttp`.

use std::sync::Arc;

use http::{Method, Response, StatusCode};
use serde_json::json;
use store_api::metrics;

use crate::context::ServerContext;
use crate::grpc::{ResponseBody, plain};
use crate::proto::etcdserverpb::AlarmType;
use crate::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Handles a plain HTTP request.
pub(crate) async fn handle(
    ctx: Arc<ServerContext>,
    method: &Method,
    path: &str,
    query: &str,
) -> Response<ResponseBody> {
    if method != Method::GET && method != Method::HEAD {
        return plain(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
    }
    let has_param = |param: &str| query.split('&').any(|part| part == param);
    match path {
        "/version" => {
            let version = json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION });
            plain(StatusCode::OK, JSON, version.to_string())
        }
        "/health" => match health(&ctx, has_param("serializable=true"), has_param("exclude=NOSPACE")).await {
            Ok(()) => plain(StatusCode::OK, JSON, json!({ "health": "true", "reason": "" }).to_string()),
            Err(reason) => {
                let body = json!({ "health": "false", "reason": reason.to_string() }).to_string();
                plain(StatusCode::SERVICE_UNAVAILABLE, JSON, body)
            }
        },
        // Responding at all proves liveness.
        "/livez" => plain(StatusCode::OK, TEXT, "ok\n"),
        "/readyz" => match health(&ctx, false, true).await {
            Ok(()) => plain(StatusCode::OK, TEXT, "ok\n"),
            Err(reason) => plain(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        },
        "/metrics" => plain(StatusCode::OK, metrics::CONTENT_TYPE, metrics::encode(&ctx.registry)),
        _ => plain(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
    }
}

/// Why a member is unhealthy, worded as in etcd.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("ALARM {}", .0.as_str_name())]
    Alarm(AlarmType),
    #[error("RAFT NO LEADER")]
    NoLeader,
    /// etcd has no such check.
    #[error("WRITES STALLED: {0}")]
    WriteStall(String),
    #[error("RANGE ERROR:{}", .0.message())]
    Read(tonic::Status),
}

async fn health(ctx: &ServerContext, serializable: bool, ignore_nospace: bool) -> Result<(), Unhealthy> {
    for alarm in ctx.alarms.all(ctx.member_id) {
        match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::Nospace) if ignore_nospace => {}
            Ok(alarm) => return Err(Unhealthy::Alarm(alarm)),
            Err(_) => {}
        }
    }
    if serializable {
        // Liveness probes use this mode, and a restart would not restore a lost quorum.
        return Ok(());
    }
    if ctx.operations.member_status().leader.is_none() {
        return Err(Unhealthy::NoLeader);
    }
    if let Some(reason) = ctx.store.status().write_stall {
        return Err(Unhealthy::WriteStall(reason));
    }
    ctx.linearize().await.map_err(Unhealthy::Read)
}
