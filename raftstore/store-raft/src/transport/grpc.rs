//! The real way to the other members: gRPC over mutual TLS, to each one HTTP/2 connection for what is small
//! and one for what is large, so that no heartbeat waits behind a megabyte of entries.
//!
//! Both ends prove who they are, in a control plane with a certificate of the peer CA, whose only name is
//! [`tls::peer_name`] of the member's id; [`PeerAuth`] has the other ways. A caller is who its certificate says; a call that claims
//! another is refused. What a member calls at an address must be the member it meant.
//!
//! A call that never left this member is `Unreachable`; any other failure leaves open whether the peer
//! acted on it.
//!
//! Reading order: [`tls`], `message`, `connection` (calling), [`listener`] (answering), `traffic` (counting).

mod connection;
pub mod listener;
mod message;
pub mod tls;
mod traffic;

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Formatter};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, select_ok};
use store_api::metrics::PeerTraffic;
use store_api::{Member, MemberId};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use tokio::time::Instant;

use self::connection::Connection;
pub use self::listener::{ListenError, PeerListener};
use self::message::Call;
pub use self::tls::{PeerAuth, PeerTls, TlsError, peer_name};
use self::traffic::Traffic;
use crate::wire::{self, ClusterInfo, MembershipAnswer, MembershipCall};

/// How long asking for the members may take.
const INTRODUCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the members are asked for a change of the membership, and how long each of them has to answer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long they are left alone after all have been asked.
const CHANGE_RETRY: Duration = Duration::from_millis(200);
/// Who has no id, or does not know it.
pub const ANONYMOUS: MemberId = MemberId(0);
/// So many calls in a row without an answer, and the connection is made anew: a path that was cut and
/// came back would otherwise wait for TCP's retransmission.
const TIMEOUTS_MAX: u32 = 4;
/// A call with so many bytes goes where nothing that is urgent waits behind it.
const LARGE_BYTES: usize = 32 * 1024;

/// Calls to the other members over TLS. Clones share their connections.
#[derive(Clone)]
pub struct TonicNet {
    inner: Arc<Inner>,
}

struct Inner {
    me: MemberId,
    /// Empty if it was not told.
    cluster: String,
    proof: PeerAuth,
    connections: Mutex<BTreeMap<(MemberId, Lane), Slot>>,
    service: Mutex<Option<Arc<dyn PeerService>>>,
    /// Why members cannot be reached now, as it was said last: each reason is said once.
    complaints: Mutex<BTreeMap<MemberId, String>>,
    traffic: Traffic,
}

/// Which of the connections to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Small,
    Large,
}

impl Lane {
    fn of(body: &Bytes) -> Lane {
        if body.len() < LARGE_BYTES { Lane::Small } else { Lane::Large }
    }
}

/// A connection, or the attempt to make it, shared by all who wait for it.
type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>, String>>>;

struct Slot {
    address: String,
    number: u64,
    connecting: Connecting,
}

impl TonicNet {
    /// The network of member `me`, which `proof` identifies.
    pub fn new(me: MemberId, proof: impl Into<PeerAuth>) -> TonicNet {
        TonicNet::in_cluster("", me, proof)
    }

    /// The network of a member of a cluster: it takes no calls of members of another, though they may have
    /// the same ids and certificates.
    pub fn in_cluster(cluster: impl Into<String>, me: MemberId, proof: impl Into<PeerAuth>) -> TonicNet {
        let proof = proof.into();
        let inner = Inner {
            me,
            cluster: cluster.into(),
            proof,
            connections: Mutex::default(),
            service: Mutex::default(),
            complaints: Mutex::default(),
            traffic: Traffic::default(),
        };
        TonicNet { inner: Arc::new(inner) }
    }

    /// Opens the door for the calls of the other members, at `address`. They are refused until a replica
    /// serves them.
    pub async fn listen(&self, address: std::net::SocketAddr) -> Result<PeerListener, ListenError> {
        PeerListener::bind(self.clone(), address).await
    }

    fn service(&self) -> Option<Arc<dyn PeerService>> {
        lock(&self.inner.service).clone()
    }

    /// The connection to a member, and the number by which to drop it.
    fn connecting(&self, to: &Member, lane: Lane) -> (u64, Connecting) {
        let mut connections = lock(&self.inner.connections);
        let before = connections.get(&(to.id, lane));
        let number = before.map_or(0, |slot| slot.number + 1);
        if let Some(slot) =
            before.filter(|slot| slot.address == to.peer_address && is_usable(&slot.connecting))
        {
            return (slot.number, slot.connecting.clone());
        }
        let proof = self.inner.proof.clone();
        let (id, address) = (to.id, to.peer_address.clone());
        let connecting = async move { connect(proof, id, &address).await.map(Arc::new) };
        let connecting = connecting.boxed().shared();
        let slot = Slot { address: to.peer_address.clone(), number, connecting: connecting.clone() };
        connections.insert((to.id, lane), slot);
        (number, connecting)
    }

    fn disconnect(&self, to: MemberId, lane: Lane, number: u64) {
        let mut connections = lock(&self.inner.connections);
        if connections.get(&(to, lane)).is_some_and(|slot| slot.number == number) {
            connections.remove(&(to, lane));
        }
    }

    /// Says that a member cannot be reached, and why, when the reason is a new one; or that it is
    /// reached again.
    fn note(&self, to: &Member, unreachable: Option<&str>) {
        let mut complaints = lock(&self.inner.complaints);
        match unreachable {
            None => {
                if complaints.remove(&to.id).is_some() {
                    tracing::info!(member = to.name, "the member is reached");
                }
            }
            Some(why) if complaints.get(&to.id).is_some_and(|known| known == why) => {}
            Some(why) => {
                tracing::warn!(member = to.name, why, "the member cannot be reached");
                complaints.insert(to.id, why.to_owned());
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
            Err(why) => return Err((PeerCallError::Unreachable(why), Some(number))),
        };
        let cluster = self.inner.cluster.clone();
        let call = Call { cluster, ..Call::new(self.inner.me, to.id, method, body) };
        connection.call(call).await.map_err(|error| (error, connection.is_closed().then_some(number)))
    }
}

/// Connects to a member at whichever of its addresses answers first.
async fn connect(proof: PeerAuth, to: MemberId, addresses: &str) -> Result<Connection, String> {
    let attempts = addresses.split(',').map(|address| Connection::open(proof.clone(), to, address).boxed());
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

/// Asks the member at `address` who the members are, in the name of one that does not know its own id.
/// Where members prove themselves by a certificate with their name, `proof` has that of [`ANONYMOUS`], and is for
/// [`PeerAuth::Ca`], since who answers is not known either.
pub async fn fetch_cluster_info(proof: PeerAuth, address: &str) -> Result<ClusterInfo, String> {
    let connection = connect(proof, ANONYMOUS, address).await?;
    let call = Call::new(ANONYMOUS, ANONYMOUS, PeerMethod::Introduce, Bytes::new());
    let answer = tokio::time::timeout(INTRODUCE_TIMEOUT, connection.call(call)).await;
    let answer = answer.map_err(|_| format!("{address} did not answer in time"))?;
    answer.and_then(|bytes| wire::decode_answer(&bytes)).map_err(|error| format!("{address}: {error}"))
}

/// Has the members take in `new`, which learns at first, in place of the member `old`, if there is one: as
/// that it has lost its data. `proof` is the one of [`fetch_cluster_info`], which told of them.
pub async fn add_learner(
    proof: PeerAuth,
    introduction: &ClusterInfo,
    old: Option<MemberId>,
    new: &Member,
) -> Result<(), String> {
    let net = TonicNet::in_cluster(introduction.cluster_id.clone(), ANONYMOUS, proof);
    let others: Vec<&Member> = introduction.members.iter().filter(|member| Some(member.id) != old).collect();
    // The address belongs to the old one until it is removed.
    let calls = old.map(MembershipCall::Remove).into_iter().chain([MembershipCall::AddLearner(new.clone())]);
    for call in calls {
        change(&net, &others, &call).await?;
    }
    Ok(())
}

/// Has the members remove one of them, which may itself be the leader. `proof` is the one of [`fetch_cluster_info`].
pub async fn remove_member(
    proof: PeerAuth,
    introduction: &ClusterInfo,
    member: MemberId,
) -> Result<(), String> {
    let net = TonicNet::in_cluster(introduction.cluster_id.clone(), ANONYMOUS, proof);
    let members: Vec<&Member> = introduction.members.iter().collect();
    change(&net, &members, &MembershipCall::Remove(member)).await
}

/// Asks the members in turn for a change, until the one that leads has made it.
async fn change(net: &TonicNet, members: &[&Member], call: &MembershipCall) -> Result<(), String> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut why = "none of them leads".to_owned();
    loop {
        for member in members {
            let called = net.call(member, PeerMethod::Membership, wire::encode(call), ANSWER_TIMEOUT).await;
            match called.and_then(|bytes| wire::decode_answer(&bytes)) {
                Ok(MembershipAnswer::Done) => return Ok(()),
                // An earlier attempt got as far as this.
                Ok(MembershipAnswer::NoMember) if matches!(call, MembershipCall::Remove(_)) => return Ok(()),
                Ok(MembershipAnswer::NotLeader) => {}
                Ok(MembershipAnswer::QuorumLost(reason) | MembershipAnswer::Failed(reason)) => why = reason,
                Ok(refused) => why = format!("{refused:?}"),
                Err(error) => why = format!("{}: {error}", member.name),
            }
        }
        if Instant::now() >= deadline {
            return Err(format!("the other members did not change the membership: {why}"));
        }
        tokio::time::sleep(CHANGE_RETRY).await;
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
        let (lane, sent, begun) = (Lane::of(&body), body.len(), Instant::now());
        let counts = self.inner.traffic.of(to.id);
        let called = tokio::time::timeout(timeout, self.call_now(to, method, body)).await;
        if let Some(counts) = &counts {
            match &called {
                Ok(Ok(answer)) => {
                    counts.note(sent, answer.len());
                    counts.round_trips.observe(begun.elapsed());
                }
                _ => drop(counts.failures.fetch_add(1, Ordering::Relaxed)),
            }
        }
        match called {
            Ok(Ok(answer)) => {
                self.note(to, None);
                Ok(answer)
            }
            Ok(Err((error, broken))) => {
                if let PeerCallError::Unreachable(why) = &error {
                    self.note(to, Some(why));
                }
                if let Some(number) = broken {
                    self.disconnect(to.id, lane, number);
                }
                Err(error)
            }
            Err(_) => {
                let connections = lock(&self.inner.connections);
                match connections.get(&(to.id, lane)).and_then(|slot| slot.connecting.peek()) {
                    Some(Ok(connection)) => {
                        connection.note_timeout();
                        Err(PeerCallError::Timeout)
                    }
                    // It did not even get a connection in that time.
                    _ => Err(PeerCallError::Unreachable("no connection in time".to_owned())),
                }
            }
        }
    }

    fn serve(&self, service: Arc<dyn PeerService>) {
        *lock(&self.inner.service) = Some(service);
    }

    fn traffic(&self) -> Vec<PeerTraffic> {
        self.inner.traffic.read()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What these guard is consistent between any two statements that could panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
