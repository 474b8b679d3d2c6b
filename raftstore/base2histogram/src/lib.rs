//! A minimal replacement for the `base2histogram` crate, which openraft uses for its batch size statistics.
//!
//! On first use, the original precomputes lookup tables for all sixteen of its precisions, which cost 27 MB
//! in every master although openraft uses only one. This version computes the bucket for each value, and
//! implements only the API that openraft calls.
//!
//! # Buckets
//! Each value below 4 has its own bucket. Above that, each power of two is split into four buckets, so the
//! relative error is below 25%.
//!
//! Example: 11 is `0b1011`. The highest bit selects the range 8 to 15, and the next two bits (`01`) select
//! its second quarter, 10 to 11.

use std::fmt::{self, Display, Formatter};
use std::marker::PhantomData;

/// Number of buckets per power of two.
const GROUP: usize = 4;
/// Number of bits that select a bucket within a group.
const GROUP_BITS: u32 = GROUP.trailing_zeros();
/// Total number of buckets for `u64`: one per value below [`GROUP`], and one group per higher bit.
const BUCKETS: usize = GROUP * (u64::BITS - GROUP_BITS + 1) as usize;

/// A log-linear histogram. The type parameter exists only for compatibility with the original API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    marker: PhantomData<T>,
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Histogram<T> {
        Histogram { counts: Vec::new(), marker: PhantomData }
    }

    /// Records a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `times` times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        // Allocate lazily, since most of a Raft node's histograms never record a value.
        self.counts.resize(BUCKETS, 0);
        if let Some(count) = self.counts.get_mut(bucket_of(value)) {
            *count = count.saturating_add(times);
        }
    }

    /// Returns the number of recorded values.
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the lower bound of the bucket that contains the quantile `quantile`, or 0 if the histogram is
    /// empty.
    pub fn percentile(&self, quantile: f64) -> u64 {
        let rank = (quantile * self.total() as f64).ceil().max(1.0) as u64;
        let mut below = 0;
        let found = self.counts.iter().position(|count| {
            below += count;
            below >= rank
        });
        found.map_or(0, lower_bound)
    }

    /// Returns a summary of common percentiles.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total(),
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.10),
            p50: self.percentile(0.50),
            p90: self.percentile(0.90),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Histogram<T> {
        Histogram::new()
    }
}

fn bucket_of(value: u64) -> usize {
    if value < GROUP as u64 {
        return value as usize;
    }
    let group = value.ilog2() - GROUP_BITS;
    let quarter = (value >> group) as usize % GROUP;
    GROUP * (group as usize + 1) + quarter
}

fn lower_bound(bucket: usize) -> u64 {
    match (bucket / GROUP).checked_sub(1) {
        None => bucket as u64,
        Some(group) => ((GROUP + bucket % GROUP) as u64) << group,
    }
}

/// A percentile summary of a histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// The number of recorded values.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    /// The 1st percentile.
    pub p1: u64,
    /// The 5th percentile.
    pub p5: u64,
    /// The 10th percentile.
    pub p10: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl Display for PercentileStats {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let PercentileStats { samples, p50, p90, p99, p99_9, .. } = self;
        write!(f, "{samples} samples, p50 {p50}, p90 {p90}, p99 {p99}, p99.9 {p99_9}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_lower_bound_is_within_a_quarter_of_the_value() {
        let mut values: Vec<u64> = (0..5000).collect();
        values.extend((0..64).flat_map(|bit| [(1_u64 << bit) - 1, 1 << bit, (1 << bit) + 1]));
        values.push(u64::MAX);
        for value in values {
            let lower = lower_bound(bucket_of(value));
            assert!(
                lower <= value && value - lower <= value / 5,
                "{value} is in the bucket that starts at {lower}"
            );
            assert_eq!(bucket_of(lower), bucket_of(value), "{value}");
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram: Histogram = Histogram::new();
        assert_eq!(histogram.percentile_stats().p99, 0);
        (1..=99).for_each(|value| histogram.record(value));
        histogram.record_n(100, 1);
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p1, stats.p50, stats.p99), (100, 1, 48, 96));
        assert_eq!(stats.to_string(), "100 samples, p50 48, p90 80, p99 96, p99.9 96");
    }
}
