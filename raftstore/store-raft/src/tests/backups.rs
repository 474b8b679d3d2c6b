//! Backup, restore and disaster recovery.

use std::collections::BTreeSet;

use store_api::{Consistency, KeyRange, Range, ReadError, Revision, WatchError, WatchItem, WatchRequest};
use store_mvcc::{Mvcc, SnapshotReader};

use super::cluster::{Cluster, WAIT, get, member, put};
use crate::backup;
use crate::config::ReplicaConfig;
use crate::error::StartError;
use crate::recovery::{self, RecoveryError};
use crate::replica::Replica;

/// Returns a copy of `state` with the revision bumped by 1,000.
fn bump_revision(state: &Mvcc) -> Mvcc {
    let view = state.view();
    let live = view.range(&Range::now(KeyRange::all())).expect("read the current state").kvs;
    let revision = Revision(view.revision().0 + 1000);
    let kvs = live.iter().map(|kv| store_api::KeyValue::clone(kv));
    Mvcc::from_contents(revision, backup::RESTORED_AT, kvs, view.leases().into_iter(), view.settings())
        .expect("a state")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_running_and_stopped_member_match() {
    let mut cluster = Cluster::start(1).await;
    for i in 0..20 {
        put(&cluster.handle(1), &format!("k{}", i % 7), &i.to_string()).await.expect("write");
    }
    let (view, pin) = cluster.replica(1).backups().view();
    let running = backup::frames(&view).await.expect("frames");
    drop(pin);
    cluster.kill(1).await;
    let stopped = backup::read_data_dir(&cluster.env(1).await).await.expect("a state");
    assert_eq!(stopped.view().state_hash(), view.state_hash());
    let mut reader = SnapshotReader::new();
    reader.push(&running).expect("a valid snapshot");
    assert_eq!(reader.finish().expect("a valid snapshot").0.view().state_hash(), view.state_hash());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_continues_at_a_bumped_revision() {
    let mut before = Cluster::start(1).await;
    put(&before.handle(1), "a", "1").await.expect("write");
    let old = put(&before.handle(1), "b", "2").await.expect("write").revision;
    before.kill(1).await;
    let state = bump_revision(&backup::read_data_dir(&before.env(1).await).await.expect("a state"));

    let mut cluster = Cluster::start_restored(3, &state).await;
    let member = cluster.follower().await;
    let store = cluster.handle(member);
    assert_eq!(get(&store, "a").await.as_deref(), Some("1"));
    assert!(store.status().term > backup::RESTORED_AT.1, "no leader shares the restored entry's term");
    let historical = Range { revision: Some(old), ..Range::now(KeyRange::all()) };
    let read = store.range(&historical, Consistency::Linearizable, WAIT).await;
    assert!(matches!(read, Err(ReadError::Compacted { .. })), "{read:?}");
    let watch = store.watch(WatchRequest { range: KeyRange::all(), start: Some(old.next()) });
    assert!(matches!(watch.err(), Some(WatchError::Compacted { .. })), "watchers must relist");

    let first = put(&store, "a", "3").await.expect("write").revision;
    assert_eq!(first, Revision(old.0 + 1001));
    let mut watch =
        store.watch(WatchRequest { range: KeyRange::key("a"), start: Some(first) }).expect("a watch");
    match watch.next().await.expect("an event") {
        WatchItem::Events { revision, .. } => assert_eq!(revision, first),
        progress => panic!("{progress:?}"),
    }
    cluster.converge().await;
    // A handle holds the data directory lock.
    drop((store, watch));
    cluster.kill(member).await;
    cluster.run(member).await;
    assert_eq!(get(&cluster.handle(member), "b").await.as_deref(), Some("2"));
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_accepts_one_survivor_of_three_and_rejects_two() {
    let mut before = Cluster::start(3).await;
    for n in 0..30 {
        put(&before.handle(1), &format!("k{}", n % 7), &n.to_string()).await.expect("write");
    }
    let agreed = before.converge().await;
    for id in before.ids() {
        before.kill(id).await;
    }
    let mut survivors = Vec::new();
    for id in [2, 3] {
        survivors.push(recovery::inspect(&before.env(id).await).await.expect("a survivor"));
    }
    let both: Vec<_> = survivors.iter().map(|(survivor, _)| survivor.clone()).collect();
    let rejection = recovery::plan(&both, &BTreeSet::new());
    assert_eq!(rejection, Err(RecoveryError::Majority { survivors: 2, voters: 3 }));
    assert_eq!((both[0].revision, both[0].state_hash), (agreed, both[1].state_hash));

    let (survivor, state) = survivors.pop().expect("two survivors");
    let plan = recovery::plan(std::slice::from_ref(&survivor), &BTreeSet::new()).expect("a recovery plan");
    assert_eq!(plan.lost.iter().map(|member| member.id.0).collect::<Vec<_>>(), [1, 2]);
    let mut after = Cluster::start(1).await;
    after.kill(1).await;
    let me = member(17);
    recovery::force_new_cluster(&after.env(17).await, &bump_revision(&state), "again", &me)
        .await
        .expect("force a new cluster");
    let foreign = Replica::start(after.env(17).await, after.config(17)).await.map(drop);
    assert!(matches!(foreign, Err(StartError::IdentityMismatch { .. })), "{foreign:?}");
    let config = ReplicaConfig {
        cluster_id: "again".into(),
        initial_members: vec![me.clone()],
        bootstrap: true,
        ..after.config(17)
    };
    after.run_with(config).await;
    after.holder().await;
    let store = after.handle(17);
    assert_eq!(get(&store, "k1").await.as_deref(), Some("29"));
    let next = put(&store, "k1", "after").await.expect("write").revision;
    assert!(next > Revision(agreed.0 + 1000), "{next}");
    assert_eq!(store.status().members.len(), 1);
}
