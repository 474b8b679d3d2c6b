//! Membership operations from outside the cluster, over the peer protocol.

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use store_api::{Member, MemberId};
use store_raft::ClusterInfo;
use store_raft::transport::grpc::{self, PeerAuth, PeerTls};

use crate::error::Error;

/// A running cluster, accessed by a process that is not a member but holds a certificate of the peer CA.
pub struct RemoteCluster {
    auth: PeerAuth,
    info: ClusterInfo,
}

impl RemoteCluster {
    /// Fetches the membership from the first of `peer_addresses` that returns it.
    ///
    /// If the cluster uses [`Builder::per_member_tls`](crate::Builder::per_member_tls), the certificate must be
    /// issued for [`ANONYMOUS`](crate::ANONYMOUS).
    pub async fn connect(tls: PeerTls, peer_addresses: &[String]) -> Result<RemoteCluster, Error> {
        let auth = PeerAuth::for_certificate(tls);
        let info = first_cluster_info(&auth, peer_addresses).await?;
        Ok(RemoteCluster { auth, info })
    }

    /// Returns the members as of [`RemoteCluster::connect`]. A member that has never started has an empty client
    /// URL.
    pub fn members(&self) -> &[Member] {
        &self.info.members
    }

    /// Removes a member, which may be the leader or already gone. Returns the cluster as its leader then sees it.
    pub async fn remove_member(&self, id: MemberId) -> Result<RemoteCluster, Error> {
        let removed = grpc::remove_member(self.auth.clone(), &self.info, id).await;
        Ok(RemoteCluster { auth: self.auth.clone(), info: removed.map_err(Error::MembershipChange)? })
    }
}

/// Returns the first non-empty membership in the order of `addresses`. They are queried concurrently, so that the
/// timeouts of unreachable hosts do not add up.
pub(crate) async fn first_cluster_info(auth: &PeerAuth, addresses: &[String]) -> Result<ClusterInfo, Error> {
    let mut failures = Vec::new();
    let mut replies = FuturesOrdered::new();
    for address in addresses {
        replies.push_back(async move { (address, grpc::fetch_cluster_info(auth.clone(), address).await) });
    }
    while let Some((address, reply)) = replies.next().await {
        match reply {
            Ok(info) if info.members.is_empty() => failures.push(format!("{address} has no members yet")),
            Ok(info) => return Ok(info),
            Err(error) => failures.push(error.to_string()),
        }
    }
    Err(Error::PeersUnreachable(failures))
}
