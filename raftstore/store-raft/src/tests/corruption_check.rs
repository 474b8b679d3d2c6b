//! Detection and quarantine of a member whose state has diverged.

use std::sync::atomic::Ordering;
use std::time::Duration;

use store_api::{Command, StoreLeaseId, Term};

use super::cluster::{Cluster, WAIT, put};
use crate::config::SnapshotConfig;
use crate::error::StartError;
use crate::replica::Replica;

/// Simulates corruption by applying a command that is not in the log.
fn corrupt(cluster: &Cluster, id: u64) {
    let mut mvcc = cluster.replica(id).components.state.storage.mvcc.lock();
    let corruption = Command::LeaseGrant { id: StoreLeaseId(7), ttl_seconds: 3600 };
    let at = mvcc.applied().0;
    mvcc.apply(at, Term(1), &corruption, None).outcome.expect("applied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_is_quarantined() {
    let mut cluster = Cluster::start(3).await;
    let holder = cluster.holder().await;
    put(&cluster.handle(holder), "a", "1").await.expect("write");
    let victim = cluster.follower().await;
    corrupt(&cluster, victim);
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != victim).collect();
    let stopped = async {
        loop {
            for id in &others {
                // Write through both, because the leader may change.
                put(&cluster.handle(*id), "b", "2").await.ok();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        reason = cluster.replica(victim).stopped() => assert!(reason.contains("diverged"), "{reason}"),
        () = stopped => {}
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("divergence was not detected"),
    }
    cluster.kill(victim).await;
    let rejection = Replica::start(cluster.env(victim).await, cluster.config(victim)).await;
    assert!(matches!(rejection, Err(StartError::Damaged(_))), "a quarantined member must not restart");
    put(&cluster.handle(others[0]), "b", "3").await.expect("the majority accepts writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_leader_does_not_pass_its_state_on_in_a_snapshot() {
    let snapshots = SnapshotConfig { log_writes: 100, entries_kept: 0, ..SnapshotConfig::default() };
    let mut cluster = Cluster::start_with(3, snapshots).await;
    let lagging = cluster.follower().await;
    cluster.kill(lagging).await;
    let victim = cluster.holder().await;
    let store = cluster.handle(victim);
    put(&store, "a", "1").await.expect("write");
    corrupt(&cluster, victim);
    put(&store, "a", "2").await.expect("write");
    let storage = |id| &cluster.replica(id).components.state.storage;
    let is_disputed = |id: &u64| storage(*id).progress.is_disputed.load(Ordering::Relaxed);
    cluster.eventually("both notice", |cluster| cluster.ids().iter().all(is_disputed).then_some(())).await;
    for n in 0..150 {
        put(&store, "b", &n.to_string()).await.expect("write");
    }
    // Long enough for the maintenance loop to take a snapshot and purge the log.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert!(storage(victim).latest_snapshot.get().is_none());

    cluster.run(lagging).await;
    let stopped = tokio::time::timeout(2 * WAIT, cluster.replica(victim).stopped()).await;
    assert!(stopped.expect("the diverged member is outvoted").contains("diverged"));
    cluster.kill(victim).await;
    cluster.converge().await;
    let has_snapshot =
        |cluster: &Cluster, id| cluster.replica(id).components.state.storage.latest_snapshot.get();
    cluster.eventually("snapshots resume", |cluster| has_snapshot(cluster, lagging)).await;
}
