//! Voting restrictions after a restart.
//!
//! A member that restarts may have acknowledged a leader just before, so it rejects vote requests for one
//! election timeout. A member that truncated a torn tail from its log may have lost entries that it
//! acknowledged, so it neither votes nor campaigns until it has caught up. The same applies to a member that
//! starts empty, except for the initial members of a new cluster (see [`bootstrap`](super::bootstrap)).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use store_api::{Member, MemberId, Term};
use store_env::{BootInstant, Env, PeerMethod};
use store_probes::Probe;

use crate::encoding::raft_types::RaftLogId;
use crate::encoding::raft_values::PositionWire;
use crate::encoding::rpc::{ReadIndexReply, StatusReply};
use crate::state::ReplicaState;
use crate::storage::log_store::last_log_id;

/// Interval at which a member that truncated its log polls the other voters.
const CATCH_UP_POLL: Duration = Duration::from_millis(100);
/// Maximum number of successive memberships that one poll follows. Each comes from a more up-to-date log.
const MEMBERSHIPS_MAX: usize = 4;

/// The progress of a member through the [`bootstrap`](super::bootstrap).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The member has no state, so it neither votes nor accepts entries.
    Empty,
    /// Like `Empty`, for a member that is not an initial one.
    Joining,
    /// The initial membership is durable here, but perhaps not on all other members.
    Initialized,
    /// The member has state, or knows of a leader that it may follow.
    #[default]
    Done,
}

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
    pub(crate) stage: Stage,
    /// Leaders of earlier terms are known to be deposed, although the local vote does not show it.
    pub(crate) term_min: Term,
}

impl Voting {
    /// Checks whether this member may vote for a candidate whose log ends at `last`.
    fn allows(&self, now: BootInstant, last: Option<&RaftLogId>) -> Result<(), &'static str> {
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return Err("it has just started");
        }
        let has_had_leader = last.is_some_and(|last| last.leader_id.term > 0);
        if self.stage == Stage::Joining {
            return Err("it has no data and may have lost it");
        }
        if self.stage == Stage::Empty || (self.stage == Stage::Initialized && !has_had_leader) {
            return Err("not all initial members have confirmed that the cluster is new");
        }
        match &self.floor {
            _ if !self.must_catch_up => Ok(()),
            Some(floor) if last >= floor.as_ref() => Ok(()),
            _ => {
                Probe::VoteWithheld.hit();
                Err("its log may be incomplete and it has not caught up")
            }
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

    /// Checks whether this member may accept entries or a snapshot from the leader of `term`. Its
    /// acknowledgment counts toward that leader's quorum, just like a vote.
    pub(crate) fn may_follow(&self, term: Term) -> Result<(), &'static str> {
        let voting = self.voting.lock();
        if matches!(voting.stage, Stage::Empty | Stage::Joining) {
            return Err("it has no data and may have lost it");
        }
        if term < voting.term_min { Err("there is a leader of a later term") } else { Ok(()) }
    }

    pub(crate) fn stage(&self) -> Stage {
        self.voting.lock().stage
    }

    /// Changes the restrictions, and allows or forbids campaigns accordingly.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Voting)) {
        let local = last_log_id(&self.state.storage.log);
        let mut voting = self.voting.lock();
        change(&mut voting);
        let is_complete = !voting.must_catch_up || voting.floor.is_some_and(|floor| local >= floor);
        self.state.raft.runtime_config().elect(voting.stage == Stage::Done && is_complete);
    }

    pub(crate) fn must_catch_up(&self) -> bool {
        self.voting.lock().must_catch_up
    }

    /// Polls the other members until this one has caught up with a leader's log.
    ///
    /// Once every voter has responded, this member may vote for a candidate whose log is at least as up to
    /// date as the most advanced one: no entry beyond that survives anywhere. This lets a cluster recover
    /// after all of its members lost power.
    pub(crate) async fn run(&self) {
        let mut target = None;
        while self.must_catch_up() {
            if target.is_none() {
                target = self.end_of_leaders_log().await;
            }
            // The target is of the leader's own term, so a log that reaches it matches that leader's or a later one's.
            if target.is_some() && last_log_id(&self.state.storage.log) >= target {
                self.finish().await;
            } else if let Some(floor) = self.most_advanced().await {
                self.update(|voting| voting.floor = Some(floor));
            }
            if self.state.sleep_or_stop(CATCH_UP_POLL).await.is_break() {
                return;
            }
        }
    }

    /// Returns the last log ID of the leader, whose log has every entry that may have been committed with an
    /// acknowledgment from this member before it restarted.
    ///
    /// The leader must be asked. Its appends prove nothing: one may have been in flight since before the restart,
    /// and their commit index does not cover entries that still wait for other acknowledgments.
    async fn end_of_leaders_log(&self) -> Option<RaftLogId> {
        let leader = self.state.leader().filter(|leader| !leader.is_self)?;
        let last_in_term = async || {
            let status: StatusReply = self.ask_one(&leader.member, PeerMethod::Status).await?;
            status.last.filter(|last| status.term == leader.term && last.term == leader.term)
        };
        let last = last_in_term().await?;
        // A leader that restarts may lose the end of its log, and never leads the same term again. So the response
        // counts if the member leads that term afterwards.
        let read = self.ask_one(&leader.member, PeerMethod::ReadIndex).await?;
        (matches!(read, ReadIndexReply::At(_)) && last_in_term().await.is_some()).then(|| last.log_id())
    }

    /// Returns the last log ID of the most up-to-date voter, or `None` unless all voters responded.
    ///
    /// The local membership may be as incomplete as the local log, and name voters that were removed since and
    /// will never respond. The voters that count are therefore those in the most up-to-date log.
    async fn most_advanced(&self) -> Option<Option<RaftLogId>> {
        let mut voters = self.state.voting_members();
        let mut newest = last_log_id(&self.state.storage.log);
        for _ in 0..MEMBERSHIPS_MAX {
            if voters.is_empty() {
                return None;
            }
            voters.retain(|voter| voter.id != self.state.config.member.id);
            let replies: BTreeMap<MemberId, StatusReply> = self.ask(voters.clone(), PeerMethod::Status).await;
            let all_responded = replies.len() == voters.len();
            let last_of = |voter: &Member| replies.get(&voter.id)?.last.map(PositionWire::log_id);
            let ahead =
                voters.iter().filter(|voter| last_of(voter) > newest).max_by_key(|voter| last_of(voter));
            let Some(ahead) = ahead else { return all_responded.then_some(newest) };
            newest = last_of(ahead);
            voters = self.ask_one(ahead, PeerMethod::Voters).await?;
        }
        None
    }

    /// Makes a call that has no arguments to each of `peers`, and returns the replies.
    async fn ask<A: DeserializeOwned>(
        &self,
        peers: Vec<Member>,
        method: PeerMethod,
    ) -> BTreeMap<MemberId, A> {
        self.state.call_each(peers, method, Bytes::new(), self.state.config.timings.election_max).await
    }

    async fn ask_one<A: DeserializeOwned>(&self, peer: &Member, method: PeerMethod) -> Option<A> {
        self.ask(vec![peer.clone()], method).await.into_values().next()
    }

    /// Lifts the restriction.
    pub(crate) async fn finish(&self) {
        // Persist first: a member that restarts before this is durable must catch up again.
        match self.state.storage.log.caught_up().await {
            Ok(()) => {
                self.update(|voting| voting.must_catch_up = false);
                tracing::info!("caught up with the leader; voting again");
            }
            Err(error) => tracing::warn!(%error, "failed to persist catch-up state"),
        }
    }
}
