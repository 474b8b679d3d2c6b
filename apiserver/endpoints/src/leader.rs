//! `GET /xebec/v1/leader`: the holder of the leader lease. The response is 503 while no holder is known.

use serde::{Deserialize, Serialize};

/// The leader endpoint. Every master serves it without authentication.
pub const LEADER_PATH: &str = "/xebec/v1/leader";

/// The query with which an authenticated client gets a stream of [`Announcement`]s. Other clients, and those of a
/// master of 0.3.0, get the plain response.
pub const WATCH_QUERY: &str = "watch=true";

/// One line of that stream: the state at its start, and then after each change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The holder, without its remaining time. A brief lapse of the lease may not be announced.
    pub leader: Option<Leader>,
    /// The URLs of the API servers of all voters.
    pub voters: Vec<String>,
    /// The number of clients that were told of this change. They spread their reconnections accordingly.
    #[serde(default)]
    pub subscribers: usize,
}

/// A master's response from the leader endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Leader {
    /// The name of the leader.
    pub holder: String,
    /// The leader's member ID.
    #[serde(rename = "memberID")]
    pub member_id: u64,
    /// The leader's Raft term.
    pub term: u64,
    /// The resourceVersion that caches must reach before the leader acts.
    pub since_resource_version: String,
    /// The URL of the leader's API server.
    pub url: String,
    /// The remaining lease time according to the responding master; 0 if it knows only the leader's identity.
    pub expires_in_milliseconds: u64,
    /// Whether the responding master is the leader.
    #[serde(rename = "self")]
    pub is_self: bool,
}

impl Leader {
    /// Returns a key that orders leaders by the start of their leadership. The term alone is not enough:
    /// terms restart after a recovery or restore, whereas revisions keep increasing.
    pub fn since(&self) -> (u64, u64) {
        (self.since_resource_version.parse().unwrap_or(0), self.term)
    }
}
