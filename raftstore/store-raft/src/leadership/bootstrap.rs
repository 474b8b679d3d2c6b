//! The creation of a cluster, which every initial member must confirm.
//!
//! An empty member cannot tell whether it is new or has lost its data. If it voted, it and a lagging member
//! could elect a leader that lacks acknowledged writes. The bootstrap therefore has two steps:
//!
//! 1. A member writes the initial membership once all the others report that they have never had a leader.
//! 2. It votes once all the others report that they have written it too.
//!
//! So no leader exists before every member has state, and an empty member that finds history on a peer has
//! lost its own. It stops if the cluster has recorded its start. Otherwise it catches up from a leader whose
//! quorum does not depend on it.
//!
//! The same holds for an empty member that is not an initial one. It may have forgotten a vote that deposed a
//! leader, and its acknowledgments would give that leader a quorum again.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use openraft::errors::{InitializeError, RaftError};
use serde::de::DeserializeOwned;
use store_api::{Member, Term};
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

/// The term in which every member votes for itself when it writes the initial membership. Only a member that has
/// finished the bootstrap starts a later one.
const INITIAL_TERM: Term = Term(1);

/// The next action of a member whose bootstrap is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Initialize,
    Finish,
    /// The cluster exists, and this member is empty.
    Join,
}

/// Decides the next step from the status of every other initial member, or `None` if it did not respond.
fn next_step(stage: Stage, peers: &[Option<StatusReply>]) -> Step {
    let has_history =
        peers.iter().flatten().any(|peer| has_history(peer.term, peer.last.map(|last| last.term)));
    let is_initialized = |peer: &Option<StatusReply>| peer.as_ref().is_some_and(|peer| peer.last.is_some());
    match stage {
        Stage::Joining => Step::Join,
        Stage::Empty if has_history => Step::Join,
        Stage::Empty if peers.iter().all(Option::is_some) => Step::Initialize,
        Stage::Initialized if has_history || peers.iter().all(is_initialized) => Step::Finish,
        Stage::Empty | Stage::Initialized | Stage::Done => Step::Wait,
    }
}

/// Returns whether a member's current term, or that of its last entry, proves that the bootstrap has finished.
fn has_history(term: Term, last: Option<Term>) -> bool {
    term > INITIAL_TERM || last.is_some_and(|last| last.0 > 0)
}

/// Returns the initial membership. Each member publishes its own client URL later, which tells the others
/// whether it has ever started.
pub(crate) fn initial_members(config: &ReplicaConfig) -> impl Iterator<Item = Member> {
    config.initial_members.iter().map(|member| Member { client_url: String::new(), ..member.clone() })
}

/// Why a member cannot take part in the bootstrap.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error("failed to write the initial membership: {0}")]
    Initialize(Box<dyn std::error::Error + Send + Sync>),
    #[error("member {name} ({id:x}) has already been bootstrapped, but lost its data")]
    LostData { name: String, id: u64 },
    #[error(transparent)]
    Log(#[from] store_log::WriteError),
}

/// Durably writes the initial membership.
pub(crate) async fn initialize<E: Env>(state: &ReplicaState<E>) -> Result<(), BootstrapError> {
    let members: BTreeMap<u64, Peer> =
        initial_members(&state.config).map(|member| (member.id.0, Peer(member))).collect();
    match state.raft.initialize(members).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(BootstrapError::Initialize(error.into())),
    }
}

/// Runs the bootstrap until it is complete or the replica stops.
pub(crate) async fn run<E: Env>(state: &ReplicaState<E>, votes: &VoteGuard<E>) {
    let config = &state.config;
    let peers: Vec<&Member> =
        config.initial_members.iter().filter(|peer| peer.id != config.member.id).collect();
    for round in 1_u64.. {
        let log = state.storage.log.state();
        if has_history(log.vote.map_or(Term(0), |vote| vote.term), log.last.map(|last| last.term)) {
            votes.update(|voting| voting.stage = Stage::Done);
        }
        if votes.stage() == Stage::Done {
            return;
        }
        let polled = if votes.stage() == Stage::Joining { &[] } else { &peers[..] };
        let replies = join_all(polled.iter().map(|peer| ask(state, peer, PeerMethod::Status))).await;
        let step = next_step(votes.stage(), &replies);
        let outcome = match step {
            Step::Wait => Ok(()),
            Step::Initialize => {
                initialize(state).await.map(|()| votes.update(|voting| voting.stage = Stage::Initialized))
            }
            Step::Finish => return votes.update(|voting| voting.stage = Stage::Done),
            Step::Join => join(state, votes, &peers).await,
        };
        match outcome {
            Ok(()) => {}
            Err(error @ BootstrapError::LostData { .. }) => {
                let remedy = "remove it from the cluster and add it again with an empty data directory";
                return state.stop(&format!("{error}; {remedy}"));
            }
            Err(error) => return state.stop(&error.to_string()),
        }
        if round % WARN_EVERY == WARN_EVERY / 10 {
            if step == Step::Join {
                tracing::warn!("this member has no data; waiting for a quorum of the others");
            } else {
                let silent = peers.iter().zip(&replies).filter(|(_, reply)| reply.is_none());
                let unreachable = silent.map(|(peer, _)| peer.name.as_str()).collect::<Vec<_>>().join(", ");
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
) -> Result<(), BootstrapError> {
    // The fastest peer decides, so that a lost host does not delay the replacement of its member.
    let mut outcomes: FuturesUnordered<_> = peers.iter().map(|peer| discover(state, peer)).collect();
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            Discovery::Nothing => {}
            Discovery::LostData => {
                let Member { id, name, .. } = &state.config.member;
                let lost = BootstrapError::LostData { name: name.clone(), id: id.0 };
                if let Err(error) = data_dir::quarantine(&state.env, &lost.to_string()).await {
                    tracing::error!(%error, "failed to write quarantine marker");
                }
                return Err(lost);
            }
            Discovery::Leader(term) => {
                state.storage.log.require_catch_up().await?;
                votes.update(|voting| {
                    (voting.stage, voting.must_catch_up, voting.term_min) = (Stage::Done, true, term);
                });
                break;
            }
        }
    }
    Ok(())
}

/// What an empty member learns through one peer.
enum Discovery {
    Nothing,
    /// This initial member has run before.
    LostData,
    /// A quorum of the others has confirmed a leader, which is now in this term.
    Leader(Term),
}

/// Looks for the leader among the members that `peer` knows, which may all differ from the configured ones.
async fn discover<E: Env>(state: &ReplicaState<E>, peer: &Member) -> Discovery {
    let config = &state.config;
    let reply = state.env.net().introduce(peer, config.timings.transfer_timeout).await;
    let Ok(ClusterInfo { cluster_id, members }) = reply.and_then(|reply| rpc::decode_reply(&reply)) else {
        return Discovery::Nothing;
    };
    if cluster_id != config.cluster_id {
        return Discovery::Nothing;
    }
    let (own, others): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|member| member.id == config.member.id);
    // A later member may have been added with its client URL.
    if config.bootstrap && own.iter().any(|member| !member.client_url.is_empty()) {
        return Discovery::LostData;
    }
    let others = others.iter().map(|member| confirmed_term(state, config.resolve_member(member.id, member)));
    let mut terms: FuturesUnordered<_> = others.collect();
    while let Some(term) = terms.next().await {
        if let Some(term) = term {
            return Discovery::Leader(term);
        }
    }
    Discovery::Nothing
}

/// Returns the term of `member` if it is the leader.
async fn confirmed_term<E: Env>(state: &ReplicaState<E>, member: Member) -> Option<Term> {
    // This member acknowledges nothing yet, so the quorum that confirms a read consists of others.
    let ReadIndexReply::At(_) = ask(state, &member, PeerMethod::ReadIndex).await? else { return None };
    ask(state, &member, PeerMethod::Status).await.map(|status: StatusReply| status.term)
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

#[cfg(test)]
mod tests {
    use store_api::{LogIndex, MemberId, Revision};

    use super::*;
    use crate::encoding::raft_values::PositionWire;

    /// Returns the status of a member whose log has only the initial membership.
    fn initialized(term: u64) -> Option<StatusReply> {
        Some(StatusReply {
            member: MemberId(3),
            term: Term(term),
            last: Some(PositionWire { term: Term(0), index: LogIndex(1) }),
            applied: LogIndex(0),
            revision: Revision(0),
            state_hash: 0,
            feature_level: 1,
            must_catch_up: false,
        })
    }

    #[test]
    fn an_election_proves_that_a_lost_member_had_confirmed() {
        assert_eq!(next_step(Stage::Initialized, &[None, initialized(1)]), Step::Wait);
        assert_eq!(next_step(Stage::Initialized, &[None, initialized(2)]), Step::Finish);
        assert_eq!(next_step(Stage::Empty, &[initialized(1), initialized(1)]), Step::Initialize);
        assert_eq!(next_step(Stage::Empty, &[initialized(1), initialized(2)]), Step::Join);
    }
}
