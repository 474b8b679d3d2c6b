//! When a leader gives up its lease, and to whom (ADR 18).
//!
//! Controllers act only on the lease holder, so an object that crashes them makes every other master look healthier.
//! Two rules keep such an object from rotating leadership. A master that has handed over is not chosen while it holds
//! off. And a leader that has failed ever since it took over stays if the previous one has recovered, because then
//! the cause follows the lease.

use std::fmt;
use std::time::Duration;

use store::Member;
use tokio::time::Instant;

/// The time without a response after which leadership is transferred, and between two attempts.
pub(super) const UNRESPONSIVE_TIME: Duration = Duration::from_secs(10);
/// The same for a failing job. It exceeds the time that one restart of the controller process takes, and the time
/// that a previous leader takes to look healthy again.
const JOB_FAILURE_TIME: Duration = Duration::from_secs(20);
/// The time that a leader must work without a break to show that it inherited no problem.
const PROBATION: Duration = Duration::from_secs(60);

/// The result of one check of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Working,
    Unresponsive,
    JobFailing,
}

/// Why a leader should give up its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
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
pub(super) struct Peer {
    pub(super) member: Member,
    pub(super) controllers_run: bool,
    /// Whether it recently gave up the lease over a failing job.
    pub(super) has_handed_over: bool,
}

/// What is known of one uninterrupted period of leadership.
#[derive(Debug, Default)]
pub(super) struct Tenure {
    /// The latest condition, and since when it has held.
    current: Option<(Condition, Instant)>,
    has_worked: bool,
}

impl Tenure {
    /// Records a check that ran from `started` to `now`. Returns a cause each time that a failure has lasted for
    /// its limit.
    pub(super) fn observe(&mut self, condition: Condition, started: Instant, now: Instant) -> Option<Cause> {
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
            Condition::JobFailing if self.has_worked => (JOB_FAILURE_TIME, Cause::JobBroke),
            Condition::JobFailing => (JOB_FAILURE_TIME, Cause::JobNeverWorked),
        };
        if now - since < limit {
            return None;
        }
        self.current = None;
        Some(cause)
    }

    /// Returns whether the leader has passed its probation.
    pub(super) fn has_worked(&self) -> bool {
        self.has_worked
    }
}

/// Chooses the next leader among `peers`, or returns `None` if leadership should stay.
pub(super) fn successor(cause: Cause, peers: &[Peer]) -> Option<&Member> {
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
