//! A read that finds the history database damaged waits for a rebuild. That must end, whatever has happened since the
//! read's view was taken.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use sim::env::{self, SimEnv, World, WorldConfig};
use store_api::{
    Command, KeyRange, MemberId, Op, Range, ReadError, Revision, StoreLeaseId, Txn, WriteContext,
};
use store_mvcc::{ArchiveConfig, View};
use store_raft::{Replica, ReplicaConfig};

const MEMBER: MemberId = MemberId(1);
const WAIT: Duration = Duration::from_secs(5);
const VALUE: Bytes = Bytes::from_static(b"value");

/// Runs `scenario` on a single member that has evicted the old values of one key.
fn with_history<F>(scenario: impl FnOnce(World, Replica<SimEnv>) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let config = WorldConfig { members: 1, time_max: 12 * WAIT, ..WorldConfig::new(1) };
    assert!(env::passes(config, |world| async move {
        let mut config = ReplicaConfig::new("simulated", world.member(MEMBER), vec![world.member(MEMBER)]);
        config.archive = ArchiveConfig { resident_bytes: 0, block_bytes: 10, ..config.archive };
        let history = Arc::new(world.history(MEMBER));
        let member = world.clone().start(MEMBER, move |env| async move {
            let replica =
                Replica::start_with_history(env, config, history).await.expect("the replica starts");
            overwrite(&world, &replica).await;
            scenario(world, replica).await;
        });
        member.await.expect("the scenario ends");
    }));
}

async fn overwrite(world: &World, replica: &Replica<SimEnv>) {
    for _ in 0..10 {
        let put = Op::Put { key: "key".into(), value: VALUE, lease: StoreLeaseId(0) };
        let txn = Txn { success: vec![put], ..Txn::default() };
        replica.handle().txn(txn, WriteContext::default(), WAIT).await.expect("the write succeeds");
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
