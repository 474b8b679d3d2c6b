//! A read that finds the history database damaged waits for a rebuild. That must end, whatever has happened since the
//! read's view was taken, and the member must still catch up with its leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join, join_all};
use sim::env::{self, SimEnv, World, WorldConfig};
use store_api::{
    Command, KeyRange, MemberId, Op, Range, ReadError, Revision, StoreLeaseId, Txn, WriteContext,
};
use store_mvcc::{ArchiveConfig, View};
use store_raft::{Replica, ReplicaConfig};

const MEMBER: MemberId = MemberId(1);
const WAIT: Duration = Duration::from_secs(5);
const VALUE: Bytes = Bytes::from_static(b"value");

async fn start(world: World, id: MemberId, env: SimEnv) -> Replica<SimEnv> {
    let members = world.members().into_iter().map(|id| world.member(id)).collect();
    let mut config = ReplicaConfig::new("simulated", world.member(id), members);
    config.archive = ArchiveConfig { resident_bytes: 0, block_bytes: 10, ..config.archive };
    config.snapshots.entries_kept = 0;
    Replica::start_with_history(env, config, Arc::new(world.history(id))).await.expect("the replica starts")
}

/// Runs `scenario` on a single member that has evicted the old values of one key.
fn with_history<F>(scenario: impl FnOnce(World, Replica<SimEnv>) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let config = WorldConfig { members: 1, time_max: 12 * WAIT, ..WorldConfig::new(1) };
    assert!(env::passes(config, |world| async move {
        let member = world.clone().start(MEMBER, move |env| async move {
            let replica = start(world.clone(), MEMBER, env).await;
            overwrite(&world, &replica).await;
            scenario(world, replica).await;
        });
        member.await.expect("the scenario ends");
    }));
}

/// Runs `scenario` on one of three members that is cut off, and needs a snapshot once the network heals. The scenario
/// also gets the leader's revision. Rebuilding this member's history takes seconds, because each compaction needs a commit.
fn with_lagging_member<F>(scenario: impl FnOnce(World, Replica<SimEnv>, View, Revision) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let config = WorldConfig { members: 3, time_max: 1000 * WAIT, ..WorldConfig::new(1) };
    assert!(env::passes(config, |world| async move {
        let starts =
            world.members().into_iter().map(|id| world.start(id, |env| start(world.clone(), id, env)));
        let mut others = Vec::from_iter(join_all(starts).await.into_iter().flatten());
        let replica = others.remove(0);
        overwrite(&world, &replica).await;
        let (view, _pin) = replica.backups().view();
        for _ in 0..400 {
            put(&replica).await;
            compact(&replica).await;
        }
        overwrite(&world, &replica).await;
        world.net().partition(&[MEMBER], &world.members()[1..]);
        world.sleep(WAIT).await;
        overwrite(&world, &others[0]).await;
        compact(&others[0]).await;
        world.sleep(WAIT).await;
        for other in &others {
            other.backups().request_snapshot();
        }
        world.sleep(12 * WAIT).await;
        scenario(world, replica, view, others[0].handle().revision()).await;
    }));
}

async fn put(replica: &Replica<SimEnv>) {
    let put = Op::Put { key: "key".into(), value: VALUE, lease: StoreLeaseId(0) };
    let txn = Txn { success: vec![put], ..Txn::default() };
    replica.handle().txn(txn, WriteContext::default(), WAIT).await.expect("the write succeeds");
}

async fn overwrite(world: &World, replica: &Replica<SimEnv>) {
    for _ in 0..10 {
        put(replica).await;
    }
    world.sleep(WAIT).await;
}

async fn compact(replica: &Replica<SimEnv>) {
    let command = Command::Compact { revision: replica.handle().revision() };
    replica.handle().propose(command, WriteContext::default(), WAIT).await.expect("the compaction succeeds");
}

async fn read_old_value(view: &View) -> Result<Bytes, ReadError> {
    let range = Range { revision: Some(Revision(4)), ..Range::now(KeyRange::key("key")) };
    Ok(view.read(&range).await?.kvs[0].value.clone())
}

#[test]
fn pinned_view_keeps_what_the_log_has_compacted() {
    with_history(async |world, replica| {
        let (view, _pin) = replica.backups().view();
        compact(&replica).await;
        overwrite(&world, &replica).await;
        world.history(MEMBER).wipe();
        assert_eq!(read_old_value(&view).await, Ok(VALUE));
    });
}

#[test]
fn read_fails_if_the_snapshot_has_compacted_its_value() {
    with_history(async |world, replica| {
        let (view, _pin) = replica.backups().view();
        compact(&replica).await;
        replica.backups().request_snapshot();
        overwrite(&world, &replica).await;
        world.history(MEMBER).wipe();
        let read = read_old_value(&view).await;
        assert!(matches!(read, Err(ReadError::Compacted { .. })), "{read:?}");
    });
}

#[test]
fn rebuild_that_failed_is_repeated_in_full() {
    with_history(async |world, replica| {
        let (view, _pin) = replica.backups().view();
        let history = world.history(MEMBER);
        history.wipe();
        history.set_full(true);
        let free_space = async {
            world.sleep(WAIT).await;
            history.set_full(false);
        };
        assert_eq!(join(read_old_value(&view), free_space).await.0, Ok(VALUE));
    });
}

/// The snapshot's old values could not be archived meanwhile, and may not fit in memory.
#[test]
fn snapshot_is_received_after_the_rebuild() {
    with_lagging_member(async |world, replica, view, latest| {
        world.history(MEMBER).wipe();
        let heal = async {
            world.sleep(WAIT / 5).await;
            world.net().heal();
        };
        assert_eq!(join(read_old_value(&view), heal).await.0, Ok(VALUE));
        assert!(replica.handle().revision() < latest);
        world.sleep(WAIT).await;
        assert_eq!(replica.handle().revision(), latest);
    });
}

#[test]
fn received_snapshot_replaces_one_that_waits_for_a_failing_rebuild() {
    with_lagging_member(async |world, replica, _, latest| {
        let history = world.history(MEMBER);
        history.wipe();
        history.set_full(true);
        replica.backups().request_snapshot();
        world.sleep(4 * WAIT).await;
        world.net().heal();
        world.sleep(2 * WAIT).await;
        assert_eq!(replica.handle().revision(), latest);
        history.set_full(false);
        world.sleep(2 * WAIT).await;
        assert_eq!(replica.stopped().now_or_never(), None);
        put(&replica).await;
    });
}
