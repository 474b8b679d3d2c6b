//! Bit rot in a running member's files must be repaired by scrubbing before a restart depends on them.

use std::path::PathBuf;
use std::time::Duration;

use sim::env::{self, Crash, SimEnv, World, WorldConfig};
use store_api::{Consistency, KeyRange, MemberId, Op, Range, StoreHandle, StoreLeaseId, Txn, WriteContext};
use store_log::LogConfig;
use store_raft::{Replica, ReplicaConfig, SnapshotConfig};

const ONE: MemberId = MemberId(1);
const WAIT: Duration = Duration::from_secs(5);
const WRITES: u8 = 120;

async fn start(world: &World, snapshots: &SnapshotConfig) -> StoreHandle {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let config = ReplicaConfig::new("simulated", world.member(ONE), vec![world.member(ONE)]);
    let config = ReplicaConfig {
        log: LogConfig { segment_bytes: 32 << 10, first_segment_bytes: 32 << 10, ..LogConfig::default() },
        snapshots: snapshots.clone(),
        ..config
    };
    drop(world.start(ONE, move |env| async move {
        let replica = Replica::start(env, config).await.expect("the replica starts");
        sender.send(replica.handle()).ok();
        replica.stopped().await;
    }));
    receiver.await.expect("the task is not killed")
}

async fn write(world: &World, store: &StoreHandle, number: u8) -> bool {
    let put = Op::Put { key: "k".into(), value: vec![number; 1000].into(), lease: StoreLeaseId(0) };
    let txn = Txn { success: vec![put], ..Txn::default() };
    let store = store.clone();
    let work = async move { store.txn(txn, WriteContext::default(), WAIT).await.is_ok() };
    world.start(ONE, move |_: SimEnv| work).await.unwrap_or(false)
}

/// Picks the file to corrupt from a list sorted oldest first.
type Choice = fn(&[PathBuf]) -> Option<&PathBuf>;

async fn corrupt_and_restart(
    world: World,
    snapshots: SnapshotConfig,
    extension: &'static str,
    choose: Choice,
) {
    let store = start(&world, &snapshots).await;
    for number in 1..=WRITES {
        while !write(&world, &store, number).await {}
    }
    world.sleep(Duration::from_secs(3)).await;
    let disk = world.disk(ONE);
    let files = |extension: &str| -> Vec<PathBuf> {
        let names = disk.files().into_iter().map(|(path, _)| path);
        names.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
    };
    let files_of_kind = files(extension);
    disk.damage(choose(&files_of_kind).expect("a file to corrupt"), 4104, 1).expect("the file exists");
    world.sleep(Duration::from_secs(60)).await;
    drop(store);
    world.kill(ONE, Crash::Power);

    let store = start(&world, &snapshots).await;
    assert_eq!(files("damaged"), Vec::<PathBuf>::new(), "no snapshot is corrupt at startup");
    let read = world.start(ONE, move |_: SimEnv| async move {
        store.range(&Range::now(KeyRange::key("k")), Consistency::Linearizable, WAIT).await
    });
    let read = read.await.expect("the task is not killed").expect("a read");
    assert_eq!(read.kvs[0].value, vec![WRITES; 1000]);
}

#[track_caller]
fn check(snapshots: SnapshotConfig, extension: &'static str, choose: Choice) {
    let config = WorldConfig { members: 1, ..WorldConfig::new(1) };
    assert!(env::passes(config, move |world| corrupt_and_restart(world, snapshots, extension, choose)));
}

#[test]
fn corrupt_snapshot_is_rewritten() {
    // Keep no log entries, so that a restart depends on the snapshot.
    let snapshots = SnapshotConfig { log_writes: 50, entries_kept: 0, ..SnapshotConfig::default() };
    check(snapshots, "snapshot", <[PathBuf]>::last);
}

#[test]
fn corrupt_wal_segment_is_covered_by_a_snapshot_and_purged() {
    check(SnapshotConfig::default(), "seg", <[PathBuf]>::first);
}
