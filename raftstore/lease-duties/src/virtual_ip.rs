//! When a master takes, renews and releases the virtual IP.

use std::time::Duration;

use cluster_probes::Mutant;
use store_api::{LeaderLease, Term};

/// The interval at which the holder renews and announces the address.
const RENEW_INTERVAL: Duration = Duration::from_millis(400);
/// The interval at which the lease is checked, because its renewal after a brief lapse is not signaled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which the lease is checked while another master holds it. The end of that lease is signaled.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);

/// What a master must do with the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Take or renew it as the holder of this term, and announce it.
    Hold(Term),
    /// Give it up.
    Release,
}

/// One master's claim to the virtual IP.
#[derive(Debug, Default)]
pub struct Claim {
    /// When the address was last renewed, unless it has been released since.
    renewed: Option<Duration>,
}

impl Claim {
    /// Takes in the current lease, and returns what is due.
    pub fn observe(&mut self, lease: Option<&LeaderLease>, now: Duration) -> Option<Action> {
        match lease {
            Some(lease) if lease.is_self && !lease.remaining.is_zero() => {
                if self.renewed.is_some_and(|renewed| now < renewed + RENEW_INTERVAL) {
                    return None;
                }
                self.renewed = Some(now);
                Some(Action::Hold(lease.term))
            }
            None if Mutant::VirtualIpOutlivesLease.is_active() && self.is_held() => {
                self.renewed = Some(now);
                Some(Action::Hold(Term(0)))
            }
            _ if self.is_held() => {
                self.renewed = None;
                Some(Action::Release)
            }
            _ => None,
        }
    }

    /// Returns the time until the next observation, unless a change of `lease` is signaled sooner.
    pub fn pause(&self, lease: Option<&LeaderLease>, now: Duration) -> Duration {
        match self.renewed {
            Some(renewed) => (renewed + RENEW_INTERVAL).saturating_sub(now),
            None if lease.is_some_and(|lease| !lease.is_self) => STANDBY_INTERVAL,
            None => POLL_INTERVAL,
        }
    }

    /// Returns whether the master may have the address, and so must release it before it stops.
    pub fn is_held(&self) -> bool {
        self.renewed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use store_api::{Member, MemberId, Revision};

    use super::*;

    fn lease(is_self: bool, remaining_ms: u64) -> Option<LeaderLease> {
        let (name, peer_address, client_url) = Default::default();
        Some(LeaderLease {
            holder: Member { id: MemberId(1), name, peer_address, client_url },
            term: Term(3),
            since_revision: Revision(1),
            is_self,
            remaining: Duration::from_millis(remaining_ms),
            expires_at: SystemTime::UNIX_EPOCH,
        })
    }

    #[test]
    fn address_is_held_only_under_a_valid_lease() {
        let (hold, release) = (Some(Action::Hold(Term(3))), Some(Action::Release));
        let mut claim = Claim::default();
        for (event, now_ms, lease, action, pause_ms) in [
            ("no leader", 0, None, None, 100),
            ("elected", 100, lease(true, 500), hold, 400),
            ("woken early", 200, lease(true, 500), None, 300),
            ("renewal is due", 500, lease(true, 500), hold, 400),
            ("lease lapses", 600, lease(true, 0), release, 100),
            ("lease returns", 700, lease(true, 500), hold, 400),
            ("deposed while paused", 60_000, lease(false, 0), release, 5000),
            ("follower", 65_000, lease(false, 0), None, 5000),
        ] {
            let now = Duration::from_millis(now_ms);
            assert_eq!(claim.observe(lease.as_ref(), now), action, "{event}");
            assert_eq!(claim.pause(lease.as_ref(), now).as_millis(), pause_ms, "{event}");
        }
    }
}
