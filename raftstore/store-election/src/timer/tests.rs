//! Tests of one timer against a scripted peer.

use super::*;
use crate::DEFAULT_TIMEOUT;

const PEER: MemberId = MemberId(2);
const TERM: Term = Term(2);

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Member 1 of three, of which member 3 never answers.
struct Member {
    timer: Timer,
    now: BootInstant,
    leads: Option<Term>,
    sync_latency: Duration,
    blocked_for: Duration,
}

impl Member {
    fn new(leads: Option<Term>) -> Member {
        let now = BootInstant(0).plus(millis(100_000));
        let timer = Timer::start(MemberId(1), DEFAULT_TIMEOUT, None, now);
        Member { timer, now, leads, sync_latency: Duration::ZERO, blocked_for: Duration::ZERO }
    }

    /// Runs for `time` or until it campaigns, and returns its last action other than waiting. If there is a
    /// `round_trip`, the peer agrees to a request of that age at each tick.
    fn run(&mut self, time: u64, round_trip: Option<u64>) -> Action {
        let voters = [(1..=3).map(MemberId).collect()];
        let mut last = Action::Wait;
        for _ in 0..time / 10 {
            self.now = self.now.plus(millis(10));
            let Member { now, leads, sync_latency, blocked_for, .. } = *self;
            let situation = Situation {
                now,
                voters: &voters,
                leads,
                is_free: true,
                is_candidate: true,
                sync_latency,
                blocked_for,
            };
            if let Some(round_trip) = round_trip {
                let answer = Answer { sent: now.minus(millis(round_trip)), agrees: true, sync_latency };
                self.timer.record_answer(&situation, leads, PEER, answer);
            }
            match self.timer.tick(&situation) {
                Action::Wait => {}
                Action::Campaign => return Action::Campaign,
                action => last = action,
            }
        }
        last
    }
}

fn heartbeat(timeout: Duration) -> Action {
    Action::Heartbeat { term: TERM, timeout }
}

#[test]
fn timeout_follows_latency_up_and_down() {
    let mut leader = Member::new(Some(TERM));
    assert_eq!(leader.run(1000, Some(1)), heartbeat(DEFAULT_TIMEOUT));
    assert_eq!(leader.run(1000, Some(250)), heartbeat(millis(750)));
    leader.sync_latency = millis(1000);
    assert_eq!(leader.run(1000, Some(250)), heartbeat(millis(2750)));
    leader.sync_latency = Duration::ZERO;
    assert_eq!(leader.run(30_000, Some(1)), heartbeat(DEFAULT_TIMEOUT));
}

#[test]
fn leader_that_hears_no_quorum_lets_the_others_time_out() {
    let mut leader = Member::new(Some(TERM));
    assert_eq!(leader.run(600, None), heartbeat(Duration::ZERO));
    assert_eq!(leader.timer.answer_poll(leader.now, PEER, Duration::ZERO, true), Ok(()));
    assert_eq!(leader.run(100, Some(1)), heartbeat(DEFAULT_TIMEOUT));
    assert_eq!(leader.timer.answer_poll(leader.now, PEER, Duration::ZERO, true), Err(Refusal::HasLeader));
}

#[test]
fn blocked_leader_stays_if_the_others_are_no_quorum() {
    let mut leader = Member::new(Some(TERM));
    leader.blocked_for = millis(5000);
    assert_eq!(leader.run(100, Some(1)), heartbeat(DEFAULT_TIMEOUT));
}

#[test]
fn follower_does_not_count_the_time_in_which_it_was_stopped() {
    let mut follower = Member::new(None);
    follower.timer.record_heartbeat(follower.now, DEFAULT_TIMEOUT);
    follower.now = follower.now.plus(millis(5000));
    assert_eq!(follower.run(300, None), Action::Wait);
    assert_eq!(follower.run(200, None), Action::Poll);
    assert_eq!(follower.run(20, Some(1)), Action::Campaign);
}

#[test]
fn failed_elections_back_off() {
    let mut candidate = Member::new(None);
    for time in [3000, 6000, 12_000, 24_000, 24_000] {
        candidate.timer.record_vote(candidate.now, millis(1000), 0);
        assert_eq!(candidate.run(time - 10, Some(1)), Action::Wait);
        assert_eq!(candidate.run(30, Some(1)), Action::Campaign);
    }
}

#[test]
fn follower_yields_only_once() {
    let mut follower = Member::new(None);
    for expected in [Action::Wait, Action::Wait, Action::Poll] {
        assert_eq!(follower.timer.answer_poll(follower.now, PEER, Duration::ZERO, true), Ok(()));
        assert_eq!(follower.run(100, None), expected);
    }
}

/// Returns the milliseconds until a member campaigns while `rival` keeps polling it without ever campaigning.
fn delay_by(rival: MemberId) -> Option<u128> {
    let mut member = Member::new(None);
    (10..5000).step_by(10).find(|_| {
        assert_eq!(member.timer.answer_poll(member.now, rival, Duration::ZERO, true), Ok(()));
        member.run(10, Some(1)) == Action::Campaign
    })
}

#[test]
fn rival_that_cannot_win_delays_an_election_by_three_half_timeouts() {
    let limit = DEFAULT_TIMEOUT.as_millis() * 3 / 2;
    assert!(delay_by(PEER).is_some_and(|delay| (limit..=limit + 30).contains(&delay)));
}

#[test]
fn no_campaign_is_deferred_to_a_rival_that_does_not_answer() {
    assert!(delay_by(MemberId(3)).is_some_and(|delay| delay <= DEFAULT_TIMEOUT.as_millis() / 2 + 10));
}

#[test]
fn override_is_completed_and_validated() {
    let millis = |election, heartbeat| {
        let timeouts = TimeoutOverride::from_millis(election, heartbeat).ok()?;
        Some(timeouts.map(|timeouts| (timeouts.election.as_millis(), timeouts.heartbeat.as_millis())))
    };
    assert_eq!(millis(None, None), Some(None));
    assert_eq!(millis(Some(1500), None), Some(Some((1500, 150))));
    assert_eq!(millis(None, Some(100)), Some(Some((1000, 100))));
    assert_eq!(millis(Some(500), Some(100)), Some(Some((500, 100))));
    for (election, heartbeat) in [(499, 100), (1000, 0), (50_001, 100), (0, 0)] {
        assert_eq!(millis(Some(election), Some(heartbeat)), None, "{election} and {heartbeat}");
    }
}
