//! HTTP/2 over TLS to one master at a time: the holder of the leader lease, or any.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::header::{AUTHORIZATION, HeaderValue, USER_AGENT};
use http::{Request, Response, StatusCode, Uri};
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::rt::ReadBufCursor;
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::client::legacy::connect::{Connected, Connection as HyperConnection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tower::{BoxError, Service};

use crate::leader_election::{LEADER_PATH, Leader, choose};
use crate::tls::{ClientTls, TlsError};

/// A dead path is noticed within this time, by the connection's own pings or because none can be opened.
const PATH_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the holder is asked whether it still is.
const LEADER_POLL: Duration = Duration::from_millis(200);
/// A master that does not answer the leader question in this time counts as dead for this round.
const LEADER_POLL_TIMEOUT: Duration = Duration::from_millis(300);
const LEADER_ANSWER_BYTES_MAX: usize = 16 * 1024;

/// What it takes to reach a cluster.
#[derive(Clone, Debug)]
pub struct ConnectConfig {
    /// `https` URLs of masters; one suffices, the others are found through it only while it lives.
    pub servers: Vec<Uri>,
    /// Whom to trust and who to be.
    pub tls: ClientTls,
    /// Sent as `Authorization: Bearer` when set.
    pub bearer_token: Option<String>,
    /// Whether to go where the leader lease is held and to follow it. Otherwise the first server
    /// that answers is used until it fails.
    pub follow_leader: bool,
    /// The program's name, sent as User-Agent.
    pub user_agent: String,
    /// How long an answer to anything but a watch may take.
    pub request_timeout: Duration,
}

/// Why no connection came about.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No server was named.
    #[error("no server given: name at least one master, for example https://10.0.0.1:6443")]
    NoServer,
    /// The TLS material is unusable.
    #[error("the TLS material for the API server cannot be used")]
    Tls(#[from] TlsError),
    /// Nobody answered.
    #[error("no master answered within {waited:?}: {answers}")]
    Unreachable {
        /// How long it was tried.
        waited: Duration,
        /// What each server said last.
        answers: String,
    },
}

/// A client together with the task that keeps it at the right master. Dropping it ends the task;
/// clients cloned from it then stay where they are.
pub struct Connection {
    client: kube::Client,
    target: Arc<watch::Sender<Target>>,
    _follower: DropGuard,
    _task: JoinHandle<()>,
}

impl Connection {
    /// The client. It must be used within the tokio runtime that made the connection.
    pub fn client(&self) -> kube::Client {
        self.client.clone()
    }

    /// The holder that requests go to now, once one is known.
    pub fn leader(&self) -> Option<Leader> {
        self.target.borrow().leader.clone()
    }

    /// Waits until a holder is known and returns it.
    pub async fn wait_for_leader(&mut self, wait: Duration) -> Option<Leader> {
        let mut target = self.target.subscribe();
        let known = target.wait_for(|target| target.leader.is_some());
        tokio::time::timeout(wait, known).await.ok()?.ok()?.leader.clone()
    }

    /// Looks for the holder among these masters from now on.
    pub fn set_servers(&self, servers: Vec<Uri>) {
        self.target.send_modify(|target| target.servers = servers.into());
    }

    /// Comes as somebody else from now on, or with a newer certificate: requests that run end as they began,
    /// watches resume. A master refuses a certificate that has expired even where it was shown before that.
    pub fn set_tls(&self, tls: &ClientTls) -> Result<(), TlsError> {
        let http = http_client(tls, Some(PATH_TIMEOUT))?;
        self.target.send_modify(|target| {
            target.http = http;
            target.end_watches();
        });
        Ok(())
    }
}

/// Connects and waits at most `wait` for a first answer.
pub async fn connect(config: ConnectConfig, wait: Duration) -> Result<Connection, ConnectError> {
    let mut target = Target::first(&config)?;
    let follower = Follower { http: target.http.clone(), servers: target.servers.clone() };
    let started = tokio::time::Instant::now();
    loop {
        let round = follower.ask(&config.servers).await;
        let answers: Vec<Leader> = round.iter().filter_map(|(_, answer)| answer.clone().ok()).collect();
        let reachable = round.iter().find(|(_, answer)| !matches!(answer, Err(Unanswered::Dead(_))));
        if let Some(leader) = choose(None, &answers).filter(|_| config.follow_leader) {
            target.go_to(leader);
            break;
        }
        if let Some((server, _)) = reachable.filter(|_| !config.follow_leader) {
            target.base = server.clone();
            break;
        }
        if started.elapsed() >= wait {
            let answers = round
                .iter()
                .map(|(server, answer)| format!("{server} {}", describe(answer)))
                .collect::<Vec<_>>();
            return Err(ConnectError::Unreachable { waited: wait, answers: answers.join("; ") });
        }
        tokio::time::sleep(LEADER_POLL).await;
    }
    Ok(begin(config, target))
}

/// Connects as soon as a master answers. Until then requests fail.
pub fn connect_lazy(config: ConnectConfig) -> Result<Connection, ConnectError> {
    let target = Target::first(&config)?;
    Ok(begin(config, target))
}

fn begin(config: ConnectConfig, target: Target) -> Connection {
    let follower = Follower { http: target.http.clone(), servers: target.servers.clone() };
    let target = Arc::new(watch::Sender::new(target));
    let transport = Transport {
        target: target.subscribe(),
        user_agent: header(&config.user_agent),
        bearer: config.bearer_token.as_deref().map(|token| header(&format!("Bearer {token}"))),
        request_timeout: config.request_timeout,
    };
    let stop = CancellationToken::new();
    let task = tokio::spawn(follower.follow(target.clone(), config.follow_leader, stop.clone()));
    Connection {
        client: kube::Client::new(transport, "default"),
        target,
        _follower: stop.drop_guard(),
        _task: task,
    }
}

fn header(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("xebec"))
}

fn describe(answer: &Result<Leader, Unanswered>) -> String {
    match answer {
        Ok(leader) => format!("names {} (term {})", leader.holder, leader.term),
        Err(Unanswered::NoLeader) => "answers, but knows no leader".to_owned(),
        Err(Unanswered::Dead(why)) => why.clone(),
    }
}

type Http = HyperClient<Connector, Body>;

/// Where a path dies within `patience`, another is looked for; without it, whoever asks sets the limit.
fn http_client(tls: &ClientTls, patience: Option<Duration>) -> Result<Http, TlsError> {
    let connector = Connector { tls: TlsConnector::from(tls.config()?), patience };
    let mut builder = HyperClient::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new()).http2_only(true);
    if let Some(patience) = patience {
        builder.http2_keep_alive_interval(patience).http2_keep_alive_timeout(patience);
    }
    Ok(builder.build(connector))
}

/// One request to one server, without following anybody: for joining, and for tools. It takes as long as it
/// takes: there is no other path to try, and a far or busy master needs more than the workers' patience.
pub async fn request_once(
    tls: &ClientTls,
    bearer_token: Option<&str>,
    request: Request<Bytes>,
    answer_bytes_max: usize,
) -> Result<(StatusCode, Bytes), BoxError> {
    let http = http_client(tls, None)?;
    let mut request = request.map(|bytes| Body::from(bytes.to_vec()));
    if let Some(token) = bearer_token {
        request.headers_mut().insert(AUTHORIZATION, HeaderValue::from_str(&format!("Bearer {token}"))?);
    }
    let answer = http.request(request).await.map_err(with_sources)?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), answer_bytes_max).collect().await?.to_bytes();
    Ok((status, body))
}

/// hyper's client error says only "client error (Connect)": what matters stands in its sources.
fn with_sources(error: impl std::error::Error) -> BoxError {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text = format!("{text}: {inner}");
        source = inner.source();
    }
    text.into()
}

/// Where requests go.
#[derive(Clone, Debug)]
struct Target {
    http: Http,
    base: Uri,
    /// Who is asked for the holder.
    servers: Arc<[Uri]>,
    leader: Option<Leader>,
    /// Cancelled when requests go elsewhere: watches end then, and resume there.
    moved: CancellationToken,
}

impl Target {
    /// The first server, before anybody was asked.
    fn first(config: &ConnectConfig) -> Result<Target, ConnectError> {
        let base = config.servers.first().cloned().ok_or(ConnectError::NoServer)?;
        let http = http_client(&config.tls, Some(PATH_TIMEOUT))?;
        let servers = config.servers.clone().into();
        Ok(Target { http, base, servers, leader: None, moved: CancellationToken::new() })
    }

    fn end_watches(&mut self) {
        std::mem::take(&mut self.moved).cancel();
    }

    fn go_to(&mut self, leader: Leader) {
        let Ok(base) = leader.url.parse::<Uri>() else {
            tracing::warn!(url = leader.url, "the holder's URL cannot be parsed");
            return;
        };
        if base.authority() != self.base.authority() {
            self.end_watches();
            self.base = base;
        }
        self.leader = Some(leader);
    }
}

#[derive(Clone, Debug)]
enum Unanswered {
    NoLeader,
    Dead(String),
}

/// Asks masters who holds the leader lease.
struct Follower {
    http: Http,
    servers: Arc<[Uri]>,
}

impl Follower {
    async fn ask(&self, servers: &[Uri]) -> Vec<(Uri, Result<Leader, Unanswered>)> {
        join_all(servers.iter().map(|server| async move { (server.clone(), self.ask_one(server).await) }))
            .await
    }

    async fn ask_one(&self, server: &Uri) -> Result<Leader, Unanswered> {
        let dead = |error: BoxError| Unanswered::Dead(error.to_string());
        let question = async {
            let uri = rebase(server, &Uri::from_static(LEADER_PATH)).map_err(|error| dead(error.into()))?;
            let request = Request::get(uri).body(Body::empty()).map_err(|error| dead(error.into()))?;
            let answer = self.http.request(request).await.map_err(|error| dead(with_sources(error)))?;
            if answer.status() != StatusCode::OK {
                return Err(Unanswered::NoLeader);
            }
            let body = Limited::new(answer.into_body(), LEADER_ANSWER_BYTES_MAX);
            let body = body.collect().await.map_err(dead)?.to_bytes();
            serde_json::from_slice(&body).map_err(|_| Unanswered::NoLeader)
        };
        match tokio::time::timeout(LEADER_POLL_TIMEOUT, question).await {
            Ok(answer) => answer,
            Err(_) => Err(Unanswered::Dead("did not answer in time".to_owned())),
        }
    }

    /// Asks the present target; when it is dead or no longer the holder, asks everybody.
    async fn follow(
        mut self,
        target: Arc<watch::Sender<Target>>,
        follow_leader: bool,
        stop: CancellationToken,
    ) {
        while stop.run_until_cancelled(tokio::time::sleep(LEADER_POLL)).await.is_some() {
            let current = target.borrow().clone();
            self.http.clone_from(&current.http);
            self.servers.clone_from(&current.servers);
            let own_word = self.ask_one(&current.base).await;
            if follow_leader {
                if matches!(&own_word, Ok(leader) if leader.is_self) {
                    if current.leader.as_ref().map(|leader| leader.term)
                        != own_word.as_ref().ok().map(|l| l.term)
                    {
                        self.move_to(&target, own_word.into_iter().collect());
                    }
                    continue;
                }
                let mut answers: Vec<Leader> =
                    self.ask(&self.servers).await.into_iter().filter_map(|(_, answer)| answer.ok()).collect();
                answers.extend(own_word);
                self.move_to(&target, answers);
            } else if matches!(own_word, Err(Unanswered::Dead(_))) {
                let round = self.ask(&self.servers).await;
                let alive = round.into_iter().find(|(_, answer)| !matches!(answer, Err(Unanswered::Dead(_))));
                // One that was only slow to answer keeps its watches.
                if let Some((server, _)) = alive.filter(|(server, _)| *server != current.base) {
                    target.send_modify(|target| {
                        target.end_watches();
                        target.base = server;
                    });
                }
            }
        }
    }

    fn move_to(&self, target: &watch::Sender<Target>, answers: Vec<Leader>) {
        let current = target.borrow().leader.clone();
        let Some(leader) = choose(current.as_ref(), &answers) else { return };
        if current.as_ref().is_none_or(|current| current.term != leader.term || current.url != leader.url) {
            tracing::info!(
                holder = leader.holder,
                term = leader.term,
                url = leader.url,
                "following the leader lease"
            );
        }
        target.send_modify(|target| target.go_to(leader));
    }
}

/// `path` with its query at `base`'s scheme and authority.
fn rebase(base: &Uri, path: &Uri) -> Result<Uri, http::Error> {
    let mut builder = Uri::builder().scheme("https");
    if let Some(authority) = base.authority() {
        builder = builder.authority(authority.clone());
    }
    builder.path_and_query(path.path_and_query().map_or("/", |path| path.as_str())).build()
}

#[derive(Clone)]
struct Transport {
    target: watch::Receiver<Target>,
    user_agent: HeaderValue,
    bearer: Option<HeaderValue>,
    request_timeout: Duration,
}

impl Service<Request<Body>> for Transport {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let Target { http, base, moved, .. } = this.target.borrow().clone();
            let streams = is_stream(request.uri());
            *request.uri_mut() = rebase(&base, request.uri())?;
            request.headers_mut().insert(USER_AGENT, this.user_agent.clone());
            if let Some(bearer) = this.bearer.clone() {
                request.headers_mut().insert(AUTHORIZATION, bearer);
            }
            let answer = http.request(request);
            let answer = if streams {
                tokio::select! {
                    answer = answer => answer,
                    () = moved.cancelled() => return Err("requests go elsewhere now".into()),
                }
            } else {
                tokio::time::timeout(this.request_timeout, answer).await?
            };
            let answer = answer.map_err(with_sources)?;
            let moved = streams.then(|| Box::pin(moved.cancelled_owned()));
            Ok(answer.map(|body| ResponseBody { body, moved }))
        })
    }
}

fn is_stream(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| {
        query.split('&').any(|pair| matches!(pair, "watch=true" | "watch=1" | "follow=true" | "follow=1"))
    })
}

/// An answer's body; that of a watch ends when requests go elsewhere.
pub struct ResponseBody {
    body: Incoming,
    moved: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(moved) = &mut self.moved
            && moved.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(None);
        }
        Pin::new(&mut self.body).poll_frame(cx).map(|frame| frame.map(|frame| frame.map_err(Into::into)))
    }
}

/// Opens TCP and TLS, within `patience` where there is one.
#[derive(Clone)]
struct Connector {
    tls: TlsConnector,
    patience: Option<Duration>,
}

impl Service<Uri> for Connector {
    type Response = TlsConnection;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<TlsConnection, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector { tls, patience } = self.clone();
        Box::pin(async move {
            let host = uri.host().ok_or("the URL has no host")?.trim_matches(['[', ']']).to_owned();
            let port = uri.port_u16().unwrap_or(443);
            let open = async {
                let tcp = TcpStream::connect((host.as_str(), port)).await?;
                tcp.set_nodelay(true)?;
                let name = ServerName::try_from(host.clone())?;
                Ok::<_, BoxError>(TlsConnection { stream: TokioIo::new(tls.connect(name, tcp).await?) })
            };
            let Some(patience) = patience else { return open.await };
            tokio::time::timeout(patience, open).await.map_err(|_| "connecting took too long")?
        })
    }
}

/// A TLS stream in the form in which hyper's client wants it.
struct TlsConnection {
    stream: TokioIo<TlsStream<TcpStream>>,
}

impl HyperConnection for TlsConnection {
    fn connected(&self) -> Connected {
        Connected::new().negotiated_h2()
    }
}

impl hyper::rt::Read for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: ReadBufCursor<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl hyper::rt::Write for TlsConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A bodiless request for `path` at `server`, for [`request_once`].
pub fn get(server: &Uri, path: &str) -> Result<Request<Bytes>, http::Error> {
    Request::get(format!("{}{path}", server.to_string().trim_end_matches('/'))).body(Bytes::new())
}
