//! The API server as the controller sees it: a TLS proxy on the loopback interface that records requests and injects
//! faults. It decodes no object, so the client's language and encoding do not matter.

mod request_info;
mod watches;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use checker::controllers::{self, uids};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::io::AsyncRead;
use tokio_util::codec::FramedRead;
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use transport::Body;
use transport::listener::{self, Connection, ConnectionLimits, Connections, Listener, Shutdown};
use transport::server::HttpServer;

pub(super) use self::watches::Ending;
use self::watches::{Framing, Watches};
use super::control_plane::{AUDIT_ID, Admin, BOOKKEEPING, CONTROLLER_ID, LEASES};
use super::plan::Action;
use super::state::State;
use crate::recorder::Recorder;

/// Over HTTP/1.1, each watch has a connection.
const CONNECTIONS_MAX: usize = 1024;
/// More than the server accepts, so that it is the one to reject a body.
const BODY_BYTES_MAX: usize = 8 << 20;
/// The most requests of one run, which take about 30 MB.
pub(super) const REQUESTS_MAX: usize = 100_000;
/// The delay of each write of a controller that is in a loop, which would otherwise starve the other runs.
const LOOP_DELAY: Duration = Duration::from_millis(50);

pub(super) struct Proxy {
    pub(super) state: Mutex<State>,
    pub(super) watches: Watches,
    /// More writes than this in response to one step or fault are taken for a loop.
    pub(super) writes_max: usize,
    admin: Admin,
    recorder: Arc<Recorder>,
    address: SocketAddr,
    ca_pem: String,
}

/// A recorded request on its way.
#[derive(Clone)]
struct Call {
    index: usize,
    info: controllers::Request,
    connection: CancellationToken,
}

impl Proxy {
    /// Serves until the returned task is dropped.
    pub(super) async fn start(
        state: State,
        writes_max: usize,
        admin: Admin,
        recorder: Arc<Recorder>,
    ) -> Result<(Arc<Proxy>, AbortOnDropHandle<()>)> {
        let (socket, address) = listener::bind((Ipv4Addr::LOCALHOST, 0).into()).await?;
        let (ca_pem, tls) = certificates()?;
        let (state, watches) = (Mutex::new(state), Watches::default());
        let proxy = Arc::new(Proxy { state, watches, writes_max, admin, recorder, address, ca_pem });
        let connections = Connections::new(ConnectionLimits::new(CONNECTIONS_MAX));
        let listener = Listener::new(Some(Arc::new(move || tls.clone())), connections);
        let shared = proxy.clone();
        let serving = listener
            .serve(socket, Shutdown::default(), move |accepted| shared.clone().serve(accepted).boxed());
        Ok((proxy, AbortOnDropHandle::new(tokio::spawn(serving))))
    }

    /// Returns the number and the kubeconfig of a new replica.
    pub(super) fn admit_replica(&self) -> (usize, Value) {
        let token = format!("{:032x}", rand::random::<u128>());
        let cluster = json!({
            "server": format!("https://{}", self.address),
            "certificate-authority-data": BASE64_STANDARD.encode(&self.ca_pem),
        });
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "jepsen",
            "clusters": [{"name": "jepsen", "cluster": cluster}],
            "users": [{"name": "jepsen", "user": {"token": token}}],
            "contexts": [{"name": "jepsen", "context": {"cluster": "jepsen", "user": "jepsen", "namespace": "default"}}],
        });
        let tokens = &mut self.state.lock().tokens;
        tokens.push(token);
        (tokens.len(), kubeconfig)
    }

    async fn serve(self: Arc<Self>, Connection { stream, slot, .. }: Connection) {
        let broken = CancellationToken::new();
        let connection = broken.clone();
        let serving = HttpServer::http1().serve(stream, move |request| {
            let Some(replica) = self.authenticate(&request) else {
                return async { failure(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized") }.boxed();
            };
            slot.keep();
            let failed = |error| failure(StatusCode::BAD_GATEWAY, "InternalError", &format!("{error:#}"));
            let handled = self.clone().handle(replica, request, connection.clone());
            handled.map(move |response| response.unwrap_or_else(failed)).boxed()
        });
        tokio::select! {
            biased;
            () = broken.cancelled() => {}
            () = serving => {}
        }
    }

    fn authenticate(&self, request: &Request<Incoming>) -> Option<usize> {
        let (_, token) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        // The time to compare hashes tells nothing about a token.
        let hash = Sha256::digest(token);
        self.state.lock().tokens.iter().position(|known| Sha256::digest(known) == hash).map(|index| index + 1)
    }

    async fn handle(
        self: Arc<Self>,
        replica: usize,
        request: Request<Incoming>,
        connection: CancellationToken,
    ) -> Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
        let mut request = Request::from_parts(head, Body::full(body.to_bytes()));
        request.headers_mut().remove(ACCEPT_ENCODING);
        let Some(mut info) = request_info::parse(request.method(), request.uri()) else {
            return self.forward(request, None).await;
        };
        if BOOKKEEPING.contains(&info.target.resource.as_str()) {
            let response = self.forward(request, None).await?;
            if info.target.resource == LEASES && info.is_write() && response.status().is_success() {
                let former = self.state.lock().leader.replace(replica);
                if former != Some(replica) {
                    self.recorder.note(format!("replica {replica} holds the Lease"));
                }
            }
            return Ok(response);
        }
        info.replica = replica;
        let (index, action) = self.record(&mut info)?;
        request.headers_mut().insert(AUDIT_ID, format!("{CONTROLLER_ID}{index}").try_into()?);
        let call = Call { index, info, connection };
        let response = match action {
            Some(action) => self.inject(action, request, &call).await?,
            None => self.answer(request, &call).await?,
        };
        let mut state = self.state.lock();
        state.active_at = self.recorder.now();
        state.trace.requests[index].code = Some(response.status().as_u16());
        Ok(response)
    }

    /// Returns the index of a new request, and the fault that it gets.
    fn record(&self, info: &mut controllers::Request) -> Result<(usize, Option<Action>)> {
        let mut state = self.state.lock();
        let index = state.trace.requests.len();
        ensure!(index < REQUESTS_MAX, "too many requests for one run");
        info.step = state.step;
        let action = state.trigger_at(info, &self.recorder);
        info.called = self.recorder.now();
        state.active_at = info.called;
        state.recent_writes += usize::from(info.is_write());
        state.trace.requests.push(info.clone());
        Ok((index, action))
    }

    async fn inject(
        self: &Arc<Self>,
        action: Action,
        request: Request<Body>,
        call: &Call,
    ) -> Result<Response<Body>> {
        let lasting = self.state.lock().lasting.clone().context("the fault has ended");
        match action {
            Action::Throttle => {
                let message = "Too many requests, please try again later.";
                let mut response = failure(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message);
                response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(1));
                Ok(response)
            }
            Action::InternalError => {
                Ok(failure(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", "etcdserver: leader changed"))
            }
            Action::Unavailable => Ok(failure(
                StatusCode::SERVICE_UNAVAILABLE,
                "ServiceUnavailable",
                "apiserver is shutting down",
            )),
            Action::Timeout => {
                self.admin.send(request).await?;
                Ok(failure(
                    StatusCode::GATEWAY_TIMEOUT,
                    "Timeout",
                    "Timeout: request did not complete in time",
                ))
            }
            Action::Disconnect => {
                self.admin.send(request).await?;
                call.connection.cancel();
                std::future::pending().await
            }
            Action::Kill => {
                // A guard, because this future is dropped if the client hangs up.
                let ready = lasting?.ready.drop_guard();
                self.admin.send(request).await?;
                drop(ready);
                std::future::pending().await
            }
            Action::Pause => {
                lasting?.release.cancelled().await;
                self.answer(request, call).await
            }
            Action::Conflict => {
                let path = request.uri().path();
                self.admin
                    .touch(path.strip_suffix(&format!("/{}", call.info.subresource)).unwrap_or(path))
                    .await?;
                self.answer(request, call).await
            }
            Action::DelayWatch | Action::BreakWatch | Action::Gone | Action::Lag | Action::RestartLagging => {
                self.answer(request, call).await
            }
        }
    }

    /// Responds as the member that the controller is connected to, which may lag or have compacted its history.
    async fn answer(self: &Arc<Self>, mut request: Request<Body>, call: &Call) -> Result<Response<Body>> {
        let Call { index, info, .. } = call;
        let is_looping = {
            let mut state = self.state.lock();
            let compacted = state.compacted.get(&info.target.resource).max(state.compacted.get("")).copied();
            if info.verb == "watch"
                && !request.headers().contains_key(UPGRADE)
                && let Some((after, oldest)) = request_info::resumes_after(request.uri()).zip(compacted)
                && after < oldest
            {
                let message = format!("too old resource version: {after} ({oldest})");
                state.trace.requests[*index].fault = Some(format!("410 Gone: {message}"));
                let event = json!({"type": "ERROR", "object": status(StatusCode::GONE, "Expired", &message)});
                return Ok(json_response(StatusCode::OK, &event));
            }
            if let Some(revision) = state.lag
                && info.subresource.is_empty()
                && let Some(stale) = request_info::stale(info.verb, request.uri(), revision)
            {
                state.trace.requests[*index].fault = Some(format!("answered as of revision {revision}"));
                *request.uri_mut() = stale.parse()?;
            }
            state.recent_writes > self.writes_max
        };
        if is_looping && info.is_write() {
            tokio::time::sleep(LOOP_DELAY).await;
        }
        self.forward(request, Some(call)).await
    }

    async fn forward(
        self: &Arc<Self>,
        mut request: Request<Body>,
        call: Option<&Call>,
    ) -> Result<Response<Body>> {
        let client = hyper::upgrade::on(&mut request);
        let mut response = self.admin.send(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let server = TokioIo::new(hyper::upgrade::on(&mut response).await?);
            let (from_server, mut to_server) = tokio::io::split(server);
            let mut output = StreamReader::new(match call {
                Some(call) => self.relay(call, Box::new(from_server), Framing::Opaque),
                None => ReaderStream::new(from_server).boxed(),
            });
            // It ends with either side, and so with the control plane at the latest.
            tokio::spawn(async move {
                let Ok(client) = client.await else { return };
                let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(client));
                tokio::select! {
                    _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
                    _ = tokio::io::copy(&mut output, &mut to_client) => {}
                }
            });
            return Ok(response.map(|_| Body::default()));
        }
        let Some(call) = call else { return Ok(response.map(Body::new)) };
        let (head, body) = response.into_parts();
        if call.info.verb == "watch" && head.status.is_success() {
            let is_json = head
                .headers
                .get(CONTENT_TYPE)
                .is_some_and(|it| it.as_bytes().starts_with(b"application/json"));
            let source = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
            let events = self.relay(
                call,
                Box::new(source),
                if is_json { Framing::Lines } else { Framing::LengthPrefixed },
            );
            return Ok(Response::from_parts(head, Body::new(StreamBody::new(events.map_ok(Frame::data)))));
        }
        let bytes = body.collect().await?.to_bytes();
        if head.status.is_success() {
            self.note_seen(&call.info, &bytes);
        }
        Ok(Response::from_parts(head, Body::full(bytes)))
    }

    fn relay(
        self: &Arc<Self>,
        call: &Call,
        source: Box<dyn AsyncRead + Send + Unpin>,
        framing: Framing,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let Call { info, connection, .. } = call.clone();
        let source = FramedRead::new(source, framing);
        let events = self.watches.relay(info.replica, info.target.resource.clone(), connection, source);
        let proxy = self.clone();
        events.inspect_ok(move |event| proxy.note_seen(&info, event)).boxed()
    }

    fn note_seen(&self, info: &controllers::Request, message: &[u8]) {
        let now = self.recorder.now();
        for uid in uids(message) {
            let mut state = self.state.lock();
            state.active_at = now;
            state
                .trace
                .seen
                .entry((info.replica, info.target.resource.clone(), uid.to_owned()))
                .or_insert(now);
        }
    }
}

/// Returns a new CA, and a configuration with a certificate from it that also passes OpenSSL's strict checks.
fn certificates() -> Result<(String, Arc<ServerConfig>)> {
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, "xebec-jepsen-ca");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?;
    let mut leaf = CertificateParams::new([Ipv4Addr::LOCALHOST.to_string()])?;
    leaf.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let chain = vec![leaf.signed_by(&key, &ca)?.der().clone()];
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    Ok((ca.pem(), Arc::new(config)))
}

fn status(code: StatusCode, reason: &str, message: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure",
        "code": code.as_u16(), "reason": reason, "message": message,
    })
}

fn failure(code: StatusCode, reason: &str, message: &str) -> Response<Body> {
    json_response(code, &status(code, reason, message))
}

/// Protobuf clients understand this too, because they choose their decoder by the response.
fn json_response(code: StatusCode, value: &Value) -> Response<Body> {
    let mut response = Response::new(Body::full(format!("{value}\n")));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
