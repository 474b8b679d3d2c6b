//! The local store: implements [`Store`] and [`Operations`] for callers in this process by dispatching to the
//! replica's components.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use store_api::metrics::StoreCounters;
use store_api::sizes::Sizes;
use store_api::status::MemberKind;
use store_api::{
    ChangeError, Command, CommandOutcome, Consistency, HistoryHash, Key, KeyHistory, LeaderLease, LeaseTtl,
    LogIndex, Member, MemberId, MemberRole, MemberStatus, Operations, Range, RangeResult, ReadError,
    Revision, Setting, Store, StoreLeaseId, StoreStatus, Term, TimeError, Txn, TxnResult, Watch, WatchError,
    WatchRequest, WriteContext, WriteError, WrittenAt,
};
use store_env::{Env, PeerNet};
use tokio::sync::watch;

use crate::components::Components;
use crate::encoding::rpc::{self, MembershipCall};
use crate::error::TransferError;
use crate::leadership::transfer;
use crate::read::local;
use crate::state::Replication;

/// The in-process implementation of the store traits.
pub(crate) struct LocalStore<E: Env> {
    pub(crate) components: Arc<Components<E>>,
}

#[async_trait]
impl<E: Env> Store for LocalStore<E> {
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<CommandOutcome, WriteError> {
        let outcome = self.components.proposer.propose(command, context, timeout).await;
        if matches!(outcome, Err(WriteError::NoLeader { .. } | WriteError::Unknown(_))) {
            self.components.failures.proposals.fetch_add(1, Ordering::Relaxed);
        } else {
            self.components.stalls.record_answer();
        }
        outcome
    }

    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError> {
        let outcome = self.components.reads.wait(consistency, timeout).await;
        if matches!(outcome, Err(ReadError::NoQuorum(_))) {
            self.components.failures.reads.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError> {
        match self.components.state.stop_reason() {
            Some(reason) => Err(ReadError::Stopped(reason)),
            None => self.components.state.storage.reader.range(range),
        }
    }

    async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        local::range(&self.components.state, range, timeout).await
    }

    async fn read_page(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        local::page(&self.components.state, range, timeout).await
    }

    async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError> {
        local::read_txn(&self.components.state, txn, timeout).await
    }

    fn sizes(&self) -> Box<dyn Sizes> {
        Box::new(self.components.state.storage.reader.view())
    }

    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError> {
        match self.components.state.stop_reason() {
            Some(reason) => Err(ReadError::Stopped(reason)),
            None => Ok(self.components.state.storage.reader.view().key_history(key, limit)),
        }
    }

    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        local::revision_at(&self.components.state, WrittenAt::of(time)).await
    }

    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        self.components.state.storage.hub.watch(request)
    }

    fn revision(&self) -> Revision {
        self.components.state.storage.reader.revision()
    }

    fn status(&self) -> StoreStatus {
        self.full_status()
    }

    fn has_lost_quorum(&self) -> bool {
        self.components.leadership.is_cut_off()
    }

    fn leader_lease(&self) -> Option<LeaderLease> {
        self.components.leadership.leader_lease()
    }

    fn leader_lease_changes(&self) -> watch::Receiver<u64> {
        self.components.leadership.lease_changes.subscribe()
    }
}

#[async_trait]
impl<E: Env> Operations for LocalStore<E> {
    fn member_status(&self) -> MemberStatus {
        let receiver = self.components.state.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        MemberStatus {
            term: Term(metrics.vote.leader_id.term),
            leader: self.components.leadership.reported_leader(metrics.current_leader),
            revision: self.components.state.storage.reader.revision(),
            is_learner: metrics.state == ServerState::Learner,
        }
    }

    fn setting(&self, name: &str) -> Setting {
        self.components.state.storage.reader.setting(name)
    }

    fn committed(&self) -> LogIndex {
        self.components.state.committed()
    }

    fn stored_bytes(&self) -> u64 {
        self.components.state.storage.reader.used_bytes()
    }

    fn quota_bytes(&self) -> u64 {
        self.components.state.config.quota_bytes
    }

    fn full_disks(&self) -> Vec<MemberId> {
        self.components.disks.full_disks().into_iter().collect()
    }

    fn is_compaction_done(&self) -> bool {
        self.components.state.storage.reader.view().is_reclaimed()
    }

    fn history_hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ReadError> {
        let view = self.components.state.storage.reader.view();
        let revision = revision.unwrap_or(view.revision());
        let hash = view.chain_hash_at(revision)?;
        Ok(HistoryHash { hash, revision, compacted: view.compacted() })
    }

    fn leases(&self) -> Vec<StoreLeaseId> {
        self.components.state.storage.reader.view().leases().into_iter().map(|lease| lease.id).collect()
    }

    fn lease_keys(&self, id: StoreLeaseId) -> Vec<Key> {
        self.components.state.storage.reader.view().lease_keys(id)
    }

    async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        self.components.leases.keep_alive(id, timeout).await
    }

    async fn lease_ttl(&self, id: StoreLeaseId, timeout: Duration) -> Result<LeaseTtl, WriteError> {
        self.components.leases.lease_ttl(id, timeout).await
    }

    async fn add_learner(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::AddLearner(member), timeout).await
    }

    async fn promote(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::Promote(id), timeout).await
    }

    async fn remove(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::Remove(id), timeout).await
    }

    async fn update(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::Update(member), timeout).await
    }

    fn request_progress(&self) -> Revision {
        self.components.state.storage.hub.progress()
    }

    async fn transfer_leader(&self, to: MemberId) -> Result<(), ChangeError> {
        transfer::transfer_and_wait(&self.components.leadership, to).await.map_err(|error| match error {
            TransferError::NotLeader => ChangeError::NotLeader,
            TransferError::NotVoter(id) => ChangeError::MemberNotFound(id),
            TransferError::Timeout => ChangeError::Unknown(error.to_string()),
        })
    }
}

impl<E: Env> LocalStore<E> {
    fn full_status(&self) -> StoreStatus {
        let state = &self.components.state;
        let view = state.storage.reader.view();
        let Replication { last_log, matched } = state.replication();
        let (committed, counters) = (state.committed(), self.counters());
        let leadership = &self.components.leadership;
        let has_leader = state.leader_ballot().is_some() && !leadership.is_leaderless();
        let no_leader = (!has_leader).then(|| leadership.explain_no_leader());
        let write_stall = if has_leader { self.components.stalls.reason() } else { None };
        let needed_timeout = state.election.timer.lock().needed(state.env.now());
        // Until the second step of a promotion, the cluster still needs a majority of the old voters.
        let is_joining = !state.is_founding()
            && state.voters().first().is_some_and(|old| !old.contains(&state.config.member.id));
        let receiver = state.raft.metrics();
        let metrics = receiver.borrow_watched();
        let role = match metrics.state {
            _ if state.stop_reason().is_some() => MemberRole::Stopped,
            ServerState::Leader => MemberRole::Leader,
            ServerState::Follower if is_joining => MemberRole::Learner,
            ServerState::Follower => MemberRole::Follower,
            ServerState::Candidate => MemberRole::Candidate,
            ServerState::Learner => MemberRole::Learner,
            ServerState::Shutdown => MemberRole::Stopped,
        };
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let kind = |id: &u64| if voters.contains(id) { MemberKind::Voter } else { MemberKind::Learner };

        StoreStatus {
            id: state.config.member.id,
            role,
            term: Term(metrics.current_term),
            leader: leadership.reported_leader(metrics.current_leader),
            revision: view.revision(),
            compacted: view.compacted(),
            last_log,
            applied: view.applied().0,
            state_hash: view.state_hash(),
            members: membership
                .nodes()
                .map(|(id, peer)| (state.config.resolve_member(MemberId(*id), &peer.member), kind(id)))
                .collect(),
            disk_bytes: state.storage.disk_bytes.load(Ordering::Relaxed),
            committed,
            keys: view.key_count(),
            stored_bytes: view.used_bytes(),
            quota_bytes: state.config.quota_bytes,
            election_millis: rpc::millis(state.election_timeout()),
            needed_election_millis: rpc::millis(needed_timeout),
            no_leader,
            write_stall,
            has_nospace_alarm: self.components.disks.quota.has_alarm(),
            counters,
            matched,
        }
    }

    fn counters(&self) -> StoreCounters {
        let state = &self.components.state;

        StoreCounters {
            leader_changes: self.components.leadership.leader_changes.load(Ordering::Relaxed),
            proposals_pending: state.storage.progress.waiting(),
            proposals_failed: self.components.failures.proposals.load(Ordering::Relaxed),
            reads_failed: self.components.failures.reads.load(Ordering::Relaxed),
            slow_applies: state.storage.progress.slow_applies.load(Ordering::Relaxed),
            ops: state.storage.reader.op_counts(),
            log_syncs: state.storage.log.syncs(),
            history_commits: state.storage.history_commits.snapshot(),
            peers: state.env.net().traffic(),
        }
    }
}
