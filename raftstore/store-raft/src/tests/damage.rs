//! Members that lost part or all of their data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use store_api::{KeyRange, MemberId, Range};

use super::cluster::{Cluster, WAIT, get, put, retry_change};
use crate::backup;
use crate::config::SnapshotConfig;
use crate::error::StartError;
use crate::replica::Replica;

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a listing") {
        let entry = entry.expect("an entry");
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).expect("a copy");
        }
    }
}

/// Stops a member and returns its data directory once nothing uses it.
async fn stop(cluster: &mut Cluster, id: u64) -> PathBuf {
    cluster.kill(id).await;
    drop(cluster.env(id).await);
    cluster.data_dir(id)
}

/// Erases the log of a stopped member from the sector in which `marker` ends, like a torn write.
fn tear_log_at(data_dir: &Path, marker: &[u8]) {
    let segment = data_dir.join("log/0000000000000001.seg");
    let mut bytes = fs::read(&segment).expect("the segment exists");
    let at =
        bytes.windows(marker.len()).position(|window| window == marker).expect("the entry is in the log");
    bytes[(at + marker.len()) / 512 * 512..].fill(0);
    fs::write(&segment, bytes).expect("write");
}

/// Waits until a member explains why it has no leader.
async fn no_leader(cluster: &Cluster, id: u64, expected: &str) {
    let explains = |cluster: &Cluster| {
        assert_eq!(cluster.holder_now(), None);
        cluster.handle(id).status().no_leader.filter(|explanation| explanation.contains(expected))
    };
    cluster.eventually(expected, explains).await;
}

/// Waits until a member stops, and checks its reason.
async fn check_stops(cluster: &Cluster, id: u64, expected: &str) {
    let reason = tokio::time::timeout(WAIT, cluster.replica(id).stopped()).await.expect("the member stops");
    assert!(reason.contains(expected), "{reason}");
}

/// Returns a cluster whose members are all stopped. Members 1 and 2 have acknowledged the key `late` while
/// member 3 was down. The path is a copy of member 2's directory from before that.
async fn with_lagging_member(snapshots: SnapshotConfig) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start_with(3, snapshots).await;
    put(&cluster.handle(1), "early", "1").await.expect("write");
    cluster.converge().await;
    let copy = cluster.data_dir(20);
    stop(&mut cluster, 3).await;
    copy_dir(&stop(&mut cluster, 2).await, &copy);
    cluster.run(2).await;
    put(&cluster.handle(1), "late", "1").await.expect("write");
    stop(&mut cluster, 1).await;
    stop(&mut cluster, 2).await;
    (cluster, copy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_its_log_does_not_vote() {
    let (mut cluster, _) = with_lagging_member(SnapshotConfig::default()).await;
    fs::remove_dir_all(cluster.data_dir(2).join("log")).expect("the log exists");
    let started = Replica::start(cluster.env(2).await, cluster.config(2)).await;
    assert!(started.is_err_and(|error| error.is_damage()));

    cluster.run(3).await;
    for bootstrap in [false, true] {
        fs::remove_dir_all(stop(&mut cluster, 2).await).expect("the directory exists");
        cluster.run_with(crate::ReplicaConfig { bootstrap, ..cluster.config(2) }).await;
        no_leader(&cluster, 3, "master-2: it has lost its data").await;
    }

    cluster.run(1).await;
    cluster.holder().await;
    assert_eq!(get(&cluster.handle(3), "late").await.as_deref(), Some("1"));
    check_stops(&cluster, 2, "lost its data").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_does_not_give_a_deposed_leader_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    let deposed = cluster.holder().await;
    cluster.converge().await;
    cluster.cut(deposed, true);
    let is_new = |holder: &u64| *holder != deposed;
    let leader = cluster.eventually("another leader", |cluster| cluster.holder_now().filter(is_new)).await;
    put(&cluster.handle(leader), "key", "kept").await.expect("write");
    let wiped = cluster.ids().into_iter().find(|id| ![deposed, leader].contains(id)).expect("a third member");
    cluster.cut(leader, true);
    fs::remove_dir_all(stop(&mut cluster, wiped).await).expect("the directory exists");
    cluster.run_with(crate::ReplicaConfig { bootstrap: false, ..cluster.config(wiped) }).await;

    cluster.cut(deposed, false);
    let stale = cluster.handle(deposed);
    let written = tokio::time::timeout(Duration::from_secs(5), put(&stale, "fork", "1")).await;
    assert!(!matches!(written, Ok(Ok(_))), "the deposed leader committed a write");

    cluster.cut(leader, false);
    cluster.holder().await;
    assert_eq!(get(&cluster.handle(deposed), "key").await.as_deref(), Some("kept"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_keeps_only_its_identity_is_another_incarnation() {
    let mut cluster = Cluster::start(3).await;
    let dir = stop(&mut cluster, 2).await;
    fs::remove_dir_all(dir.join("log")).expect("the log exists");
    fs::remove_file(dir.join("log.extent")).expect("the extent exists");
    cluster.run(2).await;
    check_stops(&cluster, 2, "lost its data").await;
    stop(&mut cluster, 2).await;
    let started = Replica::start(cluster.env(2).await, cluster.config(2)).await;
    assert!(started.is_err_and(|error| error.is_damage()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_stops_even_if_it_missed_its_removal() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.handle(3), "key", "1").await.expect("write");
    stop(&mut cluster, 3).await;
    let operations = cluster.replica(1).operations();
    retry_change(async || operations.remove(MemberId(3), WAIT).await).await;
    cluster.run(3).await;
    check_stops(&cluster, 3, "permanently removed").await;
    stop(&mut cluster, 3).await;
    let started = Replica::start(cluster.env(3).await, cluster.config(3)).await;
    assert!(started.is_err_and(|error| matches!(error, StartError::Removed(_)) && !error.is_damage()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_for_every_initial_member() {
    let mut cluster = Cluster::empty(3, SnapshotConfig::default());
    cluster.run(1).await;
    cluster.run(2).await;
    no_leader(&cluster, 1, "needs all 3 initial members; master-3: peer is unreachable").await;
    // A founder that loses its data before the first election has lost nothing.
    fs::remove_dir_all(stop(&mut cluster, 2).await).expect("the directory exists");
    cluster.run(2).await;
    cluster.run(3).await;
    let holder = cluster.founded().await;
    cluster.kill(holder).await;
    cluster.holder().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_a_torn_tail_votes_while_another_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let value = "x".repeat(1024) + "torn";
    put(&cluster.handle(3), "key", &value).await.expect("write");
    cluster.converge().await;
    for id in [1, 2] {
        stop(&mut cluster, id).await;
    }
    tear_log_at(&stop(&mut cluster, 3).await, b"xtorn");

    cluster.run(2).await;
    cluster.run(3).await;
    assert_eq!(get(&cluster.handle(3), "key").await, Some(value));
}

/// Starts member 2 from an older copy, so that it and member 3 continue without the key `late`, and checks that
/// member 1 preserves that key.
async fn check_contradicted(snapshots: SnapshotConfig, purges: bool) {
    let (mut cluster, copy) = with_lagging_member(snapshots).await;
    let applied = backup::read_data_dir(&cluster.env(1).await).await.expect("a state").applied();
    fs::remove_dir_all(cluster.data_dir(2)).expect("the directory exists");
    fs::rename(copy, cluster.data_dir(2)).expect("the copy exists");
    // Repeat the election until it has passed the terms that member 2 forgot.
    loop {
        cluster.run(2).await;
        cluster.run(3).await;
        let holder = cluster.holder().await;
        if cluster.replica(holder).components.state.storage.progress.term_start().term > applied.1 {
            break;
        }
        stop(&mut cluster, 2).await;
        stop(&mut cluster, 3).await;
    }
    let is_purged = |cluster: &Cluster, id| {
        let purged = cluster.replica(id).components.state.storage.log.state().purged;
        purged.is_some_and(|purged| purged.index > applied.0)
    };
    while purges && !(is_purged(&cluster, 2) && is_purged(&cluster, 3)) {
        put(&cluster.handle(3), "fork", "1").await.expect("write");
    }

    cluster.run(1).await;
    let reason = tokio::time::timeout(WAIT, cluster.replica(1).stopped()).await.expect("the member stops");
    assert!(reason.contains("Keep this data directory") && !reason.contains("remove"), "{reason}");
    stop(&mut cluster, 1).await;
    let started = Replica::start(cluster.env(1).await, cluster.config(1)).await;
    assert!(started.is_err_and(|error| matches!(error, StartError::Contradicted(_)) && !error.is_damage()));
    let state = backup::read_data_dir(&cluster.env(1).await).await.expect("a backup is possible");
    assert_eq!(state.view().range(&Range::now(KeyRange::key("late"))).expect("a read").kvs.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_contradicted_by_entries_stops_and_keeps_its_data() {
    check_contradicted(SnapshotConfig::default(), false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_contradicted_by_a_snapshot_stops_and_keeps_its_data() {
    check_contradicted(SnapshotConfig { log_writes: 50, entries_kept: 0, ..SnapshotConfig::default() }, true)
        .await;
}
