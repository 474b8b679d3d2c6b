//! Exponential backoff. The upstream counterpart is `Backoff` in `k8s.io/apimachinery/pkg/util/wait`.

use std::time::Duration;

use fastrand::Rng;

/// The largest part of a delay that jitter removes. Jitter only shortens, so that the maximum remains a bound.
const JITTER: f64 = 0.25;

/// Delays that double from a first one up to a maximum, and the number of consecutive failures so far.
///
/// ```
/// use std::time::Duration;
///
/// use component_base::Backoff;
///
/// const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// let mut backoff = RETRY;
/// assert!(backoff.next_delay() <= Duration::from_secs(1));
/// assert_eq!(RETRY.exact_delay(3), Duration::from_secs(4));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that has counted no failure.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, failures: 0 }
    }

    /// Returns the longest delay.
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Returns the delay after `failures` consecutive failures, without jitter; zero if there were none. This is
    /// for pure code, and for schedules that Kubernetes specifies, such as CrashLoopBackOff.
    pub fn exact_delay(&self, failures: u32) -> Duration {
        let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// Counts a failure and returns the delay before the next attempt, shortened at random by up to a quarter so
    /// that clients that failed together do not retry together.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_from(crate::env::random())
    }

    /// Like [`Backoff::next_delay`], for deterministic code: the jitter is a function of `seed` and of the number
    /// of failures.
    pub fn next_delay_from(&mut self, seed: u64) -> Duration {
        self.failures = self.failures.saturating_add(1);
        shorten(self.exact_delay(self.failures), seed.wrapping_add(self.failures.into()))
    }

    /// Counts a failure and sleeps for [`Backoff::next_delay`].
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Returns the number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a success, after which the delays start over.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns `delay` shortened at random by up to a quarter, so that clients that start together do not act together.
pub fn with_jitter(delay: Duration) -> Duration {
    shorten(delay, crate::env::random())
}

fn shorten(delay: Duration, seed: u64) -> Duration {
    delay - delay.mul_f64(JITTER * Rng::with_seed(seed).f64())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

    #[test]
    fn exact_delays_double_up_to_the_maximum() {
        let seconds =
            [0, 1, 2, 3, 5, 6, 40, u32::MAX].map(|failures| BACKOFF.exact_delay(failures).as_secs());
        assert_eq!(seconds, [0, 10, 20, 40, 160, 300, 300, 300]);
    }

    #[test]
    fn jitter_is_bounded_and_depends_only_on_the_seed() {
        let delays = |seed| {
            let mut backoff = BACKOFF;
            [(); 8].map(|()| backoff.next_delay_from(seed))
        };
        assert_eq!(delays(7), delays(7));
        let all: BTreeSet<_> = (0..100).map(delays).collect();
        assert_eq!(all.len(), 100);
        for (failures, delay) in all.iter().flat_map(|delays| (1..).zip(delays)) {
            let exact = BACKOFF.exact_delay(failures);
            assert!((exact * 3 / 4..=exact).contains(delay), "{delay:?} after {failures} failures");
        }
    }
}
