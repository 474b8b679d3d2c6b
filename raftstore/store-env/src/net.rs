//! Calls between members: opaque bytes there, opaque bytes back.

use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use store_api::metrics::PeerTraffic;
use store_api::{Member, MemberId};

/// What a call is for. The bytes are encoded by `store-raft`; the network does not look into them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerMethod {
    /// Raft AppendEntries, heartbeats included.
    Append,
    /// Raft RequestVote.
    Vote,
    /// Raft Pre-Vote.
    PreVote,
    /// One chunk of a snapshot.
    Snapshot,
    /// Raft's transfer of leadership.
    TransferLeader,
    /// A client's write, forwarded to the leader.
    Forward,
    /// A read index, asked of the leader.
    ReadIndex,
    /// How far a member is, and which features it has.
    Status,
    /// A change of membership, forwarded to the leader.
    Membership,
    /// How a member's disk is.
    DiskHealth,
    /// What a member's state was after an entry, for comparison.
    StateHash,
    /// Which election time a member runs, and that it is its turn to take another.
    Profile,
    /// Who the members are: asked by one that was added and does not know its id yet.
    Introduce,
}

/// Why a call gave no answer. In every case but `Unreachable` the peer may have acted on it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerCallError {
    /// The call did not reach the peer.
    #[error("the peer is unreachable: {0}")]
    Unreachable(String),
    /// No answer within the time allowed.
    #[error("the peer did not answer in time")]
    Timeout,
    /// The peer refused or failed the call.
    #[error("the peer refused the call: {0}")]
    Refused(String),
}

/// The way to the other members.
pub trait PeerNet: Clone + Debug + Send + Sync + 'static {
    /// Calls `to` and waits for its answer, at most `timeout`.
    fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, PeerCallError>> + Send;

    /// Sets the service that answers the other members' calls to this one, in place of the one before.
    fn serve(&self, service: Arc<dyn PeerService>);

    /// What went to and came from each other member, where that is counted.
    fn traffic(&self) -> Vec<PeerTraffic> {
        Vec::new()
    }
}

/// Answers the calls of the other members.
#[async_trait]
pub trait PeerService: Send + Sync + 'static {
    /// Answers one call. `from` is the authenticated caller.
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError>;
}
