//! How long a worker may run a fenced pod.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The two durations of the protocol. Their difference is the margin.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// How long a pod may run after its worker has sent a renewal that is then acknowledged.
    pub permit: Duration,
    /// How long a master waits after it has seen that renewal committed.
    pub wait: Duration,
}

impl Timing {
    /// The permit covers an election or a worker's restart, and the wait leaves 9 of 30 seconds to the replacement.
    /// The margin is 4 seconds for killing, or for a watchdog, and one for clock rates.
    ///
    /// Releases run side by side, so a later one must neither lengthen the permit nor shorten the wait.
    pub const STANDARD: Timing = Timing { permit: Duration::from_secs(16), wait: Duration::from_secs(21) };

    /// Returns whether a renewal that a master first saw committed at `seen` is old enough to be fenced.
    pub fn is_overdue(self, seen: Duration, now: Duration) -> bool {
        now >= seen + self.wait
    }
}

/// A worker's knowledge that one pod will not be replaced before a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Permit {
    deadline: Duration,
    is_confirmed: bool,
}

impl Permit {
    /// The permit of a pod that was armed before the host booted.
    pub const EXPIRED: Permit = Permit { deadline: Duration::ZERO, is_confirmed: false };

    /// Creates the permit of a pod that no renewal has listed yet. It must be enforced before one does, because that
    /// renewal may commit without being acknowledged.
    pub fn provisional(timing: Timing, now: Duration) -> Permit {
        Permit { deadline: now + timing.permit, is_confirmed: false }
    }

    /// Creates the permit of a pod that a linearizable read has found undeleted, after the acknowledgment of a
    /// renewal that was `sent` at this time.
    pub fn confirmed(timing: Timing, sent: Duration) -> Permit {
        Permit { deadline: sent + timing.permit, is_confirmed: true }
    }

    /// Applies a renewal, or a round of promises, that was `sent` at this time and has succeeded by `now`. An expired
    /// permit stays so, because the pod may have been replaced meanwhile.
    pub fn extend(&mut self, timing: Timing, sent: Duration, now: Duration) {
        if !self.has_expired(now) {
            self.deadline = self.deadline.max(sent + timing.permit);
        }
    }

    /// Returns the time until the deadline.
    pub fn remaining(self, now: Duration) -> Duration {
        self.deadline.saturating_sub(now)
    }

    /// Returns whether the pod must be killed.
    pub fn has_expired(self, now: Duration) -> bool {
        now >= self.deadline
    }

    /// Returns whether a sandbox or a container of the pod may be started.
    pub fn allows_start(self, now: Duration) -> bool {
        self.is_confirmed && !self.has_expired(now)
    }
}
