//! Detection of a member that runs twice, as after its virtual machine was cloned.
//!
//! Two copies could vote differently in one term. The member is therefore the process that its peers reach at its
//! address. Each process asks the peers who that is: before it does anything else, and again once it has been without
//! a leader. If it is another process, this one stops for good. The other process has answered after this one locked
//! its data directory, so it cannot be an earlier run on the same directory.
//!
//! A copy that starts while the original is cut off gets no such answer, and could win an election. A process therefore
//! does not campaign until a peer has recognized it. Any majority whose members reach each other still elects a leader.
//!
//! Two copies with the same address take it from each other. A peer therefore remembers which processes have lost the
//! address, and does not recognize them again: they have missed what the other copy has acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use store_api::MemberId;
use store_env::{BootInstant, Env, PeerCallError, PeerMethod, PeerNet};

use crate::encoding::rpc;
use crate::leadership::status::Leadership;
use crate::storage::data_dir;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of earlier processes of each member that a peer remembers.
const DISPLACED_MAX: usize = 8;
/// The checks that peers may refuse before a process campaigns without being recognized. It may have the only log that can
/// win, and a peer cannot identify it if that runs an earlier release or has not yet learned of the member.
const REFUSALS_MAX: u32 = 6;
/// The end of the reason with which a peer refuses to identify a member that it lacks. It is part of the wire format.
const UNKNOWN_MEMBER: &str = "is not known here";
/// Why a process does not campaign, as part of the explanation that there is no leader.
const UNRECOGNIZED: &str =
    "it does not campaign because it may be a clone; let the others reach it at its peer address";

/// The random ID that a process draws when it starts.
type ProcessId = u64;

/// The processes that have answered at one member's address.
#[derive(Debug, Default)]
struct Sightings {
    /// The latest process, and when its answer arrived.
    latest: Option<(ProcessId, BootInstant)>,
    displaced: VecDeque<ProcessId>,
}

impl Sightings {
    /// Records that `process` has answered at `now` to a request from `sent`. Returns the process that is the member.
    fn record(&mut self, process: ProcessId, sent: BootInstant, now: BootInstant) -> ProcessId {
        if let Some((latest, seen)) = self.latest {
            if self.displaced.contains(&process) {
                return latest;
            }
            // An answer to an earlier request may come from the predecessor of the latest process.
            if process == latest || sent <= seen {
                return process;
            }
            self.displaced.push_front(latest);
            self.displaced.truncate(DISPLACED_MAX);
        }
        self.latest = Some((process, now));
        process
    }
}

/// What the peers say about this process.
pub(crate) enum Standing {
    /// It is the member.
    Recognized,
    /// No peer has answered, or none reaches the member's address.
    Unknown,
    /// No peer has recognized it, and one is unable to, because it does not know the question or the member.
    Refused,
    /// It is a copy, and has stopped with this message.
    Copy(String),
}

/// Broken connections and stopped peers also cause refusals. Those must not count, or a copy could wait them out.
fn is_unable_to_identify(reason: &str) -> bool {
    reason.starts_with(rpc::UNKNOWN_METHOD) || reason.ends_with(UNKNOWN_MEMBER)
}

/// Checks that this process is its member, and answers the checks of the peers.
pub(crate) struct CloneDetector<E: Env> {
    leadership: Arc<Leadership<E>>,
    process: ProcessId,
    sightings: Mutex<BTreeMap<MemberId, Sightings>>,
    /// The refused checks after which this process may campaign. Zero once it is known not to be a copy.
    deferrals: AtomicU32,
}

impl<E: Env> CloneDetector<E> {
    pub(crate) fn new(leadership: Arc<Leadership<E>>, process: ProcessId) -> Self {
        CloneDetector { leadership, process, sightings: Mutex::default(), deferrals: AtomicU32::new(0) }
    }

    /// Checks a process that has started on existing data. Until a peer recognizes it, it defers its campaigns.
    pub(crate) async fn check_at_start(&self) -> Standing {
        self.deferrals.store(REFUSALS_MAX, Ordering::Relaxed);
        self.check(1).await
    }

    /// Returns whether this process may start an election. If not, it calls [`Self::defer_campaign`].
    pub(crate) fn may_campaign(&self) -> bool {
        let state = &self.leadership.state;
        self.deferrals.load(Ordering::Relaxed) == 0
            || state.membership().voter_ids().eq([state.config.member.id.0])
    }

    /// Asks the peers about this process, in place of an election for which they were ready.
    pub(crate) async fn defer_campaign(&self) {
        match self.check(1).await {
            Standing::Refused => {
                let _ = self
                    .deferrals
                    .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            }
            Standing::Unknown if !self.may_campaign() => {
                let me = self.leadership.state.config.member.id;
                self.leadership.objections.lock().insert(me, UNRECOGNIZED.to_owned());
            }
            _ => {}
        }
    }

    /// Returns the process that this one recognizes as `member`, or `None` if nothing answers at its address.
    /// Refuses if it does not know that address.
    pub(crate) async fn identify(&self, member: MemberId) -> Result<Option<ProcessId>, PeerCallError> {
        let state = &self.leadership.state;
        if member == state.config.member.id {
            return Ok(Some(self.process));
        }
        if !state.is_member(member) {
            return Err(PeerCallError::Refused(format!("member {member} {UNKNOWN_MEMBER}")));
        }
        let sent = state.env.now();
        let Ok(Some(process)) = self.ask(member, member).await else { return Ok(None) };
        let mut sightings = self.sightings.lock();
        sightings.retain(|id, _| state.is_member(*id));
        Ok(Some(sightings.entry(member).or_default().record(process, sent, state.env.now())))
    }

    /// Calls [`Self::identify`] on `peer`.
    async fn ask(&self, peer: MemberId, about: MemberId) -> Result<Option<ProcessId>, PeerCallError> {
        let (state, membership) = (&self.leadership.state, self.leadership.state.membership());
        let Some(recorded) = membership.get_node(&peer.0) else { return Ok(None) };
        let to = state.config.resolve_member(peer, &recorded.member);
        let timeout = state.scaled(state.config.timings.transfer_timeout);
        rpc::decode_reply(
            &state.env.net().call(&to, PeerMethod::Identify, rpc::encode(&about), timeout).await?,
        )
    }

    /// Asks the peers, and stops the replica if one recognizes another process. Returns early once `enough` of them
    /// have recognized this one.
    async fn check(&self, enough: usize) -> Standing {
        let state = &self.leadership.state;
        let me = state.config.member.id;
        let peers = state.members().into_iter().filter(|peer| *peer != me);
        let mut answers: FuturesUnordered<_> = peers.map(|peer| self.ask(peer, me)).collect();
        let (mut recognitions, mut unrecognized) = (0, Standing::Unknown);
        while recognitions < enough
            && let Some(answer) = answers.next().await
        {
            match answer {
                Ok(Some(process)) if process == self.process => {
                    recognitions += 1;
                    self.deferrals.store(0, Ordering::Relaxed);
                    self.leadership.objections.lock().remove(&me);
                }
                Ok(Some(_)) => return Standing::Copy(self.stop_copy().await),
                Err(PeerCallError::Refused(reason)) if is_unable_to_identify(&reason) => {
                    unrecognized = Standing::Refused
                }
                Ok(None) | Err(_) => {}
            }
        }
        if recognitions > 0 { Standing::Recognized } else { unrecognized }
    }

    async fn stop_copy(&self) -> String {
        let state = &self.leadership.state;
        let reason = format!(
            "another process is running as member {}, so this data directory was copied, as with a cloned virtual \
             machine; to use this host, delete the directory (of a master, its whole --dir), and join the cluster \
             under a name and an address of its own",
            state.member_name(state.config.member.id)
        );
        // Without the marker, this outdated copy would take the member's place as soon as the other one restarts.
        if let Err(error) = data_dir::mark_cloned(&state.env, &reason).await {
            tracing::error!(%error, "failed to write clone marker");
        }
        state.stop(&reason);
        reason
    }

    /// Checks with all peers after the start and after each time without a leader, until the replica stops.
    pub(crate) async fn run(&self) {
        let (state, mut is_in_doubt) = (&self.leadership.state, true);
        while state.sleep_or_stop(CHECK_INTERVAL).await.is_continue() {
            if is_in_doubt || self.leadership.is_leaderless() {
                let checked = select(Box::pin(self.check(usize::MAX)), state.stopping()).await;
                is_in_doubt = matches!(checked, Either::Left((Standing::Unknown | Standing::Refused, _)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the process that is recognized after each answer, given as `(process, sent, arrived)`.
    fn recognized(answers: [(ProcessId, u64, u64); 3]) -> [ProcessId; 3] {
        let mut sightings = Sightings::default();
        answers.map(|(process, sent, now)| sightings.record(process, BootInstant(sent), BootInstant(now)))
    }

    #[test]
    fn only_a_process_that_returns_after_another_is_a_copy() {
        assert_eq!(recognized([(7, 1, 2), (8, 3, 4), (7, 5, 6)]), [7, 8, 8]);
        assert_eq!(recognized([(7, 1, 2), (8, 3, 4), (9, 5, 6)]), [7, 8, 9], "restarts");
        assert_eq!(
            recognized([(8, 2, 3), (7, 1, 4), (8, 5, 6)]),
            [8, 7, 8],
            "a late answer from before a restart"
        );
    }
}
