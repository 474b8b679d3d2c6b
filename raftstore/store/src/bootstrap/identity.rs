//! The outcome of bootstrap: the IDs that a member runs under.

use sha2::{Digest, Sha256};
use store_api::Member;
use store_raft::transport::grpc::ANONYMOUS;

/// A member and the cluster it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster_id: String,
    pub(crate) member: Member,
    /// The known members, including this one.
    pub(crate) members: Vec<Member>,
}

impl Identity {
    /// Returns the members other than this one.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &Member> {
        // All provisioned members that are not initial ones are configured as anonymous.
        let own = &self.member;
        self.members
            .iter()
            .filter(|peer| peer.id != own.id || (peer.id == ANONYMOUS && !peer.shares_address(own)))
    }
}

/// An identity, and how the replica starts under it.
pub(crate) struct StartPlan {
    pub(crate) identity: Identity,
    /// The numeric cluster ID that the etcd API reports.
    pub(crate) etcd_cluster_id: u64,
    /// Whether an empty Raft log is initialized with `identity.members` as the voters.
    pub(crate) initialize: bool,
    /// Whether the member requests its own promotion while it is a learner.
    pub(crate) self_promote: bool,
    /// Whether peer addresses come from the replicated membership rather than from the configuration.
    pub(crate) updatable_addresses: bool,
}

/// Derives a nonzero ID from the SHA-256 of `parts`. IDs are persisted, so the result must never change.
pub(crate) fn derive_id(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let digest = hasher.finalize();
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(prefix).max(1)
}

/// Returns a random nonzero ID.
pub(crate) fn random_id() -> u64 {
    rand::random_range(1..u64::MAX)
}
