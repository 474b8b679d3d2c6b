//! The election time of a cluster, from which its members' other times follow: the one that they run, the one
//! that is wanted, and the one that fits what was measured.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use crate::metrics::{HistogramSnapshot, StoreCounters};
use crate::txn::Setting;

/// The setting that says which election time the members run, or are taking over.
pub const CURRENT_SETTING: &str = "raft/election";
/// The setting that says which one is wanted.
pub const DESIRED_SETTING: &str = "raft/election-wanted";
/// What members run that were never told another, in milliseconds.
pub const DEFAULT_MILLIS: u32 = 330;
/// What may be wanted, in milliseconds.
pub const MILLIS_RANGE: RangeInclusive<u32> = 100..=10_000;
/// So many round trips should fit into an election time: etcd's rule.
const ROUND_TRIPS: u32 = 10;

/// An election time as a setting has it.
pub fn encode(millis: u32) -> Bytes {
    Bytes::copy_from_slice(&millis.to_le_bytes())
}

/// The election time of a setting, if it was ever set.
pub fn decode(setting: &Setting) -> Option<u32> {
    let bytes = <[u8; 4]>::try_from(&setting.value[..]).ok()?;
    Some(u32::from_le_bytes(bytes)).filter(|millis| MILLIS_RANGE.contains(millis))
}

/// The election time, in milliseconds, that fits what a member measured: etcd's ten round trips, each with a
/// sync of the log, of the slowest that are not outliers; never less than the default.
pub fn recommended(counters: &StoreCounters) -> u32 {
    let round_trip = counters.peers.iter().map(|peer| slowest(&peer.round_trips)).max().unwrap_or_default();
    let needed = (round_trip + slowest(&counters.log_syncs)) * ROUND_TRIPS;
    let millis = u32::try_from(needed.as_millis()).unwrap_or(u32::MAX);
    millis.clamp(DEFAULT_MILLIS, *MILLIS_RANGE.end())
}

/// What 99 of 100 did not exceed, by the bound of their bucket.
fn slowest(durations: &HistogramSnapshot) -> Duration {
    let wanted = (durations.count * 99).div_ceil(100);
    let bucket = durations.buckets.iter().find(|(_, count)| *count >= wanted);
    bucket.or(durations.buckets.last()).map_or(Duration::ZERO, |(bound, _)| *bound)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{DurationHistogram, PeerTraffic};

    /// `often` times the first, and once the second.
    fn times(often: u32, millis: u64, once: u64) -> HistogramSnapshot {
        let histogram = DurationHistogram::new(Duration::from_millis(1));
        (0..often).for_each(|_| histogram.observe(Duration::from_millis(millis)));
        histogram.observe(Duration::from_millis(once));
        histogram.snapshot()
    }

    #[track_caller]
    fn check(log_syncs: HistogramSnapshot, round_trips: Vec<HistogramSnapshot>, expected: u32) {
        let peer = |round_trips| PeerTraffic { round_trips, ..PeerTraffic::default() };
        let peers = round_trips.into_iter().map(peer).collect();
        assert_eq!(recommended(&StoreCounters { log_syncs, peers, ..StoreCounters::default() }), expected);
    }

    #[test]
    fn the_recommendation_follows_the_slowest_peer_and_the_disk_but_not_an_outlier() {
        check(HistogramSnapshot::default(), vec![], DEFAULT_MILLIS);
        check(times(200, 2, 5000), vec![times(200, 1, 5000)], DEFAULT_MILLIS);
        check(times(200, 30, 5000), vec![times(200, 60, 1), times(200, 3, 1)], 960);
        check(times(10, 5000, 5000), vec![], *MILLIS_RANGE.end());
    }

    #[test]
    fn a_setting_reads_as_written_and_nothing_else_passes() {
        let setting = |value| Setting { version: 1, value };
        assert_eq!(decode(&setting(encode(500))), Some(500));
        assert_eq!(decode(&Setting::default()), None);
        assert_eq!(decode(&setting(encode(99))), None);
    }
}
