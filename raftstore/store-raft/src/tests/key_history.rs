//! Authors and timestamps in key history are the same on every member.

use bytes::Bytes;
use store_api::{Author, StoreHandle, TimeError, Txn, WriteContext, WrittenAt};

use super::cluster::{Cluster, WAIT, put, put_op};

fn author(request_id: &str) -> Author {
    let (user, verb) = ("ann".to_owned(), "update".to_owned());
    Author { user, verb, field_manager: "tests".to_owned(), request_id: request_id.to_owned() }
}

async fn write(store: &StoreHandle, request_id: &str) {
    let txn = Txn { success: vec![put_op("k", request_id)], ..Txn::default() };
    let context = WriteContext { author: author(request_id), fence: None };
    store.txn(txn, context, WAIT).await.expect("write");
}

fn last_author(cluster: &Cluster, member: u64) -> Option<(WrittenAt, Author)> {
    let history = cluster.handle(member).key_history(&Bytes::from("k"), 1).expect("running");
    history.versions.into_iter().next().map(|version| (version.at, version.author))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn author_and_timestamp_are_replicated() {
    let mut cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    // The leader starts writing timestamps once all members have reported support for them.
    let mut recorded = None;
    for attempt in 0..500 {
        write(&cluster.handle(follower), &format!("request-{attempt}")).await;
        recorded = last_author(&cluster, follower).filter(|(at, _)| *at != WrittenAt::UNKNOWN);
        if recorded.is_some() {
            assert_eq!(recorded, recorded.clone().map(|(at, _)| (at, author(&format!("request-{attempt}")))));
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let (at, _) = recorded.clone().expect("a write has a timestamp");
    cluster.converge().await;
    for member in 1..=3 {
        assert_eq!(last_author(&cluster, member), recorded);
        let store = cluster.handle(member);
        let revision = store.revision_at(at.time().expect("a known time")).await;
        assert_eq!(revision, Ok(store.revision()), "member {member}");
    }
    // Times before the first timestamp cannot be resolved.
    let early = cluster.handle(1).revision_at(WrittenAt(1).time().expect("a time")).await;
    assert!(matches!(early, Err(TimeError::TooOld { .. }) | Ok(store_api::Revision(1))), "{early:?}");

    // A restarted member recovers them from its data directory.
    cluster.kill(follower).await;
    put(&cluster.handle(cluster.holder().await), "other", "1").await.expect("write");
    cluster.run(follower).await;
    cluster.converge().await;
    assert_eq!(last_author(&cluster, follower), recorded);
}
