//! The peer transport abstraction: request-response RPCs with opaque payloads. The counterpart is etcd's
//! `rafthttp.Transporter`.

use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use store_api::metrics::PeerTraffic;
use store_api::{Member, MemberId};

/// The type of a peer RPC. `store-raft` encodes the payloads, and the transport does not inspect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerMethod {
    /// Raft AppendEntries.
    Append,
    /// A heartbeat, which renews the leader lease and is answered without the disk.
    Heartbeat,
    /// Raft RequestVote.
    Vote,
    /// Raft PreVote.
    PreVote,
    /// One chunk of a snapshot.
    Snapshot,
    /// Raft leadership transfer.
    TransferLeader,
    /// A client's write, forwarded to the leader.
    Forward,
    /// A read index request to the leader.
    ReadIndex,
    /// A query for a member's progress and supported features.
    Status,
    /// A membership change, forwarded to the leader.
    Membership,
    /// A query for a member's disk health.
    DiskHealth,
    /// A query for a member's state hash at a log index, used to detect divergence.
    StateHash,
    /// A query for the membership, sent by a newly added member that does not know its ID yet.
    Introduce,
    /// A query for the process that answers at a member's address, used to detect a cloned member.
    Identify,
    /// A leader's notice that its entries do not commit.
    Stall,
}

/// The time after which a transport gives up on a connection whose bytes do not reach the peer's host.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects one of the connections to a peer. A request waits only for the earlier requests of its own lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Heartbeats, votes and all other requests that carry no client data.
    Control,
    /// Log entries and snapshots from a leader, or small client requests from a follower.
    Data,
    /// Large writes from a follower, which would delay its other clients.
    LargeWrites,
}

impl Lane {
    /// Returns the lane of a request with a body of `bytes`.
    pub fn of(method: PeerMethod, bytes: usize) -> Lane {
        match method {
            PeerMethod::Forward if bytes >= 32 << 10 => Lane::LargeWrites,
            PeerMethod::Forward | PeerMethod::Append | PeerMethod::Snapshot => Lane::Data,
            _ => Lane::Control,
        }
    }
}

/// A failed peer RPC. Unless the error is `Unreachable`, the peer may have processed the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerCallError {
    /// The request did not reach the peer.
    #[error("peer is unreachable: {0}")]
    Unreachable(String),
    /// No response arrived before the timeout.
    #[error("peer request timed out")]
    Timeout,
    /// The peer rejected the request or failed to process it.
    #[error("peer rejected the request: {0}")]
    Refused(String),
}

/// The transport between members.
pub trait PeerNet: Clone + Debug + Send + Sync + 'static {
    /// Sends a request to `to` and waits up to `timeout` for the response. A call whose bytes stop moving fails
    /// after [`SILENCE_TIMEOUT`], so a large request can be given a long timeout.
    ///
    /// A [`PeerMethod::Forward`] or [`PeerMethod::Membership`] request must not be delivered twice unless the
    /// call times out, because the caller treats a rejection as final. Any other request may be.
    fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, PeerCallError>> + Send;

    /// Sets the handler for incoming peer requests, replacing any previous one.
    fn serve(&self, service: Arc<dyn PeerService>);

    /// Returns per-peer traffic counters, if the transport keeps them.
    fn traffic(&self) -> Vec<PeerTraffic> {
        Vec::new()
    }
}

/// The handler for incoming peer requests.
#[async_trait]
pub trait PeerService: Send + Sync + 'static {
    /// Handles one request. `from` is the authenticated sender.
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError>;
}
