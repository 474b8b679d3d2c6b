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
}

/// Selects one of the connections to a peer. The requests of one lane queue behind each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Requests of less than 32 KiB.
    Small,
    /// All other requests.
    Large,
}

impl Lane {
    /// Returns the lane of a request with a body of `bytes`.
    pub fn of(_method: PeerMethod, bytes: usize) -> Lane {
        if bytes < 32 << 10 { Lane::Small } else { Lane::Large }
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
    /// Sends a request to `to` and waits up to `timeout` for the response.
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
