//! The randomized configuration of a run's cluster.

use std::time::Duration;

use store_api::MemberId;
use store_log::LogConfig;
use store_mvcc::ArchiveConfig;
use store_raft::{ReplicaConfig, Retention, SnapshotConfig, Timings};

use crate::env::SimRng;

/// The auto-compaction policy for seeds that enable it. It retains enough for a fast watcher even under
/// faults.
const RETENTION: Retention = Retention {
    min_age: Duration::from_millis(1500),
    max_age: Duration::from_secs(3),
    bytes: 500,
    bytes_hard: 1 << 30,
    revisions: 100,
};

/// The largest value that the etcd API accepts by default.
pub(crate) const VALUE_BYTES_LIMIT: usize = 1536 << 10;

/// The parameters of a run. Sizes are small, so that segments are retired and snapshots are needed within
/// seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameters {
    /// The time at which fault injection ends.
    pub(crate) faults_end: Duration,
    pub(crate) voters: u64,
    /// The largest deviation of a clock's rate, in parts per million.
    pub(crate) drift_ppm: u64,
    /// The member that runs the previous release, and the time at which it is upgraded.
    pub(crate) upgrade: Option<(MemberId, Duration)>,
    /// Whether auto-compaction is enabled.
    pub(crate) auto_compacts: bool,
    /// Whether the run includes the divergence scenario.
    pub(crate) diverges: bool,
    /// Whether the members are so far apart that replication is pipelined.
    pub(crate) is_distant: bool,
    /// The size of the largest value that clients write.
    pub(crate) value_bytes_max: usize,
    pub(crate) chunk_bytes: usize,
    segment_bytes: u64,
    log_writes: u64,
    entries_kept: u64,
    frame_bytes: usize,
    resident_bytes: u64,
    block_bytes: u64,
}

impl Parameters {
    pub(crate) fn draw(seed: u64, faults_end: Duration) -> Parameters {
        let mut rng = SimRng::named(seed, "parameters");
        let upgrade = (MemberId(1 + rng.below(3)), rng.millis(1000, 20_000).min(faults_end));
        let mut parameters = Parameters {
            faults_end,
            voters: rng.one_of(&[3, 3, 3, 5]),
            drift_ppm: rng.one_of(&[0, 500, 20_000, 100_000]),
            upgrade: rng.chance(1, 4).then_some(upgrade),
            auto_compacts: rng.chance(1, 3),
            diverges: rng.chance(1, 4),
            chunk_bytes: rng.one_of(&[300, 2000, 100_000]),
            segment_bytes: rng.one_of(&[32 << 10, 64 << 10, 256 << 10]),
            log_writes: rng.one_of(&[15, 40, 150]),
            entries_kept: rng.one_of(&[0, 3, 20]),
            frame_bytes: rng.one_of(&[100, 1000, 10_000]),
            resident_bytes: rng.one_of(&[0, 30, 300]),
            block_bytes: rng.one_of(&[10, 50, 300]),
            is_distant: rng.chance(1, 4),
            value_bytes_max: 8 << 10,
        };
        // Large values need large segments, which are seldom retired, so most seeds do without.
        if rng.chance(1, 6) {
            parameters.value_bytes_max = rng.one_of(&[200 << 10, 200 << 10, VALUE_BYTES_LIMIT]);
            parameters.segment_bytes = parameters.value_bytes_max.next_power_of_two() as u64;
            parameters.chunk_bytes = SnapshotConfig::default().chunk_bytes;
        }
        parameters
    }

    /// Adapts the default configuration of a member that starts at `now`.
    pub(crate) fn apply(&self, config: ReplicaConfig, now: Duration) -> ReplicaConfig {
        let is_behind = self.upgrade.is_some_and(|(id, at)| config.member.id == id && now < at);
        ReplicaConfig {
            feature_level: config.feature_level - u32::from(is_behind),
            log: LogConfig {
                segment_bytes: self.segment_bytes,
                first_segment_bytes: self.segment_bytes,
                cache_bytes_max: 16 << 10,
                ..config.log
            },
            snapshots: SnapshotConfig {
                log_bytes: 64 << 10,
                log_writes: self.log_writes,
                log_entries: self.log_writes,
                entries_kept: self.entries_kept,
                frame_bytes: self.frame_bytes,
                chunk_bytes: self.chunk_bytes,
            },
            retention: self.auto_compacts.then_some(RETENTION),
            archive: ArchiveConfig {
                resident_bytes: self.resident_bytes,
                block_bytes: self.block_bytes,
                backlog_bytes: 4 * self.resident_bytes + 20 * self.block_bytes,
            },
            archive_interval: Duration::from_millis(30),
            // Keep this short, so that a lost snapshot transfer is retried within the run.
            timings: Timings { install_timeout: Duration::from_secs(3), ..config.timings },
            ..config
        }
    }
}
