//! Recovery from quorum loss on simulated disks: survivors must report their state accurately, and a cluster
//! created from one must work.

use std::collections::BTreeSet;
use std::time::Duration;

use sim::env::{self, Crash, SimEnv, World, WorldConfig};
use store_api::{
    Consistency, KeyRange, Member, MemberId, Op, Range, Revision, StoreHandle, StoreLeaseId, Txn,
    WriteContext,
};
use store_mvcc::Mvcc;
use store_raft::recovery::{self, RecoveryError, Survivor};
use store_raft::{Replica, ReplicaConfig, backup};

const MEMBERS: u64 = 5;
const WAIT: Duration = Duration::from_secs(5);
/// A short timeout, because a write through a partitioned member will not succeed anyway.
const WRITE_WAIT: Duration = Duration::from_millis(700);

fn start(world: &World, cluster: &'static str, id: MemberId, members: Vec<Member>) -> Handles {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let config = ReplicaConfig::new(cluster, world.member(id), members);
    let task = world.start(id, move |env| async move {
        let replica = Replica::start(env, config).await.expect("the replica starts");
        sender.send(replica.handle()).ok();
        replica.stopped().await;
    });
    drop(task);
    Handles(Some(receiver), None)
}

/// The store handle of a member that may still be starting.
struct Handles(Option<tokio::sync::oneshot::Receiver<StoreHandle>>, Option<StoreHandle>);

impl Handles {
    async fn get(&mut self) -> StoreHandle {
        if let Some(receiver) = self.0.take() {
            self.1 = receiver.await.ok();
        }
        self.1.clone().expect("the member runs")
    }
}

/// Writes `number` to a fixed key through member `id`.
async fn write(world: &World, store: &StoreHandle, id: MemberId, number: u64) -> bool {
    let value = bytes::Bytes::from(number.to_string());
    let put = Op::Put { key: "n".into(), value, lease: StoreLeaseId(0) };
    let txn = Txn { success: vec![put], ..Txn::default() };
    let store = store.clone();
    let written = async move { store.txn(txn, WriteContext::default(), WRITE_WAIT).await.is_ok() };
    world.start(id, move |_: SimEnv| written).await.unwrap_or(false)
}

async fn inspect_member(world: &World, id: MemberId) -> (Survivor, Mvcc) {
    let inspected = world.start(id, |env| async move { recovery::inspect(&env).await });
    inspected.await.expect("the task is not killed").expect("the data directory is readable")
}

fn number(state: &Mvcc) -> u64 {
    let read = state.view().range(&Range::now(KeyRange::key("n"))).expect("read the current state");
    read.kvs
        .first()
        .map_or(0, |kv| std::str::from_utf8(&kv.value).expect("valid UTF-8").parse().expect("a number"))
}

async fn lose_a_quorum(world: World) {
    let members: Vec<Member> = world.members().into_iter().map(|id| world.member(id)).collect();
    let mut handles: Vec<Handles> =
        world.members().into_iter().map(|id| start(&world, "before", id, members.clone())).collect();
    let mut rng = world.rng("recovery");
    let mut stores = Vec::new();
    for handle in &mut handles {
        stores.push(handle.get().await);
    }
    let mut acknowledged = 0;
    let writes = 10 + rng.below(20);
    for number in 1..=writes {
        let through = rng.below(MEMBERS) as usize;
        // Partition random members, so that the logs end up different.
        if number % 6 == 0 {
            let victim = MemberId(1 + rng.below(MEMBERS));
            let others: Vec<MemberId> = world.members().into_iter().filter(|id| *id != victim).collect();
            world.net().heal();
            world.net().partition(&[victim], &others);
        }
        if write(&world, &stores[through], MemberId(1 + through as u64), number).await {
            acknowledged = number;
        }
    }
    let crash_kind = if rng.chance(1, 2) { Crash::Power } else { Crash::Process };
    drop(stores);
    drop(handles);
    for id in world.members() {
        world.kill(id, crash_kind);
    }
    world.net().heal();

    let mut all = Vec::new();
    for id in world.members() {
        all.push(inspect_member(&world, id).await);
    }
    // A majority has every acknowledged write, so recovery is rejected.
    let majority: Vec<Survivor> = all[..3].iter().map(|(survivor, _)| survivor.clone()).collect();
    let rejection = recovery::plan(&majority, &BTreeSet::new());
    assert_eq!(rejection, Err(RecoveryError::Majority { survivors: 3, voters: 5 }));
    let furthest = majority.iter().enumerate().max_by_key(|(_, one)| (one.last.1, one.last.0));
    let (furthest, _) = furthest.expect("three survivors");
    assert!(number(&all[furthest].1) >= acknowledged, "a majority lost an acknowledged write");

    let survivors: Vec<Survivor> = all[3..].iter().map(|(survivor, _)| survivor.clone()).collect();
    let plan = recovery::plan(&survivors, &BTreeSet::new()).expect("two of five survivors allow recovery");
    let (_, state) = &all[3 + plan.best];
    let kept = number(state);
    assert!(kept <= writes);
    let bumped = Revision(state.view().revision().0 + 1_000_000);
    let view = state.view();
    let kvs = view.range(&Range::now(KeyRange::all())).expect("read the current state").kvs;
    let kvs = kvs.iter().map(|kv| store_api::KeyValue::clone(kv));
    let fresh =
        Mvcc::from_contents(bumped, backup::RESTORED_AT, kvs, view.leases().into_iter(), view.settings())
            .expect("a state");

    // The new data directory must be durable on return.
    let me = MemberId(11);
    let member = world.member(me);
    let restored = world.start(me, move |env| async move {
        recovery::force_new_cluster(&env, &fresh, "after", &member).await
    });
    restored.await.expect("the task is not killed").expect("the recovery succeeds");
    world.kill(me, Crash::Power);
    let store = start(&world, "after", me, vec![world.member(me)]).get().await;
    let reader = store.clone();
    let read = world.start(me, move |_: SimEnv| async move {
        reader.range(&Range::now(KeyRange::key("n")), Consistency::Linearizable, WAIT).await
    });
    let read = read.await.expect("the task is not killed").expect("a read");
    let found = read.kvs.first().map_or(0, |kv| {
        std::str::from_utf8(&kv.value).expect("valid UTF-8").parse::<u64>().expect("a number")
    });
    assert_eq!(found, kept);
    let mut accepted = false;
    for _ in 0..10 {
        accepted = accepted || write(&world, &store, me, writes + 1).await;
    }
    assert!(accepted, "the new cluster accepts writes");
    assert!(store.revision() > bumped);
}

#[test]
fn recovered_cluster_keeps_the_best_survivors_state() {
    for seed in 1..=4 {
        let config = WorldConfig { members: MEMBERS, ..WorldConfig::new(seed) };
        assert!(env::passes(config, lose_a_quorum), "seed {seed}");
    }
}
