//! The errors of starting a replica and of transferring leadership.

use std::io;

use store_api::MemberId;
use store_log::OpenError;

/// A failure to start a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory belongs to another cluster or member.
    #[error(
        "data directory belongs to member {found_member} of cluster {found_cluster:?}, not to member \
         {member} of cluster {cluster:?}; give each member its own directory"
    )]
    IdentityMismatch {
        /// The cluster ID in the directory.
        found_cluster: String,
        /// The member ID in the directory.
        found_member: MemberId,
        /// The configured cluster ID.
        cluster: String,
        /// The configured member ID.
        member: MemberId,
    },
    /// The data directory has a format that is no longer read. Its data has not been changed.
    #[error(
        "data directory was created by Xebec 0.2.0 or earlier, whose format is no longer supported; export the \
         data with the binary that last ran on it, and start with an empty directory"
    )]
    Obsolete,
    /// The data directory is corrupt or quarantined.
    #[error(
        "data directory is corrupt: {0}; move it aside, remove this member from the cluster and add it \
         again under a new ID"
    )]
    Damaged(String),
    /// The cluster contradicted entries that this member committed. The directory may be the only good copy.
    #[error("{0}")]
    Contradicted(String),
    /// The member was removed from the cluster.
    #[error("{0}")]
    Removed(String),
    /// Another process is running as the same member, or was at an earlier start.
    #[error("{0}")]
    Cloned(String),
    /// The log could not be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// An I/O operation failed.
    #[error("data directory I/O error: {what}")]
    Io {
        /// A description of the failed operation.
        what: &'static str,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The configuration is invalid.
    #[error("invalid replica configuration: {0}")]
    Config(String),
    /// openraft failed to start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Returns whether the data directory is damaged, so that the member has to be replaced.
    pub fn is_damage(&self) -> bool {
        matches!(self, StartError::Damaged(_) | StartError::Log(OpenError::Corrupt { .. }))
    }
}

/// A failure to transfer leadership.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member is not the leader.
    #[error("this member is not the leader")]
    NotLeader,
    /// The target is not a voter.
    #[error("member {0} is not a voter")]
    NotVoter(MemberId),
    /// The transfer timed out. An election may still follow.
    #[error("leadership transfer timed out")]
    Timeout,
}
