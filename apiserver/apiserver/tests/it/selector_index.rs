//! Lists and watches that a selector index serves return what a scan returns, at a cost that follows the result.
//! Pods are written directly to the store, which is cheap and can change several in one revision.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use serde_json::{Value, json};
use store_api::{Command, KeyRange, Op, Revision, StoreLeaseId, Txn, WriteContext};

use crate::allocations::measured;
use crate::api::{Api, Lines};

const TIMEOUT: Duration = Duration::from_secs(1);

fn key(namespace: &str, name: &str) -> String {
    format!("/registry/core/pods/{namespace}/{name}")
}

pub(crate) fn put_pod(namespace: &str, name: &str, labels: Value, node: &str) -> Op {
    let metadata = json!({"name": name, "namespace": namespace, "labels": labels});
    let pod = json!({"metadata": metadata, "spec": {"nodeName": node}});
    Op::Put { key: key(namespace, name).into(), value: registry::codec::encode(&pod), lease: StoreLeaseId(0) }
}

pub(crate) async fn write(api: &Api, success: Vec<Op>) -> Revision {
    let txn = Txn { compare: Vec::new(), success, failure: Vec::new() };
    api.store.txn(txn, WriteContext::default(), TIMEOUT).await.expect("writes").revision
}

async fn compact(api: &Api, revision: Revision) {
    api.store
        .propose(Command::Compact { revision }, WriteContext::default(), TIMEOUT)
        .await
        .expect("compacts");
}

/// Returns the same request twice: as an index serves it, and with so many requirements that it is scanned.
fn indexed_and_scanned(collection: &str, labels: &str, fields: &str) -> [String; 2] {
    let padding: Vec<String> = (0..17).map(|n| format!("!absent{n}")).collect();
    let padded = [labels.to_owned(), padding.join(",")].join(",");
    [labels, padded.trim_start_matches(',')].map(|labels| {
        format!(
            "/api/v1/{collection}?labelSelector={}&fieldSelector={fields}",
            labels.replace(' ', "+").replace('>', "%3E")
        )
    })
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn request(&mut self) -> [String; 2] {
        let collection = self.pick(&["pods", "pods", "namespaces/a/pods", "namespaces/ab/pods"]);
        let labels = self.pick(&["", "x=1", "x in (0,2)", "x!=1", "y", "!y", "x=1,y=2", "x>0", "x=", "w7=1"]);
        let fields = self.pick(&[
            "",
            "",
            "spec.nodeName=n1",
            "spec.nodeName=",
            "spec.nodeName!=n1",
            "spec.nodeName=n0,metadata.namespace=a",
            "metadata.name=p1",
        ]);
        // Without any selector, a list would also report the number of remaining items.
        indexed_and_scanned(
            collection,
            if labels.is_empty() && fields.is_empty() { "!z" } else { labels },
            fields,
        )
    }

    fn transaction(&mut self) -> Vec<Op> {
        let (namespace, first) = (self.pick(&["a", "ab"]), self.below(8));
        let names = (first..=first + self.below(3)).map(|n| format!("p{n}"));
        names.map(|name| self.operation(namespace, &name)).collect()
    }

    fn operation(&mut self, namespace: &str, name: &str) -> Op {
        let mut labels = json!({});
        for label in ["x", "y"] {
            if self.below(4) > 0 {
                labels[label] = json!(self.pick(&["", "0", "1", "2"]));
            }
        }
        match self.below(12) {
            0..3 => return Op::Delete { range: KeyRange::key(key(namespace, name)) },
            // Too many labels for the inverted index.
            3 => (0..40).for_each(|n| labels[format!("w{n}")] = json!("1")),
            _ => {}
        }
        put_pod(namespace, name, labels, self.pick(&["", "n0", "n1"]))
    }
}

/// Returns a response without its continue token, which holds a time, and the token.
async fn page(api: &Api, path: &str) -> (Value, Option<String>) {
    let mut page = api.get(path).await.json();
    let token = page["metadata"].as_object_mut().and_then(|metadata| metadata.remove("continue"));
    (page, token.and_then(|token| token.as_str().map(str::to_owned)))
}

/// Returns the events until the watch ends.
async fn remaining_events(mut watch: Lines) -> Vec<Value> {
    let mut events = Vec::new();
    while let Some(event) = watch.next().await {
        events.push(event);
    }
    events
}

#[tokio::test(start_paused = true)]
async fn indexed_lists_equal_scans() {
    let api = Api::start_follower().await;
    let (mut random, mut items, mut expired) = (Random(1), 0, 0);
    for round in 0..300 {
        let revision = write(&api, random.transaction()).await;
        if round % 60 == 59 {
            compact(&api, Revision(revision.0 - 3)).await;
        }
        let [indexed, scanned] = random.request().map(|path| format!("{path}&limit={}", round % 4));
        let mut query = match random.below(3) {
            0 => format!(
                "resourceVersionMatch=Exact&resourceVersion={}",
                revision.0.saturating_sub(random.below(20))
            ),
            _ => String::new(),
        };
        loop {
            let (found, token) = page(&api, &format!("{indexed}&{query}")).await;
            let (expected, expected_token) = page(&api, &format!("{scanned}&{query}")).await;
            assert_eq!((&found, token.is_some()), (&expected, expected_token.is_some()), "{indexed}&{query}");
            items += found["items"].as_array().map_or(0, Vec::len);
            expired += usize::from(found["code"] == 410);
            let Some(token) = token else { break };
            query = format!("continue={token}");
            write(&api, random.transaction()).await;
        }
    }
    assert!(items > 300 && expired > 0, "{items} items, {expired} expired");
}

#[tokio::test(start_paused = true)]
async fn indexed_watches_equal_scans() {
    let api = Api::start_follower().await;
    let (mut random, mut watches) = (Random(2), Vec::new());
    for round in 0..200 {
        let revision = write(&api, random.transaction()).await;
        if round < 30 || round % 4 > 0 {
            continue;
        }
        let start = match random.below(3) {
            0 => String::new(),
            // From before the index was built, or from the future.
            _ => format!("resourceVersion={}", (revision.0 + 5).saturating_sub(random.below(35))),
        };
        let paths = random.request().map(|path| format!("{path}&watch=1&timeoutSeconds=30&{start}"));
        let mut pair = Vec::new();
        for path in &paths {
            pair.push(tokio::spawn(remaining_events(api.watch(path).await)));
        }
        watches.push((paths, pair));
    }
    let mut events = 0;
    for ([path, _], mut pair) in watches {
        let (expected, found) = (pair.pop().expect("a watch").await, pair.pop().expect("a watch").await);
        let (expected, found) = (expected.expect("no panic"), found.expect("no panic"));
        assert_eq!(found, expected, "{path}");
        events += found.len();
    }
    assert!(events > 500, "{events} events");
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_falls_behind_the_index_loses_no_event() {
    let api = Api::start_follower().await;
    let mut watch = api.watch("/api/v1/pods?watch=1&labelSelector=x").await;
    let selected = async |name: &str| write(&api, vec![put_pod("a", name, json!({"x": ""}), "")]).await;
    let first = selected("first").await;
    assert_eq!(watch.summary().await, "ADDED first");
    selected("second").await;
    // These changes overflow the index's log while the watch is not read.
    for n in 0..6 {
        write(&api, vec![put_pod("a", "large", json!({"y": n.to_string().repeat(500_000)}), "")]).await;
    }
    selected("third").await;
    let exact = format!("/api/v1/pods?labelSelector=x&resourceVersionMatch=Exact&resourceVersion={first}");
    for (path, count) in [("/api/v1/pods?labelSelector=x", 3), (&exact, 1)] {
        assert_eq!(api.get(path).await.expect(200)["items"].as_array().map(Vec::len), Some(count));
    }
    assert_eq!([watch.summary().await, watch.summary().await], ["ADDED second", "ADDED third"]);
    // The previous state of an object is available to watches even at the compacted revision.
    compact(&api, write(&api, vec![put_pod("a", "first", json!({}), "")]).await).await;
    assert_eq!(watch.summary().await, "DELETED first");
}

#[tokio::test(start_paused = true)]
async fn only_a_few_watches_at_a_time_replay_what_the_index_has_dropped() {
    let api = Api::start_follower().await;
    let (collection, start) = ("/api/v1/pods?labelSelector=x", api.store.revision());
    api.get(collection).await.expect(200);
    // Each event is too large to be sent with the next, and together they overflow the log.
    for n in 0..10 {
        write(&api, vec![put_pod("a", "large", json!({"x": n.to_string().repeat(500_000)}), "")]).await;
    }
    api.get(collection).await.expect(200);
    let watch_from =
        async |revision: u64| api.watch(&format!("{collection}&watch=1&resourceVersion={revision}")).await;
    let mut replaying = Vec::new();
    for _ in 0..16 {
        let mut watch = watch_from(start.0).await;
        assert_eq!(watch.summary().await, "ADDED large");
        replaying.push(watch);
    }
    assert_eq!(watch_from(start.0).await.next().await.expect("an error")["object"]["code"], 410);
    assert_eq!(watch_from(api.store.revision().0 - 1).await.summary().await, "MODIFIED large");
    // One that catches up makes room.
    for _ in 1..10 {
        assert_eq!(replaying[0].summary().await, "MODIFIED large");
    }
    assert_eq!(watch_from(start.0).await.summary().await, "ADDED large");
}

#[tokio::test(start_paused = true)]
async fn bookmarks_advance_past_changes_that_are_not_selected() {
    let api = Api::start_follower().await;
    let path = "/api/v1/pods?watch=1&allowWatchBookmarks=true&fieldSelector=spec.nodeName=n";
    let mut watch = api.watch_with(path, &[("xebec-eager-bookmarks", "1")]).await;
    for name in ["a", "b"] {
        let revision = write(&api, vec![put_pod("a", name, json!({}), "other")]).await;
        let event = watch.next().await.expect("a bookmark");
        assert_eq!(event["type"], "BOOKMARK");
        assert_eq!(event["object"]["metadata"]["resourceVersion"], revision.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn the_cost_of_a_selection_does_not_grow_with_the_collection() {
    let api = Api::start_follower().await;
    write(&api, vec![put_pod("a", "wanted", json!({"app": "wanted", "tier": "web"}), "n")]).await;
    let mut costs = Vec::new();
    for (from, to) in [(0, 10), (10, 1200)] {
        let before = api.store.revision();
        for n in from..to {
            write(&api, vec![put_pod("a", &format!("p{n}"), json!({"app": "other", "tier": "web"}), "m")])
                .await;
        }
        let count = async |query: &str| {
            let list = api.get(&format!("/api/v1/pods?{query}")).await.expect(200);
            list["items"].as_array().expect("items").len()
        };
        assert_eq!(count("labelSelector=app=other").await, to);
        assert_eq!(count("labelSelector=app!=wanted").await, to);
        let requests = async {
            assert_eq!(count("labelSelector=tier=web,app=wanted").await, 1);
            assert_eq!(count("fieldSelector=spec.nodeName=n&limit=1").await, 1);
            let watch = "/api/v1/pods?watch=1&fieldSelector=spec.nodeName=n";
            assert_eq!(api.watch(watch).await.summary().await, "ADDED wanted");
            let mut resumed = api.watch(&format!("{watch}&resourceVersion={before}")).await;
            write(&api, vec![put_pod("a", "wanted", json!({"app": "wanted", "tier": "web"}), "n")]).await;
            assert_eq!(resumed.summary().await, "MODIFIED wanted");
        };
        costs.push(measured(requests).await.1);
    }
    assert!(costs[1] < costs[0] + costs[0] / 4, "{costs:?} bytes allocated");
}

#[derive(Default)]
struct WakeCount(AtomicUsize);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_wakes_only_the_watches_that_select_it() {
    let api = Api::start_follower().await;
    let mut watches = Vec::new();
    for node in 0..20 {
        let mut watch = api.watch(&format!("/api/v1/pods?watch=1&fieldSelector=spec.nodeName=n{node}")).await;
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        assert!(pin!(watch.next()).poll(&mut Context::from_waker(&waker)).is_pending());
        watches.push((watch, count));
    }
    for node in ["", "n3", "n7"] {
        measured(write(&api, vec![put_pod("a", "p", json!({}), node)])).await;
    }
    let woken = (0..).zip(&watches).filter(|(_, (_, count))| count.0.load(Ordering::Relaxed) > 0);
    assert_eq!(woken.map(|(node, _)| node).collect::<Vec<_>>(), [3, 7]);
    assert_eq!([watches[3].0.summary().await, watches[3].0.summary().await], ["ADDED p", "DELETED p"]);
}
