//! Rolling upgrades and downgrades between feature levels under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use store_api::{ChangeError, StoreHandle, WrittenAt};

use super::Cluster;
use super::cluster::{WAIT, get, member, put};
use crate::encoding::envelope::{ENVELOPE_LEVEL, FEATURE_LEVEL};
use crate::replica::Replica;

/// A continuous write load through one member.
struct Load {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Load {
    fn through(store: StoreHandle) -> Load {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count) = (stop.clone(), written.clone());
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let next = count.load(Ordering::Relaxed) + 1;
                if put(&store, "load", &next.to_string()).await.is_ok() {
                    count.store(next, Ordering::Relaxed);
                }
            }
        });
        Load { stop, written, task }
    }

    async fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("the load ends");
        self.written.load(Ordering::Relaxed)
    }
}

/// Returns whether the load's latest write has a timestamp, which requires the higher level.
fn is_stamped(cluster: &Cluster, member: u64) -> bool {
    let history = cluster.handle(member).key_history(&Bytes::from("load"), 1).expect("running");
    history.versions.first().is_some_and(|version| version.at != WrittenAt::UNKNOWN)
}

async fn restart_at_level(cluster: &mut Cluster, id: u64, level: u32) {
    cluster.kill(id).await;
    cluster.set_level(level);
    cluster.run(id).await;
    get(&cluster.handle(id), "load").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_allows_downgrade_until_all_members_upgrade() {
    let mut cluster = Cluster::start_at_level(3, ENVELOPE_LEVEL).await;
    for id in [1, 2] {
        let load = Load::through(cluster.handle(3));
        restart_at_level(&mut cluster, id, FEATURE_LEVEL).await;
        // Leave time for feature level negotiation.
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(load.end().await > 0);
        assert!(!is_stamped(&cluster, 3), "wrote an entry that one member cannot read");
    }
    // Downgrade one member and upgrade it again.
    let load = Load::through(cluster.handle(3));
    restart_at_level(&mut cluster, 1, ENVELOPE_LEVEL).await;
    restart_at_level(&mut cluster, 1, FEATURE_LEVEL).await;
    assert!(load.end().await > 0);
    cluster.converge().await;
    assert!(!is_stamped(&cluster, 1));

    let load = Load::through(cluster.handle(2));
    restart_at_level(&mut cluster, 3, FEATURE_LEVEL).await;
    cluster.eventually("the new level is in use", |cluster| is_stamped(cluster, 3).then_some(())).await;
    let written = load.end().await;
    assert_eq!(get(&cluster.handle(3), "load").await, Some(written.to_string()));
    cluster.converge().await;

    // From here on, the lower level is rejected for both existing and new members.
    cluster.set_level(ENVELOPE_LEVEL);
    cluster.run(4).await;
    let through = cluster.holder().await;
    let rejection = cluster.replica(through).operations().add_learner(member(4), WAIT).await;
    assert!(
        matches!(&rejection, Err(ChangeError::Rejected(reason)) if reason.contains("newer release")),
        "{rejection:?}"
    );
    cluster.kill(4).await;
    let old = cluster.follower().await;
    cluster.kill(old).await;
    let reason = match Replica::start(cluster.env(old).await, cluster.config(old)).await {
        Err(error) => error.to_string(),
        // The member can read its own disk, but stops at the first entry of the higher level.
        Ok(replica) => {
            let reason = tokio::time::timeout(WAIT, replica.stopped()).await.expect("it stops");
            replica.shutdown().await;
            reason
        }
    };
    assert!(reason.contains("feature level"), "{reason}");
    cluster.set_level(FEATURE_LEVEL);
    put(&cluster.handle(cluster.holder().await), "after", "v")
        .await
        .expect("the other members accept writes");
}
