//! Slow and full disks. A leader with an unhealthy disk transfers leadership, unless all disks are equally
//! bad. If the followers' disks are full, it accepts only writes that free space. A write through a follower
//! takes no longer than the fsync and the messages it needs.

use std::time::Duration;

use sim::env::{self, DiskConfig, NetConfig, SimEnv, World, WorldConfig};
use store_api::{KeyRange, MemberId, Op, StoreHandle, StoreLeaseId, Txn, WriteContext};
use store_raft::{Replica, ReplicaConfig};

/// The disk fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Slow,
    AllSlow,
    Full,
    OthersFull,
}

async fn start(world: &World) -> Vec<StoreHandle> {
    let members: Vec<_> = world.members().into_iter().map(|id| world.member(id)).collect();
    let mut handles = Vec::new();
    for id in world.members() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let config = ReplicaConfig::new("simulated", world.member(id), members.clone());
        drop(world.start(id, move |env| async move {
            let replica = Replica::start(env, config).await.expect("the replica starts");
            sender.send(replica.handle()).ok();
            replica.stopped().await;
        }));
        handles.push(receiver);
    }
    let mut stores = Vec::new();
    for handle in handles {
        stores.push(handle.await.expect("the task is not killed"));
    }
    stores
}

fn leader(stores: &[StoreHandle]) -> Option<MemberId> {
    let mut leases = stores.iter().filter_map(|store| store.leader_lease()).filter(|lease| lease.is_self);
    leases.next().map(|lease| lease.holder.id)
}

async fn write(world: &World, stores: &[StoreHandle], number: u64) -> bool {
    let put = Op::Put { key: "k".into(), value: number.to_string().into(), lease: StoreLeaseId(0) };
    propose(world, stores, number, put).await
}

async fn propose(world: &World, stores: &[StoreHandle], number: u64, op: Op) -> bool {
    let at = number as usize % stores.len();
    let store = stores[at].clone();
    let txn = Txn { success: vec![op], ..Txn::default() };
    let work = async move { store.txn(txn, WriteContext::default(), Duration::from_secs(1)).await.is_ok() };
    world.start(MemberId(1 + at as u64), move |_: SimEnv| work).await.unwrap_or(false)
}

/// Writes for `duration`. Returns the final leader and the number of leader changes.
async fn write_for(world: &World, stores: &[StoreHandle], duration: Duration) -> (Option<MemberId>, u32) {
    let until = world.now() + duration;
    let (mut last, mut changes, mut number) = (leader(stores), 0, 0);
    while world.now() < until {
        number += 1;
        write(world, stores, number).await;
        world.sleep(Duration::from_millis(100)).await;
        if let Some(now) = leader(stores)
            && last != Some(now)
        {
            changes += u32::from(last.is_some());
            last = Some(now);
        }
    }
    (last, changes)
}

async fn run_with_fault(world: World, fault: Fault) {
    let stores = start(&world).await;
    let (first, _) = write_for(&world, &stores, Duration::from_secs(3)).await;
    let first = first.expect("there is a leader");
    let slow = DiskConfig {
        sync: (Duration::from_millis(150), Duration::from_millis(250)),
        ..DiskConfig::default()
    };
    let others: Vec<_> = world.members().into_iter().filter(|id| *id != first).collect();
    match fault {
        Fault::Slow => world.disk(first).set_config(slow),
        Fault::AllSlow => world.members().into_iter().for_each(|id| world.disk(id).set_config(slow.clone())),
        Fault::Full => world.disk(first).set_full(true),
        Fault::OthersFull => others.iter().for_each(|id| world.disk(*id).set_full(true)),
    }
    let (second, changes) = write_for(&world, &stores, Duration::from_secs(15)).await;
    if matches!(fault, Fault::AllSlow | Fault::OthersFull) {
        assert_eq!((second, changes), (Some(first), 0), "no member has a better disk");
        if fault == Fault::OthersFull {
            assert!(!write(&world, &stores, 1).await, "no quorum has free space");
            let delete = Op::Delete { range: KeyRange::key("k") };
            assert!(propose(&world, &stores, 1, delete).await, "deletes are accepted");
            world.disk(others[0]).set_full(false);
            write_for(&world, &stores, Duration::from_secs(5)).await;
            assert!(write(&world, &stores, 1).await, "a quorum has free space again");
        }
        return;
    }
    let second = second.expect("there is a leader");
    assert_ne!(first, second, "leadership was not transferred");
    assert_eq!(changes, 1, "leadership moves exactly once");
    assert!(write(&world, &stores, 2).await || write(&world, &stores, 3).await, "writes are accepted");
    // Leadership does not move back when the disk recovers.
    world.disk(first).set_config(DiskConfig::default());
    world.disk(first).set_full(false);
    assert_eq!(write_for(&world, &stores, Duration::from_secs(5)).await, (Some(second), 0));
}

/// Checks the latency of isolated writes through a follower on 1 ms links. Each needs four messages: the
/// forward, the append, its acknowledgment, and the commit notification, which must not be delayed.
async fn write_through_a_follower(world: World, sync: Duration) {
    const MESSAGES: u32 = 4;
    let stores = start(&world).await;
    let (leader, _) = write_for(&world, &stores, Duration::from_secs(3)).await;
    // The number of a write selects the member that it goes through.
    let number = u64::from(leader == Some(MemberId(1)));
    for _ in 0..20 {
        // Wait long enough for the log to go idle.
        world.sleep(Duration::from_millis(300)).await;
        let started = world.now();
        assert!(write(&world, &stores, number).await, "the write succeeds");
        let took = world.now() - started;
        assert!(took < sync + Duration::from_millis(2) * MESSAGES, "{took:?} with syncs of {sync:?}");
    }
}

#[track_caller]
fn check(seed: u64, fault: Fault) {
    // A lost message can delay a follower for longer than the timeout of a write, whatever the disks do.
    let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
    let config = WorldConfig { net, ..WorldConfig::new(seed) };
    assert!(env::passes(config, move |world| run_with_fault(world, fault)), "seed {seed}");
}

#[test]
fn slow_disk_triggers_leadership_transfer() {
    check(1, Fault::Slow);
}

#[test]
fn full_disk_triggers_leadership_transfer() {
    check(2, Fault::Full);
}

#[test]
fn puts_are_rejected_while_no_quorum_has_free_space() {
    (1..=6).for_each(|seed| check(seed, Fault::OthersFull));
}

#[test]
fn leadership_stays_where_all_disks_are_slow() {
    check(3, Fault::AllSlow);
}

#[test]
fn a_leader_is_elected_when_every_sync_takes_60_ms() {
    let sync = Duration::from_millis(60);
    for seed in 1..=3 {
        let disk = DiskConfig { sync: (sync, sync), stall_one_in: 0, ..DiskConfig::default() };
        let elect = |world: World| async move {
            let stores = start(&world).await;
            assert!(
                write_for(&world, &stores, Duration::from_secs(8)).await.0.is_some(),
                "there is a leader"
            );
        };
        assert!(env::passes(WorldConfig { disk, ..WorldConfig::new(seed) }, elect), "seed {seed}");
    }
}

#[test]
fn forwarded_write_has_no_added_latency() {
    let message = Duration::from_millis(1);
    for sync in [1, 40].map(Duration::from_millis) {
        let config = WorldConfig {
            disk: DiskConfig { sync: (sync, sync), stall_one_in: 0, ..DiskConfig::default() },
            net: NetConfig {
                delay: (message, message),
                late_one_in: 0,
                lost_one_in: 0,
                ..NetConfig::default()
            },
            ..WorldConfig::new(5)
        };
        assert!(env::passes(config, move |world| write_through_a_follower(world, sync)), "{sync:?}");
    }
}
