//! Administrative peer RPCs for callers that are not running members: fetching the member list, joining a
//! cluster and removing a member.

use std::time::Duration;

use bytes::Bytes;
use store_api::{Member, MemberId};
use store_env::{PeerCallError, PeerMethod, PeerNet};
use tokio::time::Instant;

use crate::encoding::rpc::{self, ClusterInfo, MembershipCall, MembershipReply, ReadIndexReply};
use crate::transport::grpc::client::{TonicNet, connect};
use crate::transport::grpc::connection::{ConnectError, HANDSHAKE_TIMEOUT};
use crate::transport::grpc::message::Call;
use crate::transport::grpc::tls::{ANONYMOUS, PeerAuth};

/// Timeout for fetching cluster information.
const CLUSTER_INFO_TIMEOUT: Duration = Duration::from_secs(2);
/// Overall timeout of a membership change, and the timeout of each request within it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying after every member has been tried.
const CHANGE_RETRY: Duration = Duration::from_millis(200);

/// A failed administrative call.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The member is unreachable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The member did not respond, or rejected the call.
    #[error("{address}: {error}")]
    Call {
        /// The member's peer address.
        address: String,
        /// The failure.
        error: PeerCallError,
    },
    /// No member applied a change in time. The field is the last reason that one gave.
    #[error("failed to change the membership: {0}")]
    NotApplied(String),
}

/// Fetches the cluster ID and member list from the member at `address`, without requiring a member ID.
///
/// If members authenticate with per-member certificates, `auth` must hold the certificate of [`ANONYMOUS`].
/// The responding member is verified by host name, because its ID is not known either.
pub async fn fetch_cluster_info(auth: PeerAuth, address: &str) -> Result<ClusterInfo, AdminError> {
    let connection = connect(auth, None, ANONYMOUS, address, HANDSHAKE_TIMEOUT).await?;
    let call = Call::new(ANONYMOUS, ANONYMOUS, PeerMethod::Introduce, Bytes::new());
    let reply = tokio::time::timeout(CLUSTER_INFO_TIMEOUT, connection.call(call)).await;
    let info = reply.unwrap_or(Err(PeerCallError::Timeout)).and_then(|bytes| rpc::decode_reply(&bytes));
    info.map_err(|error| AdminError::Call { address: address.to_owned(), error })
}

/// Returns whether one of the members has just confirmed its leadership with a quorum. `auth` and `cluster` are
/// the argument and result of [`fetch_cluster_info`].
pub async fn has_quorum(auth: PeerAuth, cluster: &ClusterInfo) -> bool {
    let net = TonicNet::in_cluster(cluster.cluster_id.clone(), ANONYMOUS, auth);
    for member in &cluster.members {
        let called = net.call(member, PeerMethod::ReadIndex, Bytes::new(), CLUSTER_INFO_TIMEOUT).await;
        if matches!(called.and_then(|bytes| rpc::decode_reply(&bytes)), Ok(ReadIndexReply::At(_))) {
            return true;
        }
    }
    false
}

/// Adds `new` as a learner, after removing `old` if given (the previous ID of a member that lost its data).
/// `auth` and `cluster` are the argument and result of [`fetch_cluster_info`].
pub async fn add_learner(
    auth: PeerAuth,
    cluster: &ClusterInfo,
    old: Option<MemberId>,
    new: &Member,
) -> Result<(), AdminError> {
    let net = TonicNet::in_cluster(cluster.cluster_id.clone(), ANONYMOUS, auth);
    let others: Vec<&Member> = cluster.members.iter().filter(|member| Some(member.id) != old).collect();
    // The old member owns the address until it is removed.
    let calls = old.map(MembershipCall::Remove).into_iter().chain([MembershipCall::AddLearner(new.clone())]);
    for call in calls {
        change(&net, &others, &call).await?;
    }
    Ok(())
}

/// Removes a member, which may be the leader, and returns the leader's membership afterwards. `auth` and `cluster` are
/// the argument and result of [`fetch_cluster_info`].
pub async fn remove_member(
    auth: PeerAuth,
    cluster: &ClusterInfo,
    member: MemberId,
) -> Result<ClusterInfo, AdminError> {
    let net = TonicNet::in_cluster(cluster.cluster_id.clone(), ANONYMOUS, auth.clone());
    let members: Vec<&Member> = cluster.members.iter().collect();
    let leader = change(&net, &members, &MembershipCall::Remove(member)).await?;
    fetch_cluster_info(auth, &leader).await
}

/// Sends a membership change to each member in turn until the leader has applied it. Returns the leader's address.
async fn change(net: &TonicNet, members: &[&Member], call: &MembershipCall) -> Result<String, AdminError> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut last_error = "no leader".to_owned();
    loop {
        for member in members {
            let called = net.call(member, PeerMethod::Membership, rpc::encode(call), REQUEST_TIMEOUT).await;
            match called.and_then(|bytes| rpc::decode_reply(&bytes)) {
                Ok(MembershipReply::Done) => return Ok(member.peer_address.clone()),
                // An earlier attempt succeeded.
                Ok(MembershipReply::MemberNotFound) if matches!(call, MembershipCall::Remove(_)) => {
                    return Ok(member.peer_address.clone());
                }
                Ok(MembershipReply::NotLeader) => {}
                Ok(MembershipReply::QuorumLost(reason) | MembershipReply::Failed(reason)) => {
                    last_error = reason
                }
                Ok(rejection) => last_error = format!("{rejection:?}"),
                Err(error) => last_error = format!("{}: {error}", member.name),
            }
        }
        if Instant::now() >= deadline {
            return Err(AdminError::NotApplied(last_error));
        }
        tokio::time::sleep(CHANGE_RETRY).await;
    }
}
