//! The creation of a cluster, which every initial member must confirm.
//!
//! An empty member cannot tell whether it is new or has lost its data. If it voted, it and a lagging member
//! could elect a leader that lacks acknowledged writes. The bootstrap therefore has two steps:
//!
//! 1. A member writes the initial membership once all the others report that they have never had a leader.
//! 2. It votes once all the others report that they have written it too.
//!
//! So no leader exists before every member has state, and an empty member that finds history on a peer has
//! lost its own. It stops if the cluster has recorded its start. Otherwise, as in a cluster that an earlier
//! release created without it, it catches up from a leader whose quorum does not depend on it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::errors::{InitializeError, RaftError};
use serde::de::DeserializeOwned;
use store_api::Member;
use store_env::{Env, PeerMethod, PeerNet};

use crate::config::ReplicaConfig;
use crate::encoding::raft_types::Peer;
use crate::encoding::rpc::{self, ClusterInfo, ReadIndexReply, StatusReply};
use crate::leadership::catch_up::{Stage, VoteGuard};
use crate::state::ReplicaState;
use crate::storage::data_dir;

/// Interval at which the other initial members are polled.
const POLL: Duration = Duration::from_millis(50);
/// The number of polls between two warnings about members that do not respond.
const WARN_EVERY: u64 = 200;

/// The next action of a member whose bootstrap is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Initialize,
    Finish,
    /// The cluster has had a leader, and this member is empty.
    Join,
}

/// Decides the next step from the status of every other initial member, or `None` if it did not respond.
fn next_step(stage: Stage, peers: &[Option<StatusReply>]) -> Step {
    let has_history = peers.iter().flatten().any(|peer| peer.last.is_some_and(|last| last.term.0 > 0));
    let is_initialized = |peer: &Option<StatusReply>| peer.as_ref().is_some_and(|peer| peer.last.is_some());
    match stage {
        Stage::Empty if has_history => Step::Join,
        Stage::Empty if peers.iter().all(Option::is_some) => Step::Initialize,
        Stage::Initialized if has_history || peers.iter().all(is_initialized) => Step::Finish,
        Stage::Empty | Stage::Initialized | Stage::Done => Step::Wait,
    }
}

/// Returns the initial membership. Each member publishes its own client URL later, which tells the others
/// whether it has ever started.
pub(crate) fn initial_members(config: &ReplicaConfig) -> impl Iterator<Item = Member> {
    config.initial_members.iter().map(|member| Member { client_url: String::new(), ..member.clone() })
}

/// Durably writes the initial membership.
pub(crate) async fn initialize<E: Env>(state: &ReplicaState<E>) -> Result<(), String> {
    let members: BTreeMap<u64, Peer> =
        initial_members(&state.config).map(|member| (member.id.0, Peer(member))).collect();
    match state.raft.initialize(members).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Runs the bootstrap until it is complete or the replica stops.
pub(crate) async fn run<E: Env>(state: &ReplicaState<E>, votes: &VoteGuard<E>) {
    let config = &state.config;
    let peers: Vec<&Member> =
        config.initial_members.iter().filter(|peer| peer.id != config.member.id).collect();
    for round in 1_u64.. {
        if state.storage.log.state().last.is_some_and(|last| last.term.0 > 0) {
            votes.update(|voting| voting.stage = Stage::Done);
        }
        if votes.stage() == Stage::Done {
            return;
        }
        let replies = join_all(peers.iter().map(|peer| ask(state, peer, PeerMethod::Status))).await;
        let step = next_step(votes.stage(), &replies);
        let outcome = match step {
            Step::Wait => Ok(()),
            Step::Initialize => {
                initialize(state).await.map(|()| votes.update(|voting| voting.stage = Stage::Initialized))
            }
            Step::Finish => return votes.update(|voting| voting.stage = Stage::Done),
            Step::Join => join(state, votes, &peers).await,
        };
        if let Err(reason) = outcome {
            return state.stop(&reason);
        }
        if round % WARN_EVERY == WARN_EVERY / 10 {
            let silent = peers.iter().zip(&replies).filter(|(_, reply)| reply.is_none());
            let unreachable = silent.map(|(peer, _)| peer.name.as_str()).collect::<Vec<_>>().join(", ");
            if step == Step::Join {
                tracing::warn!(unreachable, "this member has no data; waiting for a quorum of the others");
            } else {
                tracing::warn!(
                    unreachable,
                    "waiting for all initial members to confirm that the cluster is new"
                );
            }
        }
        if state.sleep_or_stop(POLL).await == ControlFlow::Break(()) {
            return;
        }
    }
}

/// Lets an empty member follow the leader of an existing cluster, if there is one. Fails if the member is known
/// to have lost its data.
async fn join<E: Env>(
    state: &ReplicaState<E>,
    votes: &VoteGuard<E>,
    peers: &[&Member],
) -> Result<(), String> {
    let Member { id, name, .. } = &state.config.member;
    for peer in peers {
        // This member acknowledges nothing yet, so the quorum that confirms a read consists of others.
        let leads = matches!(ask(state, peer, PeerMethod::ReadIndex).await, Some(ReadIndexReply::At(_)));
        let Some(ClusterInfo { members, .. }) = ask(state, peer, PeerMethod::Introduce).await else {
            continue;
        };
        if members.iter().any(|member| member.id == *id && !member.client_url.is_empty()) {
            let reason =
                format!("member {name} ({:x}) has already been bootstrapped, but lost its data", id.0);
            if let Err(error) = data_dir::quarantine(&state.env, &reason).await {
                tracing::error!(%error, "failed to write quarantine marker");
            }
            return Err(format!(
                "{reason}; remove it from the cluster and add it again with an empty data directory"
            ));
        }
        if leads && let Some(StatusReply { term, .. }) = ask(state, peer, PeerMethod::Status).await {
            state.storage.log.require_catch_up().await.map_err(|error| error.to_string())?;
            votes.update(|voting| {
                (voting.stage, voting.must_catch_up, voting.term_min) = (Stage::Done, true, term);
            });
            break;
        }
    }
    Ok(())
}

/// Makes a call that has no arguments. Returns `None` if it fails.
async fn ask<E: Env, A: DeserializeOwned>(
    state: &ReplicaState<E>,
    peer: &Member,
    method: PeerMethod,
) -> Option<A> {
    let timeout = state.config.timings.transfer_timeout;
    rpc::decode_reply(&state.env.net().call(peer, method, Bytes::new(), timeout).await.ok()?).ok()
}
