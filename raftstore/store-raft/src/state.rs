//! The state that every component of a replica shares: the environment, the configuration, storage, the
//! openraft handle and the stop signal. State that belongs to one concern lives in that concern's module.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, join_all, select};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{AsyncRuntime, Raft};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use store_api::{LogIndex, Member, MemberId, Term};
use store_election::Ballot;
use store_env::{Env, PeerCallError, PeerMethod, PeerNet};
use tokio::sync::oneshot;

use crate::config::ReplicaConfig;
use crate::deadline::unless;
use crate::election::Election;
use crate::encoding::raft_types::{Config, StoredMembership};
use crate::encoding::raft_values::{PositionWire, VoteWire, log_index, voter_sets};
use crate::encoding::rpc;
use crate::storage::Storage;
use crate::storage::state_machine::StateMachine;

pub(crate) type RaftHandle<E> = Raft<Config<E>, StateMachine<E>>;

/// The core of a running replica.
pub(crate) struct ReplicaState<E: Env> {
    pub(crate) env: E,
    pub(crate) config: Arc<ReplicaConfig>,
    pub(crate) storage: Storage<E>,
    pub(crate) raft: RaftHandle<E>,
    pub(crate) election: Arc<Election>,
    stop: Mutex<Stop>,
}

#[derive(Debug, Default)]
struct Stop {
    reason: Option<String>,
    waiters: Vec<oneshot::Sender<()>>,
}

/// The leader as known to this member.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) member: Member,
    pub(crate) term: Term,
    pub(crate) is_self: bool,
}

/// The replication progress of the cluster. Meaningful only on the leader.
pub(crate) struct Replication {
    /// The last entry in this member's log.
    pub(crate) last_log: LogIndex,
    /// The last entry known to be replicated on each member.
    pub(crate) matched: Vec<(MemberId, LogIndex)>,
}

impl<E: Env> ReplicaState<E> {
    pub(crate) fn new(
        env: E,
        config: Arc<ReplicaConfig>,
        storage: Storage<E>,
        raft: RaftHandle<E>,
        election: Arc<Election>,
    ) -> Self {
        ReplicaState { env, config, storage, raft, election, stop: Mutex::default() }
    }

    /// Stops the replica and wakes everything that waits on it. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: &str) {
        let waiters = {
            let mut stop = self.stop.lock();
            if stop.reason.is_none() {
                stop.reason = Some(reason.to_owned());
            }
            std::mem::take(&mut stop.waiters)
        };
        self.storage.hub.stop(reason);
        // openraft cannot shut down while it waits for a write, such as that of a vote, on a full disk.
        self.storage.log.begin_close();
        self.storage.archive.close();
        self.storage.progress.stop();
        for waiter in waiters {
            waiter.send(()).ok();
        }
    }

    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.stop.lock().reason.clone()
    }

    /// Returns a future that completes when the replica stops.
    pub(crate) fn stopping(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut stop = self.stop.lock();
        if stop.reason.is_some() {
            sender.send(()).ok();
        } else {
            stop.waiters.retain(|waiter| !waiter.is_closed());
            stop.waiters.push(sender);
        }
        receiver
    }

    /// Sleeps for `duration`. Returns `Break` early if the replica stops.
    pub(crate) async fn sleep_or_stop(&self, duration: Duration) -> ControlFlow<()> {
        let sleep = std::pin::pin!(E::Runtime::sleep(duration));
        match select(self.stopping(), sleep).await {
            Either::Left(_) => ControlFlow::Break(()),
            Either::Right(_) => ControlFlow::Continue(()),
        }
    }

    /// Returns the leader's ID and term, if known. Cheaper than [`Self::leader`], because every write calls it.
    pub(crate) fn leader_ballot(&self) -> Option<Ballot> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let id = metrics.current_leader?;
        let is_member = metrics.membership_config.membership().get_node(&id).is_some();
        is_member.then_some(Ballot { term: Term(metrics.vote.leader_id.term), member: MemberId(id) })
    }

    /// Returns the leader, if known.
    pub(crate) fn leader(&self) -> Option<Leader> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let id = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&id)?;
        let member = self.config.resolve_member(MemberId(id), &member.member);
        let is_self = id == self.config.member.id.0;
        Some(Leader { member, term: Term(metrics.vote.leader_id.term), is_self })
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader().is_some_and(|leader| leader.is_self)
    }

    /// Returns whether this member has voted for itself in `term`, and has neither given up nor voted since.
    pub(crate) fn may_lead(&self, term: Term) -> bool {
        self.election.may_lead(term)
    }

    /// Returns the current election timeout.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.election.timer.lock().timeout(self.env.now())
    }

    /// Returns the timeout for an operation that takes a few round trips and fsyncs: `on_lan`, or more if those
    /// are slow.
    pub(crate) fn scaled(&self, on_lan: Duration) -> Duration {
        on_lan.max(self.election_timeout() * 2)
    }

    /// Returns whether the voters' incarnations are yet to be named, so that the only quorum is all of them.
    pub(crate) fn is_founding(&self) -> bool {
        let membership = self.membership();
        let is_unnamed = |id: &u64| membership.get_node(id).is_some_and(|peer| peer.incarnation.is_none());
        membership.get_joint_config().iter().flatten().any(is_unnamed)
    }

    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        let receiver = self.raft.server_metrics();
        receiver.borrow_watched().membership_config.clone()
    }

    /// Returns whether `id` is a voter or a learner, as far as this member knows.
    pub(crate) fn is_member(&self, id: MemberId) -> bool {
        let receiver = self.raft.server_metrics();
        receiver.borrow_watched().membership_config.membership().get_node(&id.0).is_some()
    }

    /// Returns all member IDs, including learners and this member.
    pub(crate) fn members(&self) -> BTreeSet<MemberId> {
        self.membership().nodes().map(|(id, _)| MemberId(*id)).collect()
    }

    /// Returns the voters: one set, or two during joint consensus.
    pub(crate) fn voters(&self) -> Vec<BTreeSet<MemberId>> {
        voter_sets(self.membership().membership())
    }

    /// Returns a member's name for logs and errors, or its ID if it has no name.
    pub(crate) fn member_name(&self, id: MemberId) -> String {
        let membership = self.membership();
        let member =
            membership.membership().get_node(&id.0).map(|peer| self.config.resolve_member(id, &peer.member));
        member.map(|member| member.name).filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }

    /// Returns the names of `ids`, separated by commas.
    pub(crate) fn member_names(&self, ids: &BTreeSet<MemberId>) -> String {
        ids.iter().map(|id| self.member_name(*id)).collect::<Vec<_>>().join(", ")
    }

    /// Returns the highest log index that this member knows to be committed.
    pub(crate) fn committed(&self) -> LogIndex {
        let receiver = self.raft.data_metrics();
        let committed = receiver.borrow_watched().cluster_committed;
        let committed = committed.map_or(LogIndex(0), |committed| log_index(committed.index));
        committed.max(self.storage.progress.applied())
    }

    pub(crate) fn replication(&self) -> Replication {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        Replication {
            last_log: metrics.last_log_index.map_or(LogIndex(0), log_index),
            matched: matched
                .map(|(id, at)| (MemberId(*id), at.as_ref().map_or(LogIndex(0), |at| log_index(at.index))))
                .collect(),
        }
    }

    /// Asks openraft to grant `vote` to a candidate whose log ends at `last`.
    ///
    /// The promises of `store-election` replace openraft's own leader lease, whose length is fixed. openraft waives its
    /// lease if the request names this member's current vote. If a new leader changes that in between, the vote is denied.
    pub(crate) async fn request_vote(
        &self,
        vote: VoteWire,
        last: Option<PositionWire>,
    ) -> Result<VoteResponse<Config<E>>, RaftError<Config<E>>> {
        let leadership_transfer_from = Some(self.raft.with_raft_state(|state| *state.vote_ref()).await?);
        let last_log_id = last.map(PositionWire::log_id);
        self.raft.vote(VoteRequest { vote: vote.vote(), last_log_id, leadership_transfer_from }).await
    }

    /// Awaits a `call` to `leader`, which times out early once that has a successor. A frozen leader never answers.
    pub(crate) async fn while_leading(
        &self,
        leader: &Leader,
        call: impl Future<Output = Result<Bytes, PeerCallError>> + Send + Unpin,
    ) -> Result<Bytes, PeerCallError> {
        let has_successor = || self.leader_ballot().is_some_and(|now| now.term > leader.term);
        unless::<E, _>(has_successor, call).await.unwrap_or(Err(PeerCallError::Timeout))
    }

    /// Sends `request` concurrently to all `targets` except this member, and returns the replies that arrive
    /// within `timeout`. Peers that are unreachable or do not support the method are omitted.
    pub(crate) async fn broadcast<A: DeserializeOwned>(
        &self,
        targets: &BTreeSet<MemberId>,
        method: PeerMethod,
        request: Bytes,
        timeout: Duration,
    ) -> BTreeMap<MemberId, A> {
        let (membership, config) = (self.membership(), &self.config);
        let mut others = Vec::new();
        for id in targets.iter().filter(|id| **id != config.member.id) {
            let known = membership.membership().get_node(&id.0);
            others.extend(known.map(|peer| config.resolve_member(*id, &peer.member)));
        }
        let calls = others.into_iter().map(|peer| {
            let request = request.clone();
            async move {
                let reply = self.env.net().call(&peer, method, request, timeout).await.ok()?;
                Some((peer.id, rpc::decode_reply(&reply).ok()?))
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}
