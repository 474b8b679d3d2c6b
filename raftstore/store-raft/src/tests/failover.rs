//! Member failures, partitions and recovery.

use std::time::Duration;

use store_api::{Consistency, MemberId, ReadError, Revision, WriteContext, WriteError};

use super::Cluster;
use super::cluster::{WAIT, get, member, put, put_op, retry_change};
use crate::config::{ReplicaConfig, SnapshotConfig};
use crate::error::StartError;
use crate::replica::Replica;

fn small_snapshots() -> SnapshotConfig {
    SnapshotConfig {
        log_writes: 100,
        entries_kept: 10,
        chunk_bytes: 1000,
        frame_bytes: 500,
        ..SnapshotConfig::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failover_loses_no_writes() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.holder().await;
    put(&cluster.handle(first), "before", "v").await.expect("write");
    cluster.kill(first).await;
    let survivor = cluster.ids()[0];
    put(&cluster.handle(survivor), "after", "v").await.expect("write");
    let second = cluster.holder().await;
    assert_ne!(first, second);
    assert_eq!(get(&cluster.handle(second), "before").await.as_deref(), Some("v"));
    cluster.run(first).await;
    assert_eq!(get(&cluster.handle(first), "after").await.as_deref(), Some("v"));
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_restart_loses_no_writes() {
    let mut cluster = Cluster::start_with(3, small_snapshots()).await;
    for n in 0..150 {
        put(&cluster.handle(1 + n % 3), &format!("k{n}"), "v").await.expect("write");
    }
    let before = cluster.converge().await;
    for id in cluster.ids() {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.run(id).await;
    }
    assert_eq!(get(&cluster.handle(2), "k149").await.as_deref(), Some("v"));
    assert_eq!(cluster.converge().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_by_snapshot() {
    let mut cluster = Cluster::start_with(3, small_snapshots()).await;
    put(&cluster.handle(1), "first", "v").await.expect("write");
    let lagging = cluster.follower().await;
    cluster.kill(lagging).await;
    let writer = cluster.holder().await;
    for n in 0..300 {
        put(&cluster.handle(writer), &format!("k{}", n % 50), "v").await.expect("write");
    }
    cluster.run(lagging).await;
    assert_eq!(get(&cluster.handle(lagging), "k49").await.as_deref(), Some("v"));
    assert_eq!(cluster.converge().await, Revision(302));
    put(&cluster.handle(lagging), "last", "v").await.expect("write");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_loses_its_lease_and_fails_linearizable_reads() {
    let cluster = Cluster::start(3).await;
    let first = cluster.holder().await;
    let mut changes = cluster.handle(first).leader_lease_changes();
    cluster.cut(first, true);
    // `holder_now` is polled continuously and panics if two members hold the lease.
    let others = |cluster: &Cluster| cluster.holder_now().filter(|id| *id != first);
    cluster.eventually("another member holds the lease", others).await;
    let signaled = tokio::time::timeout(WAIT, changes.changed()).await;
    signaled.expect("the lease loss is signaled").expect("the replica runs");
    let old = cluster.handle(first);
    let read = old.barrier(Consistency::Linearizable, Duration::from_millis(300)).await;
    assert!(matches!(read, Err(ReadError::NoQuorum(_))), "{read:?}");
    let txn = store_api::Txn { success: vec![put_op("k", "v")], ..store_api::Txn::default() };
    let write = old.txn(txn, WriteContext::default(), Duration::from_millis(300)).await;
    assert!(matches!(write, Err(WriteError::NoLeader { .. } | WriteError::Unknown(_))), "{write:?}");
    cluster.cut(first, false);
    assert_eq!(get(&old, "k").await, None);
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_minority_knows_that_it_has_lost_the_quorum() {
    let cluster = Cluster::start(3).await;
    let first = cluster.holder().await;
    cluster.cut(first, true);
    let has_failed_over = |cluster: &Cluster| {
        for id in cluster.ids().into_iter().filter(|id| *id != first) {
            assert!(!cluster.handle(id).has_lost_quorum(), "member {id} must wait for the election");
        }
        (cluster.handle(first).has_lost_quorum() && cluster.holder_now().is_some()).then_some(())
    };
    cluster.eventually("the former leader knows", has_failed_over).await;
    cluster.cut(first, false);
    let has_returned = |cluster: &Cluster| (!cluster.handle(first).has_lost_quorum()).then_some(());
    cluster.eventually("it has a quorum again", has_returned).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_members_report_no_leader() {
    let cluster = Cluster::start(3).await;
    let led = |cluster: &Cluster, count: usize| {
        let leader = |id: &u64| cluster.replica(*id).operations().member_status().leader;
        let led = cluster.ids().iter().filter_map(leader).count();
        (led == count).then_some(())
    };
    cluster.eventually("all members report a leader", |cluster| led(cluster, 3)).await;
    // Isolating two of three members leaves every member without a quorum.
    for id in [1, 2] {
        cluster.cut(id, true);
    }
    cluster.eventually("no member reports a leader", |cluster| led(cluster, 0)).await;
    for id in [1, 2] {
        cluster.cut(id, false);
    }
    cluster.eventually("all members report a leader again", |cluster| led(cluster, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_on_request() {
    let cluster = Cluster::start(3).await;
    let mut moves = 0;
    // On a stalled machine, a transfer may fail or a different member may win.
    let deadline = tokio::time::Instant::now() + 3 * WAIT;
    while moves < 5 {
        assert!(tokio::time::Instant::now() < deadline, "leadership moved {moves} times");
        let from = cluster.holder().await;
        let to = from % 3 + 1;
        if cluster.replica(from).transfer_leader(MemberId(to)).await.is_err() {
            continue;
        }
        let holder = cluster.eventually("another member holds the lease", |cluster| {
            cluster.holder_now().filter(|id| *id != from)
        });
        match tokio::time::timeout(WAIT / 10, holder).await {
            Ok(holder) if holder == to => moves += 1,
            Ok(_) | Err(_) => {}
        }
        put(&cluster.handle(from), "k", "v").await.expect("write");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_added_promoted_and_removed() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.handle(1), "k", "v").await.expect("write");
    cluster.run(4).await;
    let follower = cluster.follower().await;
    cluster.replica(follower).operations().add_learner(member(4), WAIT).await.expect("added");
    assert_eq!(get(&cluster.handle(4), "k").await.as_deref(), Some("v"));
    // The leader may learn that the learner has caught up slightly after the learner serves reads.
    retry_change(async || cluster.replica(follower).operations().promote(MemberId(4), WAIT).await).await;
    let removed = cluster.follower().await;
    let other = cluster.ids().into_iter().find(|id| *id != removed).expect("another");
    retry_change(async || cluster.replica(other).operations().remove(MemberId(removed), WAIT).await).await;
    // The leader sees the change first.
    let three = |cluster: &Cluster| {
        let members = cluster.handle(other).status().members;
        (members.len() == 3).then_some(members)
    };
    let members = cluster.eventually("the membership change is visible", three).await;
    assert!(members.iter().all(|(member, _)| member.id.0 != removed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill(1).await;
    let other = ReplicaConfig { cluster_id: "other".into(), ..cluster.config(1) };
    let rejection = Replica::start(cluster.env(1).await, other).await;
    assert!(matches!(rejection, Err(StartError::IdentityMismatch { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_before_a_restart_count_toward_the_next_snapshot() {
    let snapshots = SnapshotConfig { log_bytes: 100_000, ..SnapshotConfig::default() };
    let mut cluster = Cluster::start_with(1, snapshots).await;
    let latest = |cluster: &Cluster| cluster.replica(1).components.state.storage.latest_snapshot.index();
    // The second round starts from a snapshot, whose size raises the threshold.
    for _ in 0..2 {
        let snapshot = cluster.replica(1).components.state.storage.latest_snapshot.get();
        let threshold = snapshot.map_or(100_000, |file| file.sum.bytes);
        let bytes = usize::try_from(threshold * 2 / 3).expect("a small snapshot");
        let (before, value) = (latest(&cluster), "x".repeat(bytes));
        put(&cluster.handle(1), "a", &value).await.expect("write");
        cluster.kill(1).await;
        cluster.run(1).await;
        cluster.holder().await;
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(latest(&cluster), before, "a restart alone causes no snapshot");
        put(&cluster.handle(1), "b", &value).await.expect("write");
        cluster.eventually("a snapshot is taken", |cluster| (latest(cluster) > before).then_some(())).await;
    }
}
