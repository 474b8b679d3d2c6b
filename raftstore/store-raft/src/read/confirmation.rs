//! The leader's half of ReadIndex: takes the commit index, and confirms with a quorum that no later leader exists.
//! [`ReadRounds`] has the rule and its argument. The etcd counterpart is `raft/read_only.go`.
//!
//! openraft's own confirmation is not used, because it credits the answer to one pipelined request to later ones.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, pending, select};
use futures::stream::FuturesUnordered;
use openraft::{AsyncRuntime, ServerState};
use store_api::{LogIndex, MemberId, Term};
use store_election::{ReadRounds, Round};
use store_env::{Env, PeerMethod, PeerNet};
use store_probes::Mutant;
use tokio::sync::{mpsc, oneshot};

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::encoding::raft_values::{PositionWire, voter_sets};
use crate::encoding::rpc::{self, ReadIndexReply, Verdict};
use crate::leadership::heartbeat;
use crate::leadership::status::Leadership;

/// Capacity of the queue of confirmations. Each member asks for one at a time, and store lease lookups add more.
const QUEUE_MAX: usize = 256;

/// A read that waits for its confirmation.
pub(crate) struct Request {
    term: Term,
    voters: Vec<BTreeSet<MemberId>>,
    /// Dropped if the leadership ends first.
    confirmed: oneshot::Sender<()>,
}

/// Serves read indexes on the leader.
pub(crate) struct Confirmer<E: Env> {
    leadership: Arc<Leadership<E>>,
    requests: mpsc::Sender<Request>,
}

impl<E: Env> Confirmer<E> {
    /// Returns the confirmer and the queue to pass to [`Self::run`].
    pub(crate) fn new(leadership: Arc<Leadership<E>>) -> (Self, mpsc::Receiver<Request>) {
        let (requests, receiver) = mpsc::channel(QUEUE_MAX);
        (Confirmer { leadership, requests }, receiver)
    }

    /// Returns the read index if this member is the leader.
    pub(crate) async fn read_index(&self) -> ReadIndexReply {
        let state = &self.leadership.state;
        if Mutant::ReadIndexWithoutQuorum.is_active() && state.is_leader() {
            return ReadIndexReply::At(state.committed());
        }
        match Deadline::<E>::after(state.election_timeout()).limit(self.confirm_commit_index()).await {
            Some(Some(index)) => ReadIndexReply::At(index),
            Some(None) => ReadIndexReply::NotLeader,
            None => ReadIndexReply::NoQuorum("the leader cannot reach a majority of the members".to_owned()),
        }
    }

    async fn confirm_commit_index(&self) -> Option<LogIndex> {
        // openraft's metrics would not do: a follower can acknowledge a write before they show its commit.
        let observed = self.leadership.state.raft.with_raft_state(|raft| {
            let committed = PositionWire::of(raft.cluster_committed().max(raft.local_committed())?);
            // Until a leader has committed an entry of its own term, it does not know what its predecessors have.
            let is_current = committed.term == Term(raft.vote_ref().leader_id.term);
            let voters = voter_sets(raft.membership_state.effective().membership());
            (raft.server_state == ServerState::Leader && is_current).then_some((committed, voters))
        });
        let (committed, voters) = observed.await.ok()??;
        let (confirmed, confirmation) = oneshot::channel();
        self.requests.send(Request { term: committed.term, voters, confirmed }).await.ok()?;
        confirmation.await.ok()?;
        Some(committed.index)
    }

    /// Sends heartbeats for the waiting reads until the replica stops. At most one is in flight to each voter, so
    /// reads cannot flood a slow one.
    pub(crate) async fn run(&self, mut requests: mpsc::Receiver<Request>) {
        let state = &*self.leadership.state;
        let (me, mut stopping) = (state.config.member.id, state.stopping());
        let mut rounds = ReadRounds::default();
        let mut waiting: Vec<(Round, Request)> = Vec::new();
        let (mut calls, mut asked) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let answer = async {
                match calls.next().await {
                    Some(answer) => answer,
                    None => pending().await,
                }
            };
            match select(&mut stopping, select(pin!(answer), pin!(requests.recv()))).await {
                Either::Right((Either::Left(((from, round, agrees), _)), _)) => {
                    asked.remove(&from);
                    if agrees {
                        let is_mutated = Mutant::OldAnswerConfirmsRead.is_active();
                        rounds.record_answer(from, if is_mutated { rounds.latest() } else { round });
                    }
                }
                Either::Right((Either::Right((Some(request), _)), _)) => {
                    waiting.push((rounds.begin(request.term), request));
                }
                _ => return,
            }
            for (round, request) in std::mem::take(&mut waiting) {
                if rounds.is_confirmed(round, me, &request.voters) {
                    request.confirmed.send(()).ok();
                } else if !request.confirmed.is_closed() && state.may_lead(round.term) {
                    waiting.push((round, request));
                }
            }
            let Some((round, request)) = waiting.last() else { continue };
            for voter in request.voters.iter().flatten().copied() {
                if voter != me && !rounds.has_answered(voter, *round) && asked.insert(voter) {
                    calls.push(self.ask(voter, rounds.latest()));
                }
            }
        }
    }

    /// Sends the heartbeat of `round`, and returns that round together with whether the voter agreed.
    async fn ask(&self, voter: MemberId, round: Round) -> (MemberId, Round, bool) {
        let verdict = self.send_heartbeat(voter, round.term).await;
        let agrees = verdict.is_some_and(|verdict| verdict.promised_ms.is_ok());
        if !agrees {
            E::Runtime::sleep(RETRY_DELAY).await;
        }
        (voter, round, agrees)
    }

    async fn send_heartbeat(&self, voter: MemberId, term: Term) -> Option<Verdict> {
        let state = &*self.leadership.state;
        let membership = state.membership();
        let peer = membership.get_node(&voter.0)?;
        // It asks for no promise, so reads do not keep a leader in office that cannot write.
        let heartbeat = heartbeat::message(&self.leadership, voter, peer, term, Duration::ZERO)?;
        let to = state.config.resolve_member(voter, &peer.member);
        let timeout = state.election.timer.lock().call_timeout(state.env.now());
        let reply = state.env.net().call(&to, PeerMethod::Heartbeat, rpc::encode(&heartbeat), timeout).await;
        rpc::decode_reply(&reply.ok()?).ok()
    }
}
