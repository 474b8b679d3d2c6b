//! Online changes of the cluster's election timeout, rolled out in steps, one member at a time.
//!
//! Each step is a versioned [`ElectionProfile`]. openraft reads its timeouts only at startup, so a member
//! adopts a profile by restarting. The leader restarts one follower at a time, each only when all members are
//! responsive and caught up, and goes last, after transferring leadership. It proposes the next profile only
//! when all members run the current one.
//!
//! # Why the leader lease stays safe during a change
//! - Every voter runs the latest profile or the one before it. The next is proposed only after all members
//!   have reported the latest, no member reverts ([`may_adopt`]), and a learner is promoted only once it runs
//!   the latest ([`ElectionTimeouts::runs_current_profile`]).
//! - Consecutive profiles differ by a factor of at most 1.5 ([`step`]). A leader's lease is therefore at most
//!   3/4 of the time for which a voter that acknowledged it rejects vote requests, or waits before acquiring
//!   the lease if it is elected itself (see [`crate::leadership::leader_lease`]). ADR 4 has the numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use store_api::metrics::StoreCounters;
use store_api::{Command, LogIndex, MemberId, Term, election_timeout};
use store_env::{Env, PeerMethod, PeerNet};
use tokio::sync::Notify;

use crate::config::ElectionProfile;
use crate::encoding::rpc;
use crate::leadership::status::Leadership;
use crate::leadership::timeout_override::Promises;
use crate::leadership::transfer;
use crate::state::ReplicaState;
use crate::storage::data_dir;
use crate::write::propose::Proposer;

/// Reconciliation interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum apply lag, in entries, at which a member counts as caught up.
const LAG_MAX: u64 = 1_000;
/// Number of round trips to a peer below which their latency is not judged.
const SAMPLES_MIN: u64 = 20;

/// A request for the version of the election timeout profile that a member is using.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProfileCall {
    /// Whether the member should now adopt the current profile.
    adopt: bool,
}

/// The reply to [`ProfileCall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProfileReply {
    version: u64,
    applied: LogIndex,
}

/// The leader's next action in a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Instruct this follower to adopt the current profile.
    Adopt(MemberId),
    /// Adopt the current profile on the leader.
    AdoptLocally,
    /// All members run the current profile; propose this election timeout next.
    Change(u32),
}

/// Returns the next action toward the `desired` timeout. `running` holds the profile version of every member.
fn next(
    me: MemberId,
    current: ElectionProfile,
    desired: u32,
    running: &BTreeMap<MemberId, u64>,
) -> Option<Next> {
    let outdated = running.iter().filter(|(_, version)| **version < current.version);
    let outdated: BTreeSet<MemberId> = outdated.map(|(id, _)| *id).collect();
    match outdated.iter().find(|id| **id != me) {
        Some(id) => Some(Next::Adopt(*id)),
        None if !outdated.is_empty() => Some(Next::AdoptLocally),
        None if current.election_millis == desired => None,
        None => Some(Next::Change(step(current.election_millis, desired))),
    }
}

/// Returns the next timeout on the way to `desired`. The larger of two consecutive values is at most 1.5
/// times the smaller.
fn step(current: u32, desired: u32) -> u32 {
    desired.clamp((current * 2).div_ceil(3), current * 3 / 2)
}

/// Returns whether a member that runs version `runs` may adopt `next`. Versions only increase, and a voter
/// never skips one.
fn may_adopt(runs: u64, next: u64, votes: bool) -> bool {
    if votes { next == runs + 1 } else { next > runs }
}

/// Rolls out election timeout changes as the leader, and adopts them on this member.
pub(crate) struct ElectionTimeouts<E: Env> {
    state: Arc<ReplicaState<E>>,
    leadership: Arc<Leadership<E>>,
    proposer: Arc<Proposer<E>>,
    promises: Arc<Promises<E>>,
    /// The profile version that this member runs; 0 if it has never adopted one.
    version: u64,
    /// Set when the leader asks this member to adopt the current profile.
    adopt_requested: AtomicBool,
    restart: Notify,
}

impl<E: Env> ElectionTimeouts<E> {
    pub(crate) fn new(
        leadership: Arc<Leadership<E>>,
        proposer: Arc<Proposer<E>>,
        promises: Arc<Promises<E>>,
        version: u64,
    ) -> Self {
        let state = leadership.state.clone();
        ElectionTimeouts {
            state,
            leadership,
            proposer,
            promises,
            version,
            adopt_requested: AtomicBool::new(false),
            restart: Notify::new(),
        }
    }

    /// Completes when this member must restart to apply a new profile.
    pub(crate) async fn restart_requested(&self) {
        self.restart.notified().await;
    }

    /// Reconciles the election timeout until the replica stops. Runs in its own task, because polling peers
    /// can block.
    pub(crate) async fn run(&self) {
        let mut has_warned = false;
        loop {
            if self.state.sleep_or_stop(INTERVAL).await.is_break() {
                return;
            }
            self.promises.update_record().await;
            self.reconcile().await;
            has_warned = has_warned || self.warn_if_too_short();
        }
    }

    /// Logs a warning and returns true if the election timeout does not fit the measured network.
    fn warn_if_too_short(&self) -> bool {
        let mut peers = self.state.env.net().traffic();
        peers.retain(|peer| peer.round_trips.count >= SAMPLES_MIN);
        let recommended = election_timeout::recommended(&StoreCounters { peers, ..StoreCounters::default() });
        let millis = self.state.config.timings.election_millis();
        let is_too_short = election_timeout::is_too_short(millis, recommended);
        if is_too_short {
            tracing::warn!(
                millis,
                recommended,
                "election timeout is too short for the round-trip time to a peer; raise --election-timeout"
            );
        }
        is_too_short
    }

    /// Adopts the current profile if the leader asked for that and, on the leader, advances the rollout. Does
    /// nothing unless a desired timeout has been set.
    async fn reconcile(&self) {
        if self.adopt_requested.swap(false, Ordering::Relaxed) {
            self.adopt().await;
        }
        let Some(desired) =
            election_timeout::decode(&self.state.storage.reader.setting(election_timeout::DESIRED_SETTING))
        else {
            return;
        };
        let Some((term, current)) = self.current_profile_as_leader() else { return };
        let Some(running) = self.versions().await else { return };
        match next(self.state.config.member.id, current, desired, &running) {
            None => {}
            Some(Next::Adopt(id)) => {
                self.call(id, true).await;
            }
            Some(Next::AdoptLocally) => match transfer::best_target(&self.leadership) {
                Some(to) => {
                    transfer::start(&self.leadership, to).await;
                }
                None => self.adopt().await,
            },
            Some(Next::Change(millis)) => {
                let (name, value) =
                    (election_timeout::CURRENT_SETTING.to_owned(), election_timeout::encode(millis));
                let change = Command::Set { name, expected: current.version, value };
                match self.proposer.propose_as_leader(term, change, "set-election").await {
                    Ok(_) => tracing::info!(millis, desired, "rolling out a new election timeout"),
                    Err(error) => tracing::debug!(%error, "failed to propose election timeout change"),
                }
            }
        }
    }

    /// Persists the current profile and requests a restart to apply it.
    async fn adopt(&self) {
        let Some(profile) = self.current() else { return };
        let votes = self.state.voters().iter().any(|voters| voters.contains(&self.state.config.member.id));
        if !may_adopt(self.version, profile.version, votes) {
            return;
        }
        match data_dir::save_profile(&self.state.env, &self.state.config, profile).await {
            Ok(()) => {
                tracing::info!(
                    millis = profile.election_millis,
                    "restarting to apply the new election timeout"
                );
                self.restart.notify_one();
            }
            Err(error) => tracing::warn!(%error, "failed to persist election timeout"),
        }
    }

    /// Returns the cluster's current profile according to the local state.
    fn current(&self) -> Option<ElectionProfile> {
        let setting = self.state.storage.reader.setting(election_timeout::CURRENT_SETTING);
        let election_millis = match setting.version {
            0 => u32::try_from(self.promises.cluster_timeout().as_millis()).ok()?,
            _ => election_timeout::decode(&setting)?,
        };
        Some(ElectionProfile { version: setting.version, election_millis })
    }

    /// Returns the profile version of every member, or `None` unless all are responsive and caught up.
    async fn versions(&self) -> Option<BTreeMap<MemberId, u64>> {
        let (members, config) = (self.state.members(), &self.state.config);
        let call = ProfileCall { adopt: false };
        let mut replies: BTreeMap<MemberId, ProfileReply> = self
            .state
            .broadcast(&members, PeerMethod::Profile, rpc::encode(&call), config.timings.election_max)
            .await;
        replies.insert(config.member.id, self.handle(call));
        let applied = self.state.storage.progress.applied();
        let version = |id: &MemberId| {
            let caught_up = replies.get(id).filter(|reply| reply.applied.0 + LAG_MAX >= applied.0)?;
            Some((*id, caught_up.version))
        };
        members.iter().map(version).collect()
    }

    /// Sends a [`ProfileCall`] to one member. Returns `None` if it is unreachable or its release has no
    /// profiles.
    async fn call(&self, id: MemberId, adopt: bool) -> Option<ProfileReply> {
        let config = &self.state.config;
        if id == config.member.id {
            return Some(self.handle(ProfileCall { adopt }));
        }
        let peer = config.resolve_member(id, &self.state.membership().membership().get_node(&id.0)?.0);
        let call = rpc::encode(&ProfileCall { adopt });
        let called = self.state.env.net().call(&peer, PeerMethod::Profile, call, config.timings.election_max);
        rpc::decode_reply(&called.await.ok()?).ok()
    }

    /// Handles a [`ProfileCall`]. Adoption is deferred to [`Self::reconcile`], which the caller cannot
    /// cancel.
    pub(crate) fn handle(&self, call: ProfileCall) -> ProfileReply {
        if call.adopt {
            self.adopt_requested.store(true, Ordering::Relaxed);
        }
        ProfileReply { version: self.version, applied: self.state.storage.progress.applied() }
    }

    /// Returns the term and current profile if this member is the leader and has applied all earlier terms.
    fn current_profile_as_leader(&self) -> Option<(Term, ElectionProfile)> {
        let leader = self.state.leader().filter(|leader| leader.is_self)?;
        if self.state.storage.progress.term_start().term != leader.term {
            return None;
        }
        Some((leader.term, self.current()?))
    }

    /// Returns whether a learner runs the current profile, which is always true before the first change. If
    /// it does not, it is instructed to adopt the profile immediately, even if other members are down. Returns
    /// `None` if this member is not the leader.
    pub(crate) async fn runs_current_profile(&self, id: MemberId) -> Option<bool> {
        let (_, current) = self.current_profile_as_leader()?;
        let runs = |reply: ProfileReply| reply.version == current.version;
        Some(current.version == 0 || self.call(id, true).await.is_some_and(runs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: MemberId = MemberId(2);

    #[track_caller]
    fn check(running: [u64; 3], desired: u32, expected: Option<Next>) {
        let running = (1..).map(MemberId).zip(running).collect();
        let current = ElectionProfile { version: 4, election_millis: 330 };
        assert_eq!(next(ME, current, desired, &running), expected, "{running:?}");
    }

    #[test]
    fn rollout_restarts_followers_then_leader_then_steps() {
        check([3, 3, 3], 700, Some(Next::Adopt(MemberId(1))));
        check([4, 3, 3], 700, Some(Next::Adopt(MemberId(3))));
        check([4, 3, 4], 700, Some(Next::AdoptLocally));
        check([4, 4, 4], 700, Some(Next::Change(495)));
        check([4, 4, 4], 330, None);
        // A member that joined later.
        check([4, 4, 0], 330, Some(Next::Adopt(MemberId(3))));
    }

    #[test]
    fn steps_converge_with_a_ratio_of_at_most_1_5() {
        for (from, to) in [(330, 10_000), (10_000, 100), (101, 151), (500, 499)] {
            let mut current = from;
            for _ in 0..20 {
                let next = step(current, to);
                assert!(2 * current.max(next) <= 3 * current.min(next), "{current} to {next}");
                current = next;
            }
            assert_eq!(current, to);
        }
    }

    #[test]
    fn versions_only_increase_and_only_learners_skip() {
        assert!(may_adopt(3, 4, true) && may_adopt(0, 4, false));
        assert!(!may_adopt(4, 4, true) && !may_adopt(4, 4, false));
        assert!(!may_adopt(2, 4, true) && !may_adopt(4, 3, true) && !may_adopt(4, 3, false));
    }
}
