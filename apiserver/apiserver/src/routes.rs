//! Routes and handlers for non-resource paths: health, version, metrics, discovery, OpenAPI, OIDC discovery
//! and Xebec's status endpoints.

use std::sync::Arc;

use apimachinery::{ApiError, GroupVersion};
use axum::Router;
use axum::body::Body;
use axum::extract::{FromRef, Path, RawQuery, State};
use axum::routing::{MethodRouter, get, post};
use endpoints::leader::LEADER_PATH;
use endpoints::pressure::{CONSUMERS_MAX, Consumer, Pressure, Shortage, Space};
use endpoints::status::{Member, Replica, STATUS_PATH, Status};
use http::header::ACCEPT;
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode};
use registry::{Effect, Proposals};
use serde_json::{Value, json};

use crate::audit::Disclosure;
use crate::backends::Backends;
use crate::discovery::{self, Discovery};
use crate::extension::{Caller, Extension, ExtensionHandler};
use crate::flow_control::Account;
use crate::health::{self, Probe};
use crate::request::body::read_body;
use crate::request::negotiate::{self, Encoding, Format};
use crate::response;
use crate::state::ServerState;

#[derive(Clone)]
struct RouterState {
    server: Arc<ServerState>,
    backends: Arc<Backends>,
}

impl FromRef<RouterState> for Arc<ServerState> {
    fn from_ref(state: &RouterState) -> Self {
        Arc::clone(&state.server)
    }
}

/// Takes the catalog snapshot for one discovery request.
impl FromRef<RouterState> for Discovery {
    fn from_ref(state: &RouterState) -> Self {
        Discovery {
            backends: Arc::clone(&state.backends),
            catalog: state.server.registry.catalog().snapshot(),
            remotes: state.server.aggregator.remotes(),
        }
    }
}

type Shared = State<Arc<ServerState>>;

/// Builds the router for all non-resource paths.
pub(crate) fn router(
    server: Arc<ServerState>,
    backends: Arc<Backends>,
    extensions: Vec<Extension>,
) -> Router {
    let mut router = Router::new();
    for Extension { path, handler } in extensions {
        let reader = Arc::clone(&handler);
        let write = post(move |request: Request<Body>| extension(handler, request));
        router = router.route(path, write.get(move |headers: HeaderMap| read_extension(reader, headers)));
    }
    router
        .route("/", get(paths))
        .route("/livez", get(livez))
        .route("/livez/{*check}", probe_route(Probe::Live))
        .route("/readyz", probe_route(Probe::Ready))
        .route("/readyz/{*check}", probe_route(Probe::Ready))
        .route("/healthz", probe_route(Probe::Health))
        .route("/healthz/{*check}", probe_route(Probe::Health))
        .route("/version", get(version))
        .route("/version/", get(version))
        .route("/metrics", get(metrics))
        .route("/metrics/slis", get(sli_metrics))
        .route("/statusz", get(statusz))
        .route("/flagz", get(flagz))
        .route("/debug/api_priority_and_fairness/{table}", get(flow_control_dump))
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
        .route(LEADER_PATH, get(leader))
        .route(STATUS_PATH, get(status))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(RouterState { server, backends })
}

async fn extension(handler: Arc<dyn ExtensionHandler>, request: Request<Body>) -> Response<Body> {
    const BINARY: &str = "application/octet-stream";
    let (Parts { headers, mut extensions, .. }, body) = request.into_parts();
    if headers.get(ACCEPT).is_some_and(|accepted| accepted == BINARY) {
        return match handler.download().await {
            Ok(chunks) => {
                let mut response = response::bytes(StatusCode::OK, BINARY, "");
                response.extensions_mut().insert(Disclosure::all_secrets());
                response.map(|_| Body::from_stream(chunks))
            }
            Err(error) => response::error(&error, Format::JSON),
        };
    }
    let proposals: Arc<Proposals> = extensions.remove().unwrap_or_default();
    let mut disclosure = Disclosure::default();
    let reply = async {
        let body = read_body(body, extensions.remove::<Arc<Account>>().as_deref()).await?;
        // The handler may write to the store on its own, so all of it counts as one proposal.
        let proposal = proposals.begin()?;
        let reply = match extensions.remove() {
            Some(Caller(user)) => handler.handle_for(&user, &body).await,
            None => handler.handle(&body).await,
        };
        proposal.finish(match &reply {
            Ok(_) => Effect::Applied,
            Err(error) if error.code >= 500 => Effect::Indeterminate,
            Err(_) => Effect::Rejected,
        });
        if reply.is_ok() && handler.reveals_secrets(&body) {
            disclosure = Disclosure::all_secrets();
        }
        reply
    };
    let mut response = extension_response(&headers, reply.await);
    response.extensions_mut().insert(disclosure);
    response
}

async fn read_extension(handler: Arc<dyn ExtensionHandler>, headers: HeaderMap) -> Response<Body> {
    extension_response(&headers, handler.get().await)
}

fn extension_response(headers: &HeaderMap, reply: Result<Value, ApiError>) -> Response<Body> {
    match reply {
        Ok(value) => ok_response(headers, &value),
        Err(error) => response::error(&error, Format::JSON),
    }
}

fn ok_response(headers: &HeaderMap, value: &Value) -> Response<Body> {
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
    let mut response = health::serve(&server.readiness, Probe::Live, None, &query.unwrap_or_default()).await;
    // Masters compare their clocks by this header. hyper's own is cached, and stands still after the clock is set back.
    let date =
        jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&component_base::env::now());
    if let Some(date) = date.ok().and_then(|date| date.parse().ok()) {
        response.headers_mut().insert(http::header::DATE, date);
    }
    response
}

/// Serves all checks of a probe, or the one that the path names.
fn probe_route(probe: Probe) -> MethodRouter<RouterState> {
    get(move |State(server): Shared, check: Option<Path<String>>, RawQuery(query): RawQuery| async move {
        let check = check.as_ref().map(|Path(name)| name.as_str());
        health::serve(&server.readiness, probe, check, &query.unwrap_or_default()).await
    })
}

async fn version(headers: HeaderMap) -> Response<Body> {
    ok_response(&headers, &crate::version::info())
}

async fn metrics(State(server): Shared) -> Response<Body> {
    server.metrics.count_objects(&server.registry);
    let remotes = server.aggregator.remotes();
    server.metrics.set_api_services(
        remotes.iter().map(|remote| (&remote.version, remote.is_available(), remote.outages.lock().clone())),
    );
    response::text(StatusCode::OK, server.metrics.scrape().await)
}

async fn statusz(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    server.zpages.statusz(&headers, server.registry.now())
}

async fn flagz(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    server.zpages.flagz(&headers)
}

async fn sli_metrics(State(server): Shared) -> Response<Body> {
    response::text(StatusCode::OK, health::sli_metrics(&server.readiness).await)
}

async fn flow_control_dump(State(server): Shared, Path(table): Path<String>) -> Response<Body> {
    match crate::flow_control::debug::dump(&server.flow_control.levels(), &table) {
        Some(table) => response::text(StatusCode::OK, table),
        None => response::text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

async fn paths(State(apis): State<Discovery>, headers: HeaderMap) -> Response<Body> {
    ok_response(&headers, &apis.paths())
}

async fn core_versions(State(apis): State<Discovery>, headers: HeaderMap) -> Response<Body> {
    apis.aggregated(&headers, true).unwrap_or_else(|| ok_response(&headers, &discovery::core_versions()))
}

async fn groups(State(apis): State<Discovery>, headers: HeaderMap) -> Response<Body> {
    apis.aggregated(&headers, false).unwrap_or_else(|| ok_response(&headers, &apis.groups()))
}

async fn group(
    State(apis): State<Discovery>,
    Path(group): Path<String>,
    headers: HeaderMap,
) -> Response<Body> {
    match apis.group(&group) {
        Some(value) => ok_response(&headers, &value),
        None => not_found().await,
    }
}

async fn core_resources(
    State(apis): State<Discovery>,
    Path(version): Path<String>,
    headers: HeaderMap,
) -> Response<Body> {
    resources(&apis, &GroupVersion::new("", version), &headers).await
}

async fn group_resources(
    State(apis): State<Discovery>,
    Path((group, version)): Path<(String, String)>,
    headers: HeaderMap,
) -> Response<Body> {
    resources(&apis, &GroupVersion::new(group, version), &headers).await
}

async fn resources(apis: &Discovery, version: &GroupVersion, headers: &HeaderMap) -> Response<Body> {
    match apis.resources(version) {
        Some(value) => ok_response(headers, &value),
        None => not_found().await,
    }
}

async fn openapi_v2(State(server): Shared, headers: HeaderMap) -> Response<Body> {
    let remotes = server.aggregator.remotes();
    let extensions = remotes.iter().filter_map(|remote| Some((remote.version.clone(), remote.openapi_v2()?)));
    let served =
        server.openapi_v2.serve(server.registry.catalog().snapshot(), extensions.collect(), &headers).await;
    served.unwrap_or_else(|error| response::error(&error, Format::JSON))
}

async fn openapi_v3_index(State(apis): State<Discovery>, headers: HeaderMap) -> Response<Body> {
    let mut index = kinds::openapi::v3_index(&apis.catalog);
    for (remote, url) in apis.remotes.iter().filter_map(|remote| Some((remote, remote.openapi_url()?))) {
        index["paths"][remote.path().trim_start_matches('/')] = json!({"serverRelativeURL": url});
    }
    discovery::document(&headers, &index)
}

async fn openapi_v3(State(server): Shared, Path(path): Path<String>, headers: HeaderMap) -> Response<Body> {
    match server.openapi_v3.get(server.registry.catalog().snapshot(), path).await {
        Ok(document) => document.respond(&headers),
        Err(error) => response::error(&error, Format::JSON),
    }
}

async fn openid_configuration(State(server): Shared) -> Response<Body> {
    response::value(StatusCode::OK, &server.tokens.discovery(), Encoding::Json)
}

async fn openid_keys(State(server): Shared) -> Response<Body> {
    let keys = serde_json::to_value(server.tokens.jwks()).unwrap_or_default();
    response::bytes(StatusCode::OK, "application/jwk-set+json", keys.to_string())
}

/// Reports the leader lease holder, which agents use to choose a master.
async fn leader(State(server): Shared) -> Response<Body> {
    let Some(leader) = crate::leader::current(&server.store) else {
        let error = ApiError::service_unavailable("no master is known to hold the leader lease");
        return response::error(&error, Format::JSON);
    };
    response::value(StatusCode::OK, &json!(leader), Encoding::Json)
}

/// Reports this member's store status for `xebec status`.
async fn status(State(server): Shared) -> Response<Body> {
    let status = server.store.status();
    let matched: std::collections::HashMap<u64, u64> =
        status.matched.iter().map(|(member, index)| (member.0, index.0)).collect();
    let members: Vec<Member> = status
        .members
        .iter()
        .map(|(member, kind)| Member {
            id: member.id.0,
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            client_url: member.client_url.clone(),
            voter: *kind == store_api::status::MemberKind::Voter,
            matched_index: matched.get(&member.id.0).copied(),
        })
        .collect();
    let replica = Replica {
        term: status.term.0,
        revision: status.revision.0,
        state_hash: format!("{:016x}", status.state_hash),
        compacted_revision: status.compacted.0,
        last_log_index: status.last_log.0,
        applied_index: status.applied.0,
        keys: status.keys,
        stored_bytes: status.stored_bytes,
        leader_changes: status.counters.leader_changes,
        election_milliseconds: status.election_millis,
        needed_election_milliseconds: status.needed_election_millis,
        no_leader: status.no_leader.clone(),
        fsyncs: status.counters.log_syncs.count,
        fsync_microseconds: u64::try_from(status.counters.log_syncs.total.as_micros()).unwrap_or(u64::MAX),
    };
    let disk_shortage = if status.leader == Some(status.id) { Shortage::Full } else { Shortage::NearlyFull };
    let status = Status {
        replica,
        member_id: status.id.0,
        role: format!("{:?}", status.role),
        leader_member_id: status.leader.map(|leader| leader.0),
        disk_bytes: status.disk_bytes,
        pid: std::process::id(),
        members,
        tasks: server.tasks.jobs.health().reports(),
        node_idle_milliseconds: server.node_activity.idle_milliseconds(),
        pressure: Pressure {
            space: space(server.registry.shares()),
            disk: status.has_nospace_alarm.then_some(disk_shortage),
            backlog: server.controller_backlog.borrow().clone(),
            overload: server.flow_control.intake.overload(),
        },
    };
    response::value(StatusCode::OK, &json!(status), Encoding::Json)
}

/// Returns the use of the store.
fn space(shares: &registry::shares::Shares) -> Space {
    let (used_bytes, quota) = (shares.used_now(), shares.quota());
    let largest = shares.largest(CONSUMERS_MAX).into_iter();
    Space {
        used_bytes,
        quota_bytes: quota.unwrap_or(0),
        full: quota.is_some_and(|quota| used_bytes >= quota),
        largest: largest.map(|held| Consumer { name: held.name(), amount: held.bytes }).collect(),
    }
}
