//! Old values wait in memory for the history database. A slow one must slow down the writes, or the member would run
//! out of memory. One that hangs must not stop them (ADR 35).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use sim::env::{self, World, WorldConfig};
use store_api::{MemberId, Op, Revision, StoreLeaseId, Txn, WriteContext};
use store_mvcc::{ArchiveConfig, BlockMark, History, HistoryError, MemoryHistory};
use store_raft::{Replica, ReplicaConfig};

const MEMBER: MemberId = MemberId(1);
const MIB: u64 = 1 << 20;
/// Each round replaces a value of one MiB, and then three small ones.
const ROUNDS: u64 = 120;
/// The backlog that a master allows.
const BACKLOG_BYTES: u64 = 32 * MIB;
/// The time that each write may take, however slow the history database is.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
const FOREVER: Duration = Duration::from_secs(3600);

/// A history database whose appends take time in proportion to their size.
#[derive(Debug)]
struct SlowHistory {
    blocks: MemoryHistory,
    appended_bytes: AtomicU64,
    time_per_mib: Duration,
    world: World,
}

#[async_trait]
impl History for SlowHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        self.blocks.blocks().await
    }

    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        let bytes: usize = blocks.iter().map(|(_, block)| block.len()).sum();
        self.world.sleep(self.time_per_mib.mul_f64(bytes as f64 / MIB as f64)).await;
        self.appended_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.blocks.append(blocks).await
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        self.blocks.read(mark).await
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.blocks.prune_below(revision).await
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.blocks.clear().await
    }

    fn disk_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }
}

/// What happened during the [`ROUNDS`].
struct Outcome {
    /// The most bytes of old values that were in memory at a time.
    peak_bytes: u64,
    /// The number of writes that took over a second.
    delayed_writes: u64,
}

/// Writes as fast as a single member allows, and passes the outcome to `check`.
fn overwrite(time_per_mib: Duration, check: impl FnOnce(Outcome) + Send + 'static) {
    let config = WorldConfig { members: 1, time_max: FOREVER, ..WorldConfig::new(1) };
    assert!(env::passes(config, move |world| async move {
        let member = world.clone().start(MEMBER, move |env| async move {
            let mut config =
                ReplicaConfig::new("simulated", world.member(MEMBER), vec![world.member(MEMBER)]);
            config.archive.backlog_bytes = BACKLOG_BYTES;
            let history = Arc::new(SlowHistory {
                blocks: MemoryHistory::default(),
                appended_bytes: AtomicU64::new(0),
                time_per_mib,
                world: world.clone(),
            });
            let replica =
                Replica::start_with_history(env, config, history.clone()).await.expect("the replica starts");
            let mut outcome = Outcome { peak_bytes: 0, delayed_writes: 0 };
            for old_values in 0..ROUNDS {
                for (key, bytes) in [("large", MIB as usize), ("a", 100), ("b", 100), ("c", 100)] {
                    let value = Bytes::from(vec![old_values as u8; bytes]);
                    let put = Op::Put { key: key.into(), value, lease: StoreLeaseId(0) };
                    let (txn, started) = (Txn { success: vec![put], ..Txn::default() }, world.now());
                    let written = replica.handle().txn(txn, WriteContext::default(), WRITE_TIMEOUT).await;
                    written.expect("the write succeeds");
                    outcome.delayed_writes += u64::from(world.now() - started > Duration::from_secs(1));
                }
                let in_memory = (old_values * MIB).saturating_sub(history.disk_bytes());
                outcome.peak_bytes = outcome.peak_bytes.max(in_memory);
            }
            check(outcome);
        });
        member.await.expect("the scenario ends");
    }));
}

#[test]
fn slow_history_bounds_the_old_values_in_memory() {
    let bytes_max = ArchiveConfig::default().resident_bytes + BACKLOG_BYTES;
    // At the last rate, a single append outlasts the time for which one write may be delayed.
    for milliseconds_per_mib in [100, 500, 2000] {
        overwrite(Duration::from_millis(milliseconds_per_mib), move |Outcome { peak_bytes, .. }| {
            assert!(peak_bytes <= bytes_max, "{} MiB at {milliseconds_per_mib} ms per MiB", peak_bytes / MIB);
        });
    }
}

#[test]
fn small_writes_cause_no_further_waits() {
    overwrite(Duration::from_secs(2), |Outcome { delayed_writes, .. }| {
        assert!(delayed_writes <= ROUNDS, "{delayed_writes} writes were delayed");
    });
}

#[test]
fn fast_history_delays_no_write() {
    overwrite(Duration::from_millis(10), |outcome| assert_eq!(outcome.delayed_writes, 0));
}

#[test]
fn hung_history_delays_few_writes() {
    overwrite(FOREVER, |Outcome { delayed_writes, .. }| {
        assert!(delayed_writes <= ROUNDS / 10, "{delayed_writes} writes were delayed");
    });
}
