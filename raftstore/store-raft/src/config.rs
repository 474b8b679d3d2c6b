//! Replica configuration: identity, timeouts, quotas, retention and snapshot policy.

use std::time::Duration;

use store_api::{Member, MemberId};
use store_election::{DEFAULT_TIMEOUT, TimeoutOverride};
use store_log::LogConfig;
use store_mvcc::ArchiveConfig;

use crate::encoding::envelope::FEATURE_LEVEL;

/// The configuration of one member.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The cluster ID. A data directory that belongs to another cluster is rejected.
    pub cluster_id: String,
    /// This member.
    pub member: Member,
    /// The voters of a new cluster, including this member. On later starts, the names and addresses given
    /// here override those recorded in the membership, so a cluster can restart on different addresses.
    pub initial_members: Vec<Member>,
    /// Whether peer addresses come from the replicated membership and follow
    /// [`store_api::Operations::update`]. If set, the addresses in `initial_members` are used only to
    /// bootstrap.
    pub updatable_addresses: bool,
    /// Whether a member with an empty data directory bootstraps the cluster together with the other initial
    /// members, which must be configured the same way. Otherwise an empty member waits to be added.
    ///
    /// The first election needs every initial member, because an empty member cannot tell on its own whether
    /// it is new or has lost its data.
    pub bootstrap: bool,
    /// The highest feature level that this member accepts and reports; at most the level of this release.
    /// Pinning it to the previous release's level during a rolling upgrade keeps a downgrade possible: as
    /// long as one member reports the lower level, nothing is written that the previous release cannot read.
    pub feature_level: u32,
    /// Lower bounds of the timeouts, which grow with the latency of the network and the disks.
    pub timings: Timings,
    /// A fixed election timeout for this member, in place of the one that follows latency.
    pub timeout_override: Option<TimeoutOverride>,
    /// Write-ahead log (WAL) settings.
    pub log: LogConfig,
    /// Snapshot settings.
    pub snapshots: SnapshotConfig,
    /// Storage quota in bytes of keys and values, including old revisions. Once it is exceeded, only
    /// transactions without puts, compactions and lease revocations are accepted.
    pub quota_bytes: u64,
    /// Minimum free disk space in bytes. Below it, writes that add data are rejected as if the quota were
    /// exceeded, until free space is 25% above the minimum again. The reserve is left for deletes,
    /// compactions and the snapshots that follow them.
    pub disk_reserve_bytes: u64,
    /// Maximum size of an encoded command, in bytes.
    pub command_bytes_max: usize,
    /// Auto-compaction policy, enforced by the leader lease holder. `None` disables auto-compaction.
    pub retention: Option<Retention>,
    /// Memory budget for old values.
    pub archive: ArchiveConfig,
    /// Polling interval of the history archiver when it is idle.
    pub archive_interval: Duration,
}

impl ReplicaConfig {
    /// Returns the default configuration for a member of a new cluster.
    pub fn new(cluster_id: impl Into<String>, member: Member, initial_members: Vec<Member>) -> ReplicaConfig {
        ReplicaConfig {
            cluster_id: cluster_id.into(),
            member,
            initial_members,
            updatable_addresses: false,
            bootstrap: true,
            feature_level: FEATURE_LEVEL,
            timings: Timings::default(),
            timeout_override: None,
            log: LogConfig::default(),
            snapshots: SnapshotConfig::default(),
            quota_bytes: 2 << 30,
            disk_reserve_bytes: 160 << 20,
            command_bytes_max: 8 << 20,
            retention: Some(Retention::default()),
            archive: ArchiveConfig::default(),
            archive_interval: Duration::from_millis(500),
        }
    }
}

impl ReplicaConfig {
    /// Returns a member's name and addresses, preferring the configuration over the `recorded` membership.
    pub(crate) fn resolve_member(&self, id: MemberId, recorded: &Member) -> Member {
        let configured = self.initial_members.iter().find(|member| member.id == id);
        // If only a peer address is configured, keep the name and client URL that the member published.
        let named = configured.filter(|member| !member.client_url.is_empty()).unwrap_or(recorded);
        let placed = configured.filter(|_| !self.updatable_addresses).unwrap_or(recorded);
        Member {
            id,
            name: named.name.clone(),
            peer_address: placed.peer_address.clone(),
            client_url: named.client_url.clone(),
        }
    }
}

/// Raft timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timings {
    /// The shortest election timeout: the time without a heartbeat after which a follower campaigns.
    pub election_timeout: Duration,
    /// The shortest timeout of an RPC that carries log entries or a snapshot chunk. The time that its bytes need at
    /// [`store_api::transfer::TRANSFER_RATE_MIN`] is added.
    pub transfer_timeout: Duration,
    /// Time allowed for the receiver to install a snapshot.
    pub install_timeout: Duration,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            election_timeout: DEFAULT_TIMEOUT,
            transfer_timeout: Duration::from_secs(2),
            install_timeout: Duration::from_secs(60),
        }
    }
}

/// Auto-compaction policy: the limits on how much history is retained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Revisions younger than this are always kept, unless [`Retention::bytes_hard`] is reached.
    pub min_age: Duration,
    /// Revisions older than this are compacted.
    pub max_age: Duration,
    /// Soft limit on the bytes of superseded values. Applies to revisions older than [`Retention::min_age`].
    pub bytes: u64,
    /// Hard limit on the bytes of superseded values, regardless of age. Without it, a burst of writes could
    /// exhaust the quota and block all writers until the burst aged out.
    pub bytes_hard: u64,
    /// Soft limit on the number of revisions. Applies to revisions older than [`Retention::min_age`].
    pub revisions: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention {
            min_age: Duration::from_secs(600),
            max_age: Duration::from_secs(3600),
            bytes: 512 << 20,
            bytes_hard: 1 << 30,
            revisions: 4_000_000,
        }
    }
}

/// Snapshot triggers and transfer sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// Log growth in bytes that triggers a snapshot; raised to the size of the last snapshot if that is
    /// larger. One eighth of this is enough if the snapshot would be much smaller than the log it replaces.
    pub log_bytes: u64,
    /// Number of entries, or of writes within them, that triggers a snapshot; raised to one per
    /// [`SnapshotConfig::BYTES_PER_ENTRY`] of the last snapshot if that is more.
    pub log_writes: u64,
    /// Number of entries that triggers a snapshot however few writes they hold; raised in the same way. Replaying an entry
    /// costs as much as several writes, and under light load every write has an entry of its own.
    pub log_entries: u64,
    /// Number of entries kept in the log after a snapshot, so that slightly lagging followers can catch up.
    pub entries_kept: u64,
    /// Approximate size of a frame in the snapshot file, in bytes.
    pub frame_bytes: usize,
    /// Size of a chunk when sending a snapshot to a peer, in bytes.
    pub chunk_bytes: usize,
}

impl SnapshotConfig {
    /// Cost model: writing this many snapshot bytes costs about as much as replaying one entry.
    pub const BYTES_PER_ENTRY: u64 = 1024;

    /// Returns whether a snapshot is due after the log grew by `bytes`, `entries` and `writes`. The thresholds
    /// scale with the `size` of the last snapshot, so that a large store does not spend most of its I/O on
    /// snapshots.
    pub(crate) fn is_due(&self, bytes: u64, entries: u64, writes: u64, size: u64) -> bool {
        let least = size / Self::BYTES_PER_ENTRY;
        bytes > self.log_bytes.max(size)
            || entries > self.log_entries.max(least)
            || entries.max(writes) > self.log_writes.max(least)
    }

    /// Returns whether an early snapshot of `stored` bytes would replace a much larger log of `bytes`. This
    /// is typical after a compaction; without one, a snapshot holds everything in the log and saves no space.
    pub(crate) fn is_worthwhile(&self, bytes: u64, stored: u64) -> bool {
        bytes > self.log_bytes / 8 && stored < bytes / 4
    }
}

impl Default for SnapshotConfig {
    fn default() -> SnapshotConfig {
        SnapshotConfig {
            log_bytes: 256 << 20,
            log_writes: 1_000_000,
            log_entries: 100_000,
            entries_kept: 5_000,
            frame_bytes: 64 << 10,
            chunk_bytes: 512 << 10,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_address_wins_unless_addresses_are_updatable() {
        let member = |address: &str, client_url: &str| Member {
            id: MemberId(1),
            name: "m1".to_owned(),
            peer_address: address.to_owned(),
            client_url: client_url.to_owned(),
        };
        let recorded = member("recorded:1", "http://recorded");
        for (client_url, expected) in [("", "http://recorded"), ("http://configured", "http://configured")] {
            let configured = member("configured:1", client_url);
            let mut config = ReplicaConfig::new("c", configured.clone(), vec![configured]);
            assert_eq!(config.resolve_member(MemberId(1), &recorded), member("configured:1", expected));
            config.updatable_addresses = true;
            assert_eq!(config.resolve_member(MemberId(1), &recorded), member("recorded:1", expected));
        }
    }

    #[test]
    fn early_snapshot_is_worthwhile_after_compaction() {
        let is_worthwhile =
            |log: u64, stored: u64| SnapshotConfig::default().is_worthwhile(log << 20, stored << 20);
        assert!(is_worthwhile(40, 3));
        assert!(!is_worthwhile(40, 35), "the snapshot would be as large as the log");
        assert!(!is_worthwhile(20, 3), "the log is short");
    }

    #[test]
    fn snapshot_thresholds_scale_with_store_size() {
        let config =
            SnapshotConfig { log_bytes: 1000, log_writes: 10, log_entries: 5, ..SnapshotConfig::default() };
        assert!(!config.is_due(1000, 5, 10, 0));
        assert!(config.is_due(1001, 0, 0, 0) && config.is_due(0, 6, 0, 0) && config.is_due(0, 0, 11, 0));
        let large = 64 * SnapshotConfig::BYTES_PER_ENTRY;
        assert!(!config.is_due(large, 64, 64, large));
        assert!(config.is_due(large + 1, 0, 0, large) && config.is_due(0, 65, 0, large));
    }
}
