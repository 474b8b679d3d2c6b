//! The gRPC client for peer RPCs.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Formatter};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, select_ok};
use parking_lot::Mutex;
use store_api::metrics::PeerTraffic;
use store_api::{Member, MemberId};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use tokio::time::Instant;

use crate::transport::grpc::connection::{ConnectError, Connection};
use crate::transport::grpc::message::Call;
use crate::transport::grpc::tls::PeerAuth;
use crate::transport::grpc::traffic::Traffic;

/// Number of consecutive timeouts after which a connection is replaced. Otherwise a link that has recovered
/// from a partition would wait for TCP retransmission.
const TIMEOUTS_MAX: u32 = 4;
/// Size from which a request uses the bulk connection, where it cannot delay heartbeats.
const LARGE_BYTES: usize = 32 * 1024;

/// The production [`PeerNet`]: gRPC over mutual TLS. Clones share their connections.
#[derive(Clone)]
pub struct TonicNet {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) me: MemberId,
    /// The cluster ID, or empty if unknown.
    pub(super) cluster: String,
    pub(super) auth: PeerAuth,
    /// The address that this member first listened on.
    pub(super) listen_ip: OnceLock<IpAddr>,
    connections: Mutex<BTreeMap<(MemberId, Lane), Slot>>,
    service: Mutex<Option<Arc<dyn PeerService>>>,
    /// The last logged error of each unreachable peer, to avoid logging it repeatedly.
    logged_errors: Mutex<BTreeMap<MemberId, String>>,
    pub(super) traffic: Traffic,
}

/// Selects one of the two connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Small,
    Large,
}

impl Lane {
    fn of(body: &Bytes) -> Lane {
        if body.len() < LARGE_BYTES { Lane::Small } else { Lane::Large }
    }
}

/// A connection or connection attempt, shared by all callers.
pub(super) type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>, ConnectError>>>;

struct Slot {
    address: String,
    number: u64,
    connecting: Connecting,
}

impl TonicNet {
    /// Creates the transport of member `me`, authenticated by `auth`.
    pub fn new(me: MemberId, auth: impl Into<PeerAuth>) -> TonicNet {
        TonicNet::in_cluster("", me, auth)
    }

    /// Like [`TonicNet::new`], but also rejects calls from members of other clusters, even if their IDs and
    /// certificates are valid.
    pub fn in_cluster(cluster: impl Into<String>, me: MemberId, auth: impl Into<PeerAuth>) -> TonicNet {
        let auth = auth.into();
        let inner = Inner {
            me,
            cluster: cluster.into(),
            auth,
            listen_ip: OnceLock::new(),
            connections: Mutex::default(),
            service: Mutex::default(),
            logged_errors: Mutex::default(),
            traffic: Traffic::default(),
        };
        TonicNet { inner: Arc::new(inner) }
    }

    pub(super) fn service(&self) -> Option<Arc<dyn PeerService>> {
        self.inner.service.lock().clone()
    }

    /// Returns the connection to a peer and its generation number, which [`Self::disconnect`] takes.
    pub(super) fn connecting(&self, to: &Member, lane: Lane) -> (u64, Connecting) {
        let mut connections = self.inner.connections.lock();
        let before = connections.get(&(to.id, lane));
        let number = before.map_or(0, |slot| slot.number + 1);
        if let Some(slot) =
            before.filter(|slot| slot.address == to.peer_address && is_usable(&slot.connecting))
        {
            return (slot.number, slot.connecting.clone());
        }
        let (auth, from) = (self.inner.auth.clone(), self.inner.listen_ip.get().copied());
        let (id, address) = (to.id, to.peer_address.clone());
        let connecting = async move { connect(auth, from, id, &address).await.map(Arc::new) };
        let connecting = connecting.boxed().shared();
        let slot = Slot { address: to.peer_address.clone(), number, connecting: connecting.clone() };
        connections.insert((to.id, lane), slot);
        (number, connecting)
    }

    fn disconnect(&self, to: MemberId, lane: Lane, number: u64) {
        let mut connections = self.inner.connections.lock();
        if connections.get(&(to, lane)).is_some_and(|slot| slot.number == number) {
            connections.remove(&(to, lane));
        }
    }

    /// Logs a change in a peer's reachability. `unreachable` is the error, if any.
    fn log_reachability(&self, to: &Member, unreachable: Option<&str>) {
        let mut logged_errors = self.inner.logged_errors.lock();
        match unreachable {
            None => {
                if logged_errors.remove(&to.id).is_some() {
                    tracing::info!(member = to.name, "peer is reachable again");
                }
            }
            Some(reason) if logged_errors.get(&to.id).is_some_and(|known| known == reason) => {}
            Some(reason) => {
                tracing::warn!(member = to.name, reason, "peer is unreachable");
                logged_errors.insert(to.id, reason.to_owned());
            }
        }
    }

    async fn call_now(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
    ) -> Result<Bytes, (PeerCallError, Option<u64>)> {
        let (number, connecting) = self.connecting(to, Lane::of(&body));
        let connection = match connecting.await {
            Ok(connection) => connection,
            Err(error) => return Err((PeerCallError::Unreachable(error.to_string()), Some(number))),
        };
        let cluster = self.inner.cluster.clone();
        let call = Call { cluster, ..Call::new(self.inner.me, to.id, method, body) };
        connection.call(call).await.map_err(|error| (error, connection.is_closed().then_some(number)))
    }
}

/// Dials all of a peer's comma-separated addresses and returns the first connection established.
pub(super) async fn connect(
    auth: PeerAuth,
    from: Option<IpAddr>,
    to: MemberId,
    addresses: &str,
) -> Result<Connection, ConnectError> {
    let attempts =
        addresses.split(',').map(|address| Connection::open(auth.clone(), from, to, address).boxed());
    let (connection, _) = select_ok(attempts).await?;
    Ok(connection)
}

fn is_usable(connecting: &Connecting) -> bool {
    match connecting.peek() {
        Some(Ok(connection)) => !connection.is_closed() && connection.timeouts() < TIMEOUTS_MAX,
        Some(Err(_)) => false,
        None => true,
    }
}

impl Debug for TonicNet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("TonicNet").field("me", &self.inner.me).finish_non_exhaustive()
    }
}

impl PeerNet for TonicNet {
    async fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerCallError> {
        let (lane, sent, started) = (Lane::of(&body), body.len(), Instant::now());
        let counts = self.inner.traffic.of(to.id);
        let called = tokio::time::timeout(timeout, self.call_now(to, method, body)).await;
        if let Some(counts) = &counts {
            match &called {
                Ok(Ok(reply)) => {
                    counts.add_bytes(sent, reply.len());
                    // These wait for a quorum or carry bulk data, so they say little about the link.
                    let is_long = matches!(
                        method,
                        PeerMethod::Forward
                            | PeerMethod::ReadIndex
                            | PeerMethod::Membership
                            | PeerMethod::Snapshot
                    );
                    if !is_long {
                        counts.round_trips.observe(started.elapsed());
                    }
                }
                _ => drop(counts.failures.fetch_add(1, Ordering::Relaxed)),
            }
        }
        match called {
            Ok(Ok(reply)) => {
                self.log_reachability(to, None);
                Ok(reply)
            }
            Ok(Err((error, broken))) => {
                if let PeerCallError::Unreachable(reason) = &error {
                    self.log_reachability(to, Some(reason));
                }
                if let Some(number) = broken {
                    self.disconnect(to.id, lane, number);
                }
                Err(error)
            }
            Err(_) => {
                let connections = self.inner.connections.lock();
                match connections.get(&(to.id, lane)).and_then(|slot| slot.connecting.peek()) {
                    Some(Ok(connection)) => {
                        connection.record_timeout();
                        Err(PeerCallError::Timeout)
                    }
                    // The timeout expired before a connection was established.
                    _ => Err(PeerCallError::Unreachable("connect timed out".to_owned())),
                }
            }
        }
    }

    fn serve(&self, service: Arc<dyn PeerService>) {
        *self.inner.service.lock() = Some(service);
    }

    fn traffic(&self) -> Vec<PeerTraffic> {
        self.inner.traffic.read()
    }
}
