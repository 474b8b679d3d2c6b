//! The paths that are no resources, each with its handler.

use std::sync::Arc;

use apimachinery::{ApiError, GroupVersion};
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::routing::{get, post};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::health::{self, Probe};
use crate::negotiate::{self, Encoding, Format};
use crate::response;
use crate::server::{Extension, ExtensionHandler, Server};
use crate::{call, discovery};

/// The release of Kubernetes whose API this is.
pub(crate) const KUBERNETES_VERSION: (&str, &str) = ("1", "36");

type Shared = State<Arc<Server>>;

/// All of them.
pub(crate) fn router(server: Arc<Server>, extensions: Vec<Extension>) -> Router {
    let mut router = Router::new();
    for Extension { path, handler } in extensions {
        router =
            router.route(path, post(move |headers: HeaderMap, body: Body| extension(handler, headers, body)));
    }
    router
        .route("/", get(paths))
        .route("/livez", get(livez))
        .route("/livez/{*check}", get(livez_check))
        .route("/readyz", get(readyz))
        .route("/readyz/{*check}", get(readyz_check))
        .route("/healthz", get(healthz))
        .route("/healthz/{*check}", get(healthz_check))
        .route("/version", get(version))
        .route("/version/", get(version))
        .route("/metrics", get(metrics))
        .route("/api", get(core_versions))
        .route("/api/", get(core_versions))
        .route("/api/{version}", get(core_resources))
        .route("/api/{version}/", get(core_resources))
        .route("/apis", get(groups))
        .route("/apis/", get(groups))
        .route("/apis/{group}", get(group))
        .route("/apis/{group}/", get(group))
        .route("/apis/{group}/{version}", get(group_resources))
        .route("/apis/{group}/{version}/", get(group_resources))
        .route("/openapi/v2", get(openapi_v2))
        .route("/openapi/v3", get(openapi_v3_index))
        .route("/openapi/v3/", get(openapi_v3_index))
        .route("/openapi/v3/{*path}", get(openapi_v3))
        .route("/.well-known/openid-configuration", get(openid_configuration))
        .route("/openid/v1/jwks", get(openid_keys))
        .route("/xebec/v1/leader", get(leader))
        .route("/xebec/v1/status", get(status))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(server)
}

async fn extension(handler: Arc<dyn ExtensionHandler>, headers: HeaderMap, body: Body) -> Response<Body> {
    let answer = match call::read_body(body).await {
        Ok(body) => handler.handle(&body),
        Err(error) => Err(error),
    };
    match answer {
        Ok(value) => json_answer(&headers, &value),
        Err(error) => response::error(&error, Format::JSON),
    }
}

fn json_answer(headers: &HeaderMap, value: &Value) -> Response<Body> {
    let format = negotiate::negotiate(headers).unwrap_or(Format::JSON);
    response::value(StatusCode::OK, value, format.encoding)
}

async fn not_found() -> Response<Body> {
    response::error(&ApiError::no_such_path(), Format::JSON)
}

async fn method_not_allowed() -> Response<Body> {
    response::error(&ApiError::method_not_allowed(), Format::JSON)
}

async fn livez(State(server): Shared, RawQuery(query): RawQuery) -> Response<Body> {
    health::answer(&server, Probe::Live, None, &query.unwrap_or_default()).await
}

async fn livez_check(
    State(server): Shared,
    Path(check): Path<String>,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    health::answer(&server, Probe::Live, Some(&check), &query.unwrap_or_default()).await
}

async fn readyz(State(server): Shared, RawQuery(query): RawQuery) -> Response<Body> {
    health::answer(&server, Probe::Ready, None, &query.unwrap_or_default()).await
}

async fn readyz_check(
    State(server): Shared,
    Path(check): Path<String>,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    health::answer(&server, Probe::Ready, Some(&check), &query.unwrap_or_default()).await
}

async fn healthz(State(server): Shared, RawQuery(query): RawQuery) -> Response<Body> {
    health::answer(&server, Probe::Health, None, &query.unwrap_or_default()).await
}

async fn healthz_check(
    State(server): Shared,
    Path(check): Path<String>,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    health::answer(&server, Probe::Health, Some(&check), &query.unwrap_or_default()).await
}

async fn version(headers: HeaderMap) -> Response<Body> {
    let (major, minor) = KUBERNETES_VERSION;
    let value = json!({
        "major": major,
        "minor": minor,
        "emulationMajor": major,
        "emulationMinor": minor,
        "minCompatibilityMajor": major,
        "minCompatibilityMinor": minor,
        "gitVersion": format!("v{major}.{minor}.0+xebec.{}", env!("CARGO_PKG_VERSION")),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, platform()),
    });
    json_answer(&headers, &value)
}

/// The architecture in Go's words, as clients expect it.
fn platform() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

async fn metrics(State(server): Shared) -> Response<Body> {
    let status = server.store.status();
    let gauges = [
        ("xebec_store_revision", "The newest revision applied here.", status.revision.0 as f64),
        ("xebec_store_compacted_revision", "What is compacted.", status.compacted.0 as f64),
        ("xebec_store_term", "The Raft term.", status.term.0 as f64),
        ("xebec_store_applied_index", "The last applied log entry.", status.applied.0 as f64),
    ];
    let of_store = store_api::metrics::render(&status);
    let text = server.metrics.render(&gauges) + &of_store + &store_api::metrics::render_process();
    response::text(StatusCode::OK, text)
}

async fn paths(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    json_answer(&headers, &discovery::paths(server.kinds))
}

async fn core_versions(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    discovery::aggregated(server.kinds, &headers, true)
        .unwrap_or_else(|| json_answer(&headers, &discovery::core_versions()))
}

async fn groups(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    discovery::aggregated(server.kinds, &headers, false)
        .unwrap_or_else(|| json_answer(&headers, &discovery::groups(server.kinds)))
}

async fn group(State(server): Shared, Path(group): Path<String>, headers: HeaderMap) -> Response<Body> {
    match discovery::group(server.kinds, &group) {
        Some(value) => json_answer(&headers, &value),
        None => not_found().await,
    }
}

async fn core_resources(
    State(server): Shared,
    Path(version): Path<String>,
    headers: HeaderMap,
) -> Response<Body> {
    resources(&server, &GroupVersion::new("", version), &headers).await
}

async fn group_resources(
    State(server): Shared,
    Path((group, version)): Path<(String, String)>,
    headers: HeaderMap,
) -> Response<Body> {
    resources(&server, &GroupVersion::new(group, version), &headers).await
}

async fn resources(server: &Server, version: &GroupVersion, headers: &HeaderMap) -> Response<Body> {
    match discovery::resources(server.kinds, version) {
        Some(value) => json_answer(headers, &value),
        None => not_found().await,
    }
}

/// The protobuf form of an OpenAPI v2 document that describes nothing: `swagger: "2.0"` and an empty
/// `info`. Clients that speak only this form ask it about kinds that version 3 does not know, and are
/// rightly told that it does not know them either.
const OPENAPI_V2_PROTOBUF: &[u8] = b"\x0a\x032.0\x12\x00";
const OPENAPI_V2_PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

async fn openapi_v2(headers: HeaderMap) -> Response<Body> {
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accepted.contains("proto-openapi.spec.v2") && !accepted.contains("json") {
        let mut answer = Response::new(Body::from(OPENAPI_V2_PROTOBUF));
        answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(OPENAPI_V2_PROTOBUF_TYPE));
        return answer;
    }
    large_json(&headers, || kinds::openapi::v2(kinds::builtin_catalog())).await
}

async fn openapi_v3_index(headers: HeaderMap) -> Response<Body> {
    large_json(&headers, || kinds::openapi::v3_index(kinds::builtin_catalog())).await
}

async fn openapi_v3(Path(path): Path<String>, headers: HeaderMap) -> Response<Body> {
    let version = match path.split('/').collect::<Vec<_>>()[..] {
        ["api", version] => GroupVersion::new("", version),
        ["apis", group, version] => GroupVersion::new(group, version),
        _ => return not_found().await,
    };
    let made =
        tokio::task::spawn_blocking(move || kinds::openapi::v3(kinds::builtin_catalog(), &version)).await;
    match made {
        Ok(Some(document)) => discovery::document(&headers, &document),
        _ => not_found().await,
    }
}

/// A document that takes milliseconds to make is made beside the async threads.
async fn large_json(headers: &HeaderMap, make: fn() -> Value) -> Response<Body> {
    match tokio::task::spawn_blocking(make).await {
        Ok(document) => discovery::document(headers, &document),
        Err(error) => response::error(&ApiError::internal(error), Format::JSON),
    }
}

async fn openid_configuration(State(server): Shared) -> Response<Body> {
    response::value(StatusCode::OK, &server.tokens.discovery(), Encoding::Json)
}

async fn openid_keys(State(server): Shared) -> Response<Body> {
    let keys = serde_json::to_value(server.tokens.jwks()).unwrap_or_default();
    response::value(StatusCode::OK, &keys, Encoding::Json)
}

/// Who holds the leader lease, for agents that look for it.
async fn leader(State(server): Shared) -> Response<Body> {
    let Some(lease) = server.store.leader_lease() else {
        let error = ApiError::service_unavailable("no master is known to hold the leader lease");
        return response::error(&error, Format::JSON);
    };
    let value = json!({
        "holder": lease.holder.name,
        "memberID": lease.holder.id.0,
        "term": lease.term.0,
        "sinceResourceVersion": lease.since_revision.0.to_string(),
        "url": lease.holder.client_url,
        "expiresInMilliseconds": u64::try_from(lease.remaining.as_millis()).unwrap_or(u64::MAX),
        "self": lease.is_self,
    });
    response::value(StatusCode::OK, &value, Encoding::Json)
}

/// The member's view of the store, for `xebec status`.
async fn status(State(server): Shared) -> Response<Body> {
    let status = server.store.status();
    let matched: std::collections::HashMap<u64, u64> =
        status.matched.iter().map(|(member, index)| (member.0, index.0)).collect();
    let members: Vec<Value> = status
        .members
        .iter()
        .map(|(member, kind)| {
            json!({
                "id": member.id.0,
                "name": member.name,
                "peerAddress": member.peer_address,
                "clientURL": member.client_url,
                "voter": *kind == store_api::status::MemberKind::Voter,
                "matchedIndex": matched.get(&member.id.0),
            })
        })
        .collect();
    let value = json!({
        "memberID": status.id.0,
        "role": format!("{:?}", status.role),
        "term": status.term.0,
        "leaderMemberID": status.leader.map(|leader| leader.0),
        "revision": status.revision.0,
        "compactedRevision": status.compacted.0,
        "lastLogIndex": status.last_log.0,
        "appliedIndex": status.applied.0,
        "stateHash": format!("{:016x}", status.state_hash),
        "diskBytes": status.disk_bytes,
        "storedBytes": status.stored_bytes,
        "keys": status.keys,
        "leaderChanges": status.counters.leader_changes,
        "electionMilliseconds": status.election_millis,
        "recommendedElectionMilliseconds": store_api::election_timeout::recommended(&status.counters),
        "fsyncs": status.counters.log_syncs.count,
        "fsyncMicroseconds": u64::try_from(status.counters.log_syncs.total.as_micros()).unwrap_or(u64::MAX),
        "pid": std::process::id(),
        "members": members,
    });
    response::value(StatusCode::OK, &value, Encoding::Json)
}
