//! Errors from starting a member and working on its data directory, and the reasons a running member exits.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use store_api::MemberId;
use store_raft::StartError;
use store_raft::transport::grpc::{AdminError, ListenError};

/// A type-erased error from a callback.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error from starting a member or from an offline operation on its data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::error_impl_error, reason = "`store::Error` is the conventional name for a library's error")]
pub enum Error {
    /// The configuration is invalid.
    #[error("invalid store configuration: {0}")]
    Config(String),
    /// A cluster was configured without choosing how its members authenticate each other.
    #[error("peer TLS is not configured; call peer_tls, or insecure_loopback_peers for a local cluster")]
    PeerTlsRequired,
    /// Plaintext peer traffic was requested on a non-loopback address.
    #[error("plaintext peer traffic is only allowed on loopback addresses, not on {0}; use TLS")]
    PlaintextNotLoopback(SocketAddr),
    /// The callback passed to [`Builder::per_member_tls`](crate::Builder::per_member_tls) failed.
    #[error("failed to load the peer certificate")]
    Certificate(#[source] BoxError),
    /// A peer address could not be resolved.
    #[error("failed to resolve peer address {address}")]
    Resolve {
        /// The configured address.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// The peer listener could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A running member holds the lock on the data directory.
    #[error("data directory {} is in use by another process", .0.display())]
    DataDirInUse(PathBuf),
    /// The data directory was written by etcd, whose on-disk format is not supported.
    #[error("{} contains etcd data, which can only be imported from a snapshot", .0.display())]
    EtcdDataDir(PathBuf),
    /// A file or directory could not be read or written.
    #[error("failed to access {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The member has run before and its data directory is now empty. It must be removed from the cluster and
    /// added again under a new ID; [`Bootstrap::Rejoin`](crate::Bootstrap::Rejoin) does so automatically.
    #[error("member {name} ({:x}) has already been bootstrapped, but its data directory is empty", id.0)]
    WipedMember {
        /// The member's name.
        name: String,
        /// The ID that must not be reused.
        id: MemberId,
    },
    /// The data directory is empty and there is no other member to recover from.
    #[error("the data directory is empty and the cluster has no other member")]
    NoOtherMember,
    /// The member tried to join before it was added to the cluster.
    #[error("the cluster has no member at {address}; add it first (member add)")]
    NotAdded {
        /// The member's peer address.
        address: String,
    },
    /// A member with the same name exists at another address.
    #[error("a member named {name} already exists at {address}")]
    NameTaken {
        /// The name in conflict.
        name: String,
        /// The existing member's peer address.
        address: String,
    },
    /// The only reachable peers belong to another cluster, for example one created by a restore.
    #[error("peer {peer} belongs to a different cluster")]
    ClusterIdMismatch {
        /// The peer's name.
        peer: String,
    },
    /// No peer returned the membership. Contains the failure for each peer.
    #[error("failed to get the member list from any peer: {}", .0.join("; "))]
    PeersUnreachable(Vec<String>),
    /// The cluster did not apply a membership change.
    #[error("{0}")]
    MembershipChange(AdminError),
    /// The replica could not be opened or started.
    #[error(transparent)]
    Replica(#[from] StartError),
}

impl Error {
    /// Returns a function that attaches `path` to an I/O error.
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Error {
        |source| Error::Io { path: path.to_owned(), source }
    }
}

/// The reason why a member stopped by itself, returned by [`Store::wait`](crate::Store::wait).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exit {
    /// The member stopped because of a fatal error, or because the cluster goes on without it.
    #[error("the member stopped: {0}")]
    Failed(String),
}
