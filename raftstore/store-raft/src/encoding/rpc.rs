//! The request and reply messages of the peer RPCs. Field and variant order is part of the wire format.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Revision, StoreLeaseId, Term};
use store_election::{Addressee, Incarnation, Refusal};
use store_env::PeerCallError;

use crate::encoding::codec::{self, CodecError};
use crate::encoding::envelope::{payload_from_bytes, payload_to_bytes};
use crate::encoding::raft_types::Entry;
use crate::encoding::raft_values::{PositionWire, VoteWire};

/// The format version of peer messages.
const PEER_FORMAT: u8 = 3;
/// The start of the reason with which a member refuses a method of a later release. It is part of the wire format.
pub(crate) const UNKNOWN_METHOD: &str = "unknown peer method";

/// Encodes a peer message.
pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    codec::encode(PEER_FORMAT, message)
}

/// Decodes a request from a peer.
pub(crate) fn decode_call<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes).map_err(|error| refused(format!("failed to decode request: {error}")))
}

/// Decodes a reply from a peer.
pub(crate) fn decode_reply<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes)
        .map_err(|error| PeerCallError::Refused(format!("failed to decode reply: {error}")))
}

/// Converts a duration for a message, rounding down.
pub(crate) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Returns the error with which a member rejects a call.
pub(crate) fn refused(reason: impl Into<String>) -> PeerCallError {
    PeerCallError::Refused(reason.into())
}

/// The serialized form of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryWire {
    pub(crate) at: PositionWire,
    pub(crate) payload: Bytes,
}

impl EntryWire {
    pub(crate) fn of(entry: &Entry) -> EntryWire {
        EntryWire { at: PositionWire::of(&entry.log_id), payload: payload_to_bytes(&entry.payload) }
    }

    pub(crate) fn into_entry(self) -> Result<Entry, CodecError> {
        Ok(Entry { log_id: self.at.log_id(), payload: payload_from_bytes(self.payload)? })
    }
}

/// Raft's AppendEntries request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) to: Addressee,
    pub(crate) vote: VoteWire,
    pub(crate) previous: Option<PositionWire>,
    pub(crate) entries: Vec<EntryWire>,
    pub(crate) committed: Option<PositionWire>,
    /// Whether the request that carries `previous` may still be in flight, so that this one can overtake it.
    pub(crate) is_pipelined: bool,
}

/// A leader's request for a promise not to vote. The reply is a [`Verdict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) to: Addressee,
    pub(crate) term: Term,
    pub(crate) timeout_ms: u32,
    /// Remaining time of the sender's leader lease when this was sent. Safety does not depend on it.
    pub(crate) lease_left_ms: u32,
}

/// Raft's PreVote request. The reply is a [`Verdict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Poll {
    pub(crate) to: Addressee,
    pub(crate) last: Option<PositionWire>,
    /// If not, the sender only wants to know why it has no leader.
    pub(crate) is_candidate: bool,
    /// A committed membership entry that includes the sender.
    pub(crate) member_since: Option<LogIndex>,
}

/// The reply to [`Heartbeat`] and [`Poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    /// The length of the promise, which is zero for a poll.
    pub(crate) promised_ms: Result<u32, Refusal>,
    /// How long the member's next fsync is expected to take.
    pub(crate) sync_latency_ms: u32,
}

/// The reply to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    Conflict,
    HigherVote(VoteWire),
}

/// Raft's RequestVote request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    pub(crate) to: Addressee,
    pub(crate) vote: VoteWire,
    pub(crate) last: Option<PositionWire>,
    /// Whether the election is part of a leadership transfer.
    pub(crate) transfer: bool,
}

/// The reply to [`VoteCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    pub(crate) vote: VoteWire,
    pub(crate) granted: bool,
    pub(crate) last: Option<PositionWire>,
}

/// One chunk of a snapshot file (Raft's InstallSnapshot request).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) to: Addressee,
    pub(crate) vote: VoteWire,
    pub(crate) last: PositionWire,
    /// The length of the whole file, in bytes.
    pub(crate) total: u64,
    /// The offset of this chunk. Offset 0 starts a new transfer.
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    pub(crate) data: Bytes,
}

/// The reply to [`SnapshotChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotReply {
    /// The offset of the chunk to send next.
    Next(u64),
    /// The receiver is storing a chunk, installing the snapshot or rebuilding its history; poll by resending the chunk.
    Installing,
    /// The snapshot was installed or is not needed. Carries the receiver's vote.
    Installed(VoteWire),
}

/// A leadership transfer request (Raft's TimeoutNow): the target should campaign immediately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: VoteWire,
    pub(crate) to: MemberId,
    pub(crate) last: Option<PositionWire>,
}

/// The reply to [`Transfer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransferReply {
    Accepted,
    VoteChanged { expected: VoteWire, actual: VoteWire },
    LogNotFlushed { expected: Option<PositionWire>, actual: Option<PositionWire> },
}

/// A client request that a follower forwards to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Forward {
    /// Propose a write. The reply is [`ForwardReply`].
    Propose {
        proposal: Bytes,
        /// The caller's timeout.
        timeout_ms: u64,
    },
    /// Renew a store lease. The reply is [`KeepAliveReply`].
    KeepAlive(StoreLeaseId),
    /// Query the TTL of a store lease. The reply is [`LeaseTtlReply`].
    LeaseTtl(StoreLeaseId),
}

/// The reply to [`Forward::KeepAlive`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeepAliveReply {
    /// The lease was renewed for this many seconds.
    Alive(u64),
    /// The lease does not exist.
    NotFound,
    /// The member does not hold the leader lease, or the store lease has expired and is being revoked. The
    /// caller should retry.
    NotLeader,
}

/// The reply to [`Forward::LeaseTtl`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseTtlReply {
    /// The granted and remaining TTL.
    Alive { granted_ms: u64, left_ms: u64 },
    /// The lease does not exist.
    NotFound,
    /// The member does not hold the leader lease and so does not track deadlines.
    NotLeader,
}

/// The reply to [`Forward::Propose`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForwardReply {
    /// Applied on the leader at this index. The caller gets the result by applying the entry itself.
    Applied(LogIndex),
    /// Nothing was proposed.
    NotProposed,
    /// The proposal may or may not have been appended.
    Unknown(String),
    /// Rejected before proposing, because of the quota or the NOSPACE alarm.
    NoSpace(String),
}

/// The reply to a ReadIndex request, which has an empty body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    /// A read that waits for this index sees every write acknowledged before the request.
    At(LogIndex),
    NotLeader,
    NoQuorum(String),
}

/// The reply to a state hash request. The hash is `None` if the entry is not yet applied or is too old.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HashReply {
    pub(crate) hash: Option<u64>,
}

/// The reply to a status request, which has an empty body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatusReply {
    pub(crate) member: MemberId,
    pub(crate) term: Term,
    pub(crate) last: Option<PositionWire>,
    pub(crate) applied: LogIndex,
    pub(crate) revision: Revision,
    pub(crate) state_hash: u64,
    pub(crate) feature_level: u32,
    pub(crate) incarnation: Incarnation,
}

/// The identity and member list of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster ID.
    pub cluster_id: String,
    /// All voters and learners.
    pub members: Vec<Member>,
    /// The members whose incarnation is named. An empty data directory cannot take their place.
    pub started: BTreeSet<MemberId>,
}

/// A membership change request, sent to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipCall {
    AddLearner(Member),
    Promote(MemberId),
    Remove(MemberId),
    /// Changes the name or addresses of a member.
    Update(Member),
}

impl MembershipCall {
    /// Returns the ID of the affected member.
    pub(crate) fn member(&self) -> MemberId {
        match self {
            MembershipCall::AddLearner(member) | MembershipCall::Update(member) => member.id,
            MembershipCall::Promote(id) | MembershipCall::Remove(id) => *id,
        }
    }
}

/// The reply to [`MembershipCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipReply {
    Done,
    NotLeader,
    Failed(String),
    /// The learner has not caught up.
    NotReady,
    /// The change would remove the last voter.
    NoVoterLeft,
    /// Too few of the current or the resulting voters are reachable.
    QuorumLost(String),
    /// The member does not exist.
    MemberNotFound,
    /// The member is already a voter.
    NotLearner,
    /// Another member has this address.
    AddressTaken(String),
    /// The change may or may not take effect. Peers receive this as a failed call.
    Unknown(String),
}
