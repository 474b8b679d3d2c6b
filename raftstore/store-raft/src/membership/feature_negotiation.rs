//! Feature level negotiation, which ensures that a member of an older release never receives an entry or
//! snapshot that it cannot read. The etcd counterpart is the cluster version.
//!
//! At startup a member knows only its own level: that of its release, unless it is configured lower. It polls
//! the other members until all report that level, or until its own state contains an entry of that level,
//! which proves that they once did. From then on it may use the level's features as leader. The level never
//! decreases, because any member that saw it reached may have used it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use component_base::Backoff;
use store_api::{Member, MemberId};
use store_env::{Env, PeerMethod, PeerNet};

use crate::encoding::rpc::{self, StatusReply};
use crate::state::ReplicaState;

/// The intervals at which the other members are polled.
const POLL: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Polls until every member supports this member's feature level or the replica stops.
pub(crate) async fn run<E: Env>(state: &ReplicaState<E>) {
    let mut backoff = POLL;
    let levels = &state.storage.feature_gate;
    let own = state.config.feature_level;
    while levels.reached() < own {
        levels.raise(lowest(state).await.unwrap_or(0));
        if levels.reached() >= own {
            return;
        }
        // The seed keeps simulations deterministic.
        let pause = backoff.next_delay_from(state.config.member.id.0);
        if state.sleep_or_stop(pause).await.is_break() {
            return;
        }
    }
}

/// Returns the lowest level among all members, or `None` unless all of them responded.
async fn lowest<E: Env>(state: &ReplicaState<E>) -> Option<u32> {
    let (members, config) = (state.members(), &state.config);
    let replies: BTreeMap<MemberId, StatusReply> =
        state.broadcast(&members, PeerMethod::Status, Bytes::new(), config.timings.transfer_timeout).await;
    let level = |id: &MemberId| match replies.get(id) {
        None if *id == config.member.id => Some(config.feature_level),
        reply => reply.map(|reply| reply.feature_level),
    };
    let levels: Option<Vec<u32>> = members.iter().map(level).collect();
    levels?.into_iter().min()
}

/// Returns the level of `peer`, or `None` if it does not respond.
async fn of_peer<E: Env>(state: &ReplicaState<E>, peer: &Member) -> Option<u32> {
    let timeout = state.config.timings.transfer_timeout;
    let reply = state.env.net().call(peer, PeerMethod::Status, Bytes::new(), timeout).await.ok()?;
    let reply: StatusReply = rpc::decode_reply(&reply).ok()?;
    Some(reply.feature_level)
}

/// Returns the reason to reject a new member whose feature level is too low. An unreachable member is
/// accepted; it stops itself if it later receives an entry that it cannot read.
pub(crate) async fn check_new_member<E: Env>(state: &ReplicaState<E>, candidate: &Member) -> Option<String> {
    let level = state.storage.feature_gate.reached();
    let peer_level = of_peer(state, candidate).await?;
    (peer_level < level).then(|| {
        format!(
            "member supports feature level {peer_level}, but the cluster is at {level}; \
             upgrade it to a newer release"
        )
    })
}
