//! The recorded history and its JSON format. Times are nanoseconds on one clock shared by all recorders.

use serde::{Deserialize, Serialize};

/// Everything recorded in one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Completed and indeterminate operations, in any order.
    #[serde(default)]
    pub operations: Vec<Operation>,
    /// Operations checked by value only, because their responses carry no revision. It must also include
    /// everything in `operations`, since the search needs the complete history.
    #[serde(default)]
    pub by_value: Vec<Operation>,
    /// The events delivered by watches. Watches on the whole keyspace must together cover every revision,
    /// because they define the ground truth.
    #[serde(default)]
    pub watches: Vec<WatchLog>,
    /// Responses to key history queries.
    #[serde(default)]
    #[serde(rename = "pasts")]
    pub key_histories: Vec<KeyHistoryLog>,
    /// State samples reported by members.
    #[serde(default)]
    pub replicas: Vec<ReplicaSample>,
    /// Intervals during which members claimed the leader lease.
    #[serde(default)]
    pub lease_claims: Vec<LeaseClaim>,
    /// The store revision after the run, once all members had converged; `None` if it was not queried.
    #[serde(default)]
    pub final_revision: Option<u64>,
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client ID.
    pub client: u64,
    /// The invocation time.
    pub called: u64,
    /// The completion time, or `None` if no response arrived.
    pub returned: Option<u64>,
    /// The request.
    pub action: Action,
    /// The response.
    pub outcome: Outcome,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Applies all writes in one revision if all conditions hold, and nothing otherwise.
    Txn {
        /// The conditions, all of which must hold.
        conditions: Vec<Condition>,
        /// The writes, at most one per key.
        writes: Vec<Write>,
    },
    /// Reads a key range.
    Read {
        /// The key range.
        span: Span,
        /// The revision to read at, or `None` for the current one.
        at: Option<u64>,
        /// Whether the read must observe every write acknowledged before its invocation.
        linearizable: bool,
    },
}

/// A comparison of a key's mod revision. Revision 0 requires the key to be absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The key.
    pub key: String,
    /// The expected mod revision.
    pub mod_revision: u64,
    /// The key's value at that revision, as known from an earlier read.
    pub value: Option<String>,
}

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    pub key: String,
    /// The new value, or `None` for a delete. Values should be unique across writes.
    pub value: Option<String>,
}

/// The half-open key range `start..end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first key.
    pub start: String,
    /// The exclusive end, or `None` for an unbounded range.
    pub end: Option<String>,
}

impl Span {
    /// Returns the whole keyspace.
    pub fn all() -> Span {
        Span { start: String::new(), end: None }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: &str) -> Span {
        Span { start: key.to_owned(), end: Some(format!("{key}\0")) }
    }

    /// Returns whether the range contains exactly one key.
    pub fn is_key(&self) -> bool {
        self.end.as_deref().and_then(|end| end.strip_suffix('\0')) == Some(&self.start)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &str) -> bool {
        self.start.as_str() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A transaction response.
    Txn {
        /// Whether the conditions held.
        succeeded: bool,
        /// Whether the transaction modified the store. Deleting an absent key does not.
        changed: bool,
        /// The store revision after the transaction.
        revision: u64,
    },
    /// A read response.
    Read {
        /// The revision of the state that was read.
        revision: u64,
        /// The key-value pairs, in key order.
        kvs: Vec<Kv>,
    },
    /// A definite failure: the operation did not take effect.
    Refused,
    /// An indeterminate result: the operation may have taken effect, or may still do so.
    Open,
}

/// A key-value pair with its MVCC metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kv {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision of the last write.
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
}

/// Everything that one watch delivered. A resumed watch is recorded separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchLog {
    /// The client ID.
    pub client: u64,
    /// The watched key range.
    pub span: Span,
    /// The start revision.
    pub start: u64,
    /// The responses, in delivery order.
    pub items: Vec<WatchItem>,
    /// Whether events include the previous key-value pair.
    pub with_prev: bool,
    /// Whether the watch was still open after the members converged, in which case it must have delivered
    /// every event.
    pub complete: bool,
}

/// A watch response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchItem {
    /// All events of one revision.
    Events {
        /// The revision.
        revision: u64,
        /// The events.
        events: Vec<WatchEvent>,
    },
    /// A progress notification: all events up to this revision have been delivered.
    Progress(u64),
    /// The watch was canceled because its next revision has been compacted.
    Compacted {
        /// The next revision that the watch needed.
        requested: u64,
        /// The compaction revision.
        compacted: u64,
    },
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchEvent {
    /// The key.
    pub key: String,
    /// The key-value pair after the change, or `None` for a delete.
    pub kv: Option<Kv>,
    /// Whether the event reports a create.
    pub is_create: bool,
    /// The key-value pair before the change; `None` if there was none or it was not requested.
    pub prev: Option<Kv>,
}

/// A member's state at one applied index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSample {
    /// The member ID.
    pub member: u64,
    /// The applied index.
    pub applied: u64,
    /// The revision at that index.
    pub revision: u64,
    /// The state hash at that index.
    pub hash: u64,
}

/// An interval during which a member claimed to hold the leader lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseClaim {
    /// The member ID.
    pub member: u64,
    /// The Raft term of the claim.
    pub term: u64,
    /// The start of the interval.
    pub from: u64,
    /// The inclusive end of the interval.
    pub until: u64,
}

/// A member's response to a key history query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHistoryLog {
    /// The key.
    pub key: String,
    /// The member's oldest readable revision.
    pub oldest: u64,
    /// The member's current revision.
    pub revision: u64,
    /// The changes to the key, oldest first.
    pub versions: Vec<KeyChange>,
}

/// One change in a key's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The revision.
    pub revision: u64,
    /// Whether the key was deleted.
    pub deleted: bool,
    /// The client reported as the author, if any.
    pub author: Option<u64>,
}

impl History {
    /// Parses a history from JSON.
    pub fn from_json(json: &[u8]) -> Result<History, serde_json::Error> {
        serde_json::from_slice(json)
    }

    /// Serializes the history as JSON.
    pub fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }
}
