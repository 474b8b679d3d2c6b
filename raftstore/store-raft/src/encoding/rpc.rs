//! The request and reply messages of the peer RPCs. Field and variant order is part of the wire format.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Revision, StoreLeaseId, Term};
use store_env::PeerCallError;

use crate::encoding::codec::{self, CodecError};
use crate::encoding::envelope::{payload_from_bytes, payload_to_bytes};
use crate::encoding::raft_types::Entry;
use crate::encoding::raft_values::{PositionWire, VoteWire};

/// The format version of peer messages.
const PEER_FORMAT: u8 = 1;
/// The format version of an [`Append`] that is followed by the leader's election timeout. A member that does not
/// know it rejects the request, and so never acknowledges a timeout that it would not honor.
const APPEND_WITH_TIMEOUT_FORMAT: u8 = 2;

/// Encodes a peer message.
pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    codec::encode(PEER_FORMAT, message)
}

/// Decodes a request from a peer.
pub(crate) fn decode_call<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes).map_err(invalid_call)
}

fn invalid_call(error: CodecError) -> PeerCallError {
    refused(format!("failed to decode request: {error}"))
}

/// Decodes a reply from a peer.
pub(crate) fn decode_reply<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes)
        .map_err(|error| PeerCallError::Refused(format!("failed to decode reply: {error}")))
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

/// Raft's AppendEntries request. Without entries, it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) vote: VoteWire,
    pub(crate) previous: Option<PositionWire>,
    pub(crate) entries: Vec<EntryWire>,
    pub(crate) committed: Option<PositionWire>,
    /// Remaining time of the sender's leader lease when this was sent. Safety does not depend on it.
    pub(crate) lease_left_ms: u64,
}

impl Append {
    /// Encodes the request. An acknowledgment promises to honor `election_millis`, the leader's election timeout,
    /// or the cluster's if there is none.
    pub(crate) fn encode(&self, election_millis: Option<u32>) -> Bytes {
        match election_millis {
            None => encode(self),
            Some(millis) => codec::encode(APPEND_WITH_TIMEOUT_FORMAT, &(self, millis)),
        }
    }

    /// The inverse of [`Append::encode`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Append, Option<u32>), PeerCallError> {
        if bytes.first() != Some(&APPEND_WITH_TIMEOUT_FORMAT) {
            return Ok((decode_call(bytes)?, None));
        }
        let (append, millis) = codec::decode(APPEND_WITH_TIMEOUT_FORMAT, bytes).map_err(invalid_call)?;
        Ok((append, Some(millis)))
    }
}

/// The reply to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    PartialSuccess(Option<PositionWire>),
    Conflict,
    HigherVote(VoteWire),
}

/// Raft's RequestVote or PreVote request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteCall {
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
    /// The receiver is still storing a chunk or installing the snapshot; poll by resending the chunk.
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
    /// Whether the member truncated its log and has not caught up since.
    pub(crate) must_catch_up: bool,
}

/// The identity and member list of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster ID.
    pub cluster_id: String,
    /// All voters and learners. A member without a client URL has never started.
    pub members: Vec<Member>,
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
