//! Clock drift: each member's monotonic clocks run at a rate of their own.

use super::random::SimRng;
use super::tag::Tag;

const MILLION: u64 = 1_000_000;

/// The nanoseconds that a clock counts in a virtual millisecond.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockRate(u64);

impl ClockRate {
    /// Returns the rate of the clocks of `tag`: exact, or off by `drift_ppm` in either direction.
    pub(crate) fn draw(seed: u64, tag: Tag, drift_ppm: u64) -> ClockRate {
        if drift_ppm == 0 || tag == Tag::OUTSIDE || tag == Tag::NETWORK {
            return ClockRate(MILLION);
        }
        ClockRate(MILLION - drift_ppm + drift_ppm * SimRng::new(seed, 0x6472_6966_7400 + tag.0).below(3))
    }

    /// Returns what the clock reads at virtual `time`.
    pub(crate) fn reading_at(self, time: u64) -> u64 {
        time / MILLION * self.0 + time % MILLION * self.0 / MILLION
    }

    /// Returns the first virtual time at which the clock reads at least `reading`.
    pub(crate) fn time_of(self, reading: u64) -> u64 {
        (reading / self.0)
            .saturating_mul(MILLION)
            .saturating_add((reading % self.0 * MILLION).div_ceil(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_fires_when_the_clock_first_reaches_its_deadline() {
        for rate in [900_001, MILLION, 1_100_000].map(ClockRate) {
            for reading in [1, 999_999, 1_000_001, 3_600_000_000_007] {
                let time = rate.time_of(reading);
                assert!(rate.reading_at(time) >= reading && rate.reading_at(time - 1) < reading);
            }
        }
    }
}
