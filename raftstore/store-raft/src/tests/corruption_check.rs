//! Detection and quarantine of a member whose state has diverged.

use store_api::{Command, StoreLeaseId, Term};

use super::cluster::{Cluster, put};
use crate::error::StartError;
use crate::replica::Replica;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_is_quarantined() {
    let mut cluster = Cluster::start(3).await;
    let holder = cluster.holder().await;
    put(&cluster.handle(holder), "a", "1").await.expect("write");
    let victim = cluster.follower().await;
    {
        // Simulate corruption by applying a command that is not in the log.
        let mut mvcc = cluster.replica(victim).components.state.storage.mvcc.lock();
        let corruption = Command::LeaseGrant { id: StoreLeaseId(7), ttl_seconds: 3600 };
        let at = mvcc.applied().0;
        mvcc.apply(at, Term(1), &corruption, None).outcome.expect("applied");
    }
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != victim).collect();
    let stopped = async {
        loop {
            for id in &others {
                // Write through both, because the leader may change.
                put(&cluster.handle(*id), "b", "2").await.ok();
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        reason = cluster.replica(victim).stopped() => assert!(reason.contains("diverged"), "{reason}"),
        () = stopped => {}
        () = tokio::time::sleep(std::time::Duration::from_secs(60)) => panic!("divergence was not detected"),
    }
    cluster.kill(victim).await;
    let rejection = Replica::start(cluster.env(victim).await, cluster.config(victim)).await;
    assert!(matches!(rejection, Err(StartError::Damaged(_))), "a quarantined member must not restart");
    put(&cluster.handle(others[0]), "b", "3").await.expect("the majority accepts writes");
}
