//! Writes and snapshot transfers that lose selected peer messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use store_api::MemberId;
use store_env::real::RealDisk;
use store_env::{PeerCallError, PeerMethod, PeerService};

use super::Cluster;
use super::cluster::{get, put};
use crate::config::{ReplicaConfig, SnapshotConfig};

/// What happens to a call.
enum Fate {
    Delivered,
    RequestLost,
    ReplyLost,
    /// The connection breaks while the receiver is handling the call.
    Canceled,
    /// The receiver is frozen, so the call lasts until its timeout.
    Unanswered,
}

/// A peer service whose calls meet the fate that `decide` picks.
struct Lossy<F> {
    inner: Arc<dyn PeerService>,
    decide: F,
}

#[async_trait]
impl<F: Fn(PeerMethod, &Bytes) -> Fate + Send + Sync + 'static> PeerService for Lossy<F> {
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        let fate = (self.decide)(method, &body);
        let call = self.inner.handle(from, method, body);
        match fate {
            Fate::Delivered => call.await,
            Fate::RequestLost => Err(PeerCallError::Timeout),
            Fate::ReplyLost => call.await.and(Err(PeerCallError::Timeout)),
            Fate::Unanswered => std::future::pending().await,
            Fate::Canceled => {
                call.now_or_never();
                Err(PeerCallError::Refused("connection reset".to_owned()))
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_write_that_filled_the_quota_is_not_rejected() {
    const QUOTA: usize = 5000;
    let mut cluster = Cluster::start(3).await;
    cluster.converge().await;
    for id in cluster.ids() {
        cluster.kill(id).await;
        cluster.run_with(ReplicaConfig { quota_bytes: QUOTA as u64, ..cluster.config(id) }).await;
    }
    let follower = cluster.follower().await;
    let forwards = Arc::new(AtomicUsize::new(0));
    for id in cluster.ids() {
        let forwards = forwards.clone();
        // The follower learns nothing about its write until a retry has met the full quota.
        let decide = move |method, body: &Bytes| match method {
            PeerMethod::Forward if forwards.fetch_add(1, Ordering::SeqCst) == 0 => Fate::ReplyLost,
            PeerMethod::Append
                if id == follower && body.len() > QUOTA && forwards.load(Ordering::SeqCst) < 2 =>
            {
                Fate::RequestLost
            }
            _ => Fate::Delivered,
        };
        cluster.intercept(id, |inner| Lossy { inner, decide });
    }
    let store = cluster.handle(follower);
    put(&store, "large", &"x".repeat(QUOTA)).await.expect("the first attempt took effect");
    assert!(store.status().stored_bytes > QUOTA as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_transfer_resumes_after_lost_chunks() {
    let snapshots =
        SnapshotConfig { log_writes: 10, entries_kept: 0, chunk_bytes: 4096, ..SnapshotConfig::default() };
    let mut cluster = Cluster::start_with(3, snapshots).await;
    cluster.converge().await;
    let lagging = cluster.follower().await;
    cluster.kill(lagging).await;
    let (writer, value) = (cluster.handle(cluster.holder().await), "x".repeat(250));
    let missed = writer.status().last_log.0 + 20;
    // The log is purged in steps of 64 entries.
    for n in 0..100 {
        put(&writer, &format!("k{n}"), &value).await.expect("write");
    }
    for id in cluster.ids() {
        let metrics = cluster.replica(id).components.state.raft.metrics();
        let purged = |_: &Cluster| metrics.borrow_watched().purged.filter(|purged| purged.index >= missed);
        cluster.eventually("the log is purged", purged).await;
    }
    // The leader replicates this write only once it knows that the snapshot is installed.
    put(&writer, "last", &value).await.expect("write");
    cluster.cut(lagging, true);
    cluster.run(lagging).await;
    // The snapshot has more chunks than ever get through in a row.
    let chunks = AtomicUsize::new(0);
    let decide = move |method, _: &Bytes| match method {
        PeerMethod::Snapshot => match chunks.fetch_add(1, Ordering::SeqCst) % 10 {
            2 => Fate::RequestLost,
            5 => Fate::ReplyLost,
            9 => Fate::Canceled,
            _ => Fate::Delivered,
        },
        _ => Fate::Delivered,
    };
    cluster.intercept(lagging, |inner| Lossy { inner, decide });
    cluster.cut(lagging, false);
    cluster.converge().await;
    assert_eq!(get(&cluster.handle(lagging), "last").await, Some(value));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_append_does_not_keep_the_data_directory_locked() {
    /// The timeout of an append of this size is more than a minute.
    const VALUE_BYTES: usize = 1_000_000;
    let mut cluster = Cluster::start(3).await;
    cluster.converge().await;
    let (leader, frozen) = (cluster.holder().await, cluster.follower().await);
    let large_appends = Arc::new(AtomicUsize::new(0));
    let seen = large_appends.clone();
    let decide = move |method, body: &Bytes| {
        if method != PeerMethod::Append || body.len() < VALUE_BYTES {
            return Fate::Delivered;
        }
        seen.fetch_add(1, Ordering::Relaxed);
        Fate::Unanswered
    };
    cluster.intercept(frozen, |inner| Lossy { inner, decide });
    put(&cluster.handle(leader), "k", &"v".repeat(VALUE_BYTES)).await.expect("write");
    let is_sent = |_: &Cluster| (large_appends.load(Ordering::Relaxed) > 0).then_some(());
    cluster.eventually("the append is in flight", is_sent).await;

    cluster.kill(leader).await;
    let unlocked = async {
        while RealDisk::open(&cluster.data_dir(leader)).is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), unlocked).await.expect("the directory is unlocked");
}
