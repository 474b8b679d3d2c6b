//! Member status, membership and the leader lease. The etcd counterparts are `Maintenance.Status` and
//! `Cluster.MemberList`.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::counters::StoreCounters;
use crate::ids::{LogIndex, MemberId, Revision, Term};

/// A Raft peer, as recorded in the cluster membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's ID.
    pub id: MemberId,
    /// The human-readable name, such as `master-1`.
    pub name: String,
    /// The peer addresses: a comma-separated list of `host:port`.
    pub peer_address: String,
    /// The `https` URL of the member's API server.
    pub client_url: String,
}

impl Member {
    /// Returns whether the two members have a peer address in common.
    pub fn shares_address(&self, other: &Member) -> bool {
        self.peer_address.split(',').any(|mine| other.peer_address.split(',').any(|theirs| mine == theirs))
    }
}

/// A member's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// The leader of the current term.
    Leader,
    /// A voter that follows a leader.
    Follower,
    /// A voter that is campaigning in an election.
    Candidate,
    /// A member that replicates the log but does not vote, or whose promotion is not complete.
    Learner,
    /// A member that is shutting down or has failed.
    Stopped,
}

/// The leader lease. At most one member holds it at a time, and only the holder's scheduler and controllers
/// may write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderLease {
    /// The leader.
    pub holder: Member,
    /// The holder's term, which it uses as the fencing token for its writes.
    pub term: Term,
    /// The revision at the first applied entry of the term. The holder starts acting once its caches reach
    /// it.
    pub since_revision: Revision,
    /// Whether this member is the holder.
    pub is_self: bool,
    /// The time remaining on the lease. Other members report what the holder announced in its last heartbeat.
    pub remaining: Duration,
    /// The expiry as a wall-clock time. Used only for display and for Lease objects.
    pub expires_at: SystemTime,
}

/// The detailed status of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    /// The member's ID.
    pub id: MemberId,
    /// The current Raft role.
    pub role: MemberRole,
    /// The current Raft term.
    pub term: Term,
    /// The current leader, if this member is in contact with one.
    pub leader: Option<MemberId>,
    /// The latest applied revision.
    pub revision: Revision,
    /// The compacted revision.
    pub compacted: Revision,
    /// The index of the last entry in the local log.
    pub last_log: LogIndex,
    /// The applied index.
    pub applied: LogIndex,
    /// The hash of the live state at `applied`, equal on all members.
    pub state_hash: u64,
    /// The voters and learners.
    pub members: Vec<(Member, MemberKind)>,
    /// The size of the data directory in bytes.
    pub disk_bytes: u64,
    /// The commit index known to this member.
    pub committed: LogIndex,
    /// The number of live keys.
    pub keys: u64,
    /// The size of all keys and values in bytes, including old revisions.
    pub stored_bytes: u64,
    /// The storage quota: the `stored_bytes` above which writes are rejected.
    pub quota_bytes: u64,
    /// The election timeout in use, in milliseconds. The leader lease lasts three quarters of it.
    pub election_millis: u32,
    /// The election timeout that the measured latency calls for, in milliseconds. It exceeds the one in use only if
    /// that is fixed.
    pub needed_election_millis: u32,
    /// Why this member has no leader, if it has none.
    pub no_leader: Option<String>,
    /// Why writes have been pending for five seconds or more, and on which links, if they have.
    pub write_stall: Option<String>,
    /// Whether this member would reject writes as the leader, because its own disk or those of too many others are full.
    pub has_nospace_alarm: bool,
    /// The counters since the member started.
    pub counters: StoreCounters,
    /// The match index of each member. Empty unless this member is the leader.
    pub matched: Vec<(MemberId, LogIndex)>,
}

/// A member's voting status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberKind {
    /// A member that counts toward the quorum.
    Voter,
    /// A member that only replicates the log.
    Learner,
}
