//! The cluster-wide Raft election timeout, from which all other Raft timing is derived.
//!
//! etcd configures it per member with `--election-timeout`. Here it is a pair of replicated settings, current
//! and desired, plus a recommendation based on measured latency.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use crate::counters::{HistogramSnapshot, StoreCounters};
use crate::txn::Setting;

/// Name of the setting that holds the election timeout that members are using or switching to.
pub const CURRENT_SETTING: &str = "raft/election";
/// Name of the setting that holds the election timeout requested by the operator.
pub const DESIRED_SETTING: &str = "raft/election-wanted";
/// Default election timeout, in milliseconds.
pub const DEFAULT_MILLIS: u32 = 330;
/// Valid election timeouts, in milliseconds.
pub const MILLIS_RANGE: RangeInclusive<u32> = 100..=10_000;
/// Number of round trips that should fit in an election timeout, following etcd's tuning guide.
const ROUND_TRIPS: u32 = 10;

/// Encodes an election timeout as a setting value.
pub fn encode(millis: u32) -> Bytes {
    Bytes::copy_from_slice(&millis.to_le_bytes())
}

/// Decodes an election timeout. Returns `None` if the setting is unset or invalid.
pub fn decode(setting: &Setting) -> Option<u32> {
    let bytes = <[u8; 4]>::try_from(&setting.value[..]).ok()?;
    Some(u32::from_le_bytes(bytes)).filter(|millis| MILLIS_RANGE.contains(millis))
}

/// Returns the recommended election timeout in milliseconds: ten times the sum of the slowest peer's p99
/// round-trip time and the p99 WAL fsync latency, but at least the default.
pub fn recommended(counters: &StoreCounters) -> u32 {
    let round_trip = counters.peers.iter().map(|peer| p99(&peer.round_trips)).max().unwrap_or_default();
    let needed = (round_trip + p99(&counters.log_syncs)) * ROUND_TRIPS;
    let millis = u32::try_from(needed.as_millis()).unwrap_or(u32::MAX);
    millis.clamp(DEFAULT_MILLIS, *MILLIS_RANGE.end())
}

/// Returns whether a timeout of `running` milliseconds is too short, given the [`recommended`] one. That is
/// the case once a round trip and an fsync take a fifth of it, because heartbeats then begin to time out.
pub fn is_too_short(running: u32, recommended: u32) -> bool {
    recommended > DEFAULT_MILLIS && recommended / 2 > running
}

/// Returns the upper bound of the bucket that contains the 99th percentile.
fn p99(histogram: &HistogramSnapshot) -> Duration {
    let rank = (histogram.count * 99).div_ceil(100);
    let bucket = histogram.buckets.iter().find(|(_, count)| *count >= rank);
    bucket.or(histogram.buckets.last()).map_or(Duration::ZERO, |(bound, _)| *bound)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counters::{DurationHistogram, PeerTraffic};

    /// Builds a histogram with `count` observations of `millis` and one of `outlier`.
    fn latencies(count: u32, millis: u64, outlier: u64) -> HistogramSnapshot {
        let histogram = DurationHistogram::new(Duration::from_millis(1));
        (0..count).for_each(|_| histogram.observe(Duration::from_millis(millis)));
        histogram.observe(Duration::from_millis(outlier));
        histogram.snapshot()
    }

    #[track_caller]
    fn check(log_syncs: HistogramSnapshot, round_trips: Vec<HistogramSnapshot>, expected: u32) {
        let peer = |round_trips| PeerTraffic { round_trips, ..PeerTraffic::default() };
        let peers = round_trips.into_iter().map(peer).collect();
        assert_eq!(recommended(&StoreCounters { log_syncs, peers, ..StoreCounters::default() }), expected);
    }

    #[test]
    fn recommendation_tracks_slowest_peer_and_disk_but_ignores_outliers() {
        check(HistogramSnapshot::default(), vec![], DEFAULT_MILLIS);
        check(latencies(200, 2, 5000), vec![latencies(200, 1, 5000)], DEFAULT_MILLIS);
        check(latencies(200, 30, 5000), vec![latencies(200, 60, 1), latencies(200, 3, 1)], 960);
        check(latencies(10, 5000, 5000), vec![], *MILLIS_RANGE.end());
    }

    #[test]
    fn setting_round_trips_and_invalid_values_are_rejected() {
        let setting = |value| Setting { version: 1, value };
        assert_eq!(decode(&setting(encode(500))), Some(500));
        assert_eq!(decode(&Setting::default()), None);
        assert_eq!(decode(&setting(encode(99))), None);
    }
}
