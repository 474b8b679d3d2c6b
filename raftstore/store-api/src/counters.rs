//! The counters and latency histograms that a member maintains.
//!
//! They are plain values, not `prometheus-client` metrics, because the store reads them back (slow-disk
//! detection) and the simulator runs many members in one process. The
//! [`metrics`](crate::metrics) module exports them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::ids::MemberId;

/// Number of buckets in a [`DurationHistogram`].
const BUCKETS: usize = 14;

/// A lock-free latency histogram with exponential buckets: each upper bound is twice the previous one.
///
/// etcd's disk histograms start at 1 ms and its peer round-trip histogram at 0.1 ms.
#[derive(Debug)]
pub struct DurationHistogram {
    first_bound: Duration,
    count: AtomicU64,
    total_micros: AtomicU64,
    /// Non-cumulative counts: an observation goes to the first bucket whose bound it does not exceed.
    buckets: [AtomicU64; BUCKETS],
}

impl DurationHistogram {
    /// Creates an empty histogram whose lowest bucket ends at `first_bound`.
    pub fn new(first_bound: Duration) -> DurationHistogram {
        DurationHistogram {
            first_bound,
            count: AtomicU64::new(0),
            total_micros: AtomicU64::new(0),
            buckets: Default::default(),
        }
    }

    /// Records one observation.
    pub fn observe(&self, elapsed: Duration) {
        self.count.fetch_add(1, Ordering::Relaxed);
        // The cast is lossless for durations below 500,000 years.
        self.total_micros.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
        if let Some((_, bucket)) = self.bounds().zip(&self.buckets).find(|(bound, _)| elapsed <= *bound) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the current counts.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let mut cumulative = 0;
        let buckets = self.bounds().zip(&self.buckets).map(|(bound, bucket)| {
            cumulative += bucket.load(Ordering::Relaxed);
            (bound, cumulative)
        });
        let buckets = buckets.collect();
        let total = Duration::from_micros(self.total_micros.load(Ordering::Relaxed));
        HistogramSnapshot { count: self.count.load(Ordering::Relaxed), total, buckets }
    }

    fn bounds(&self) -> impl Iterator<Item = Duration> + use<> {
        let first = self.first_bound;
        (0..BUCKETS as u32).map(move |exponent| first * 2_u32.pow(exponent))
    }
}

/// A point-in-time copy of a [`DurationHistogram`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// Number of observations.
    pub count: u64,
    /// Sum of all observations.
    pub total: Duration,
    /// Upper bound and cumulative count of each bucket, in ascending order.
    pub buckets: Vec<(Duration, u64)>,
}

/// Traffic exchanged with one peer since this member started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerTraffic {
    /// The peer's ID.
    pub peer: MemberId,
    /// Bytes of requests and responses sent to the peer.
    pub sent_bytes: u64,
    /// Bytes of requests and responses received from the peer.
    pub received_bytes: u64,
    /// Number of requests that could not be delivered or got no response.
    pub failures: u64,
    /// Round-trip time of requests to the peer.
    pub round_trips: HistogramSnapshot,
}

/// Key-value operation counts. As in etcd, an operation counts once however many keys it affects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Number of range reads, including transaction compares.
    pub ranges: u64,
    /// Number of puts.
    pub puts: u64,
    /// Number of deletes.
    pub deletes: u64,
    /// Number of transactions with more than one operation.
    pub txns: u64,
}

impl OpCounts {
    /// Adds the operations of one transaction.
    pub fn add_txn(&mut self, txn: OpCounts) {
        self.ranges += txn.ranges;
        self.puts += txn.puts;
        self.deletes += txn.deletes;
        self.txns += u64::from(txn.ranges + txn.puts + txn.deletes > 1);
    }
}

/// A member's counters since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreCounters {
    /// Number of leader changes seen.
    pub leader_changes: u64,
    /// Number of this member's proposals that are waiting for their result.
    pub proposals_pending: u64,
    /// Number of this member's proposals that were not accepted or whose outcome is unknown.
    pub proposals_failed: u64,
    /// Number of read index requests that timed out.
    pub reads_failed: u64,
    /// Number of apply batches that exceeded etcd's slow-apply threshold of 100 ms.
    pub slow_applies: u64,
    /// Operations executed on this member, regardless of which member received the request.
    pub ops: OpCounts,
    /// WAL fsync latency.
    pub log_syncs: HistogramSnapshot,
    /// Commit latency of the history database.
    pub history_commits: HistogramSnapshot,
    /// Traffic per peer, ordered by ID.
    pub peers: Vec<PeerTraffic>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_buckets_are_cumulative() {
        let histogram = DurationHistogram::new(Duration::from_millis(1));
        for millis in [1, 3, 60_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let snapshot = histogram.snapshot();
        assert_eq!((snapshot.count, snapshot.total), (3, Duration::from_millis(60_004)));
        let within = |millis| {
            let bound = Duration::from_millis(millis);
            snapshot.buckets.iter().find(|(at, _)| *at == bound).map(|(_, count)| *count)
        };
        assert_eq!((within(1), within(2), within(4), within(8_192)), (Some(1), Some(1), Some(2), Some(2)));
    }
}
