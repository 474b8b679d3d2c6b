//! Following store prefixes: lists, changes, compaction, and a store that cannot be watched.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use component_base::{Health, Impact, Job};
use registry::{Followed, Follower, follow};
use serde_json::json;
use store_api::{Command, Key, Op, StoreHandle, StoreLeaseId, Txn, WriteContext};

use crate::api::{Api, eventually, send_as};
use crate::store::TestStore;

const JOB: Job = Job::new("follower", Impact::Degraded, "");
const TIMEOUT: Duration = Duration::from_secs(5);

async fn put(store: &StoreHandle, key: String) {
    let put = Op::Put { key: key.into(), value: "{}".into(), lease: StoreLeaseId(0) };
    let txn = Txn { compare: Vec::new(), success: vec![put], failure: Vec::new() };
    store.txn(txn, WriteContext::default(), TIMEOUT).await.expect("writes");
}

/// Returns the keys of the next complete list.
async fn listed(follower: &mut Follower) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    loop {
        let Followed::Page { kvs, is_last, .. } = follower.next().await else { panic!("expected a page") };
        keys.extend(kvs.iter().map(|kv| kv.key.clone()));
        if is_last {
            return keys;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn list_is_one_snapshot_and_is_repeated_after_a_compaction() {
    let (store, health) = (StoreHandle::new(Arc::new(TestStore::new())), Health::default());
    for number in 0..1200 {
        put(&store, format!("/a/{number}")).await;
    }
    let mut follower = follow(&store, vec!["/a/".to_owned(), "/b/".to_owned()], health.register(JOB));
    assert!(matches!(follower.next().await, Followed::Page { is_last: false, .. }));
    put(&store, "/b/late".to_owned()).await;
    let compact = Command::Compact { revision: store.revision() };
    store.propose(compact, WriteContext::default(), TIMEOUT).await.expect("compacts");
    assert!(matches!(follower.next().await, Followed::Interrupted));
    assert_eq!(health.reports()[0].problem, None);

    let Followed::Page { kvs: first, .. } = follower.next().await else { panic!("expected a page") };
    for key in ["/c/other", "/b/later"] {
        put(&store, key.to_owned()).await;
    }
    let rest = listed(&mut follower).await;
    assert_eq!(first.len() + rest.len(), 1201);
    assert!(rest.contains(b"/b/late".as_slice()));
    loop {
        let Followed::Changes { events, .. } = follower.next().await else { panic!("expected changes") };
        if let [event] = &*events {
            return assert_eq!(event.kv.key, "/b/later");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn server_is_unready_while_it_cannot_follow_and_then_catches_up() {
    let store = Arc::new(TestStore::new());
    let api = Api::start_on(StoreHandle::new(store.clone()), None, None).await;
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let binding = json!({
        "metadata": {"name": "jo"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jo"}],
    });
    let jo = async || send_as(&api.user("jo"), http::Method::GET, "/api/v1/nodes", &[], "").await.code;
    api.post(bindings, &binding).await.expect(201);
    eventually("the binding", async || jo().await == 200).await;

    store.fails_watches.send_replace(true);
    for job in ["authorizer", "custom-resources", "aggregator", "flow-control"] {
        eventually(job, async || api.get(&format!("/readyz/task/{job}")).await.code == 500).await;
    }
    assert_eq!(api.get("/readyz").await.code, 500);
    let attempts = store.watches_started.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(store.watches_started.load(Ordering::Relaxed) - attempts < 200, "no backoff");
    api.delete(&format!("{bindings}/jo")).await.expect(200);

    store.fails_watches.send_replace(false);
    tokio::time::sleep(Duration::from_secs(32)).await;
    assert_eq!((api.get("/readyz").await.code, jo().await), (200, 403));
}
