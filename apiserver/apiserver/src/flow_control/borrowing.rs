//! Division of the server's seats among the priority levels, as in "Dispatching" of KEP-1040.

/// The bounds of a priority level and its recent demand, in seats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) is_exempt: bool,
    pub(super) nominal: u64,
    /// The nominal seats less those that may be lent.
    pub(super) lower: u64,
    /// The nominal seats plus those that may be borrowed.
    pub(super) upper: u64,
    /// The highest demand in the last period.
    pub(super) peak: u64,
    /// The demand, which follows increases at once and decreases slowly.
    pub(super) smoothed: f64,
}

impl Claim {
    /// Returns the seats that the level gets before any level borrows.
    fn floor(&self) -> u64 {
        self.lower.max(if self.is_exempt { self.peak } else { self.peak.min(self.nominal) })
    }

    /// Returns the limit at `progress`. From 0 to 1, levels take back the seats that they lent and need. Beyond
    /// that they borrow in proportion to their demand.
    fn limit(&self, progress: f64) -> f64 {
        let (lower, floor) = (self.lower as f64, self.floor() as f64);
        if self.is_exempt {
            floor
        } else if progress <= 1.0 {
            lower + (floor - lower) * progress
        } else {
            (floor.max(self.smoothed) * (progress - 1.0)).min(self.upper as f64).max(floor)
        }
    }
}

/// Returns the concurrency limit of each level.
pub(super) fn limits(seats: u64, claims: &[Claim]) -> Vec<u64> {
    // The sum of the limits grows with the progress, so bisection finds where it reaches `seats`.
    let (mut low, mut high) = (0.0, 1.0 + seats as f64);
    for _ in 0..40 {
        let middle = f64::midpoint(low, high);
        let total: f64 = claims.iter().map(|claim| claim.limit(middle)).sum();
        *(if total > seats as f64 { &mut high } else { &mut low }) = middle;
    }
    claims.iter().map(|claim| claim.limit(low).round() as u64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seats_are_lent_within_bounds_and_reclaimed() {
        let level = |upper, peak| Claim {
            is_exempt: false,
            nominal: 50,
            lower: 10,
            upper,
            peak,
            smoothed: peak as f64,
        };
        assert_eq!(limits(100, &[level(150, 0), level(150, 0)]), [50, 50]);
        assert_eq!(limits(100, &[level(150, 500), level(150, 0)]), [90, 10]);
        assert_eq!(limits(100, &[level(60, 500), level(150, 0)]), [60, 40]);
        assert_eq!(limits(100, &[level(150, 500), level(150, 50)]), [50, 50]);
        let exempt = Claim { is_exempt: true, nominal: 0, lower: 0, ..level(0, 40) };
        assert_eq!(limits(100, &[level(150, 500), level(150, 50), exempt]), [30, 30, 40]);
    }
}
