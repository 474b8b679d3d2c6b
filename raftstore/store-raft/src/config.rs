//! What a replica is told when it starts.

use std::time::Duration;

use store_api::election_timeout::DEFAULT_MILLIS;
use store_api::{Member, MemberId};
use store_log::LogConfig;
use store_mvcc::ArchiveConfig;

use crate::envelope::FEATURE_LEVEL;

/// Everything about one member that is not in its data folder.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The cluster that the data folder belongs to. A folder of another one is refused.
    pub cluster_id: String,
    /// This member.
    pub member: Member,
    /// The voters of a new cluster, this member among them. Later, the addresses and names given here
    /// stand in for those that the membership recorded: so a cluster may start again on other addresses.
    pub initial_members: Vec<Member>,
    /// Whether, once there is a membership, members are where it says, and move when that is changed
    /// ([`store_api::Operations::update`]). Then the addresses in `initial_members` are for the beginning only.
    pub updatable_addresses: bool,
    /// Whether a member with an empty data folder begins the cluster together with the other initial
    /// members, which are told the same. Without it an empty member waits to be added.
    ///
    /// Never set it for a member that lost its folder: it would vote twice. Such a member comes back
    /// under a new id.
    pub bootstrap: bool,
    /// The newest features that this member reads and reports, at most those of this version. While the
    /// members are being moved to a new release, the level of the release before it keeps the way back open:
    /// nothing that release cannot read is written as long as one member reports it.
    pub feature_level: u32,
    /// Times. They must be equal on all members. A member that the cluster told another election time runs
    /// that one, with all other times stretched alike.
    pub timings: Timings,
    /// The log.
    pub log: LogConfig,
    /// Snapshots.
    pub snapshots: SnapshotConfig,
    /// The most bytes of keys and values, old revisions included, at which writes are still accepted.
    /// Beyond it only transactions that put nothing, compactions and lease revocations are.
    pub quota_bytes: u64,
    /// When the disk has room for fewer bytes than this, writes that add are refused as beyond the quota,
    /// until it has a quarter more. What is left is for deletes, compactions and the snapshots that they
    /// lead to.
    pub disk_reserve_bytes: u64,
    /// The most bytes that a command may have.
    pub command_bytes_max: usize,
    /// How long old revisions are kept: the holder of the leader lease proposes a compaction to what is
    /// older. `None`: nobody does.
    pub retention: Option<Retention>,
    /// How many old values stay in memory.
    pub archive: ArchiveConfig,
    /// How often it is looked whether old values are to leave memory, while there was nothing to do.
    pub archive_interval: Duration,
}

impl ReplicaConfig {
    /// A member of a new cluster, with the product's sizes and times.
    pub fn new(cluster_id: impl Into<String>, member: Member, initial_members: Vec<Member>) -> ReplicaConfig {
        ReplicaConfig {
            cluster_id: cluster_id.into(),
            member,
            initial_members,
            updatable_addresses: false,
            bootstrap: true,
            feature_level: FEATURE_LEVEL,
            timings: Timings::default(),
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
    /// A member by what is configured, or else by what the membership recorded.
    pub(crate) fn where_is(&self, id: MemberId, recorded: &Member) -> Member {
        let configured = self.initial_members.iter().find(|member| member.id == id);
        // Who was told only where it is keeps what it has said of itself since.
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

/// The cluster's times.
///
/// A follower that hears nothing waits for `election_max`, in which it votes for nobody, and then for a
/// random time between `election_min` and `election_max` before it seeks votes. Of three members with
/// the default times, the first of the two that are left is ready after 395 to about 560 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timings {
    /// How often the leader sends heartbeats; also the most that one may take.
    pub heartbeat: Duration,
    /// The shortest random wait. More than `heartbeat`.
    pub election_min: Duration,
    /// The longest random wait, and how long followers refuse to vote after hearing the leader. The leader
    /// lease is half of it.
    pub election_max: Duration,
    /// The most that a call carrying entries or a snapshot's chunk may take.
    pub transfer_timeout: Duration,
    /// The most that installing a snapshot may take the receiver.
    pub install_timeout: Duration,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(65),
            election_max: Duration::from_millis(DEFAULT_MILLIS.into()),
            transfer_timeout: Duration::from_secs(2),
            install_timeout: Duration::from_secs(60),
        }
    }
}

impl Timings {
    /// How long the leader lease lasts from the sending of the heartbeat that a quorum acknowledged.
    pub fn lease(&self) -> Duration {
        self.election_max / 2
    }

    /// The longest election timeout in milliseconds.
    pub(crate) fn election_millis(&self) -> u32 {
        u32::try_from(self.election_max.as_millis()).unwrap_or(u32::MAX)
    }

    /// The same with another election time, and heartbeats in proportion.
    pub(crate) fn with_election(&self, millis: u32) -> Timings {
        let stretch = |time: Duration| time * millis / self.election_millis().max(1);
        Timings {
            heartbeat: stretch(self.heartbeat),
            election_min: stretch(self.election_min),
            election_max: Duration::from_millis(millis.into()),
            ..self.clone()
        }
    }
}

/// Which old revisions are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// All revisions younger than this are kept, unless [`Retention::bytes_hard`] is reached.
    pub min_age: Duration,
    /// Those older than this go.
    pub max_age: Duration,
    /// Between the two, they are kept while the values that they ended have no more bytes than this.
    pub bytes: u64,
    /// Whatever their age, they are not kept beyond so many bytes: or one burst of writes would fill the
    /// store, and refuse all others until it is old enough.
    pub bytes_hard: u64,
    /// No more than so many revisions are kept beyond [`Retention::min_age`].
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

/// When snapshots are taken and how they travel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// One is taken when the log grew by this many bytes since the last one, or by the size of the last
    /// one if that is more; from an eighth of it on, if the snapshot would be far smaller than that.
    pub log_bytes: u64,
    /// One is taken when so many entries, or writes in them, came since the last one, or one for each
    /// [`SnapshotConfig::BYTES_PER_ENTRY`] of the last one if that is more.
    pub log_entries: u64,
    /// How many entries that a snapshot covers stay in the log, for members that are a little behind.
    pub entries_kept: u64,
    /// About how many bytes a frame of the file has.
    pub frame_bytes: usize,
    /// How many bytes one call to another member carries.
    pub chunk_bytes: usize,
}

impl SnapshotConfig {
    /// Writing so many bytes of a snapshot is taken to be worth replaying one entry less.
    pub const BYTES_PER_ENTRY: u64 = 1024;

    /// Whether it is time for the next one: the log grew by `bytes` and `entries` since the last one, which
    /// has `size` bytes. A store that is large takes them rarely, or it would write little else.
    pub(crate) fn is_due(&self, bytes: u64, entries: u64, size: u64) -> bool {
        bytes > self.log_bytes.max(size) || entries > self.log_entries.max(size / Self::BYTES_PER_ENTRY)
    }

    /// Whether one pays before it is due: it would have `stored` bytes, and take the place of far more `bytes` of the
    /// log. So it is after a compaction. Without one, a snapshot has all that the log has, and saves nothing.
    pub(crate) fn pays(&self, bytes: u64, stored: u64) -> bool {
        bytes > self.log_bytes / 8 && stored < bytes / 4
    }
}

impl Default for SnapshotConfig {
    fn default() -> SnapshotConfig {
        SnapshotConfig {
            log_bytes: 256 << 20,
            log_entries: 1_000_000,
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
    fn every_election_time_that_may_be_wanted_leaves_room_for_heartbeats() {
        let timings = Timings::default();
        assert_eq!(timings.with_election(DEFAULT_MILLIS), timings);
        for millis in store_api::election_timeout::MILLIS_RANGE {
            let Timings { heartbeat, election_min, election_max, .. } = timings.with_election(millis);
            // openraft counts in milliseconds.
            assert!(heartbeat.as_millis() < election_min.as_millis() && election_min < election_max);
        }
    }

    #[test]
    fn a_member_is_where_it_is_configured_unless_members_move() {
        let member = |address: &str, client_url: &str| Member {
            id: MemberId(1),
            name: "m1".to_owned(),
            peer_address: address.to_owned(),
            client_url: client_url.to_owned(),
        };
        let recorded = member("recorded:1", "http://recorded");
        for (client_url, expected) in [("", "http://recorded"), ("http://told", "http://told")] {
            let told = member("told:1", client_url);
            let mut config = ReplicaConfig::new("c", told.clone(), vec![told]);
            assert_eq!(config.where_is(MemberId(1), &recorded), member("told:1", expected));
            config.updatable_addresses = true;
            assert_eq!(config.where_is(MemberId(1), &recorded), member("recorded:1", expected));
        }
    }

    #[test]
    fn a_snapshot_pays_once_most_of_the_log_is_compacted() {
        let pays = |log: u64, stored: u64| SnapshotConfig::default().pays(log << 20, stored << 20);
        assert!(pays(40, 3));
        assert!(!pays(40, 35), "it would be as large as the log");
        assert!(!pays(20, 3), "the log is short");
    }

    #[test]
    fn a_large_store_takes_snapshots_rarely() {
        let config = SnapshotConfig { log_bytes: 1000, log_entries: 10, ..SnapshotConfig::default() };
        assert!(!config.is_due(1000, 10, 0));
        assert!(config.is_due(1001, 0, 0) && config.is_due(0, 11, 0));
        let large = 64 * SnapshotConfig::BYTES_PER_ENTRY;
        assert!(!config.is_due(large, 64, large));
        assert!(config.is_due(large + 1, 0, large) && config.is_due(0, 65, large));
    }
}
