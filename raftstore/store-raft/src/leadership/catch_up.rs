//! Voting restrictions after a restart.
//!
//! A member that restarts may have acknowledged a leader just before, so it rejects vote requests for one
//! election timeout. A member that truncated a torn tail from its log may have lost entries that it
//! acknowledged, so it neither votes nor campaigns until it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use store_api::MemberId;
use store_env::{BootInstant, Env, PeerMethod};

use crate::encoding::raft_types::RaftLogId;
use crate::encoding::raft_values::PositionWire;
use crate::encoding::rpc::StatusReply;
use crate::state::ReplicaState;
use crate::storage::log_store::last_log_id;

/// Interval at which a member that truncated its log polls the other voters.
const CATCH_UP_POLL: Duration = Duration::from_millis(200);

/// Restrictions on voting and campaigning.
#[derive(Clone, Debug, Default)]
pub(crate) struct Voting {
    /// The earliest time to vote. Before a restart, this member may have acknowledged a leader.
    pub(crate) not_before: Option<BootInstant>,
    /// Whether a torn tail was truncated from the log, which may have dropped acknowledged entries.
    pub(crate) must_catch_up: bool,
    /// The last log ID of the most up-to-date voter, once all voters have responded. No acknowledged entry
    /// beyond it survives anywhere.
    pub(crate) floor: Option<Option<RaftLogId>>,
}

impl Voting {
    /// Checks whether this member may vote for a candidate whose log ends at `last`.
    fn allows(&self, now: BootInstant, last: Option<&RaftLogId>) -> Result<(), &'static str> {
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return Err("it has just started");
        }
        match &self.floor {
            _ if !self.must_catch_up => Ok(()),
            Some(floor) if last >= floor.as_ref() => Ok(()),
            _ => Err("it truncated its log and has not caught up"),
        }
    }
}

/// Enforces the [`Voting`] restrictions and lifts them once the member has caught up.
pub(crate) struct VoteGuard<E: Env> {
    state: Arc<ReplicaState<E>>,
    voting: Mutex<Voting>,
}

impl<E: Env> VoteGuard<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>, voting: Voting) -> Self {
        VoteGuard { state, voting: Mutex::new(voting) }
    }

    /// Checks whether this member may now vote for, or campaign with, a log that ends at `last`.
    pub(crate) fn allows(&self, last: Option<&RaftLogId>) -> Result<(), &'static str> {
        self.voting.lock().allows(self.state.env.now(), last)
    }

    pub(crate) fn must_catch_up(&self) -> bool {
        self.voting.lock().must_catch_up
    }

    /// Polls all voters for their last log ID until this member has caught up.
    ///
    /// Once every voter has responded, this member may vote for a candidate whose log is at least as up to
    /// date as the most advanced one: no entry beyond that survives anywhere. This lets a cluster recover
    /// after all of its members lost power.
    pub(crate) async fn run(&self) {
        loop {
            if !self.must_catch_up() {
                return;
            }
            if let Some(floor) = self.most_advanced().await {
                let local = last_log_id(&self.state.storage.log);
                self.state.raft.runtime_config().elect(local >= floor);
                self.voting.lock().floor = Some(floor);
            }
            if self.state.sleep_or_stop(CATCH_UP_POLL).await.is_break() {
                return;
            }
        }
    }

    /// Returns the last log ID of the most up-to-date voter, or `None` unless all voters responded.
    async fn most_advanced(&self) -> Option<Option<RaftLogId>> {
        let voters: BTreeSet<MemberId> = self.state.membership().voter_ids().map(MemberId).collect();
        if voters.is_empty() {
            return None;
        }
        let mut newest = last_log_id(&self.state.storage.log);
        let timeout = self.state.config.timings.heartbeat;
        let replies: BTreeMap<MemberId, StatusReply> =
            self.state.broadcast(&voters, PeerMethod::Status, Bytes::new(), timeout).await;
        for id in voters.iter().filter(|id| **id != self.state.config.member.id) {
            newest = newest.max(replies.get(id)?.last.map(PositionWire::log_id));
        }
        Some(newest)
    }

    /// Handles the commit index of a leader that has committed an entry in its own term. Once the local log
    /// reaches that index, it contains everything this member may have acknowledged before the truncation.
    pub(crate) async fn observe_commit(&self, committed: Option<PositionWire>) {
        if !self.must_catch_up() {
            return;
        }
        let last = self.state.storage.log.state().last.map(|last| last.index);
        if committed.map(|committed| committed.index) <= last {
            self.finish().await;
        }
    }

    /// Lifts the restriction.
    pub(crate) async fn finish(&self) {
        // Persist first: a member that restarts before this is durable must catch up again.
        match self.state.storage.log.caught_up().await {
            Ok(()) => {
                self.voting.lock().must_catch_up = false;
                self.state.raft.runtime_config().elect(true);
                tracing::info!("caught up with the leader; voting again");
            }
            Err(error) => tracing::warn!(%error, "failed to persist catch-up state"),
        }
    }
}
