//! What a replica can do beside reading and writing keys: for those who operate it.

use std::time::Duration;

use async_trait::async_trait;

use crate::errors::{ReadError, WriteError};
use crate::ids::{LogIndex, MemberId, Revision, StoreLeaseId, Term};
use crate::kv::Key;
use crate::status::Member;
use crate::txn::Setting;

/// Where a member stands, at the cost of a few loads: what goes with every answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its term.
    pub term: Term,
    /// The leader it knows, while it hears of one.
    pub leader: Option<MemberId>,
    /// The newest applied revision.
    pub revision: Revision,
    /// Whether it only learns.
    pub is_learner: bool,
}

/// A store lease as its keeper knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTtl {
    /// What it was granted.
    pub granted: Duration,
    /// What is left of it.
    pub left: Duration,
}

/// A hash of the history, equal on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHash {
    /// The hash of every revision up to and including `revision`.
    pub hash: u64,
    /// Up to where.
    pub revision: Revision,
    /// What is compacted.
    pub compacted: Revision,
}

/// Why the membership or leadership was not changed, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// There is no such member.
    #[error("there is no member {0}")]
    MemberNotFound(MemberId),
    /// Another member has this address.
    #[error("the address {0} belongs to another member")]
    AddressTaken(String),
    /// The member votes already.
    #[error("member {0} is not a learner")]
    NotLearner(MemberId),
    /// The learner has not caught up.
    #[error("member {0} has not caught up")]
    NotReady(MemberId),
    /// Without this member nobody would vote.
    #[error("member {0} is the last voter")]
    LastVoter(MemberId),
    /// Too few voters answer, or would after the change, to go on.
    #[error("the quorum would be lost: {0}")]
    QuorumLost(String),
    /// Only the leader can do this.
    #[error("this member does not lead")]
    NotLeader,
    /// No leader was reached; nothing was changed.
    #[error("no leader was reached in time")]
    NoLeader,
    /// Refused for another reason; nothing was changed.
    #[error("refused: {0}")]
    Rejected(String),
    /// The answer was lost.
    #[error("the outcome of the change is unknown: {0}")]
    Unknown(String),
}

/// The operator's side of a replica. Any member answers; what only the leader can grant is asked of it.
#[async_trait]
pub trait Operations: Send + Sync + 'static {
    /// Where this member stands.
    fn member_status(&self) -> MemberStatus;

    /// A setting as this member has applied it; version 0 if it was never set.
    fn setting(&self, name: &str) -> Setting;

    /// The entry that the cluster has committed, as far as this member heard.
    fn committed(&self) -> LogIndex;

    /// Bytes of keys and values kept, old revisions included.
    fn stored_bytes(&self) -> u64;

    /// The most that [`Operations::stored_bytes`] may be before writes are refused.
    fn quota_bytes(&self) -> u64;

    /// The members whose disks are nearly full, as far as this one knows.
    fn full_disks(&self) -> Vec<MemberId>;

    /// Whether every compacted revision has been freed here.
    fn is_compaction_done(&self) -> bool;

    /// The hash of the history up to `revision`, or of all of it.
    fn history_hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ReadError>;

    /// All store leases, by id.
    fn leases(&self) -> Vec<StoreLeaseId>;

    /// The keys attached to a store lease, in order.
    fn lease_keys(&self, id: StoreLeaseId) -> Vec<Key>;

    /// Lets a store lease live its full time again, which is returned in seconds.
    async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError>;

    /// How long a store lease goes on, as the holder of the leader lease counts.
    async fn lease_ttl(&self, id: StoreLeaseId, timeout: Duration) -> Result<LeaseTtl, WriteError>;

    /// Adds a member that receives the log and does not vote.
    async fn add_learner(&self, member: Member, timeout: Duration) -> Result<(), ChangeError>;

    /// Makes a voter of a learner.
    async fn promote(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError>;

    /// Removes a member; if it leads, leadership is given to another one first.
    async fn remove(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError>;

    /// Records another name or other addresses of a member.
    async fn update(&self, member: Member, timeout: Duration) -> Result<(), ChangeError>;

    /// Has every watch that has caught up say so now, and not at its next turn within a second. Returns the
    /// revision up to which they will.
    fn request_progress(&self) -> Revision;

    /// Hands leadership, which this member must have, to `to`.
    async fn transfer_leader(&self, to: MemberId) -> Result<(), ChangeError>;
}
