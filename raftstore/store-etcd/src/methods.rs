//! Every method, by its gRPC path and by its path in the JSON gateway.

use std::future::Future;
use std::sync::Arc;
use std::task::Poll;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use http::{Response, StatusCode};
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::{Facade, OVERHEAD_BYTES};
use crate::grpc::{self, Answer, Messages};
use crate::http::CountedCall;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse};
use crate::{contest, lease, maintenance, range_stream, watch};

const JSON: &str = "application/json";

type Answering = BoxFuture<'static, Response<Answer>>;
/// The messages of an answer.
type Outgoing<Res> = BoxStream<'static, Result<Res, Status>>;
/// Answers one request with many messages.
type Handler<Req, Res> = fn(Arc<Facade>, Caller, Req) -> Outgoing<Res>;

/// A call that is to be answered. Whoever knows its path takes it.
pub(crate) struct Call<B> {
    pub(crate) caller: Caller,
    pub(crate) body: B,
}

/// What makes an answer of a message.
macro_rules! answer {
    () => {
        grpc::unary
    };
    ($answer:ident) => {
        grpc::$answer
    };
}

macro_rules! methods {
    ($($package:literal / $method:literal, [$($json:literal),*] => $handler:ident $(by $answer:ident)?;)*) => {
        /// The methods by number, for counting.
        #[allow(non_camel_case_types)] // They are named as their handlers are.
        enum Number { $($handler),* }

        /// Service and name of each.
        pub(crate) const NAMES: &[(&str, &str)] = &[$(($package, $method)),*];

        /// Answers a call of one message by gRPC, if it is one of these.
        pub(crate) fn unary<B: RequestBody>(
            facade: &Arc<Facade>,
            path: &str,
            call: &mut Option<Call<B>>,
        ) -> Option<Answering> {
            Some(match path {
                $(concat!("/", $package, "/", $method) => {
                    let call = call.take()?;
                    let handler = |facade: Arc<Facade>, caller, request| async move {
                        facade.$handler(caller, request).await
                    };
                    answer_one(facade.clone(), Number::$handler as usize, call, handler, answer!($($answer)?)).boxed()
                })*
                _ => return None,
            })
        }

        /// The same by the JSON gateway.
        pub(crate) fn json<B: RequestBody>(
            facade: &Arc<Facade>,
            path: &str,
            call: &mut Option<Call<B>>,
        ) -> Option<Answering> {
            Some(match path {
                $($(concat!("/v3/", $json) => {
                    let Call { caller, body } = call.take()?;
                    let facade = facade.clone();
                    async move {
                        let answer = async {
                            let request = read_json(&facade, body).await?;
                            facade.$handler(caller, request).await
                        };
                        json_answer(answer.await)
                    }
                    .boxed()
                })*)*
                _ => return None,
            })
        }
    };
}

methods! {
    "etcdserverpb.KV" / "Range", ["kv/range"] => range by range;
    "etcdserverpb.KV" / "Put", ["kv/put"] => put;
    "etcdserverpb.KV" / "DeleteRange", ["kv/deleterange"] => delete_range;
    "etcdserverpb.KV" / "Txn", ["kv/txn"] => txn;
    "etcdserverpb.KV" / "Compact", ["kv/compaction"] => compact;
    "etcdserverpb.Lease" / "LeaseGrant", ["lease/grant"] => lease_grant;
    "etcdserverpb.Lease" / "LeaseRevoke", ["lease/revoke", "kv/lease/revoke"] => lease_revoke;
    "etcdserverpb.Lease" / "LeaseTimeToLive", ["lease/timetolive", "kv/lease/timetolive"] => lease_time_to_live;
    "etcdserverpb.Lease" / "LeaseLeases", ["lease/leases", "kv/lease/leases"] => lease_leases;
    "etcdserverpb.Cluster" / "MemberAdd", ["cluster/member/add"] => member_add;
    "etcdserverpb.Cluster" / "MemberRemove", ["cluster/member/remove"] => member_remove;
    "etcdserverpb.Cluster" / "MemberUpdate", ["cluster/member/update"] => member_update;
    "etcdserverpb.Cluster" / "MemberList", ["cluster/member/list"] => member_list;
    "etcdserverpb.Cluster" / "MemberPromote", ["cluster/member/promote"] => member_promote;
    "etcdserverpb.Maintenance" / "Alarm", ["maintenance/alarm"] => alarm;
    "etcdserverpb.Maintenance" / "Status", ["maintenance/status"] => status;
    "etcdserverpb.Maintenance" / "Defragment", ["maintenance/defragment"] => defragment;
    "etcdserverpb.Maintenance" / "Hash", ["maintenance/hash"] => hash;
    "etcdserverpb.Maintenance" / "HashKV", ["maintenance/hashkv"] => hash_kv;
    "etcdserverpb.Maintenance" / "MoveLeader", ["maintenance/transfer-leadership"] => move_leader;
    "etcdserverpb.Maintenance" / "Downgrade", ["maintenance/downgrade"] => downgrade;
    "etcdserverpb.Auth" / "AuthEnable", ["auth/enable"] => auth_enable;
    "etcdserverpb.Auth" / "AuthDisable", ["auth/disable"] => auth_disable;
    "etcdserverpb.Auth" / "AuthStatus", ["auth/status"] => auth_status;
    "etcdserverpb.Auth" / "Authenticate", ["auth/authenticate"] => authenticate;
    "etcdserverpb.Auth" / "UserAdd", ["auth/user/add"] => user_add;
    "etcdserverpb.Auth" / "UserGet", ["auth/user/get"] => user_get;
    "etcdserverpb.Auth" / "UserList", ["auth/user/list"] => user_list;
    "etcdserverpb.Auth" / "UserDelete", ["auth/user/delete"] => user_delete;
    "etcdserverpb.Auth" / "UserChangePassword", ["auth/user/changepw"] => user_change_password;
    "etcdserverpb.Auth" / "UserGrantRole", ["auth/user/grant"] => user_grant_role;
    "etcdserverpb.Auth" / "UserRevokeRole", ["auth/user/revoke"] => user_revoke_role;
    "etcdserverpb.Auth" / "RoleAdd", ["auth/role/add"] => role_add;
    "etcdserverpb.Auth" / "RoleGet", ["auth/role/get"] => role_get;
    "etcdserverpb.Auth" / "RoleList", ["auth/role/list"] => role_list;
    "etcdserverpb.Auth" / "RoleDelete", ["auth/role/delete"] => role_delete;
    "etcdserverpb.Auth" / "RoleGrantPermission", ["auth/role/grant"] => role_grant_permission;
    "etcdserverpb.Auth" / "RoleRevokePermission", ["auth/role/revoke"] => role_revoke_permission;
    "v3electionpb.Election" / "Campaign", ["election/campaign"] => campaign;
    "v3electionpb.Election" / "Proclaim", ["election/proclaim"] => proclaim;
    "v3electionpb.Election" / "Leader", ["election/leader"] => leader;
    "v3electionpb.Election" / "Resign", ["election/resign"] => resign;
    "v3lockpb.Lock" / "Lock", ["lock/lock"] => lock;
    "v3lockpb.Lock" / "Unlock", ["lock/unlock"] => unlock;
    "xebecpb.Past" / "KeyHistory", ["xebec/key-history"] => key_history;
    "xebecpb.Past" / "RevisionAt", ["xebec/revision-at"] => revision_at;
    "xebecpb.Profile" / "Election", ["xebec/profile"] => profile;
    "grpc.health.v1.Health" / "Check", [] => health_check;
}

/// The methods whose calls have many messages both ways, numbered behind those of one message.
pub(crate) const STREAMS: &[(&str, &str)] =
    &[("etcdserverpb.Watch", "Watch"), ("etcdserverpb.Lease", "LeaseKeepAlive")];
const WATCH: usize = NAMES.len();
const KEEP_ALIVE: usize = WATCH + 1;

/// The body of a request, of any connection.
pub(crate) trait RequestBody:
    Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static
{
}

impl<B> RequestBody for B where
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static
{
}

async fn answer_one<B, Req, Res, Fut>(
    facade: Arc<Facade>,
    method: usize,
    Call { caller, body }: Call<B>,
    handler: impl FnOnce(Arc<Facade>, Caller, Req) -> Fut,
    respond: impl FnOnce(Result<Res, Status>) -> Response<Answer>,
) -> Response<Answer>
where
    B: RequestBody,
    Req: Message + Default,
    Res: Message,
    Fut: Future<Output = Result<Res, Status>>,
{
    let mut counted = CountedCall::begin(facade.clone(), method);
    let answer = async {
        check_leader(&facade, &caller)?;
        let mut messages = Messages::new(body, bytes_max(&facade));
        let request = messages.next().await?.ok_or_else(|| Status::internal("the request has no message"))?;
        handler(facade, caller, request).await
    };
    let answer = answer.await;
    counted.code = answer.as_ref().map_or_else(|status| status.code(), |_| Code::Ok);
    respond(answer)
}

/// Holds a call back until a member that has just started knows users and roles as they are now. Only how it is itself
/// is told at once.
pub(crate) fn once_caught_up(
    facade: Arc<Facade>,
    caller: Caller,
    path: &str,
    answering: Answering,
) -> Answering {
    if matches!(path, "/etcdserverpb.Maintenance/Status" | "/v3/maintenance/status")
        || path.starts_with("/grpc.health.")
    {
        return answering;
    }
    let is_json = path.starts_with("/v3/");
    async move {
        let caught_up = async {
            check_leader(&facade, &caller)?;
            facade.linearize().await
        };
        match caught_up.await {
            Ok(()) => answering.await,
            Err(refused) if is_json => json_answer::<()>(Err(refused)),
            Err(refused) => grpc::refusal(&refused),
        }
    }
    .boxed()
}

/// Who wants a leader is refused while there is none.
fn check_leader(facade: &Facade, caller: &Caller) -> Result<(), Status> {
    if caller.wants_leader() && facade.operations.member_status().leader.is_none() {
        return Err(status(errors::NO_LEADER));
    }
    Ok(())
}

fn bytes_max(facade: &Facade) -> usize {
    facade.limits.request_bytes_max + OVERHEAD_BYTES
}

/// Answers a call of many messages by gRPC.
pub(crate) fn streaming<B: RequestBody>(
    facade: &Arc<Facade>,
    path: &str,
    call: &mut Option<Call<B>>,
) -> Option<Answering> {
    let facade = facade.clone();
    Some(match path {
        "/etcdserverpb.Watch/Watch" => both_ways(facade, WATCH, call.take()?, watch::watches),
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            both_ways(facade, KEEP_ALIVE, call.take()?, lease::keep_alives)
        }
        "/etcdserverpb.KV/RangeStream" => one_way(facade, call.take()?, range_stream::pieces),
        "/etcdserverpb.Maintenance/Snapshot" => one_way(facade, call.take()?, maintenance::snapshot),
        "/v3electionpb.Election/Observe" => one_way(facade, call.take()?, contest::observe),
        "/grpc.health.v1.Health/Watch" => one_way(facade, call.take()?, health_watch),
        _ => return None,
    })
}

fn both_ways<B: RequestBody, Req, Res>(
    facade: Arc<Facade>,
    method: usize,
    Call { caller, body }: Call<B>,
    handler: impl FnOnce(Arc<Facade>, Caller, Outgoing<Req>) -> Outgoing<Res> + Send + 'static,
) -> Answering
where
    Req: Message + Default + Send + 'static,
    Res: Message + 'static,
{
    let messages = Messages::new(body, bytes_max(&facade));
    let requests = stream::unfold(messages, |mut messages| async move {
        let next = messages.next().await.transpose()?;
        Some((next, messages))
    });
    let mut counted = CountedCall::begin(facade.clone(), method);
    let answer = match check_leader(&facade, &caller) {
        Ok(()) => grpc::stream(until_over(counted, handler(facade, caller, requests.boxed()))),
        Err(refused) => {
            counted.code = refused.code();
            grpc::refusal(&refused)
        }
    };
    futures::future::ready(answer).boxed()
}

/// The messages of a call that counts as answered once they are over, or nobody takes them any more.
fn until_over<Res: 'static>(mut counted: CountedCall, mut messages: Outgoing<Res>) -> Outgoing<Res> {
    stream::poll_fn(move |context| {
        // The whole of it belongs to the stream: it counts when that is dropped.
        let counted = &mut counted;
        let next = messages.poll_next_unpin(context);
        match &next {
            Poll::Ready(Some(Err(refused))) => counted.code = refused.code(),
            Poll::Ready(None) => counted.code = Code::Ok,
            Poll::Ready(Some(Ok(_))) | Poll::Pending => {}
        }
        next
    })
    .boxed()
}

fn one_way<B: RequestBody, Req, Res>(
    facade: Arc<Facade>,
    Call { caller, body }: Call<B>,
    handler: Handler<Req, Res>,
) -> Answering
where
    Req: Message + Default + Send + 'static,
    Res: Message + 'static,
{
    async move {
        let mut messages = Messages::new(body, bytes_max(&facade));
        let request = match messages.next().await {
            Ok(Some(request)) => request,
            Ok(None) => return grpc::refusal(&Status::internal("the request has no message")),
            Err(refused) => return grpc::refusal(&refused),
        };
        grpc::stream(handler(facade, caller, request))
    }
    .boxed()
}

/// Answers a call of many messages by the JSON gateway: one JSON object a line.
pub(crate) fn json_streaming<B: RequestBody>(
    facade: &Arc<Facade>,
    path: &str,
    call: &mut Option<Call<B>>,
) -> Option<Answering> {
    let facade = facade.clone();
    Some(match path {
        "/v3/watch" => json_one_way(facade, call.take()?, |facade, caller, request| {
            // The stream goes on after its one request.
            watch::watches(facade, caller, stream::iter([Ok(request)]).chain(stream::pending()))
        }),
        "/v3/lease/keepalive" => json_one_way(facade, call.take()?, |facade, caller, request| {
            lease::keep_alives(facade, caller, stream::iter([Ok(request)]))
        }),
        "/v3/election/observe" => json_one_way(facade, call.take()?, contest::observe),
        "/v3/maintenance/snapshot" => json_one_way(facade, call.take()?, maintenance::snapshot),
        "/v3/xebec/snapshot" => json_one_way(facade, call.take()?, maintenance::own_snapshot),
        _ => return None,
    })
}

fn json_one_way<B: RequestBody, Req, Res>(
    facade: Arc<Facade>,
    Call { caller, body }: Call<B>,
    handler: Handler<Req, Res>,
) -> Answering
where
    Req: DeserializeOwned + Send + 'static,
    Res: Serialize + Send + 'static,
{
    async move {
        let request = match read_json(&facade, body).await {
            Ok(request) => request,
            Err(refused) => return json_refusal(&refused),
        };
        let mut answers = handler(facade, caller, request);
        let first = answers.next().await;
        // What fails before it has brought anything fails in HTTP, too: Patroni would take the answer to a
        // keep-alive for the end of its lease, and not ask another member.
        match first {
            Some(Err(refused)) => {
                let body = json_stream_error(&refused).to_string();
                grpc::plain(http_status(refused.code()), JSON, body)
            }
            first => json_lines(stream::iter(first).chain(answers).boxed()),
        }
    }
    .boxed()
}

async fn read_json<B: RequestBody, Req: DeserializeOwned>(facade: &Facade, body: B) -> Result<Req, Status> {
    let body = Limited::new(body, bytes_max(facade)).collect().await;
    let body = body.map_err(|error| Status::invalid_argument(error.to_string()))?.aggregate();
    serde_json::from_reader(body.reader()).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn json_answer<Res: Serialize>(answer: Result<Res, Status>) -> Response<Answer> {
    match answer
        .and_then(|answer| serde_json::to_vec(&answer).map_err(|error| Status::internal(error.to_string())))
    {
        Ok(body) => grpc::plain(StatusCode::OK, JSON, body),
        Err(refused) => json_refusal(&refused),
    }
}

fn json_lines<Res: Serialize + 'static>(answers: Outgoing<Res>) -> Response<Answer> {
    let lines = answers.map(|answer| {
        let value = match answer {
            Ok(answer) => serde_json::json!({ "result": answer }),
            Err(refused) => json_stream_error(&refused),
        };
        Bytes::from(value.to_string() + "\n")
    });
    let mut response = grpc::plain(StatusCode::OK, JSON, Bytes::new());
    *response.body_mut() = Answer::Pieces(lines.boxed());
    response
}

fn json_error(refused: &Status) -> serde_json::Value {
    let (code, message) = (refused.code() as i32, refused.message());
    serde_json::json!({ "error": message, "code": code, "message": message })
}

/// What grpc-gateway says where a stream fails.
fn json_stream_error(refused: &Status) -> serde_json::Value {
    let status = http_status(refused.code());
    serde_json::json!({ "error": {
        "grpc_code": refused.code() as i32,
        "http_code": status.as_u16(),
        "message": refused.message(),
        "http_status": status.canonical_reason(),
    } })
}

/// A refusal as grpc-gateway has it, with HTTP's code for gRPC's.
fn json_refusal(refused: &Status) -> Response<Answer> {
    grpc::plain(http_status(refused.code()), JSON, json_error(refused).to_string())
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// gRPC's health service knows the server as a whole.
impl Facade {
    pub(crate) async fn health_check(
        &self,
        _: Caller,
        request: HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Status> {
        use crate::proto::health::health_check_response::ServingStatus;
        if !request.service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        let serves = self.operations.member_status().leader.is_some();
        let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
        Ok(HealthCheckResponse { status: status.into() })
    }
}

/// How often a health watch looks.
const HEALTH_POLL: std::time::Duration = std::time::Duration::from_secs(1);

fn health_watch(
    facade: Arc<Facade>,
    caller: Caller,
    request: HealthCheckRequest,
) -> BoxStream<'static, Result<HealthCheckResponse, Status>> {
    stream::unfold((facade, caller, None), move |(facade, caller, last)| {
        let request = request.clone();
        async move {
            loop {
                let now = facade.health_check(caller.clone(), request.clone()).await;
                match now {
                    Ok(now) if last == Some(now) => tokio::time::sleep(HEALTH_POLL).await,
                    Ok(now) => return Some((Ok(now), (facade, caller, Some(now)))),
                    Err(refused) => return Some((Err(refused), (facade, caller, last))),
                }
            }
        }
    })
    .boxed()
}
