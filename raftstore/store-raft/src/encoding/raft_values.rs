//! Serializable forms of openraft's votes, log IDs and memberships, so that disk and wire formats do not
//! depend on openraft's own.
//!
//! openraft numbers log entries from 0 and the store from 1. This is the only module that converts between
//! the two.

use std::collections::{BTreeMap, BTreeSet};

use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Term};
use store_election::{Ballot, Incarnation, founding_voters};
use store_log::{LogPosition, Vote};

use crate::encoding::codec::CodecError;
use crate::encoding::raft_types::{
    CommittedLeaderId, LeaderId, Membership, Peer, RaftLogId, RaftVote, StoredMembership,
};

/// Converts an openraft index (0-based) to a store index (1-based).
pub(crate) fn log_index(index: u64) -> LogIndex {
    LogIndex(index + 1)
}

/// Converts a store index (1-based) to an openraft index (0-based).
pub(crate) fn raft_index(index: LogIndex) -> u64 {
    index.0.saturating_sub(1)
}

/// The serialized form of a vote.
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

    pub(crate) fn ballot(self) -> Ballot {
        Ballot { term: self.term, member: self.member }
    }

    pub(crate) fn vote(self) -> RaftVote {
        RaftVote { leader_id: LeaderId::new(self.term.0, self.member.0), committed: self.committed }
    }
}

/// Converts a vote for storage in the WAL.
pub(crate) fn stored_vote(vote: &RaftVote) -> Vote {
    Vote {
        term: Term(vote.leader_id.term),
        voted_for: Some(MemberId(vote.leader_id.voted_for)),
        committed: vote.committed,
    }
}

/// Converts a vote read from the WAL. Votes written by this crate always name a member.
pub(crate) fn vote_from_stored(vote: Vote) -> Option<RaftVote> {
    let member = vote.voted_for?;
    Some(RaftVote { leader_id: LeaderId::new(vote.term.0, member.0), committed: vote.committed })
}

/// The serialized form of a log ID: an entry's term and index.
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

/// Converts a log ID for storage in the WAL. A term has only one leader, so openraft's standard log IDs omit
/// it.
pub(crate) fn stored_position(id: &RaftLogId) -> LogPosition {
    LogPosition { term: Term(id.leader_id.term), leader: MemberId(0), index: log_index(id.index) }
}

/// Converts a position read from the WAL to a log ID.
pub(crate) fn log_id_from_stored(position: LogPosition) -> RaftLogId {
    PositionWire { term: position.term, index: position.index }.log_id()
}

/// The incarnations that a membership names. They are stored after it.
pub(crate) type Incarnations = BTreeMap<MemberId, Incarnation>;

/// Returns the incarnations that `membership` names.
pub(crate) fn incarnations(membership: &Membership) -> Incarnations {
    membership.nodes().filter_map(|(id, peer)| Some((MemberId(*id), peer.incarnation?))).collect()
}

/// Returns the membership with which a cluster of `members` starts.
pub(crate) fn founding_membership(members: &[Member]) -> Result<Membership, CodecError> {
    let voters = founding_voters(members.iter().map(|member| member.id).collect());
    let wire = MembershipWire {
        voters: voters.into_iter().map(Vec::from_iter).collect(),
        members: members.iter().map(|member| (member.id, member.clone())).collect(),
    };
    wire.into_membership(&Incarnations::new())
}

/// The serialized form of a membership configuration, without its [`Incarnations`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipWire {
    /// One voter set, or two during joint consensus.
    pub(crate) voters: Vec<Vec<MemberId>>,
    /// All voters and learners, keyed by their openraft node ID.
    pub(crate) members: Vec<(MemberId, Member)>,
}

impl MembershipWire {
    pub(crate) fn of(membership: &Membership) -> MembershipWire {
        let voters = membership.get_joint_config().iter();
        MembershipWire {
            voters: voters.map(|set| set.iter().copied().map(MemberId).collect()).collect(),
            members: membership.nodes().map(|(id, peer)| (MemberId(*id), peer.member.clone())).collect(),
        }
    }

    pub(crate) fn into_membership(self, incarnations: &Incarnations) -> Result<Membership, CodecError> {
        let mut peers = BTreeMap::new();
        for (id, member) in self.members {
            let incarnation = incarnations.get(&id).copied();
            peers.insert(id.0, Peer { member, incarnation });
        }
        let voters = self.voters.into_iter().map(|set| set.into_iter().map(|id| id.0).collect()).collect();
        Membership::new(voters, peers).map_err(|error| CodecError::Malformed(error.to_string()))
    }
}

/// A membership configuration and the entry that introduced it.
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

    pub(crate) fn into_stored(self, incarnations: &Incarnations) -> Result<StoredMembership, CodecError> {
        match self.membership {
            None => Ok(StoredMembership::default()),
            Some(wire) => Ok(StoredMembership::new(
                self.at.map(PositionWire::log_id),
                wire.into_membership(incarnations)?,
            )),
        }
    }
}

/// Returns the voters of `membership`: one set, or several during joint consensus.
pub(crate) fn voter_sets(membership: &Membership) -> Vec<BTreeSet<MemberId>> {
    membership.get_joint_config().iter().map(|set| set.iter().copied().map(MemberId).collect()).collect()
}
