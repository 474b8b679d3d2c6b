//! A bit flip in the last write to the WAL must not pass for a torn tail, because that write was acknowledged.

use std::path::Path;
use std::time::Duration;

use sim::env::{self, Crash, NetConfig, SimEnv, World, WorldConfig};
use store_api::{
    Consistency, KeyRange, MemberId, Op, Range, StoreHandle, StoreLeaseId, Term, Txn, WriteContext,
};
use store_log::{Log, LogConfig, OpenError, Vote};
use store_raft::{Replica, ReplicaConfig};

const WAIT: Duration = Duration::from_secs(10);

async fn start(world: &World, id: MemberId) -> Option<StoreHandle> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let members = world.members().into_iter().map(|id| world.member(id)).collect();
    let config = ReplicaConfig::new("torn", world.member(id), members);
    world.start(id, move |env| async move {
        if let Ok(replica) = Replica::start(env, config).await {
            sender.send(replica.handle()).ok();
            replica.stopped().await;
        }
    });
    receiver.await.ok()
}

async fn put(world: &World, id: MemberId, store: &StoreHandle, key: &'static str) {
    let put = Op::Put { key: key.into(), value: "value".into(), lease: StoreLeaseId(0) };
    let (store, txn) = (store.clone(), Txn { success: vec![put], ..Txn::default() });
    let written =
        world.start(id, |_: SimEnv| async move { store.txn(txn, WriteContext::default(), WAIT).await });
    written.await.expect("the member runs").expect("a quorum is connected");
}

fn flip_last_write(world: &World, id: MemberId) {
    let disk = world.disk(id);
    let (segment, _) =
        disk.files().into_iter().rfind(|(path, _)| path.extension() == Some("seg".as_ref())).expect("a WAL");
    disk.damage(&segment, disk.last_write_offset(&segment).expect("a write"), 1).expect("the file exists");
}

/// Returns whether the write survived.
async fn lose_the_last_write(world: World) -> bool {
    let ids = world.members();
    let mut stores = Vec::new();
    for id in &ids {
        stores.push(start(&world, *id).await.expect("the disk is intact"));
    }
    put(&world, ids[0], &stores[0], "first").await;
    let leader = stores[0].status().leader.expect("a write was committed");
    let store = &stores[ids.iter().position(|id| *id == leader).expect("a member")];
    let followers: Vec<_> = ids.into_iter().filter(|id| *id != leader).collect();
    let (torn, lagging) = (followers[0], followers[1]);

    // Duplicates of these appends still arrive after the restart.
    world.net().set_config(NetConfig { duplicated_one_in: 1, ..NetConfig::default() });
    for _ in 0..20 {
        put(&world, leader, store, "earlier").await;
    }
    world.net().set_config(NetConfig::default());
    world.net().partition(&[leader, torn], &[lagging]);
    world.sleep(Duration::from_millis(100)).await;
    put(&world, leader, store, "last").await;
    world.kill(leader, Crash::Process);
    world.kill(torn, Crash::Process);
    flip_last_write(&world, torn);
    world.net().heal();
    start(&world, torn).await;
    world.sleep(Duration::from_secs(5)).await;

    let store = start(&world, leader).await.expect("the disk is intact");
    let read = world.start(leader, |_: SimEnv| async move {
        store.range(&Range::now(KeyRange::key("last")), Consistency::Linearizable, WAIT).await
    });
    read.await.expect("the member runs").is_ok_and(|read| read.kvs.len() == 1)
}

#[test]
fn delayed_appends_do_not_let_a_torn_member_vote() {
    let run = |seed| env::run(WorldConfig::new(seed), lose_the_last_write).outcome.expect("the run finishes");
    let survived: Vec<bool> = (1..=10).map(run).collect();
    assert!(!survived.contains(&false), "{survived:?}");
}

#[test]
fn a_saved_vote_is_never_part_of_a_torn_tail() {
    let vote = Vote { term: Term(2), voted_for: Some(MemberId(3)), committed: false };
    let open = async |env: SimEnv| {
        let config = LogConfig { first_segment_bytes: 64 << 10, ..LogConfig::default() };
        Log::open(&env, Path::new("log"), config).await
    };
    assert!(env::passes(WorldConfig::new(1), move |world: World| async move {
        let id = MemberId(1);
        let saved = world.start(id, move |env| async move {
            let (log, _) = open(env).await.expect("the WAL opens");
            log.save_vote(vote).await.expect("the disk works");
            // Closing the log would write a watermark.
            log
        });
        let _log = saved.await.expect("the member runs");
        world.kill(id, Crash::Process);
        flip_last_write(&world, id);
        let is_corrupt = |opened| matches!(opened, Err(OpenError::Corrupt { .. }));
        assert!(
            world
                .start(id, move |env| async move { is_corrupt(open(env).await) })
                .await
                .expect("the member runs")
        );
    }));
}
