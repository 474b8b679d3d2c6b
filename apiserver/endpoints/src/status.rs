//! `GET /xebec/v1/status`: the state of one master, and the membership as it knows it. It needs no quorum.

use std::collections::BTreeMap;

use component_base::health;
use serde::{Deserialize, Serialize};

use crate::pressure::Pressure;

/// The path at which a master responds with its [`Status`].
pub const STATUS_PATH: &str = "/xebec/v1/status";

/// The state of one master.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// Its member ID.
    #[serde(rename = "memberID")]
    pub member_id: u64,
    /// Its Raft role: `Leader`, `Follower`, `Candidate` or `Learner`.
    pub role: String,
    /// The member that it knows as the Raft leader.
    #[serde(rename = "leaderMemberID")]
    pub leader_member_id: Option<u64>,
    /// The progress and counters of its replica.
    #[serde(flatten)]
    pub replica: Replica,
    /// The size of its data directory.
    pub disk_bytes: u64,
    /// Its process ID on its host.
    pub pid: u32,
    /// The members of the cluster. Empty while this master is still joining.
    pub members: Vec<Member>,
    /// For each node that has recently called this master, the time since its last request.
    pub node_idle_milliseconds: BTreeMap<String, u64>,
    /// The health of its background jobs.
    #[serde(default)]
    pub tasks: Vec<health::Report>,
    /// What it is short of.
    #[serde(default)]
    pub pressure: Pressure,
}

/// The progress of a replica of the store. Counters start with the process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replica {
    /// The current Raft term.
    pub term: u64,
    /// The newest applied revision.
    pub revision: u64,
    /// The hash of the state at that revision, in hexadecimal.
    pub state_hash: String,
    /// The revision before which history is gone.
    pub compacted_revision: u64,
    /// The index of the newest log entry.
    pub last_log_index: u64,
    /// The index of the newest applied log entry.
    pub applied_index: u64,
    /// The number of live keys.
    pub keys: u64,
    /// The size of keys and values, including history.
    pub stored_bytes: u64,
    /// The number of leader changes seen.
    pub leader_changes: u64,
    /// The election timeout in effect.
    pub election_milliseconds: u32,
    /// The election timeout that the measured network and disk latency call for.
    #[serde(default)]
    pub needed_election_milliseconds: u32,
    /// Why the member has no leader, if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_leader: Option<String>,
    /// The number of WAL syncs.
    pub fsyncs: u64,
    /// Their total duration.
    pub fsync_microseconds: u64,
}

/// A member of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// Its member ID.
    pub id: u64,
    /// The master's name.
    pub name: String,
    /// The `HOST:PORT` of its Raft listener.
    pub peer_address: String,
    /// The URL of its API server. Empty while it is still joining.
    #[serde(rename = "clientURL")]
    pub client_url: String,
    /// Whether it votes, as opposed to being a learner.
    pub voter: bool,
    /// The newest log entry that it is known to have. Only the Raft leader reports this.
    pub matched_index: Option<u64>,
}
