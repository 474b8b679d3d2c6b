//! Disk health monitoring: transfers leadership away from a slow or full disk, and raises the NOSPACE alarm.
//!
//! The leader's own disk is not on the critical path of a write, because a quorum of followers suffices.
//! However, a member with a slow disk serves reads, takes snapshots and restarts slowly, and a leader with a
//! full disk rejects writes that the others could accept. Each member therefore measures its WAL fsync
//! latency, and a leader whose disk stays unhealthy transfers leadership to a voter with a much better one.
//!
//! If so many followers are low on space that every quorum includes one of them, the leader rejects writes
//! that add data. The remaining space is reserved for deletes and compactions.
//!
//! Three rules prevent flapping: the target's disk must be much better (never the case when members share a
//! disk), the disk must be unhealthy for several consecutive samples, and a member that transferred
//! leadership does not do so again for a minute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use store_api::MemberId;
use store_api::metrics::HistogramSnapshot;
use store_env::{BootInstant, Disk, Env, PeerMethod};

use crate::leadership::status::Leadership;
use crate::leadership::transfer;
use crate::membership::quorum;
use crate::state::ReplicaState;
use crate::write::quota::Quota;

/// Sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples in the moving average.
const WINDOW_SAMPLES: usize = 5;
/// Mean fsync latency above which a disk is slow. A leader that cannot write a batch within about one
/// heartbeat falls behind its own followers.
const SLOW: Duration = Duration::from_millis(100);
/// Number of consecutive unhealthy samples that trigger a transfer.
const BAD_SAMPLES: u32 = 5;
/// Factor by which the target's fsync must be faster. Its latency must also be at most half of [`SLOW`].
const SPEEDUP_MIN: u32 = 4;
/// Minimum time between two transfers by the same member.
const COOLDOWN: Duration = Duration::from_secs(60);
/// Maximum replication lag of a transfer target, in entries.
const LAG_MAX: u64 = 1_000;

/// The disk health of a member, as reported to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskHealth {
    /// Recent mean fsync latency in microseconds, or `None` if the disk is idle.
    pub(crate) sync_micros: Option<u64>,
    /// Whether the disk is nearly full. As leader, this member would reject writes that add data.
    pub(crate) full: bool,
}

impl DiskHealth {
    fn sync(&self) -> Option<Duration> {
        self.sync_micros.map(Duration::from_micros)
    }

    fn is_slow(&self) -> bool {
        self.sync().is_some_and(|sync| sync > SLOW)
    }
}

/// Moving average of the fsync latency.
#[derive(Debug, Default)]
pub(crate) struct LatencyMeter {
    /// Cumulative fsync count and duration at each recent sample, oldest first.
    samples: VecDeque<(u64, Duration)>,
}

impl LatencyMeter {
    /// Takes a sample and returns the mean fsync latency over the window. `running` is the elapsed time of
    /// the fsync in progress, which is needed because a hung disk completes none.
    pub(crate) fn sample(
        &mut self,
        syncs: &HistogramSnapshot,
        running: Option<Duration>,
    ) -> Option<Duration> {
        let (before, total_before) = self.samples.front().copied().unwrap_or((syncs.count, syncs.total));
        self.samples.push_back((syncs.count, syncs.total));
        if self.samples.len() > WINDOW_SAMPLES {
            self.samples.pop_front();
        }
        let count = u32::try_from(syncs.count.saturating_sub(before)).unwrap_or(u32::MAX);
        let mean = syncs.total.saturating_sub(total_before).checked_div(count);
        let running = running.filter(|running| *running > SLOW);
        mean.max(running)
    }
}

/// Hysteresis for leadership transfers.
#[derive(Debug, Default)]
pub(crate) struct TransferTrigger {
    bad_samples: u32,
    last_transfer: Option<BootInstant>,
}

impl TransferTrigger {
    /// Records a sample and returns whether leadership should be transferred now.
    pub(crate) fn should_transfer(&mut self, now: BootInstant, leads: bool, local: DiskHealth) -> bool {
        let bad = leads && (local.full || local.is_slow());
        self.bad_samples = if bad { self.bad_samples.saturating_add(1) } else { 0 };
        let paused = self.last_transfer.is_some_and(|at| now < at.plus(COOLDOWN));
        self.bad_samples >= BAD_SAMPLES && !paused
    }

    /// Starts the cooldown.
    pub(crate) fn record_transfer(&mut self, now: BootInstant) {
        self.last_transfer = Some(now);
        self.bad_samples = 0;
    }
}

/// Picks the voter with the fastest disk among `others`, provided it is much better than this member's.
/// `others` holds only responsive voters that are caught up.
pub(crate) fn transfer_target(
    local: DiskHealth,
    others: &BTreeMap<MemberId, DiskHealth>,
) -> Option<MemberId> {
    let better = |remote: &DiskHealth| {
        if remote.full || remote.is_slow() {
            return false;
        }
        // A full disk is unhealthy regardless of latency; a slow one only compared to a disk known to be
        // fast.
        let faster = remote
            .sync()
            .zip(local.sync())
            .is_some_and(|(remote, local)| remote <= SLOW / 2 && remote.saturating_mul(SPEEDUP_MIN) <= local);
        local.full || faster
    };
    let eligible = others.iter().filter(|(_, remote)| better(remote));
    eligible.min_by_key(|(id, remote)| (remote.sync_micros.unwrap_or(u64::MAX), **id)).map(|(id, _)| *id)
}

/// Monitors this member's disk and polls those of its peers.
pub(crate) struct DiskMonitor<E: Env> {
    state: Arc<ReplicaState<E>>,
    leadership: Arc<Leadership<E>>,
    pub(crate) quota: Arc<Quota<E>>,
    /// The latest sample of the local disk.
    own: Mutex<DiskHealth>,
    /// The peers whose disks were nearly full at the last poll.
    full_peers: Mutex<BTreeSet<MemberId>>,
}

impl<E: Env> DiskMonitor<E> {
    pub(crate) fn new(leadership: Arc<Leadership<E>>, quota: Arc<Quota<E>>) -> Self {
        let state = leadership.state.clone();
        DiskMonitor { state, leadership, quota, own: Mutex::default(), full_peers: Mutex::default() }
    }

    /// Returns the latest sample of the local disk.
    pub(crate) fn health(&self) -> DiskHealth {
        *self.own.lock()
    }

    /// Returns the members whose disks are known to be nearly full.
    pub(crate) fn full_disks(&self) -> BTreeSet<MemberId> {
        let mut full = self.full_peers.lock().clone();
        if self.own.lock().full {
            full.insert(self.state.config.member.id);
        }
        full
    }

    /// Returns the reason for a NOSPACE alarm if every available quorum includes a follower with a full disk.
    fn quorum_nospace_reason(&self) -> Option<String> {
        let full = self.full_peers.lock().clone();
        if full.is_empty() || !quorum::needs_full_disks(&self.state.voters(), &self.leadership.live(), &full)
        {
            return None;
        }

        Some(format!("no quorum has free disk space; nearly full: {}", self.state.member_names(&full)))
    }
    /// Raises the NOSPACE alarm when disk space is low, and clears it when space is available again.
    pub(crate) async fn check_free_space(&self) {
        let free = match self.state.env.disk().free_bytes().await {
            Ok(free) => free,
            Err(error) => return tracing::debug!(%error, "failed to read free disk space"),
        };
        let reserve = self.state.config.disk_reserve_bytes;
        let full = {
            let mut disk = self.own.lock();
            let wanted = if disk.full { reserve + reserve / 4 } else { reserve };
            disk.full = free < wanted || self.state.storage.log.is_out_of_space();
            disk.full
        };
        let reason = if full {
            let me = self.state.member_name(self.state.config.member.id);
            Some(format!("disk of member {me} has {free} bytes free, and {reserve} are reserved"))
        } else {
            self.quorum_nospace_reason()
        };
        self.quota.set_alarm(reason, free);
    }

    /// Samples the local disk, polls the peers, and transfers leadership if the local disk is unhealthy. Runs
    /// until the replica stops.
    pub(crate) async fn run(&self) {
        let (mut meter, mut trigger) = (LatencyMeter::default(), TransferTrigger::default());
        loop {
            if self.state.sleep_or_stop(SAMPLE_INTERVAL).await.is_break() {
                return;
            }
            let now = self.state.env.now();
            let log = &self.state.storage.log;
            let sync = meter.sample(&log.syncs(), log.syncing_since().map(|since| now.since(since)));
            let local = {
                let mut local = self.own.lock();
                local.sync_micros = sync.map(|sync| u64::try_from(sync.as_micros()).unwrap_or(u64::MAX));
                *local
            };
            // A peer that does not respond, or whose release lacks this RPC, is neither a transfer target nor
            // counted as full.
            let (members, timeout) = (self.state.members(), self.state.election_timeout());
            let mut others: BTreeMap<MemberId, DiskHealth> =
                self.state.broadcast(&members, PeerMethod::DiskHealth, Bytes::new(), timeout).await;
            let full = others.iter().filter(|(_, remote)| remote.full).map(|(id, _)| *id).collect();
            *self.full_peers.lock() = full;
            let leads = self.state.is_leader();
            if !trigger.should_transfer(now, leads, local) {
                continue;
            }
            let eligible = self.caught_up_voters();
            others.retain(|id, _| eligible.contains(id));
            if let Some(to) = transfer_target(local, &others) {
                let (name, remote) = (self.state.member_name(to), others.get(&to));
                tracing::warn!(to = name, ?local, ?remote, "transferring leadership: disk is slow or full");
                trigger.record_transfer(now);
                transfer::start(&self.leadership, to).await;
            }
        }
    }

    /// Returns the voters whose logs are nearly up to date. Meaningful only on the leader.
    fn caught_up_voters(&self) -> BTreeSet<MemberId> {
        let status = self.state.replication();
        let voters: Vec<u64> = self.state.membership().voter_ids().collect();
        let near = |at: u64| at.saturating_add(LAG_MAX) >= status.last_log.0;
        let eligible = status.matched.iter().filter(|(id, at)| voters.contains(&id.0) && near(at.0));
        eligible.map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(sync: u64) -> DiskHealth {
        DiskHealth { sync_micros: Some(sync * 1000), full: false }
    }

    const FULL: DiskHealth = DiskHealth { sync_micros: Some(1000), full: true };
    const IDLE: DiskHealth = DiskHealth { sync_micros: None, full: false };

    fn at(seconds: u64) -> BootInstant {
        BootInstant(0).plus(Duration::from_secs(seconds))
    }

    #[track_caller]
    fn check_target(local: DiskHealth, others: &[(u64, DiskHealth)], expected: Option<u64>) {
        let others = others.iter().map(|(id, health)| (MemberId(*id), *health)).collect();
        assert_eq!(transfer_target(local, &others), expected.map(MemberId), "{local:?} {others:?}");
    }

    #[test]
    fn transfer_target_needs_a_much_better_disk() {
        check_target(ms(200), &[(2, ms(5)), (3, ms(3))], Some(3));
        check_target(ms(200), &[(2, ms(5)), (3, FULL)], Some(2));
        // All disks are slow, or the others are only slightly faster.
        check_target(ms(200), &[(2, ms(180)), (3, ms(220))], None);
        check_target(ms(120), &[(2, ms(49)), (3, ms(90))], None);
        check_target(ms(200), &[(2, IDLE)], None);
        check_target(ms(200), &[], None);
        // With a full disk, any voter that has space and is not slow qualifies.
        check_target(FULL, &[(2, FULL), (3, IDLE)], Some(3));
        check_target(FULL, &[(2, FULL), (3, ms(300))], None);
    }

    #[test]
    fn transfer_needs_consecutive_bad_samples_and_a_cooldown() {
        let mut trigger = TransferTrigger::default();
        let fires = |trigger: &mut TransferTrigger, second, leads, local| {
            trigger.should_transfer(at(second), leads, local)
        };
        for second in 0..4 {
            assert!(!fires(&mut trigger, second, true, ms(200)));
        }
        // A healthy sample resets the count, and so does a sample taken as a follower.
        assert!(!fires(&mut trigger, 4, true, ms(20)));
        for second in 5..9 {
            assert!(!fires(&mut trigger, second, true, ms(200)));
        }
        assert!(!fires(&mut trigger, 9, false, ms(200)));
        let first = (10..).find(|second| fires(&mut trigger, *second, true, FULL));
        assert_eq!(first, Some(14));
        trigger.record_transfer(at(14));
        let again = (15..).find(|second| fires(&mut trigger, *second, true, ms(200)));
        assert_eq!(again, Some(74));
    }

    #[test]
    fn latency_is_a_moving_average_that_includes_a_hung_fsync() {
        let mut meter = LatencyMeter::default();
        let syncs = |count, total_ms| HistogramSnapshot {
            count,
            total: Duration::from_millis(total_ms),
            buckets: Vec::new(),
        };
        assert_eq!(meter.sample(&syncs(100, 5_000), None), None);
        assert_eq!(meter.sample(&syncs(110, 5_020), None), Some(Duration::from_millis(2)));
        assert_eq!(
            meter.sample(&syncs(110, 5_020), Some(Duration::from_secs(3))),
            Some(Duration::from_secs(3))
        );
        for _ in 0..WINDOW_SAMPLES {
            meter.sample(&syncs(110, 5_020), None);
        }
        assert_eq!(meter.sample(&syncs(110, 5_020), None), None, "no recent writes");
        assert_eq!(meter.sample(&syncs(111, 5_420), None), Some(Duration::from_millis(400)));
    }
}
