//! Members of two releases, one after the other exchanged while clients write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use store_api::{ChangeError, StoreHandle, WrittenAt};

use super::Cluster;
use super::cluster::{WAIT, get, member, put};
use crate::Replica;
use crate::envelope::{ENVELOPE_LEVEL, FEATURE_LEVEL};

/// Writes without a pause, through whichever member takes it.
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

/// Whether the newest write of the load has a time, which only the higher level brings.
fn is_stamped(cluster: &Cluster, member: u64) -> bool {
    let history = cluster.handle(member).key_history(&Bytes::from("load"), 1).expect("running");
    history.versions.first().is_some_and(|version| version.at != WrittenAt::UNKNOWN)
}

async fn exchange(cluster: &mut Cluster, id: u64, level: u32) {
    cluster.kill(id).await;
    cluster.set_level(level);
    cluster.run(id).await;
    get(&cluster.handle(id), "load").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_two_levels_run_together_under_load_and_the_way_back_is_open_until_all_have_the_new_one() {
    let mut cluster = Cluster::start_at_level(3, ENVELOPE_LEVEL).await;
    for id in [1, 2] {
        let load = Load::through(cluster.handle(3));
        exchange(&mut cluster, id, FEATURE_LEVEL).await;
        // Long enough for members to ask each other.
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(load.end().await > 0);
        assert!(!is_stamped(&cluster, 3), "what one member cannot read was written");
    }
    // Back again, and forth.
    let load = Load::through(cluster.handle(3));
    exchange(&mut cluster, 1, ENVELOPE_LEVEL).await;
    exchange(&mut cluster, 1, FEATURE_LEVEL).await;
    assert!(load.end().await > 0);
    cluster.converge().await;
    assert!(!is_stamped(&cluster, 1));

    let load = Load::through(cluster.handle(2));
    exchange(&mut cluster, 3, FEATURE_LEVEL).await;
    cluster.eventually("the new level is in use", |cluster| is_stamped(cluster, 3).then_some(())).await;
    let written = load.end().await;
    assert_eq!(get(&cluster.handle(3), "load").await, Some(written.to_string()));
    cluster.converge().await;

    // From here on there is no way back, neither for a member nor with a new one.
    cluster.set_level(ENVELOPE_LEVEL);
    cluster.run(4).await;
    let through = cluster.holder().await;
    let refused = cluster.replica(through).add_learner(member(4), WAIT).await;
    assert!(
        matches!(&refused, Err(ChangeError::Rejected(why)) if why.contains("newer release")),
        "{refused:?}"
    );
    cluster.kill(4).await;
    let old = cluster.follower().await;
    cluster.kill(old).await;
    let why = match Replica::start(cluster.env(old).await, cluster.config(old)).await {
        Err(error) => error.to_string(),
        // What it has on its disk it can read: it stops at the first entry that it cannot.
        Ok(replica) => {
            let why = tokio::time::timeout(WAIT, replica.stopped()).await.expect("it stops");
            replica.shutdown().await;
            why
        }
    };
    assert!(why.contains("feature level"), "{why}");
    cluster.set_level(FEATURE_LEVEL);
    put(&cluster.handle(cluster.holder().await), "after", "v").await.expect("the others go on");
}
