//! Error types of the store, one per kind of operation, meant to be matched exhaustively.

use crate::ids::{MemberId, Revision, StoreLeaseId, Term};

/// A write that failed or whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// No leader is known or reachable. Nothing was proposed, so a retry is safe.
    #[error("no leader: the write was not proposed")]
    NoLeader {
        /// The leader, if this member knows one.
        leader: Option<MemberId>,
    },
    /// The request timed out after it was proposed. It may or may not take effect.
    #[error("write outcome unknown: {0}")]
    Unknown(String),
    /// The fencing term differs from the term of the log entry. The write was not applied.
    #[error("fenced: the write carries term {carried}, the log is in term {current}")]
    Fenced {
        /// The term that the writer sent.
        carried: Term,
        /// The term of the log entry.
        current: Term,
    },
    /// The requested revision has already been compacted.
    #[error("the required revision {requested} has been compacted (compacted: {compacted})")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The compacted revision.
        compacted: Revision,
    },
    /// The requested revision is newer than the current revision.
    #[error("the required revision {requested} is a future revision (current: {current})")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// The current revision.
        current: Revision,
    },
    /// The store lease does not exist.
    #[error("store lease {0} not found")]
    LeaseNotFound(StoreLeaseId),
    /// A store lease with this ID already exists.
    #[error("store lease {0} already exists")]
    LeaseExists(StoreLeaseId),
    /// The key of an [`Op::Update`](crate::Op::Update) does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// The setting that the command updates or is guarded by no longer has the expected version.
    #[error("setting {name:?} was modified concurrently (current version: {version})")]
    SettingChanged {
        /// The setting's name.
        name: String,
        /// The setting's current version.
        version: u64,
    },
    /// The request is malformed or too large.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The disk is full or the storage quota is exceeded. Deletes and compactions are still accepted.
    #[error("the store is full: {0}")]
    NoSpace(String),
    /// This replica has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

/// A failed read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The requested revision has been compacted.
    #[error("the required revision {requested} has been compacted (compacted: {compacted})")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The compacted revision.
        compacted: Revision,
    },
    /// This member did not reach the requested revision before the timeout.
    #[error("the required revision {requested} is a future revision (current: {current})")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// This member's current revision.
        current: Revision,
    },
    /// The read index was not confirmed by a quorum before the timeout.
    #[error("linearizable read was not confirmed by a leader: {0}")]
    NoQuorum(String),
    /// The old revision is temporarily unreadable: its values are on disk, or the history database is being
    /// rebuilt.
    #[error("old revision is temporarily unavailable: {0}")]
    Unavailable(String),
    /// This replica has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

/// The reason a watch ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The revision to start or resume from has been compacted. The client must list again.
    #[error("the required revision {requested} has been compacted (compacted: {compacted})")]
    Compacted {
        /// The next revision that the watch needed.
        requested: Revision,
        /// The compacted revision.
        compacted: Revision,
    },
    /// This replica has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}
