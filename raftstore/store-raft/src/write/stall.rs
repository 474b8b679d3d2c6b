//! Detection of writes that do not complete although there is a leader, for `/health`, `/readyz` and `xebec status`.
//!
//! Heartbeats and reads succeed over a link that is too thin for the entries, so they do not show this. The leader
//! watches its commit index and tells the followers. A follower also watches the writes of its own clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use store_api::{LogIndex, MemberId};
use store_env::{BootInstant, Env, PeerMethod};
use store_probes::Probe;

use crate::encoding::rpc;
use crate::state::ReplicaState;

/// The time for which a write may be pending before it is reported.
const STALL_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which a report lasts unless it is repeated.
const REPORT_LIFETIME: Duration = Duration::from_millis(1200);
const REMEDY: &str = "check the bandwidth and packet loss there, and the disk at each end";

/// Measures how long a counter takes to reach a target.
#[derive(Debug, Default)]
struct Wait(Option<(u64, BootInstant)>);

impl Wait {
    /// Takes a sample. Returns the oldest `target` that has not been `reached`, if that is overdue.
    fn overdue(&mut self, now: BootInstant, reached: u64, target: u64) -> Option<u64> {
        self.0.take_if(|(oldest, _)| reached >= target.min(*oldest));
        if reached >= target {
            return None;
        }
        let (oldest, since) = *self.0.get_or_insert((target, now));
        (now.since(since) >= STALL_AFTER).then_some(oldest)
    }
}

/// Knows whether writes through this member are stalled.
pub(crate) struct StallMonitor<E: Env> {
    state: Arc<ReplicaState<E>>,
    /// The number of this member's writes that have had a definite outcome.
    answers: AtomicU64,
    /// The latest reports about the leader's log and about this member's writes, each with its time.
    of_leader: Mutex<Option<(String, BootInstant)>>,
    of_follower: Mutex<Option<(String, BootInstant)>>,
}

impl<E: Env> StallMonitor<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>) -> Self {
        StallMonitor {
            state,
            answers: AtomicU64::new(0),
            of_leader: Mutex::default(),
            of_follower: Mutex::default(),
        }
    }

    /// Returns what is stalled and what to check, if anything is.
    pub(crate) fn reason(&self) -> Option<String> {
        let now = self.state.env.now();
        let mut reports =
            [&self.of_leader, &self.of_follower].into_iter().filter_map(|report| report.lock().clone());
        reports.find(|(_, at)| now.since(*at) < REPORT_LIFETIME).map(|(reason, _)| reason)
    }

    /// Records that a write through this member has had a definite outcome.
    pub(crate) fn record_answer(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the report of member `from`, if that is the leader.
    pub(crate) fn record_notice(&self, from: MemberId, reason: String) {
        if self.state.leader_ballot().is_some_and(|leader| leader.member == from) {
            self.report(&self.of_leader, reason);
        }
    }

    /// Watches the writes until the replica stops. `failures` counts those that ended without an outcome.
    pub(crate) async fn run(&self, failures: &AtomicU64) {
        let (state, me) = (&*self.state, self.state.config.member.id);
        let (mut wait, mut last_leader, mut last_failures) = (Wait::default(), None, 0);
        while state.sleep_or_stop(CHECK_INTERVAL).await.is_continue() {
            let (now, leader) = (state.env.now(), state.leader_ballot().map(|leader| leader.member));
            if std::mem::replace(&mut last_leader, leader) != leader {
                wait = Wait::default();
            }
            let failed = failures.load(Ordering::Relaxed);
            let has_failed = std::mem::replace(&mut last_failures, failed) < failed;
            let Some(leader) = leader else { continue };
            if leader == me {
                if let Some(index) = wait.overdue(now, state.committed().0, state.replication().last_log.0) {
                    self.report_uncommitted(LogIndex(index)).await;
                }
                continue;
            }
            let answers = self.answers.load(Ordering::Relaxed);
            let has_writes = has_failed || state.storage.progress.waiting() > 0;
            if wait.overdue(now, answers, answers + u64::from(has_writes)).is_some() {
                let (me, leader) = (state.member_name(me), state.member_name(leader));
                let reason = format!(
                    "no write through {me} has completed for {STALL_AFTER:?}, waiting for the link between {me} and \
                     the leader {leader}; {REMEDY}"
                );
                self.report(&self.of_follower, reason);
            }
        }
    }

    /// Reports on every member which voters lack entry `index`.
    async fn report_uncommitted(&self, index: LogIndex) {
        let (state, me) = (&*self.state, self.state.config.member.id);
        let mut lacking: BTreeSet<MemberId> = state.voters().into_iter().flatten().collect();
        for (id, matched) in state.replication().matched {
            if id == me || matched >= index {
                lacking.remove(&id);
            }
        }
        let leader = state.member_name(me);
        let cause = if lacking.is_empty() {
            format!("the disk of {leader}; check its latency")
        } else {
            format!("the link from {leader} to {}; {REMEDY}", state.member_names(&lacking))
        };
        let reason = format!("pending writes have not committed for {STALL_AFTER:?}, waiting for {cause}");
        let notice = rpc::encode(&reason);
        self.report(&self.of_leader, reason);
        state.broadcast::<()>(&state.members(), PeerMethod::Stall, notice, CHECK_INTERVAL).await;
    }

    fn report(&self, slot: &Mutex<Option<(String, BootInstant)>>, reason: String) {
        if self.reason().is_none() {
            Probe::StallReported.hit();
            tracing::warn!("{reason}");
        }
        *slot.lock() = Some((reason, self.state.env.now()));
    }
}
