//! A graceful shutdown must finish even if the member's disk has failed or is full. Otherwise the process would
//! neither serve nor exit, and `xebec upgrade` would never restart it.

use std::sync::Arc;
use std::time::Duration;

use sim::env::{self, SimEnv, World, WorldConfig};
use store_api::{MemberId, Op, StoreLeaseId, Txn, WriteContext};
use store_log::LogConfig;
use store_raft::{Replica, ReplicaConfig};

/// The number of seeds for each fault.
const SEEDS: u64 = 50;
/// With these sizes, the log needs a new segment several times a second, and so stalls soon after the disk is full.
const SEGMENT_BYTES: u64 = 32 << 10;
const VALUE_BYTES: usize = 1 << 10;
/// The time that a shutdown may take. Handing over the leadership takes five seconds at most.
const SHUTDOWN_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Every operation fails.
    Failing,
    /// One in three operations fails.
    Flaky,
    Full,
    /// The history database has no space, whereas the log has.
    FullHistory,
}

/// Starts all members, each with a client that writes continuously. Returns them in the order of their IDs.
async fn start_under_load(world: &World) -> Vec<Arc<Replica<SimEnv>>> {
    let members: Vec<_> = world.members().into_iter().map(|id| world.member(id)).collect();
    let mut replicas = Vec::new();
    for id in world.members() {
        let config = ReplicaConfig::new("simulated", world.member(id), members.clone());
        let log =
            LogConfig { segment_bytes: SEGMENT_BYTES, first_segment_bytes: SEGMENT_BYTES, ..config.log };
        let config = ReplicaConfig { log, ..config };
        let history = Arc::new(world.history(id));
        let started = world.start(id, move |env| Replica::start_with_history(env, config, history));
        let replica = started.await.expect("the task is not killed").expect("the replica starts");
        let (store, clock) = (replica.handle(), world.clone());
        drop(world.start(id, move |_| async move {
            loop {
                let put =
                    Op::Put { key: "k".into(), value: vec![0; VALUE_BYTES].into(), lease: StoreLeaseId(0) };
                let txn = Txn { success: vec![put], ..Txn::default() };
                store.txn(txn, WriteContext::default(), Duration::from_secs(1)).await.ok();
                clock.sleep(Duration::from_millis(20)).await;
            }
        }));
        replicas.push(Arc::new(replica));
    }
    replicas
}

fn inject(world: &World, id: MemberId, fault: Fault) {
    match fault {
        Fault::Failing => world.disk(id).set_failing(true),
        Fault::Flaky => world.disk(id).set_error_rate(3),
        Fault::Full => world.disk(id).set_full(true),
        Fault::FullHistory => world.history(id).set_full(true),
    }
}

/// Shuts a random member down, and injects `fault` at a random moment before or during that shutdown.
async fn shut_down_with_fault(world: World, fault: Fault) {
    let replicas = start_under_load(&world).await;
    let mut rng = world.rng("shutdown");
    world.sleep(rng.millis(1000, 1500)).await;
    let index = rng.below(replicas.len() as u64);
    let (id, replica) = (MemberId(index + 1), replicas[index as usize].clone());
    if rng.chance(1, 2) {
        inject(&world, id, fault);
        world.sleep(rng.millis(0, 3000)).await;
    }
    let shutdown = world.start(id, move |_| async move {
        replica.retire().await;
        replica.shutdown().await;
    });

    // A follower stops almost at once, whereas a leader first waits for its successor.
    let delay_max = rng.one_of(&[0, 2, 30]);
    world.sleep(rng.millis(0, delay_max)).await;
    inject(&world, id, fault);
    tokio::select! {
        biased;
        result = shutdown => result.expect("the task is not killed"),
        () = world.sleep(SHUTDOWN_MAX) => panic!("member {id} did not stop"),
    }
}

#[track_caller]
fn check(fault: Fault) {
    let passes =
        |seed: &u64| env::passes(WorldConfig::new(*seed), move |world| shut_down_with_fault(world, fault));
    let failed: Vec<u64> = (0..SEEDS).filter(|seed| !passes(seed)).collect();
    assert!(failed.is_empty(), "seeds {failed:?}");
}

#[test]
fn shutdown_finishes_on_a_failing_disk() {
    check(Fault::Failing);
}

#[test]
fn shutdown_finishes_on_a_flaky_disk() {
    check(Fault::Flaky);
}

#[test]
fn shutdown_finishes_on_a_full_disk() {
    check(Fault::Full);
}

#[test]
fn shutdown_finishes_with_a_full_history_database() {
    check(Fault::FullHistory);
}
