//! Backs up a partitioned cluster under load and restores it. Acknowledged writes must survive, even across a
//! power loss right after the restore, and revisions must not go backward.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Crash, SimEnv, World, WorldConfig};
use store_api::{
    Consistency, KeyRange, Member, MemberId, Op, Range, ReadError, Revision, StoreHandle, StoreLeaseId, Txn,
    WriteContext,
};
use store_backup::Content;
use store_raft::backup::{self, Backups};
use store_raft::{Replica, ReplicaConfig};
use tokio::sync::oneshot;

const WAIT: Duration = Duration::from_secs(5);
/// The revision bump applied by the restore.
const BUMP: u64 = 1_000_000;

/// A running member.
struct Running {
    id: MemberId,
    store: StoreHandle,
    backups: Arc<dyn Backups>,
}

async fn start(world: &World, cluster: &'static str, members: &[Member]) -> Vec<Running> {
    let mut running = Vec::new();
    for member in members {
        let (sender, receiver) = oneshot::channel();
        let config = ReplicaConfig::new(cluster, member.clone(), members.to_vec());
        drop(world.start(member.id, move |env| async move {
            let replica = Replica::start(env, config).await.expect("the replica starts");
            sender.send((replica.handle(), replica.backups())).ok();
            replica.stopped().await;
        }));
        let (store, backups) = receiver.await.expect("the task is not killed");
        running.push(Running { id: member.id, store, backups });
    }
    running
}

/// Writes `number` to a fixed key and returns whether the write was acknowledged.
async fn write(world: &World, through: &Running, number: u64) -> bool {
    let put = Op::Put { key: "n".into(), value: number.to_string().into(), lease: StoreLeaseId(0) };
    let (store, txn) = (through.store.clone(), Txn { success: vec![put], ..Txn::default() });
    let written = async move { store.txn(txn, WriteContext::default(), WAIT).await.is_ok() };
    world.start(through.id, move |_: SimEnv| written).await.unwrap_or(false)
}

async fn read(world: &World, from: &Running, revision: Option<Revision>) -> Result<u64, ReadError> {
    let range = Range { revision, ..Range::now(KeyRange::key("n")) };
    let store = from.store.clone();
    let read = async move { store.range(&range, Consistency::Linearizable, WAIT).await };
    let found = world.start(from.id, move |_: SimEnv| read).await.expect("the task is not killed")?;
    Ok(found.kvs.first().map_or(0, |kv| number(&kv.value)))
}

fn number(value: &Bytes) -> u64 {
    std::str::from_utf8(value).expect("valid UTF-8").parse().expect("a number")
}

async fn back_up_and_restore(world: World) {
    let mut rng = world.rng("backup");
    let members: Vec<Member> = world.members().into_iter().map(|id| world.member(id)).collect();
    let before = start(&world, "before", &members).await;
    let mut acknowledged = 0;
    let writes = 20 + rng.below(40);
    for number in 1..=writes {
        if number == writes / 2 {
            // The other two members keep a quorum, whichever was the leader.
            world.net().partition(&[members[0].id], &[members[1].id, members[2].id]);
        }
        if write(&world, &before[1 + rng.below(2) as usize], number).await {
            acknowledged = number;
        }
    }
    let (store, backups) = (before[1].store.clone(), before[1].backups.clone());
    let taking = world.start(before[1].id, move |_: SimEnv| async move {
        store.barrier(Consistency::Linearizable, WAIT).await.expect("a quorum");
        let (view, _pin) = backups.view();
        backup::frames(&view).await.expect("a backup")
    });
    // Write concurrently with the backup.
    write(&world, &before[2], writes + 1).await;
    let content =
        Content::from_snapshot(&taking.await.expect("the task is not killed")).expect("the backup is valid");
    let kept = content.kvs.first().map_or(0, |kv| number(&kv.value));
    assert!(
        (acknowledged..=writes + 1).contains(&kept),
        "the backup has {kept}, but {acknowledged} was acknowledged"
    );
    drop(before);
    members.iter().for_each(|member| world.kill(member.id, Crash::Power));
    world.net().heal();

    let members: Vec<Member> = (11..=13).map(|id| world.member(MemberId(id))).collect();
    for member in &members {
        let (content, all) = (content.clone(), members.clone());
        let restored = world.start(member.id, move |env| async move {
            let state = content.restore(BUMP, backup::RESTORED_AT).expect("a state");
            backup::restore(&env, &state, &all).await
        });
        restored.await.expect("the task is not killed").expect("the restore succeeds");
        // The restore must be durable on return.
        world.kill(member.id, Crash::Power);
    }
    let after = start(&world, "after", &members).await;
    for member in &after {
        assert_eq!(read(&world, member, None).await, Ok(kept));
        let historical = read(&world, member, Some(content.revision)).await;
        assert!(matches!(historical, Err(ReadError::Compacted { .. })), "{historical:?}");
    }
    assert!(write(&world, &after[0], kept + 1).await, "the new cluster accepts writes");
    assert!(after[0].store.revision().0 > content.revision.0 + BUMP);
}

#[test]
fn backup_of_partitioned_cluster_restores() {
    for seed in 1..=4 {
        assert!(env::passes(WorldConfig::new(seed), back_up_and_restore), "seed {seed}");
    }
}
