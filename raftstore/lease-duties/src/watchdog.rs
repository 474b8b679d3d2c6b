//! When a leader gives up its lease, and to whom (ADR 18).
//!
//! Controllers act only on the lease holder, so an object that crashes them makes every other master look healthier.
//! Two rules keep such an object from rotating leadership. A master that has handed over is not chosen while it holds
//! off. And a leader that has failed ever since it took over stays if the previous one has recovered, because then
//! the cause follows the lease.

use std::fmt;
use std::time::Duration;

use cluster_probes::Mutant;
use component_base::Backoff;
use store_api::Member;

/// The pause between two checks.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a response after which leadership is transferred, and between two attempts.
pub const UNRESPONSIVE_TIME: Duration = Duration::from_secs(10);
/// The same for a failing job. It exceeds the time that one restart of the controller process takes, and the time
/// that a previous leader takes to look healthy again.
const JOB_FAILURE_TIME: Duration = Duration::from_secs(20);
/// The time that a leader must work without a break to show that it inherited no problem.
const PROBATION: Duration = Duration::from_secs(60);
/// The time for which a master that gave up the lease over a failing job refuses to be handed it for that reason.
const HOLD_OFF: Backoff = Backoff::new(Duration::from_secs(600), Duration::from_secs(2 * 3600));

/// Starvation makes a silent controller process count as hung at most this many times later.
const STARVATION_FACTOR_MAX: u32 = 20;

/// Returns the part of the controller process's `silence` that suggests a hang, if it was `starved` of CPU time for some
/// of it. Starvation does not count, because the load that causes it would follow the lease.
pub fn unexplained_silence(silence: Duration, starved: Duration) -> Duration {
    silence.saturating_sub(starved).max(silence / STARVATION_FACTOR_MAX)
}

/// The result of one check of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Its API server responds and its jobs run.
    Working,
    /// Its API server does not respond.
    Unresponsive,
    /// Its controllers, or a job that readiness requires, do not run.
    JobFailing,
}

/// Why a leader should give up its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Its API server does not respond.
    Unresponsive,
    /// A job fails that had worked under this leader.
    JobBroke,
    /// A job fails, and the cause may have come with the lease.
    JobNeverWorked,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cause::Unresponsive => "API server is not responding",
            Cause::JobBroke | Cause::JobNeverWorked => "the controllers or a required task do not run",
        })
    }
}

/// Another voter that is ready.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its store member.
    pub member: Member,
    /// Whether its controller process is healthy.
    pub controllers_run: bool,
    /// Whether it recently gave up the lease over a failing job.
    pub has_handed_over: bool,
}

/// What is known of one uninterrupted period of leadership.
#[derive(Debug, Default)]
struct Tenure {
    /// The latest condition, and since when it has held.
    current: Option<(Condition, Duration)>,
    has_worked: bool,
}

impl Tenure {
    /// Records a check that ran from `started` to `now`. Returns a cause each time that a failure has lasted for
    /// its limit.
    fn observe(&mut self, condition: Condition, started: Duration, now: Duration) -> Option<Cause> {
        let since = match self.current {
            Some((previous, since)) if previous == condition => since,
            _ => started,
        };
        self.current = Some((condition, since));
        let (limit, cause) = match condition {
            Condition::Working => {
                self.has_worked |= now - since >= PROBATION;
                return None;
            }
            Condition::Unresponsive => (UNRESPONSIVE_TIME, Cause::Unresponsive),
            Condition::JobFailing if Mutant::HolderWithoutControllers.is_active() => return None,
            Condition::JobFailing if self.has_worked => (JOB_FAILURE_TIME, Cause::JobBroke),
            Condition::JobFailing => (JOB_FAILURE_TIME, Cause::JobNeverWorked),
        };
        if now - since < limit {
            return None;
        }
        self.current = None;
        Some(cause)
    }
}

/// One master's view of its own fitness to lead.
#[derive(Debug)]
pub struct Watchdog {
    tenure: Tenure,
    hold_off: Backoff,
    held_off_until: Option<Duration>,
}

impl Default for Watchdog {
    fn default() -> Watchdog {
        Watchdog { tenure: Tenure::default(), hold_off: HOLD_OFF, held_off_until: None }
    }
}

impl Watchdog {
    /// Records that this master is not the leader.
    pub fn observe_follower(&mut self) {
        self.tenure = Tenure::default();
    }

    /// Records a check of this master as the leader, which ran from `started` to `now`. Returns a cause if it should look
    /// for a [`successor`].
    pub fn observe_leader(
        &mut self,
        condition: Condition,
        started: Duration,
        now: Duration,
    ) -> Option<Cause> {
        let cause = self.tenure.observe(condition, started, now);
        if self.tenure.has_worked && !self.holds_off(started) {
            self.hold_off.reset();
        }
        cause
    }

    /// Records that leadership was transferred, and returns whether that starts a hold-off. `seed` determines its jitter.
    pub fn record_transfer(&mut self, cause: Cause, now: Duration, seed: u64) -> bool {
        if cause == Cause::Unresponsive {
            return false;
        }
        self.held_off_until = Some(now + self.hold_off.next_delay_from(seed));
        true
    }

    /// Returns what the other masters must see as [`Peer::has_handed_over`].
    pub fn holds_off(&self, now: Duration) -> bool {
        self.held_off_until.is_some_and(|until| now < until)
    }
}

/// Chooses the next leader among `peers`, or returns `None` if leadership should stay.
pub fn successor(cause: Cause, peers: &[Peer]) -> Option<&Member> {
    let healthy = peers.iter().find(|peer| peer.controllers_run && !peer.has_handed_over);
    let predecessor_recovered = peers.iter().any(|peer| peer.controllers_run && peer.has_handed_over);
    let chosen = match cause {
        // Any API server that responds is better.
        Cause::Unresponsive => healthy.or(peers.first()),
        Cause::JobNeverWorked if predecessor_recovered => None,
        Cause::JobNeverWorked | Cause::JobBroke => healthy,
    };
    chosen.map(|peer| &peer.member)
}

#[cfg(test)]
mod tests {
    use store_api::MemberId;

    use super::*;

    const HOUR: u64 = 3600;

    /// What goes wrong in a cluster of three masters, of which the first leads at the start.
    #[derive(Clone, Copy, Debug, Default)]
    struct Faults {
        /// The time that each master's API server takes to respond, in seconds.
        latency: [u64; 3],
        refuses_connections: [bool; 3],
        /// The masters whose controllers never run.
        broken: [bool; 3],
        /// Whether an object crashes the controllers of whichever master leads.
        bad_object: bool,
    }

    impl Faults {
        /// Returns the result of a check of `leader`, and the time that it takes.
        fn check(&self, leader: usize) -> (Condition, Duration) {
            let latency = Duration::from_secs(self.latency[leader]);
            let condition = if latency > UNRESPONSIVE_TIME || self.refuses_connections[leader] {
                Condition::Unresponsive
            } else if self.broken[leader] || self.bad_object {
                Condition::JobFailing
            } else {
                Condition::Working
            };
            (condition, latency.min(UNRESPONSIVE_TIME))
        }
    }

    /// Runs three watchdogs, and returns the second and the target of each transfer.
    fn transfers(faults: Faults, seconds: u64) -> Vec<(u64, usize)> {
        let mut watchdogs: [Watchdog; 3] = Default::default();
        let (mut leader, mut now, mut transfers) = (0, Duration::ZERO, Vec::new());
        while now.as_secs() < seconds {
            let started = now + PROBE_INTERVAL;
            let (condition, latency) = faults.check(leader);
            now = started + latency;
            let Some(cause) = watchdogs[leader].observe_leader(condition, started, now) else { continue };
            let mut peers = Vec::new();
            for index in (0..3).filter(|index| *index != leader && faults.latency[*index] == 0) {
                let (name, peer_address, client_url) = Default::default();
                peers.push(Peer {
                    member: Member { id: MemberId(index as u64), name, peer_address, client_url },
                    controllers_run: !faults.broken[index],
                    has_handed_over: watchdogs[index].holds_off(now),
                });
            }
            let Some(to) = successor(cause, &peers) else { continue };
            watchdogs[leader].record_transfer(cause, now, now.as_secs());
            watchdogs[leader].observe_follower();
            leader = to.id.0 as usize;
            transfers.push((now.as_secs(), leader));
        }
        transfers
    }

    #[test]
    fn only_a_failing_leader_transfers_and_only_to_a_healthier_master() {
        let none = Faults::default();
        for (case, faults, expected) in [
            ("frozen", Faults { latency: [HOUR, 0, 0], ..none }, &[(11, 1)][..]),
            ("refuses connections", Faults { refuses_connections: [true, false, false], ..none }, &[(11, 1)]),
            ("overloaded", Faults { latency: [9, 0, 0], ..none }, &[]),
            ("all are frozen", Faults { latency: [HOUR; 3], ..none }, &[]),
            ("frozen follower", Faults { latency: [0, HOUR, 0], ..none }, &[]),
            (
                "frozen, one good peer",
                Faults { latency: [HOUR, 0, 0], broken: [false, true, false], ..none },
                &[(11, 2)],
            ),
            ("frozen, no good peer", Faults { latency: [HOUR, 0, 0], broken: [true; 3], ..none }, &[(11, 1)]),
            ("no controllers", Faults { broken: [true, false, false], ..none }, &[(21, 1)]),
            ("controllers on one master", Faults { broken: [true, true, false], ..none }, &[(21, 2)]),
            ("controllers on none", Faults { broken: [true; 3], ..none }, &[]),
        ] {
            assert_eq!(transfers(faults, HOUR / 2), expected, "{case}");
        }
    }

    #[test]
    fn starvation_excuses_silence_but_not_forever() {
        let seconds = Duration::from_secs;
        let counted = [0, 90, 200].map(|starved| unexplained_silence(seconds(100), seconds(starved)));
        assert_eq!(counted, [100, 10, 5].map(seconds));
    }

    #[test]
    fn object_that_crashes_every_leader_moves_the_lease_ever_more_rarely() {
        let transfers = transfers(Faults { bad_object: true, ..Faults::default() }, 8 * HOUR);
        let gaps: Vec<u64> = transfers.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        assert!(gaps.iter().all(|gap| *gap >= 450), "{gaps:?}");
        assert!(gaps.last().is_some_and(|gap| *gap > HOUR), "{gaps:?}");
    }
}
