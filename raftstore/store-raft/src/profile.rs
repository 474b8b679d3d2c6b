//! The cluster's election time, from which the members' other times follow: changed in steps, one member after
//! the other.
//!
//! openraft takes its times when it starts, so a member takes others by starting again. The leader lets the
//! members do so in turn, each once all others answer and have caught up, and goes last, when it has handed
//! leadership over. Only when all of them run the present profile does it make the next one.
//!
//! # Why the leader lease stays safe meanwhile
//! - Every voter runs the newest profile or the one before: the next is proposed only after every member has
//!   said that it runs the newest, no member goes back ([`may_take`]), and a learner votes only once it runs
//!   the newest ([`Node::runs_present_profile`]).
//! - These two differ by half at most ([`step`]). So a leader's lease is no more than three quarters of the time
//!   for which any voter that acknowledged it refuses its vote, and for which one that is elected itself waits
//!   before it takes the lease (`lease`). ADR 4 has the numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::AsyncRuntime;
use serde::{Deserialize, Serialize};
use store_api::{Command, LogIndex, MemberId, Term, election_timeout};
use store_env::{Env, PeerMethod, PeerNet};

use crate::folder;
use crate::node::{Node, Shared};
use crate::wire;

/// How often it is looked.
const EVERY: Duration = Duration::from_secs(1);
/// How many entries a member may be behind the leader and count as caught up.
const BEHIND_MAX: u64 = 1_000;

/// An election time that members were told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Profile {
    /// Counted up with each change; 0 is what the members were configured with.
    pub(crate) version: u64,
    pub(crate) election_millis: u32,
}

/// Asks a member which profile it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProfileCall {
    /// Whether it is its turn to take the present one.
    take: bool,
}

/// The answer to [`ProfileCall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProfileAnswer {
    version: u64,
    applied: LogIndex,
}

/// What the leader does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// It is this follower's turn.
    Turn(MemberId),
    /// It is the leader's own turn.
    OwnTurn,
    /// All members run the present profile: this election time comes next.
    Change(u32),
}

/// What brings the members nearer to what is wanted. `running` are the versions that all of them run.
fn next(me: MemberId, present: Profile, wanted: u32, running: &BTreeMap<MemberId, u64>) -> Option<Next> {
    let late = running.iter().filter(|(_, version)| **version < present.version);
    let late: BTreeSet<MemberId> = late.map(|(id, _)| *id).collect();
    match late.iter().find(|id| **id != me) {
        Some(id) => Some(Next::Turn(*id)),
        None if !late.is_empty() => Some(Next::OwnTurn),
        None if present.election_millis == wanted => None,
        None => Some(Next::Change(step(present.election_millis, wanted))),
    }
}

/// The next election time on the way to the one wanted: the larger of two neighbours is at most half as much
/// again as the smaller.
fn step(present: u32, wanted: u32) -> u32 {
    wanted.clamp((present * 2).div_ceil(3), present * 3 / 2)
}

/// Whether a member that runs one version may take another: never an older one, and a voter passes none over.
fn may_take(runs: u64, next: u64, votes: bool) -> bool {
    if votes { next == runs + 1 } else { next > runs }
}

/// Attends to the profile until the replica stops. On a task of its own, since members that are asked may be silent.
pub(crate) async fn keep<E: Env>(node: Arc<Node<E>>) {
    loop {
        let sleep = std::pin::pin!(E::Runtime::sleep(EVERY));
        if let Either::Left(_) = select(node.shared.stopping(), sleep).await {
            return;
        }
        attend(&node).await;
    }
}

/// Takes the present profile if it is this member's turn, and as the leader brings all members to what is
/// wanted. Does nothing as long as nobody ever wanted anything.
async fn attend<E: Env>(node: &Node<E>) {
    if node.shared.profile_turn.swap(false, Ordering::Relaxed) {
        take(node).await;
    }
    let Some(wanted) = election_timeout::decode(&node.shared.reader.setting(election_timeout::DESIRED_SETTING)) else { return };
    let Some((term, present)) = node.present_profile() else { return };
    let Some(running) = versions(node).await else { return };
    match next(node.shared.config.member.id, present, wanted, &running) {
        None => {}
        Some(Next::Turn(id)) => {
            ask(node, id, true).await;
        }
        Some(Next::OwnTurn) => match node.most_advanced_other_voter() {
            Some(to) => {
                node.hand_over(to).await;
            }
            None => take(node).await,
        },
        Some(Next::Change(millis)) => {
            let (name, value) = (election_timeout::CURRENT_SETTING.to_owned(), election_timeout::encode(millis));
            let change = Command::Set { name, expected: present.version, value };
            match node.propose_as_leader(term, change, "set-election").await {
                Ok(_) => tracing::info!(millis, wanted, "the members take another election time"),
                Err(error) => tracing::debug!(%error, "the election time was not changed yet"),
            }
        }
    }
}

/// Has the present profile run here from the next start on, and asks for that start.
async fn take<E: Env>(node: &Node<E>) {
    let shared = &node.shared;
    let Some(profile) = present(shared) else { return };
    let votes = node.voters().iter().any(|voters| voters.contains(&shared.config.member.id));
    if !may_take(shared.profile_version, profile.version, votes) {
        return;
    }
    match folder::take_profile(&shared.env, &shared.config, profile).await {
        Ok(()) => {
            tracing::info!(
                millis = profile.election_millis,
                "this member starts again with its election time"
            );
            shared.restart.notify_one();
        }
        Err(error) => tracing::warn!(%error, "the election time was not recorded"),
    }
}

/// The cluster's profile as far as it was applied here.
fn present<E: Env>(shared: &Shared<E>) -> Option<Profile> {
    let setting = shared.reader.setting(election_timeout::CURRENT_SETTING);
    let election_millis = match setting.version {
        0 => shared.config.timings.election_millis(),
        _ => election_timeout::decode(&setting)?,
    };
    Some(Profile { version: setting.version, election_millis })
}

/// The versions that the members run, if all of them answer and have caught up.
async fn versions<E: Env>(node: &Node<E>) -> Option<BTreeMap<MemberId, u64>> {
    let (members, config) = (node.members(), &node.shared.config);
    let call = ProfileCall { take: false };
    let mut answers: BTreeMap<MemberId, ProfileAnswer> =
        node.ask(&members, PeerMethod::Profile, wire::encode(&call), config.timings.election_max).await;
    answers.insert(config.member.id, answer(node, call));
    let applied = node.shared.progress.applied();
    let version = |id: &MemberId| {
        let caught_up = answers.get(id).filter(|answer| answer.applied.0 + BEHIND_MAX >= applied.0)?;
        Some((*id, caught_up.version))
    };
    members.iter().map(version).collect()
}

/// What a member runs, if it answers: one of a version without profiles does not.
async fn ask<E: Env>(node: &Node<E>, id: MemberId, take: bool) -> Option<ProfileAnswer> {
    let config = &node.shared.config;
    if id == config.member.id {
        return Some(answer(node, ProfileCall { take }));
    }
    let peer = config.where_is(id, &node.membership().membership().get_node(&id.0)?.0);
    let call = wire::encode(&ProfileCall { take });
    let called = node.shared.env.net().call(&peer, PeerMethod::Profile, call, config.timings.election_max);
    wire::decode_answer(&called.await.ok()?).ok()
}

/// Answers another member. What it asks for is done by [`attend`], which nobody breaks off.
pub(crate) fn answer<E: Env>(node: &Node<E>, call: ProfileCall) -> ProfileAnswer {
    if call.take {
        node.shared.profile_turn.store(true, Ordering::Relaxed);
    }
    ProfileAnswer { version: node.shared.profile_version, applied: node.shared.progress.applied() }
}

impl<E: Env> Node<E> {
    /// The term and the cluster's profile, if this member leads and has applied what was committed before.
    fn present_profile(&self) -> Option<(Term, Profile)> {
        let leader = self.leader().filter(|leader| leader.is_self)?;
        if self.shared.progress.term_start().term != leader.term {
            return None;
        }
        Some((leader.term, present(&self.shared)?))
    }

    /// Whether a learner runs the cluster's profile, as all do before there is one; if not, its turn comes at once,
    /// whoever else is away. `None` if this member does not know now, since it does not lead.
    pub(crate) async fn runs_present_profile(&self, id: MemberId) -> Option<bool> {
        let (_, present) = self.present_profile()?;
        let runs = |answer: ProfileAnswer| answer.version == present.version;
        Some(present.version == 0 || ask(self, id, true).await.is_some_and(runs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: MemberId = MemberId(2);

    #[track_caller]
    fn check(running: [u64; 3], wanted: u32, expected: Option<Next>) {
        let running = (1..).map(MemberId).zip(running).collect();
        let present = Profile { version: 4, election_millis: 330 };
        assert_eq!(next(ME, present, wanted, &running), expected, "{running:?}");
    }

    #[test]
    fn followers_take_turns_then_the_leader_then_comes_the_next_step() {
        check([3, 3, 3], 700, Some(Next::Turn(MemberId(1))));
        check([4, 3, 3], 700, Some(Next::Turn(MemberId(3))));
        check([4, 3, 4], 700, Some(Next::OwnTurn));
        check([4, 4, 4], 700, Some(Next::Change(495)));
        check([4, 4, 4], 330, None);
        // One that joined later.
        check([4, 4, 0], 330, Some(Next::Turn(MemberId(3))));
    }

    #[test]
    fn steps_arrive_and_neighbours_differ_by_half_at_most() {
        for (from, to) in [(330, 10_000), (10_000, 100), (101, 151), (500, 499)] {
            let mut present = from;
            for _ in 0..20 {
                let next = step(present, to);
                assert!(2 * present.max(next) <= 3 * present.min(next), "{present} to {next}");
                present = next;
            }
            assert_eq!(present, to);
        }
    }

    #[test]
    fn nobody_goes_back_and_only_learners_pass_over_a_version() {
        assert!(may_take(3, 4, true) && may_take(0, 4, false));
        assert!(!may_take(4, 4, true) && !may_take(4, 4, false));
        assert!(!may_take(2, 4, true) && !may_take(4, 3, true) && !may_take(4, 3, false));
    }
}
