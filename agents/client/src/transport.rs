//! The HTTP/2 transport to the API server, with failover. Requests go to one master at a time: either the
//! leader or any reachable one. They never pass through a proxy.
//!
//! The masters announce a new leader. They are polled only while that cannot be relied on (ADR 29).

mod subscriptions;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use component_base::with_jitter;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use http::header::{AUTHORIZATION, HeaderValue, USER_AGENT};
use http::{Request, Response, StatusCode, Uri};
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use kube::client::Body;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tower::{BoxError, Service};
use transport::client::Incoming;
use transport::tls::{ClientTls, TlsError};
use transport::{Client as Http, Connector, Route};

use self::subscriptions::{Coverage, Spread, Subscriptions};
use crate::leader_election::{LEADER_PATH, Leader, choose};
use crate::rest_metrics::RequestTimer;
use crate::retry_budget::{Budgeted, retry_after};

/// Interval and timeout of the HTTP/2 pings of a client that does not follow the leader.
const PATH_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval and timeout of the HTTP/2 pings of a client that follows the leader. It exceeds a node's heartbeat
/// interval, so that only idle connections need pings.
const FOLLOWER_PING: Duration = Duration::from_secs(12);
/// The time after which such a client replaces a connection whose packets are lost. Otherwise TCP's backoff would double
/// a partition, and fenced pods would miss their renewals.
const USER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that requests to the previous leader get to complete. One that is frozen would never fail them.
const DEPOSED_GRACE: Duration = Duration::from_millis(400);
/// The longest that a watch waits for the successor of a lost leader, instead of failing and backing off.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);
/// Interval at which the current master's leader endpoint is polled while no announcement can be expected.
const LEADER_POLL: Duration = Duration::from_millis(200);
/// Extra delay between polls while a master can still announce the new leader. It is longer than a normal election.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(1);
/// The requests in a round of polls with three masters. Rounds are spread over that much more time than watches.
const REQUESTS_PER_ROUND: u32 = 4;
/// The longest delay of a [`Staggered::Poll`], as a multiple of the cluster's [`Spread`].
const POLL_SPREADS: u32 = 20;
/// The same for the pause after a refused watch. The retry budget alone lets 5,000 nodes send 2,500 retries a second,
/// and refusing those takes the CPU time that the nodes' Leases need.
const REFUSED_WATCH_SPREADS: u32 = 10;
/// The shortest timeout of a poll. A master that exceeds the timeout is considered unreachable for that round.
const LEADER_POLL_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// Timeout for connecting, and the longest one of a poll. With TCP and TLS, a first poll takes three round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_RESPONSE_BYTES_MAX: usize = 16 * 1024;
/// The reasons for which requests are not sent or not completed.
const SWITCHED: &str = "request canceled: switched to another master";
const NO_LEADER_YET: &str = "no master is known to hold the leader lease";
const SUPERSEDED: &str = "the reachable masters are behind a leader that this node has followed; if their cluster was \
                          superseded by a restore, start its successor, or go back with `xebec recover`";

/// A request extension for what every node does. The transport delays such a request at random, by more in a larger
/// cluster, so that the masters get a bounded number of them each second.
#[derive(Clone, Copy, Debug)]
pub enum Staggered {
    /// The start of a repeated list. All nodes tend to lose their history at the same time.
    Relist,
    /// A periodic read of something that rarely changes. All nodes together send at most 100 of each a second.
    Poll,
}

impl Staggered {
    fn delay(self, spread: Spread) -> Duration {
        match self {
            Staggered::Relist => spread.random_delay(),
            Staggered::Poll => spread.random_delay() * POLL_SPREADS,
        }
    }
}

/// The configuration of a cluster connection.
#[derive(Clone, Debug)]
pub struct ConnectConfig {
    /// The `https` URLs of masters. One is enough, but other masters can be discovered only while it is
    /// reachable.
    pub servers: Vec<Uri>,
    /// The trust anchor and client identity.
    pub tls: ClientTls,
    /// Sent as `Authorization: Bearer` when set.
    pub bearer_token: Option<String>,
    /// Whether to connect to the leader and follow leadership changes. Otherwise the first reachable server
    /// is used until it fails.
    pub follow_leader: bool,
    /// The [`Contact::floor`] of an earlier run, or 0. With `follow_leader`, no request is
    /// sent until a leader is known whose term began at this revision or later.
    pub leader_floor: u64,
    /// The program's name, sent as User-Agent.
    pub user_agent: String,
    /// Timeout for the response to a non-streaming request.
    pub request_timeout: Duration,
}

/// Request extension that selects one of a few further connections to the same master, which open on first use. A
/// request waits once its connection has 250 streams, so numerous watches must not share the connection of a node's Lease.
#[derive(Clone, Copy, Debug)]
pub struct SideConnection(pub usize);

impl SideConnection {
    /// The number of side connections. A master reserves four connections for each node.
    pub const COUNT: usize = 2;
}

/// A connection error.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The server list is empty.
    #[error("no server configured: specify at least one master, for example https://10.0.0.1:6443")]
    NoServer,
    /// The TLS configuration is invalid.
    #[error("invalid TLS configuration for the API server")]
    Tls(#[from] TlsError),
    /// No master was available in time.
    #[error("no master available after {waited:?}: {responses}")]
    Unreachable {
        /// The time spent trying.
        waited: Duration,
        /// The last result from each server.
        responses: String,
    },
}

/// What a client that follows the leader knows of the masters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The revision at which the term of the latest leader began. No leader below it is followed.
    pub floor: u64,
    /// The number of voters that the current master last announced, or 0 before its first announcement.
    pub voters: usize,
    /// Whether the stream of that master's announcements is broken.
    pub is_broken: bool,
    /// How often a broken stream has been replaced by a working one.
    pub reconnections: u64,
}

/// A client and the background task that handles its failover. Dropping the connection stops the task;
/// existing clients keep using their current master.
pub struct Connection {
    client: kube::Client,
    target: Arc<watch::Sender<Target>>,
    liveness: Liveness,
    _stop: DropGuard,
    _task: JoinHandle<Option<()>>,
}

impl Connection {
    /// Returns the client. Unless it follows the leader, it must be used on the runtime that created the connection.
    pub fn client(&self) -> kube::Client {
        self.client.clone()
    }

    /// Returns the leader that requests currently go to, if known.
    pub fn leader(&self) -> Option<Leader> {
        self.target.borrow().leader.clone()
    }

    /// Waits up to `wait` for a leader to be known and returns it.
    pub async fn wait_for_leader(&mut self, wait: Duration) -> Option<Leader> {
        let mut target = self.target.subscribe();
        let known = target.wait_for(|target| target.leader.is_some());
        tokio::time::timeout(wait, known).await.ok()?.ok()?.leader.clone()
    }

    /// Returns what is known of the masters.
    pub fn contact(&self) -> Contact {
        self.target.borrow().contact
    }

    /// Waits until [`Connection::contact`] differs from `known`.
    pub async fn wait_for_change(&self, known: Contact) {
        let mut target = self.target.subscribe();
        target
            .wait_for(|target| target.contact != known)
            .await
            .expect("invariant: the connection owns the sender");
    }

    /// Forgets the latest leader and lowers the floor, unless that is no longer `from`. The caller must have made sure
    /// that this very leader was rolled back, because deposed leaders and superseded clusters are below the floor too.
    pub fn lower_floor(&self, from: u64, to: u64) {
        self.target.send_modify(|target| {
            if target.contact.floor == from {
                target.contact.floor = to;
                target.leader = None;
                target.refusal = Some(NO_LEADER_YET);
            }
        });
    }

    /// Replaces the list of masters that are polled for the leader.
    pub fn set_servers(&self, servers: Vec<Uri>) {
        self.target.send_modify(|target| target.servers = servers.into());
    }

    /// Switches to new TLS credentials. In-flight requests complete on the old connection and watches resume
    /// on a new one. This is needed because a master rejects an expired certificate even on an established
    /// connection.
    pub fn set_tls(&self, tls: &ClientTls) -> Result<(), TlsError> {
        let http = http_client(tls, self.liveness)?;
        let side = side_clients(tls, self.liveness)?;
        self.target.send_modify(|target| {
            target.http = http;
            target.side = side;
            target.end_watches();
        });
        Ok(())
    }
}

/// Connects to the cluster, waiting up to `wait` for a master to respond.
pub async fn connect(config: ConnectConfig, wait: Duration) -> Result<Connection, ConnectError> {
    let mut target = Target::first(&config)?;
    let poller = LeaderPoller::new(&target);
    let started = tokio::time::Instant::now();
    loop {
        let round = poller.poll_all(&config.servers).await;
        let responses: Vec<Leader> = round
            .iter()
            .filter_map(|(_, response)| response.clone().ok())
            .filter(|leader| target.accepts(leader))
            .collect();
        let reachable =
            round.iter().find(|(_, response)| !matches!(response, Err(PollError::Unreachable(_))));
        if config.follow_leader
            && let Some(leader) = choose(None, &responses)
        {
            target.set_leader(leader);
            break;
        }
        if !config.follow_leader
            && let Some((server, _)) = reachable
        {
            target.base = server.clone();
            break;
        }
        if started.elapsed() >= wait {
            let responses = round
                .iter()
                .map(|(server, response)| format!("{server} {}", describe(response)))
                .collect::<Vec<_>>();
            return Err(ConnectError::Unreachable { waited: wait, responses: responses.join("; ") });
        }
        let mut pause = with_jitter(LEADER_POLL);
        for (_, response) in &round {
            if let Err(PollError::Overloaded(retry_after)) = response {
                pause = pause.max(*retry_after);
            }
        }
        tokio::time::sleep(pause).await;
    }
    Ok(start(config, target))
}

/// Creates a connection without waiting for a master. Requests fail until one is reachable.
pub fn connect_lazy(config: ConnectConfig) -> Result<Connection, ConnectError> {
    let target = Target::first(&config)?;
    Ok(start(config, target))
}

fn start(config: ConnectConfig, target: Target) -> Connection {
    let poller = LeaderPoller::new(&target);
    let target = Arc::new(watch::Sender::new(target));
    let transport = Transport {
        target: target.subscribe(),
        user_agent: header(&config.user_agent),
        bearer: config.bearer_token.as_deref().map(|token| header(&format!("Bearer {token}"))),
        request_timeout: config.request_timeout,
        runtime: config.follow_leader.then(Handle::current),
    };
    let stop = CancellationToken::new();
    let (followed, follow_leader) = (target.clone(), config.follow_leader);
    let task = tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
        let coverage = watch::Sender::new(Coverage::Insufficient);
        tokio::select! {
            () = poller.follow(&followed, follow_leader, coverage.subscribe()) => {}
            () = follow_announcements(&followed, &coverage), if follow_leader => {}
        }
    }));
    Connection {
        client: kube::Client::new(Budgeted::new(transport), "default"),
        target,
        liveness: Liveness::of(&config),
        _stop: stop.drop_guard(),
        _task: task,
    }
}

fn header(text: &str) -> HeaderValue {
    HeaderValue::from_bytes(text.as_bytes()).unwrap_or_else(|_| HeaderValue::from_static("xebec"))
}

fn describe(response: &Result<Leader, PollError>) -> String {
    match response {
        Ok(leader) => format!("reports leader {} (term {})", leader.holder, leader.term),
        Err(PollError::NoLeader) => "is reachable but has no leader".to_owned(),
        Err(PollError::Overloaded(_)) => "is overloaded".to_owned(),
        Err(PollError::Unreachable(reason)) => reason.clone(),
    }
}

/// How a client notices a dead connection.
#[derive(Clone, Copy)]
enum Liveness {
    /// The caller applies its own timeout, also to connecting.
    Unchecked,
    /// By frequent pings.
    Pings,
    /// By missing TCP acknowledgments. A master cannot afford frequent pings from every node.
    Acknowledgments,
}

impl Liveness {
    fn of(config: &ConnectConfig) -> Liveness {
        if config.follow_leader { Liveness::Acknowledgments } else { Liveness::Pings }
    }
}

/// Builds an HTTP/2 client.
fn http_client(tls: &ClientTls, liveness: Liveness) -> Result<Http, TlsError> {
    let mut connector = Connector::new(Route::Cluster).with_tls(tls.config()?);
    let mut options = Http::options();
    options.http2_only(true);
    match liveness {
        Liveness::Unchecked => {}
        Liveness::Pings => {
            connector = connector.with_timeout(CONNECT_TIMEOUT);
            options.http2_keep_alive_interval(PATH_TIMEOUT).http2_keep_alive_timeout(PATH_TIMEOUT);
        }
        Liveness::Acknowledgments => {
            connector = connector.with_timeout(CONNECT_TIMEOUT).with_user_timeout(USER_TIMEOUT);
            options.http2_keep_alive_interval(FOLLOWER_PING).http2_keep_alive_timeout(FOLLOWER_PING);
            // The pool takes a connection that carries only a subscription for idle.
            options.pool_idle_timeout(None);
        }
    }
    Ok(Http::new(connector, &options))
}

fn side_clients(tls: &ClientTls, liveness: Liveness) -> Result<Arc<[Http]>, TlsError> {
    (0..SideConnection::COUNT).map(|_| http_client(tls, liveness)).collect()
}

/// Sends one request to one server, without failover; used for joining and by tools. There is no timeout,
/// because there is no alternative server and a distant or busy master may need longer than `CONNECT_TIMEOUT`.
pub async fn request_once(
    tls: &ClientTls,
    bearer_token: Option<&str>,
    request: Request<Bytes>,
    response_bytes_max: usize,
) -> Result<(StatusCode, Bytes), BoxError> {
    let http = http_client(tls, Liveness::Unchecked)?;
    let mut request = request.map(transport::Body::full);
    if let Some(token) = bearer_token {
        request.headers_mut().insert(AUTHORIZATION, HeaderValue::from_str(&format!("Bearer {token}"))?);
    }
    let response = http.request(request).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), response_bytes_max).collect().await?.to_bytes();
    Ok((status, body))
}

/// The current destination of requests.
#[derive(Clone, Debug)]
struct Target {
    http: Http,
    /// The client of each [`SideConnection`].
    side: Arc<[Http]>,
    base: Uri,
    /// The masters to poll for the leader.
    servers: Arc<[Uri]>,
    leader: Option<Leader>,
    /// Has the floor, above which every restore and recovery starts.
    contact: Contact,
    /// Why requests fail without being sent, if they do.
    refusal: Option<&'static str>,
    /// Canceled when the destination changes, which ends watches so that they resume on the new master.
    moved: CancellationToken,
    /// Canceled when another master has become the leader.
    deposed: CancellationToken,
    /// Whether the connection to the leader has broken, and no master has been confirmed since.
    is_lost: bool,
    /// No watch starts before this time.
    watches_from: tokio::time::Instant,
    /// Follows the last known size of the cluster.
    spread: Spread,
}

impl Target {
    /// Creates a target for the first configured server, before any has been polled.
    fn first(config: &ConnectConfig) -> Result<Target, ConnectError> {
        let base = config.servers.first().cloned().ok_or(ConnectError::NoServer)?;
        let http = http_client(&config.tls, Liveness::of(config))?;
        let servers = config.servers.clone().into();
        let floor = config.leader_floor;
        let refusal = (config.follow_leader && floor > 0).then_some(NO_LEADER_YET);
        Ok(Target {
            http,
            side: side_clients(&config.tls, Liveness::of(config))?,
            base,
            servers,
            leader: None,
            contact: Contact { floor, voters: 0, is_broken: false, reconnections: 0 },
            refusal,
            moved: CancellationToken::new(),
            deposed: CancellationToken::new(),
            is_lost: false,
            watches_from: tokio::time::Instant::now(),
            spread: Spread::default(),
        })
    }

    fn accepts(&self, leader: &Leader) -> bool {
        leader.since().0 >= self.contact.floor
    }

    fn end_watches(&mut self) {
        std::mem::take(&mut self.moved).cancel();
    }

    fn set_leader(&mut self, leader: Leader) {
        let Ok(base) = leader.url.parse::<Uri>() else {
            tracing::warn!(url = leader.url, "failed to parse leader URL");
            return;
        };
        if base.authority() != self.base.authority() {
            self.end_watches();
            std::mem::take(&mut self.deposed).cancel();
            self.base = base;
            self.is_lost = false;
        }
        self.contact.floor = leader.since().0;
        self.refusal = None;
        self.leader = Some(leader);
    }
}

#[derive(Clone, Debug)]
enum PollError {
    NoLeader,
    /// The master has refused the poll, and asks for this pause.
    Overloaded(Duration),
    Unreachable(String),
}

/// Polls masters for the current leader.
struct LeaderPoller {
    http: Http,
    servers: Arc<[Uri]>,
    /// Follows the response time, and grows while no master responds in time, so that distant ones are found too.
    timeout: Mutex<Duration>,
}

impl LeaderPoller {
    fn new(target: &Target) -> LeaderPoller {
        let timeout = Mutex::new(LEADER_POLL_TIMEOUT_MIN);
        LeaderPoller { http: target.http.clone(), servers: target.servers.clone(), timeout }
    }

    fn allow_twice(&self, time: Duration) {
        *self.timeout.lock() = (time * 2).clamp(LEADER_POLL_TIMEOUT_MIN, CONNECT_TIMEOUT);
    }

    async fn poll_all(&self, servers: &[Uri]) -> Vec<(Uri, Result<Leader, PollError>)> {
        let started = tokio::time::Instant::now();
        let round =
            join_all(servers.iter().map(|server| async move { (server.clone(), self.poll(server).await) }))
                .await;
        if round.iter().all(|(_, response)| matches!(response, Err(PollError::Unreachable(_)))) {
            self.allow_twice(started.elapsed());
        }
        round
    }

    async fn poll(&self, server: &Uri) -> Result<Leader, PollError> {
        let unreachable = |error: BoxError| PollError::Unreachable(error.to_string());
        let request_leader = async {
            let uri =
                rebase(server, &Uri::from_static(LEADER_PATH)).map_err(|error| unreachable(error.into()))?;
            let request = Request::get(uri)
                .body(transport::Body::default())
                .map_err(|error| unreachable(error.into()))?;
            let response = self.http.request(request).await.map_err(|error| unreachable(error.into()))?;
            if response.status() == StatusCode::TOO_MANY_REQUESTS {
                return Err(PollError::Overloaded(retry_after(&response)));
            }
            if response.status() != StatusCode::OK {
                return Err(PollError::NoLeader);
            }
            let body = Limited::new(response.into_body(), LEADER_RESPONSE_BYTES_MAX);
            let body = body.collect().await.map_err(unreachable)?.to_bytes();
            serde_json::from_slice(&body).map_err(|_| PollError::NoLeader)
        };
        let (started, timeout) = (tokio::time::Instant::now(), *self.timeout.lock());
        let response = tokio::time::timeout(timeout, request_leader).await;
        let response = response.unwrap_or_else(|_| Err(PollError::Unreachable("timed out".to_owned())));
        if !matches!(response, Err(PollError::Unreachable(_))) {
            self.allow_twice(started.elapsed());
        }
        response
    }

    /// Polls the current master, and polls all masters when it is unreachable or no longer the leader.
    async fn follow(
        mut self,
        target: &watch::Sender<Target>,
        follow_leader: bool,
        mut coverage: watch::Receiver<Coverage>,
    ) {
        loop {
            wait_for_poll(&mut coverage, target).await;
            let current = target.borrow().clone();
            self.http.clone_from(&current.http);
            self.servers.clone_from(&current.servers);
            let current_response = self.poll(&current.base).await;
            if let Err(PollError::Overloaded(retry_after)) = current_response {
                tokio::time::sleep(retry_after).await;
                // The master is alive, so the others are asked only if they could have replaced it unannounced.
                if *coverage.borrow() != Coverage::Insufficient {
                    continue;
                }
            }
            if follow_leader {
                if current_response.is_ok() {
                    target.send_if_modified(|target| std::mem::take(&mut target.is_lost));
                }
                if let Ok(leader) = &current_response
                    && leader.is_self
                    && current.accepts(leader)
                {
                    if current.refusal.is_some()
                        || current.leader.as_ref().map(Leader::since) != Some(leader.since())
                    {
                        switch_leader(target, vec![leader.clone()]);
                    }
                    continue;
                }
                // The address of the leader can come back with the data of an earlier cluster.
                if matches!(&current_response, Ok(leader) if !current.accepts(leader))
                    && current.refusal != Some(SUPERSEDED)
                {
                    target.send_modify(|target| {
                        target.end_watches();
                        target.refusal = Some(SUPERSEDED);
                    });
                }
                let mut responses: Vec<Leader> = self
                    .poll_all(&self.servers)
                    .await
                    .into_iter()
                    .filter_map(|(_, response)| response.ok())
                    .collect();
                responses.extend(current_response);
                switch_leader(target, responses);
            } else if matches!(current_response, Err(PollError::Unreachable(_))) {
                let round = self.poll_all(&self.servers).await;
                let alive = round
                    .into_iter()
                    .find(|(_, response)| !matches!(response, Err(PollError::Unreachable(_))));
                // If the current master was merely slow, keep its watches open.
                if let Some((server, _)) = alive.filter(|(server, _)| *server != current.base) {
                    target.send_modify(|target| {
                        target.end_watches();
                        target.base = server;
                    });
                }
            }
        }
    }
}

/// Waits until a poll is due.
async fn wait_for_poll(coverage: &mut watch::Receiver<Coverage>, target: &watch::Sender<Target>) {
    loop {
        coverage
            .wait_for(|now| *now != Coverage::Confirmed)
            .await
            .expect("invariant: the sender outlives the polls");
        // All nodes lose a master at the same instant, so the pauses have jitter. They also grow with the cluster, or
        // the polls of all nodes would keep a slow master from recovering.
        let delay = target.borrow().spread.random_delay() * REQUESTS_PER_ROUND;
        tokio::time::sleep(with_jitter(LEADER_POLL) + delay).await;
        let wait = with_jitter(ANNOUNCEMENT_WAIT);
        let _ = tokio::time::timeout(wait, coverage.wait_for(|now| *now != Coverage::Unconfirmed)).await;
        if *coverage.borrow() != Coverage::Confirmed {
            return;
        }
    }
}

/// Switches to each newer leader that a master announces, and publishes whether that replaces polling.
async fn follow_announcements(target: &watch::Sender<Target>, coverage: &watch::Sender<Coverage>) {
    let mut targets = target.subscribe();
    let mut subscriptions = Subscriptions::new(target.borrow().http.clone());
    loop {
        let known = target.borrow().leader.as_ref().map(Leader::since);
        let mut newer = subscriptions.leaders();
        newer.retain(|leader| Some(leader.since()) > known);
        if known.is_some() && newer.iter().any(|leader| target.borrow().accepts(leader)) {
            // A master that has just restarted counts only the nodes that have returned so far.
            let spread = subscriptions.spread().unwrap_or_default().max(target.borrow().spread);
            let due = tokio::time::Instant::now() + spread.random_delay();
            target.send_modify(|target| target.watches_from = due);
        }
        if let Some(spread) = subscriptions.spread() {
            target.send_if_modified(|target| std::mem::replace(&mut target.spread, spread) != spread);
        }
        switch_leader(target, newer);

        let current = targets.borrow_and_update().clone();
        if !subscriptions.http.is_same(&current.http) {
            subscriptions = Subscriptions::new(current.http);
        }
        subscriptions.update(&current.base);
        let has_ended = subscriptions.has_ended(&current.base);
        if has_ended != current.contact.is_broken {
            target.send_modify(|target| {
                target.is_lost = has_ended;
                target.contact.is_broken = has_ended;
                target.contact.reconnections += u64::from(!has_ended);
            });
        }
        let voters = subscriptions.voter_count();
        if voters > 0 && voters != current.contact.voters {
            target.send_modify(|target| target.contact.voters = voters);
        }
        coverage.send_replace(match (&current.leader, current.refusal) {
            (Some(leader), None) => subscriptions.coverage(&current.base, leader),
            _ => Coverage::Insufficient,
        });
        tokio::select! {
            () = subscriptions.changed.notified() => {}
            _ = targets.changed() => {}
        }
    }
}

fn switch_leader(target: &watch::Sender<Target>, mut responses: Vec<Leader>) {
    responses.retain(|leader| target.borrow().accepts(leader));
    let current = target.borrow().leader.clone();
    let Some(leader) = choose(current.as_ref(), &responses) else { return };
    if current.as_ref().is_none_or(|current| current.term != leader.term || current.url != leader.url) {
        tracing::info!(
            holder = leader.holder,
            term = leader.term,
            url = leader.url,
            "switched to new leader"
        );
    }
    target.send_modify(|target| target.set_leader(leader));
}

/// Combines the authority of `base` with the path and query of `path`.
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
    /// The runtime that sends the requests. A connection is driven by the runtime that has opened it, so a caller on a
    /// blocked runtime would otherwise stall the requests of all others, including a node's heartbeats.
    runtime: Option<Handle>,
}

impl Service<Request<Body>> for Transport {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = Box::pin(self.clone().send(request));
        let Some(runtime) = &self.runtime else { return response };
        let task = AbortOnDropHandle::new(runtime.spawn(response));
        Box::pin(async move { task.await? })
    }
}

impl Transport {
    async fn send(mut self, mut request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
        let streams = is_stream(request.uri());
        if streams {
            let _ =
                tokio::time::timeout(SUCCESSOR_WAIT, self.target.wait_for(|target| !target.is_lost)).await;
            let due = self.target.borrow().watches_from;
            tokio::time::sleep_until(due).await;
        } else if let Some(staggered) = request.extensions().get::<Staggered>() {
            let delay = staggered.delay(self.target.borrow().spread);
            tokio::time::sleep(delay).await;
        }
        let Target { http, side, base, moved, deposed, refusal, spread, .. } = self.target.borrow().clone();
        if let Some(refusal) = refusal {
            return Err(refusal.into());
        }
        let http = match request.extensions().get() {
            Some(SideConnection(index)) => side[index % side.len()].clone(),
            None => http,
        };
        let mut switched = if streams {
            moved.clone().cancelled_owned().boxed()
        } else {
            deposed.cancelled_owned().then(|()| tokio::time::sleep(DEPOSED_GRACE)).boxed()
        };
        let timer = RequestTimer::start(base.authority().map_or("", |host| host.as_str()), &request);
        let exchange = async move {
            *request.uri_mut() = rebase(&base, request.uri())?;
            request.headers_mut().insert(USER_AGENT, self.user_agent);
            if let Some(bearer) = self.bearer {
                request.headers_mut().insert(AUTHORIZATION, bearer);
            }
            let response = http.request(request.map(transport::Body::new));
            let timeout = if streams { Duration::MAX } else { self.request_timeout };
            let response = tokio::select! {
                biased;
                response = tokio::time::timeout(timeout, response) => response??,
                () = &mut switched => return Err(SWITCHED.into()),
            };
            Ok(response.map(|body| ResponseBody { body, streams, switched: Some(switched) }))
        };
        let result: Result<_, BoxError> = exchange.await;
        timer.finish(&result);
        let response = result?;
        if streams && response.status() == StatusCode::TOO_MANY_REQUESTS {
            let pause = spread.random_delay() * REFUSED_WATCH_SPREADS;
            moved.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
        Ok(response)
    }
}

fn is_stream(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| {
        query.split('&').any(|pair| matches!(pair, "watch=true" | "watch=1" | "follow=true" | "follow=1"))
    })
}

/// A response body. When the client switches to another master, a stream ends and any other body fails.
pub struct ResponseBody {
    body: Incoming,
    streams: bool,
    /// `None` once it has completed.
    switched: Option<BoxFuture<'static, ()>>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.switched.as_mut().is_none_or(|switched| switched.poll_unpin(cx).is_ready()) {
            self.switched = None;
            return Poll::Ready(if self.streams { None } else { Some(Err(SWITCHED.into())) });
        }
        Pin::new(&mut self.body).poll_frame(cx).map(|frame| frame.map(|frame| frame.map_err(Into::into)))
    }
}

/// Builds a GET request for `path` on `server`, for use with [`request_once`].
pub fn get(server: &Uri, path: &str) -> Result<Request<Bytes>, http::Error> {
    Request::get(format!("{}{path}", server.to_string().trim_end_matches('/'))).body(Bytes::new())
}
