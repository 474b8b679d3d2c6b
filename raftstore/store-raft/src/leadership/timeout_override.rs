//! Per-member election timeouts ([`TimeoutOverride`](crate::TimeoutOverride)), which need no quorum and
//! therefore may differ by any factor.
//!
//! # Why the leader lease stays safe
//! An acknowledgment promises the leader that the follower withholds its vote for the *leader's* timeout.
//! - A plain append stands for the cluster's timeout, the one that a member would run without an override.
//! - A leader with an override names its timeout in each append. If the follower rejects that, the leader sends
//!   plain appends and shortens the lease that they renew to what the cluster's timeout allows.
//! - A follower accepts a timeout above the cluster's only once it has recorded one at least as long in its data
//!   directory. After a restart, it withholds its vote for the longer of the two, whatever its new flags say.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use store_env::Env;

use crate::leadership::status::Leadership;
use crate::storage::data_dir;

/// Keeps the promises that this member makes to leaders with a longer election timeout.
pub(crate) struct Promises<E: Env> {
    leadership: Arc<Leadership<E>>,
    /// The election timeout that this member would run without an override.
    cluster_timeout: Duration,
    record: Mutex<Record>,
}

struct Record {
    /// A timeout that this member is certain to honor after a restart.
    durable: Duration,
    /// The longest timeout that was rejected since the last update, because it exceeded `durable`.
    requested: Duration,
}

impl<E: Env> Promises<E> {
    /// `durable` is the timeout recorded in the data directory.
    pub(crate) fn new(leadership: Arc<Leadership<E>>, cluster_timeout: Duration, durable: Duration) -> Self {
        Promises {
            leadership,
            cluster_timeout,
            record: Mutex::new(Record { durable, requested: Duration::ZERO }),
        }
    }

    /// Returns the election timeout that this member would run without an override.
    pub(crate) fn cluster_timeout(&self) -> Duration {
        self.cluster_timeout
    }

    /// Promises to honor a leader's `timeout`. Must precede the append, so that no vote can come between them.
    pub(crate) fn make(&self, timeout: Duration) -> Result<(), &'static str> {
        let state = &self.leadership.state;
        // Held throughout, so that the record is not lowered before the promise is visible.
        let mut record = self.record.lock();
        if timeout > record.durable.max(self.cluster_timeout) {
            record.requested = record.requested.max(timeout);
            return Err("it has not recorded the leader's election timeout yet");
        }
        // openraft itself withholds votes for this member's own timeout.
        if timeout > state.config.timings.election_max {
            self.leadership.tracker.lock().promise(state.env.now(), timeout);
        }
        Ok(())
    }

    /// Checks that no promise forbids a vote.
    pub(crate) fn allow_vote(&self) -> Result<(), &'static str> {
        match self.leadership.tracker.lock().longest_promise(self.leadership.state.env.now()) {
            Some(_) => Err("the election timeout of its last leader has not passed"),
            None => Ok(()),
        }
    }

    /// Raises the recorded timeout to what leaders have requested, or lowers it once no promise needs it.
    pub(crate) async fn update_record(&self) {
        let state = &self.leadership.state;
        let needed = {
            let mut record = self.record.lock();
            let promised =
                self.leadership.tracker.lock().longest_promise(state.env.now()).unwrap_or_default();
            let needed =
                promised.max(std::mem::take(&mut record.requested)).max(state.config.timings.election_max);
            if needed.max(self.cluster_timeout) == record.durable.max(self.cluster_timeout) {
                return;
            }
            // Until the write has completed, a restart may find either value.
            record.durable = record.durable.min(needed);
            needed
        };
        match data_dir::save_promise(&state.env, needed).await {
            Ok(()) => self.record.lock().durable = needed,
            Err(error) => tracing::warn!(%error, "failed to record the leader's election timeout"),
        }
    }
}

/// Sends a heartbeat every `interval` while this member leads, until the replica stops.
pub(crate) async fn send_heartbeats<E: Env>(leadership: &Leadership<E>, interval: Duration) {
    let state = &leadership.state;
    while state.sleep_or_stop(interval).await.is_continue() {
        let now = state.env.now();
        let since = now.minus(state.config.timings.election_max);
        // A leader without a quorum leaves heartbeats to openraft, which pauses them to allow an election.
        let has_quorum = state.is_leader() && leadership.tracker.lock().has_leader_since(since, now);
        if has_quorum && state.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}
