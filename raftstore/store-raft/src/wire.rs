//! What members say to each other, and openraft's values in our own form.
//!
//! openraft counts log entries from 0, the store from 1: the conversion is here and nowhere else.

use bytes::Bytes;
use openraft::vote::RaftLeaderId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Revision, StoreLeaseId, Term};
use store_env::PeerCallError;
use store_log::{LogPosition, Vote};

use crate::codec::{self, CodecError};
use crate::envelope::{payload_of_bytes, payload_to_bytes};
use crate::types::{
    CommittedLeaderId, Entry, LeaderId, Membership, Peer, RaftLogId, RaftVote, StoredMembership,
};

/// The format of the messages between members.
const PEER_FORMAT: u8 = 1;

/// Encodes a message to another member.
pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    codec::encode(PEER_FORMAT, message)
}

/// Decodes the call of another member.
pub(crate) fn decode_call<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes)
        .map_err(|error| PeerCallError::Refused(format!("the call was not understood: {error}")))
}

/// Decodes the answer of another member.
pub(crate) fn decode_answer<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallError> {
    codec::decode(PEER_FORMAT, bytes)
        .map_err(|error| PeerCallError::Refused(format!("the answer was not understood: {error}")))
}

/// openraft's index in the store's counting.
pub(crate) fn log_index(index: u64) -> LogIndex {
    LogIndex(index + 1)
}

/// The store's index in openraft's counting. There is no entry 0.
pub(crate) fn raft_index(index: LogIndex) -> u64 {
    index.0.saturating_sub(1)
}

/// A vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteWire {
    pub(crate) term: Term,
    pub(crate) member: MemberId,
    pub(crate) committed: bool,
}

impl VoteWire {
    pub(crate) fn of(vote: &RaftVote) -> VoteWire {
        VoteWire {
            term: Term(vote.leader_id.term),
            member: MemberId(vote.leader_id.voted_for),
            committed: vote.committed,
        }
    }

    pub(crate) fn vote(self) -> RaftVote {
        RaftVote { leader_id: LeaderId::new(self.term.0, self.member.0), committed: self.committed }
    }
}

/// A vote for the log.
pub(crate) fn stored_vote(vote: &RaftVote) -> Vote {
    Vote {
        term: Term(vote.leader_id.term),
        voted_for: Some(MemberId(vote.leader_id.voted_for)),
        committed: vote.committed,
    }
}

/// A vote from the log. Ours always name a member.
pub(crate) fn vote_of_stored(vote: Vote) -> Option<RaftVote> {
    let member = vote.voted_for?;
    Some(RaftVote { leader_id: LeaderId::new(vote.term.0, member.0), committed: vote.committed })
}

/// The place of an entry: where it stands and in which term it was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PositionWire {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
}

impl PositionWire {
    pub(crate) fn of(id: &RaftLogId) -> PositionWire {
        PositionWire { term: Term(id.leader_id.term), index: log_index(id.index) }
    }

    pub(crate) fn log_id(self) -> RaftLogId {
        RaftLogId { leader_id: CommittedLeaderId::new(self.term.0), index: raft_index(self.index) }
    }
}

/// A position for the log. A term has one leader, so openraft's standard ids do not keep who it was.
pub(crate) fn stored_position(id: &RaftLogId) -> LogPosition {
    LogPosition { term: Term(id.leader_id.term), leader: MemberId(0), index: log_index(id.index) }
}

/// A position from the log.
pub(crate) fn log_id_of_stored(position: LogPosition) -> RaftLogId {
    PositionWire { term: position.term, index: position.index }.log_id()
}

/// Who votes and who only follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipWire {
    /// One set of voters, or two during a change.
    pub(crate) voters: Vec<Vec<MemberId>>,
    /// Everybody, under the id that openraft knows.
    pub(crate) members: Vec<(MemberId, Member)>,
}

impl MembershipWire {
    pub(crate) fn of(membership: &Membership) -> MembershipWire {
        let voters = membership.get_joint_config().iter();
        MembershipWire {
            voters: voters.map(|set| set.iter().copied().map(MemberId).collect()).collect(),
            members: membership.nodes().map(|(id, peer)| (MemberId(*id), peer.0.clone())).collect(),
        }
    }

    pub(crate) fn into_membership(self) -> Result<Membership, CodecError> {
        let voters = self.voters.into_iter().map(|set| set.into_iter().map(|id| id.0).collect()).collect();
        let members: std::collections::BTreeMap<u64, Peer> =
            self.members.into_iter().map(|(id, member)| (id.0, Peer(member))).collect();
        Membership::new(voters, members).map_err(|error| CodecError::Malformed(error.to_string()))
    }
}

/// A membership and the entry it came in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMembershipWire {
    pub(crate) at: Option<PositionWire>,
    pub(crate) membership: Option<MembershipWire>,
}

impl StoredMembershipWire {
    pub(crate) fn of(stored: &StoredMembership) -> StoredMembershipWire {
        StoredMembershipWire {
            at: stored.log_id().as_ref().map(PositionWire::of),
            membership: stored.log_id().as_ref().map(|_| MembershipWire::of(stored.membership())),
        }
    }

    pub(crate) fn into_stored(self) -> Result<StoredMembership, CodecError> {
        match self.membership {
            None => Ok(StoredMembership::default()),
            Some(wire) => {
                Ok(StoredMembership::new(self.at.map(PositionWire::log_id), wire.into_membership()?))
            }
        }
    }
}

/// An entry on its way.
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
        Ok(Entry { log_id: self.at.log_id(), payload: payload_of_bytes(self.payload)? })
    }
}

/// Raft's AppendEntries; without entries a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) vote: VoteWire,
    pub(crate) previous: Option<PositionWire>,
    pub(crate) entries: Vec<EntryWire>,
    pub(crate) committed: Option<PositionWire>,
    /// How long the sender's leader lease went on when this was sent. For display only.
    pub(crate) lease_left_ms: u64,
}

/// The answer to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendAnswer {
    Success,
    PartialSuccess(Option<PositionWire>),
    Conflict,
    HigherVote(VoteWire),
}

/// Raft's RequestVote and Pre-Vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    pub(crate) vote: VoteWire,
    pub(crate) last: Option<PositionWire>,
    /// Whether the leader asked for this election.
    pub(crate) transfer: bool,
}

/// The answer to [`VoteCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteAnswer {
    pub(crate) vote: VoteWire,
    pub(crate) granted: bool,
    pub(crate) last: Option<PositionWire>,
}

/// A piece of a snapshot's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) vote: VoteWire,
    pub(crate) last: PositionWire,
    /// The length of the whole file.
    pub(crate) total: u64,
    /// Where in the file the piece begins; a piece at 0 begins a new transfer.
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    pub(crate) data: Bytes,
}

/// The answer to [`SnapshotChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotAnswer {
    /// Send the piece at this offset.
    Next(u64),
    /// All of it has arrived and is being installed: ask again with the last piece.
    Installing,
    /// All of it has arrived and was installed or is not needed; the receiver's vote.
    Installed(VoteWire),
}

/// Raft's transfer of leadership: the receiver is asked to seek votes at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: VoteWire,
    pub(crate) to: MemberId,
    pub(crate) last: Option<PositionWire>,
}

/// The answer to [`Transfer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransferAnswer {
    Accepted,
    VoteChanged { expected: VoteWire, actual: VoteWire },
    LogNotFlushed { expected: Option<PositionWire>, actual: Option<PositionWire> },
}

/// What a member asks of the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Forward {
    /// To propose a write.
    Propose {
        proposal: Bytes,
        /// How long the caller waits.
        timeout_ms: u64,
    },
    /// To let a store lease live its full time again. Answered with [`KeepAliveAnswer`].
    KeepAlive(StoreLeaseId),
    /// To say how long a store lease goes on. Answered with [`LeaseLifeAnswer`].
    LeaseLife(StoreLeaseId),
}

/// The answer to [`Forward::KeepAlive`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeepAliveAnswer {
    /// It lives for so many seconds.
    Alive(u64),
    /// There is no such lease.
    NotFound,
    /// The member asked cannot promise anything now: it does not hold the leader lease, or the store lease has
    /// expired and is being revoked.
    NotLeader,
}

/// The answer to [`Forward::LeaseLife`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseLifeAnswer {
    /// It lives.
    Alive { granted_ms: u64, left_ms: u64 },
    /// There is no such lease.
    NotFound,
    /// The member asked does not hold the leader lease, so it does not count.
    NotLeader,
}

/// The answer to [`Forward::Propose`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForwardAnswer {
    /// Applied on the leader at this index. What it did, the caller learns from its own apply.
    Applied(LogIndex),
    /// Nothing was proposed.
    NotProposed,
    /// It may or may not have been proposed.
    Unknown(String),
    /// Refused before it was proposed: the quota.
    NoSpace(String),
}

/// The answer to a request for a read index, which has no content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadIndexAnswer {
    /// A read that waits for this entry sees everything acknowledged before it was asked for.
    At(LogIndex),
    NotLeader,
    NoQuorum(String),
}

/// Asks a member, by [`store_env::PeerMethod::Status`], for its chain hash after a revision, as members of
/// earlier releases do. Now they ask, by [`store_env::PeerMethod::StateHash`], for the state after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HashCall {
    pub(crate) revision: Revision,
}

/// The answer to both: nothing if the revision or the entry is not there yet, or no longer known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HashAnswer {
    pub(crate) hash: Option<u64>,
}

/// What a member tells the others about itself, asked without content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatusAnswer {
    pub(crate) member: MemberId,
    pub(crate) term: Term,
    pub(crate) last: Option<PositionWire>,
    pub(crate) applied: LogIndex,
    pub(crate) revision: Revision,
    pub(crate) state_hash: u64,
    pub(crate) feature_level: u32,
    /// Whether it cut a tail off its log and has not caught up since.
    pub(crate) must_catch_up: bool,
}

/// Who the members are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster that they make.
    pub cluster_id: String,
    /// All of them, voters and learners. One without an address for clients has not taken part yet.
    pub members: Vec<Member>,
}

/// A change of membership, sent to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipCall {
    AddLearner(Member),
    Promote(MemberId),
    Remove(MemberId),
    /// Records another name or other addresses of a member.
    Update(Member),
}

impl MembershipCall {
    /// Whom it is about.
    pub(crate) fn member(&self) -> MemberId {
        match self {
            MembershipCall::AddLearner(member) | MembershipCall::Update(member) => member.id,
            MembershipCall::Promote(id) | MembershipCall::Remove(id) => *id,
        }
    }
}

/// The answer to [`MembershipCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipAnswer {
    Done,
    NotLeader,
    Failed(String),
    /// The learner has not caught up.
    NotReady,
    /// The last voter was to go.
    NoVoterLeft,
    /// Too few voters would answer, or do.
    QuorumLost(String),
    /// There is no such member.
    NoMember,
    /// The member votes already.
    NotLearner,
    /// Another member has this address.
    AddressTaken(String),
}
