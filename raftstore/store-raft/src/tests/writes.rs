//! Writes, reads, watches and store leases through any member.

use std::time::Duration;

use store_api::{
    Author, Command, CommandOutcome, Consistency, KeyRange, LogIndex, ReadError, Revision, StoreLeaseId,
    Term, Txn, WatchItem, WatchRequest, WriteContext, WriteError,
};

use super::Cluster;
use super::cluster::{WAIT, get, put, put_if, put_op};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_readable_through_every_member() {
    let cluster = Cluster::start(3).await;
    for writer in cluster.ids() {
        let key = format!("k{writer}");
        put(&cluster.handle(writer), &key, "v").await.expect("write");
        let own = cluster.handle(writer).range_local(&store_api::Range::now(KeyRange::key(key.clone())));
        assert_eq!(own.expect("a read").kvs.len(), 1, "a member reads its own writes immediately");
        for reader in cluster.ids() {
            assert_eq!(get(&cluster.handle(reader), &key).await.as_deref(), Some("v"));
        }
    }
    assert_eq!(cluster.converge().await, Revision(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_concurrent_compare_and_swap_succeeds() {
    let cluster = Cluster::start(3).await;
    let mut expected = Revision(0);
    for round in 0..20 {
        let a = cluster.handle(1 + round % 3);
        let b = cluster.handle(1 + (round + 1) % 3);
        let (of_a, of_b) = tokio::join!(put_if(&a, "k", expected, "a"), put_if(&b, "k", expected, "b"));
        let (of_a, of_b) = (of_a.expect("a response"), of_b.expect("a response"));
        assert_ne!(of_a.succeeded, of_b.succeeded, "round {round}");
        let winner = if of_a.succeeded { ("a", of_a.revision) } else { ("b", of_b.revision) };
        assert_eq!(get(&a, "k").await.as_deref(), Some(winner.0));
        expected = winner.1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_apply_exactly_once() {
    let cluster = Cluster::start(3).await;
    let mut tasks = Vec::new();
    for writer in 0..30u64 {
        let store = cluster.handle(1 + writer % 3);
        tasks.push(tokio::spawn(async move {
            for n in 0..20 {
                put(&store, &format!("{writer}/{n}"), "v").await.expect("write");
            }
        }));
    }
    for task in tasks {
        task.await.expect("a writer");
    }
    assert_eq!(cluster.converge().await, Revision(1 + 30 * 20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_with_wrong_fence_is_rejected() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let write = |fence: Term| {
        let store = cluster.handle(follower);
        let txn = Txn { success: vec![put_op("k", "v")], ..Txn::default() };
        let context = WriteContext { author: Author::default(), fence: Some(fence) };
        async move { store.txn(txn, context, WAIT).await }
    };
    let never = Term(1 << 40);
    let rejection = write(never).await;
    assert!(
        matches!(rejection, Err(WriteError::Fenced { carried, .. }) if carried == never),
        "{rejection:?}"
    );
    assert_eq!(get(&cluster.handle(follower), "k").await, None);
    // The term may change between reading it and writing with it.
    loop {
        let known = |cluster: &Cluster| cluster.handle(follower).leader_lease();
        let lease = cluster.eventually("a leader lease is known", known).await;
        match write(lease.term).await {
            Err(WriteError::Fenced { carried, current }) => assert!(carried < current),
            written => {
                written.expect("a write with the current term succeeds");
                break;
            }
        }
    }
    assert_eq!(get(&cluster.handle(follower), "k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sees_writes_through_other_members() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let request = WatchRequest { range: KeyRange::prefix("k"), start: None };
    let mut watch = cluster.handle(follower).watch(request).expect("a watch");
    let written = put(&cluster.handle(cluster.holder().await), "k1", "v").await.expect("write");
    let item = tokio::time::timeout(WAIT, watch.next()).await.expect("in time").expect("an item");
    match item {
        WatchItem::Events { revision, events } => {
            assert_eq!((revision, events.len()), (written.revision, 1));
        }
        WatchItem::Progress(revision) => panic!("progress at {revision} before the event"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_lease_expires_unless_it_is_kept_alive() {
    let cluster = Cluster::start(3).await;
    let id = cluster.follower().await;
    let (store, replica) = (cluster.handle(id), cluster.replica(id));
    let (left, kept) = (StoreLeaseId(7), StoreLeaseId(8));
    for (id, ttl_seconds) in [(left, 1), (kept, 4)] {
        let grant = Command::LeaseGrant { id, ttl_seconds };
        store.propose(grant, WriteContext::default(), WAIT).await.expect("a grant");
    }
    let end = tokio::time::Instant::now() + Duration::from_secs(5);
    while tokio::time::Instant::now() < end {
        assert_eq!(replica.operations().keep_alive(kept, WAIT).await, Ok(4));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // A leader change resets every store lease to its full TTL.
    let expired = async {
        while replica.components.leases.lease_ttl(left, WAIT).await.is_ok() {
            assert_eq!(replica.operations().keep_alive(kept, WAIT).await, Ok(4));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(WAIT, expired).await.expect("it expires");
    assert_eq!(replica.operations().keep_alive(left, WAIT).await, Err(WriteError::LeaseNotFound(left)));
    let revoke = Command::LeaseRevoke { id: kept };
    let revoked = store.propose(revoke, WriteContext::default(), WAIT).await;
    assert!(matches!(revoked, Ok(CommandOutcome::Lease(_))), "{revoked:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_that_expire_together_share_log_entries() {
    const LEASES: u64 = 1500;
    let cluster = Cluster::start(1).await;
    let (store, replica) = (cluster.handle(1), cluster.replica(1));
    let gate = &replica.components.state.storage.feature_gate;
    cluster.eventually("batching is enabled", |_| gate.allows_batching().then_some(())).await;
    let grants = (1..=LEASES).map(|id| {
        let grant = Command::LeaseGrant { id: StoreLeaseId(id), ttl_seconds: 1 };
        store.propose(grant, WriteContext::default(), WAIT)
    });
    futures::future::try_join_all(grants).await.expect("the grants");
    let granted = store.status().applied.0;
    cluster.eventually("all leases expire", |_| replica.operations().leases().is_empty().then_some(())).await;
    let entries = store.status().applied.0 - granted;
    assert!(entries < LEASES / 4, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_granted_through_a_follower_is_immediately_renewable() {
    let cluster = Cluster::start(3).await;
    let id = cluster.follower().await;
    let (store, replica) = (cluster.handle(id), cluster.replica(id));
    for lease in (1..=200).map(StoreLeaseId) {
        let grant = Command::LeaseGrant { id: lease, ttl_seconds: 60 };
        store.propose(grant, WriteContext::default(), WAIT).await.expect("a grant");
        assert_eq!(replica.operations().keep_alive(lease, WAIT).await, Ok(60));
        assert!(replica.components.leases.lease_ttl(lease, WAIT).await.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_write_and_future_revision_are_rejected() {
    let cluster = Cluster::start(1).await;
    let store = cluster.handle(1);
    let large = "x".repeat(3 << 20);
    assert!(matches!(put(&store, "k", &large).await, Err(WriteError::Invalid(_))));
    let future = store.barrier(Consistency::NotOlderThan(Revision(99)), Duration::from_millis(20)).await;
    assert_eq!(future, Err(ReadError::FutureRevision { requested: Revision(99), current: Revision(1) }));
    assert!(store.status().applied >= LogIndex(2));
}
