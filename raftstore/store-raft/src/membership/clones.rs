//! Detection of a member that runs twice, as after its virtual machine was cloned.
//!
//! Two copies could vote differently in one term. The member is therefore the process that its peers reach at its
//! address. Each process asks the peers who that is: before it does anything else, and again while it has no leader.
//! If it is another process, this one stops for good. The other process has answered after this one locked its data
//! directory, so it cannot be an earlier run on the same directory.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use store_api::MemberId;
use store_env::{Env, PeerMethod, PeerNet};

use crate::encoding::rpc;
use crate::leadership::status::Leadership;
use crate::state::ReplicaState;
use crate::storage::data_dir;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the ID of the process that answers at the address of `member`. That of this process is `boot`.
pub(crate) async fn identify<E: Env>(state: &ReplicaState<E>, boot: u64, member: MemberId) -> Option<u64> {
    if member == state.config.member.id { Some(boot) } else { ask(state, member, member).await }
}

/// Asks `peer` for the ID of the process that it reaches as member `about`.
async fn ask<E: Env>(state: &ReplicaState<E>, peer: MemberId, about: MemberId) -> Option<u64> {
    let to = state.config.resolve_member(peer, &state.membership().get_node(&peer.0)?.member);
    let timeout = state.scaled(state.config.timings.transfer_timeout);
    let reply = state.env.net().call(&to, PeerMethod::Identify, rpc::encode(&about), timeout).await;
    rpc::decode_reply(&reply.ok()?).ok()?
}

/// Stops the replica if a peer reaches another process than `boot` at this member's address. Returns the reason then.
pub(crate) async fn check<E: Env>(state: &ReplicaState<E>, boot: u64) -> Option<String> {
    let me = state.config.member.id;
    let peers = state.members().into_iter().filter(|peer| *peer != me);
    let mut answers: FuturesUnordered<_> = peers.map(|peer| ask(state, peer, me)).collect();
    let reached = loop {
        if let Some(reached) = answers.next().await? {
            break reached;
        }
    };
    if reached == boot {
        return None;
    }
    let reason = format!(
        "another process is running as member {}, so this data directory is a copy, as on a cloned virtual machine; \
         to use this host, delete the directory and join it to the cluster under a name and an address of its own",
        state.member_name(me)
    );
    // Without the marker, this outdated copy would take the member's place as soon as the original restarts.
    if let Err(error) = data_dir::mark_cloned(&state.env, &reason).await {
        tracing::error!(%error, "failed to write clone marker");
    }
    state.stop(&reason);
    Some(reason)
}

/// Repeats [`check`] whenever this member has no leader, until the replica stops.
pub(crate) async fn run<E: Env>(leadership: &Leadership<E>, boot: u64) {
    let state = &*leadership.state;
    while state.sleep_or_stop(CHECK_INTERVAL).await.is_continue() {
        if leadership.is_leaderless() {
            futures::future::select(Box::pin(check(state, boot)), state.stopping()).await;
        }
    }
}
