//! When a master considers a node silent, and sets out to fence it.
//!
//! Every master times the renewals as its own replica applies them, so a new leader neither shortens the wait nor
//! starts it again.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_probes::Mutant;

use crate::permit::Timing;
use crate::promises::Poll;
use crate::record::Record;

/// After this long without a leader, workers get as long to renew, so that healthy ones keep their pods. It exceeds an
/// election, and a worker's timeout and backoff.
const RECONNECT_GRACE: Duration = Duration::from_secs(8);

/// The last renewal of a node with armed pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The node's name.
    pub node: String,
    /// The record that the renewal wrote.
    pub record: Record,
    /// The revision of the Lease, on which the write that fences it is conditional.
    pub revision: u64,
    /// When this master saw it committed.
    pub seen: Duration,
}

impl Renewal {
    /// Returns whether the masters' answers so far allow this renewal to be marked as fenced.
    pub fn may_be_fenced(&self, timing: Timing, poll: &Poll) -> bool {
        poll.allows_fencing(timing, self.seen, &self.record.witnesses)
    }
}

/// Who leads the cluster, as far as a master knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// No worker can renew, because there is no leader or no disk space.
    Vacant,
    /// There is a leader, but this master does not hold the leader lease.
    Elsewhere,
    /// This master holds the leader lease.
    Here,
}

/// What a master does after a check.
#[derive(Debug, PartialEq, Eq)]
pub enum Check<'a> {
    /// Nothing can be decided. Check again after this time.
    Postpone(Duration),
    /// Poll the masters about these renewals, if there are any, and fence those that the poll allows.
    Fence(Vec<&'a Renewal>),
}

/// What one master knows of the nodes with armed pods.
#[derive(Debug)]
pub struct Monitor {
    /// The renewals by the storage key of their Lease.
    armed: BTreeMap<Vec<u8>, Renewal>,
    /// The renewals that [`Monitor::forget`] has set aside, until a new list of the Leases is complete.
    forgotten: BTreeMap<Vec<u8>, Renewal>,
    /// The last check that found a leader, or the end of a running grace period.
    had_leader_at: Duration,
}

impl Monitor {
    /// The usual pause between checks, which adds to the time of a failover.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Creates a monitor that has seen no Lease.
    pub fn new(now: Duration) -> Monitor {
        Monitor { armed: BTreeMap::new(), forgotten: BTreeMap::new(), had_leader_at: now }
    }

    /// Records a renewal with armed pods of the Lease at `key`.
    pub fn arm(&mut self, key: &[u8], mut renewal: Renewal) {
        if Mutant::FenceMonitorDoesNotWait.is_active() {
            renewal.seen = renewal.seen.saturating_sub(Timing::STANDARD.permit);
        }
        self.armed.insert(key.to_vec(), renewal);
    }

    /// Records that the Lease at `key` is gone or has no armed pods. Returns its last armed renewal.
    pub fn disarm(&mut self, key: &[u8]) -> Option<Renewal> {
        self.armed.remove(key)
    }

    /// Forgets all renewals, because the master may have missed later ones.
    pub fn forget(&mut self) {
        self.forgotten.append(&mut self.armed);
    }

    /// Records that all Leases have been listed. Returns the last renewals of those that were deleted or disarmed while
    /// the master was missing changes.
    pub fn finish_list(&mut self) -> Vec<Renewal> {
        self.forgotten.retain(|key, _| !self.armed.contains_key(key));
        std::mem::take(&mut self.forgotten).into_values().collect()
    }

    /// Returns whether no node has armed pods, so that no checks are needed.
    pub fn is_idle(&self) -> bool {
        self.armed.is_empty()
    }

    /// Decides which nodes this master should try to fence.
    pub fn check(&mut self, timing: Timing, leadership: Leadership, now: Duration) -> Check<'_> {
        if leadership == Leadership::Vacant {
            return Check::Postpone(Monitor::INTERVAL);
        }
        if now > self.had_leader_at + RECONNECT_GRACE {
            self.had_leader_at = now + RECONNECT_GRACE;
            return Check::Postpone(RECONNECT_GRACE);
        }
        self.had_leader_at = now;
        if leadership == Leadership::Elsewhere {
            return Check::Fence(Vec::new());
        }
        Check::Fence(self.armed.values().filter(|renewal| timing.is_overdue(renewal.seen, now)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::Leadership::{Elsewhere, Here, Vacant};
    use super::*;
    use crate::record::Phase;

    fn renewal(node: &str, seen: Duration) -> Renewal {
        let record = Record { phase: Phase::Armed, pods: [].into(), witnesses: [].into(), renewal: 0 };
        Renewal { node: node.to_owned(), record, revision: seen.as_secs(), seen }
    }

    /// Returns the second of the first minute at which a node that renews at the seconds `renewals` is found overdue.
    /// `changes` has the seconds at which the leadership changes.
    fn overdue_at(renewals: &[u64], changes: &[(u64, Leadership)]) -> Option<u64> {
        let mut monitor = Monitor::new(Duration::ZERO);
        let mut check_at = Duration::ZERO;
        for second in 0..60 {
            let now = Duration::from_secs(second);
            if renewals.contains(&second) {
                monitor.arm(b"a", renewal("a", now));
            }
            if now < check_at {
                continue;
            }
            let (_, leadership) = changes.iter().rfind(|(since, _)| *since <= second).expect("a first entry");
            match monitor.check(Timing::STANDARD, *leadership, now) {
                Check::Postpone(pause) => check_at = now + pause,
                Check::Fence(overdue) if overdue.is_empty() => {}
                Check::Fence(_) => return Some(second),
            }
        }
        None
    }

    #[test]
    fn only_the_holder_fences_and_counts_from_the_last_renewal() {
        assert_eq!(overdue_at(&[0, 10], &[(0, Here)]), Some(31));
        assert_eq!(overdue_at(&[0, 10], &[(0, Elsewhere)]), None);
    }

    #[test]
    fn election_neither_shortens_nor_restarts_the_wait() {
        assert_eq!(overdue_at(&[0], &[(0, Elsewhere), (15, Vacant), (17, Here)]), Some(21));
    }

    #[test]
    fn list_after_an_interruption_reveals_the_leases_that_are_no_longer_armed() {
        let mut monitor = Monitor::new(Duration::ZERO);
        let [kept, gone, brief] = ["kept", "gone", "brief"].map(|node| renewal(node, Duration::ZERO));
        monitor.arm(b"kept", kept.clone());
        monitor.arm(b"gone", gone.clone());
        monitor.forget();
        assert!(monitor.is_idle());
        // The first list is interrupted too.
        monitor.arm(b"brief", brief.clone());
        monitor.forget();
        monitor.arm(b"kept", kept);
        assert_eq!(monitor.finish_list(), [brief, gone]);
        assert_eq!(monitor.finish_list(), []);
        assert!(!monitor.is_idle());
    }

    #[test]
    fn workers_get_time_to_renew_after_an_outage() {
        let outage = [(0, Here), (5, Vacant), (40, Here)];
        assert_eq!(overdue_at(&[0], &outage), Some(48));
        assert_eq!(overdue_at(&[0, 47], &outage), None);
    }
}
