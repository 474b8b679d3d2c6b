//! The cache against a scripted master, in paused time.

use std::time::Duration;

use bytes::Bytes;
use client::transport::SideConnection;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;

type Lines = UnboundedSender<Result<Frame<Bytes>, !>>;

/// A master on which all names refer to the same object.
#[derive(Default)]
struct Master {
    /// 0 if the object does not exist.
    version: u32,
    is_immutable: bool,
    padding: usize,
    failure: Option<u16>,
    gets: Vec<String>,
    watches: Vec<(usize, Lines)>,
}

fn send(to: &Lines, value: &Value) {
    let _ = to.unbounded_send(Ok(Frame::data(format!("{value}\n").into())));
}

impl Master {
    fn object(&self) -> Value {
        let version = self.version.to_string();
        let data = json!({ "version": version, "padding": "x".repeat(self.padding) });
        json!({ "metadata": { "resourceVersion": version }, "immutable": self.is_immutable, "data": data })
    }

    fn set(&mut self, version: u32) {
        self.version = version;
        let event =
            json!({ "type": if version == 0 { "DELETED" } else { "MODIFIED" }, "object": self.object() });
        self.watches.iter().for_each(|(_, watch)| send(watch, &event));
    }

    fn respond(&mut self, request: &Request<kube::client::Body>, body: Lines) -> u16 {
        if let (None, Some(SideConnection(index))) = (self.failure, request.extensions().get()) {
            if self.version > 0 {
                send(&body, &json!({ "type": "ADDED", "object": self.object() }));
            }
            send(&body, &json!({ "type": "BOOKMARK", "object": { "metadata": {} } }));
            self.watches.push((*index, body));
            return 200;
        }
        self.gets.push(request.uri().to_string());
        let code = self.failure.unwrap_or(if self.version == 0 { 404 } else { 200 });
        let status =
            json!({ "status": "Failure", "code": code, "reason": if code == 404 { "NotFound" } else { "" } });
        send(&body, &if code == 200 { self.object() } else { status });
        code
    }
}

struct Bed {
    master: Arc<Mutex<Master>>,
    cache: ObjectCache,
}

impl Bed {
    fn new(master: Master) -> Bed {
        let master = Arc::new(Mutex::new(master));
        let served = master.clone();
        let service = tower::service_fn(move |request| {
            let (sender, body) = unbounded();
            let code = served.lock().respond(&request, sender);
            std::future::ready(Response::builder().status(code).body(StreamBody::new(body)))
        });
        let client = Client::new(service, "default");
        Bed { master, cache: ObjectCache::new(client.clone(), client) }
    }

    /// Returns the version in the object's data, as the pod `NAMESPACE/NAME` sees it.
    async fn read(&self, uid: &str, name: &str, read: Read) -> Result<Option<u32>, FetchError> {
        let pod = json!({ "metadata": { "uid": uid, "namespace": uid.split('/').next() } });
        let pod = serde_json::from_value(pod).expect("a pod");
        let (_, map) = self.cache.read::<ConfigMap>(&pod, name, read).await?;
        Ok(map.and_then(|map| map.data.as_ref()?["version"].parse().ok()))
    }

    /// Waits for the watches to settle, and returns their number on each connection.
    async fn watches(&self) -> [usize; 2] {
        sleep(Duration::from_secs(5)).await;
        let watches = &self.master.lock().watches;
        [0, 1].map(|index| watches.iter().filter(|(of, watch)| *of == index && !watch.is_closed()).count())
    }
}

#[tokio::test(start_paused = true)]
async fn a_mounted_object_is_read_once_for_each_change_until_its_last_pod_ends() {
    let bed = Bed::new(Master::default());
    for pod in ["a/1", "a/2"] {
        assert_eq!(bed.read(pod, "m", Read::Mount).await, Ok(None));
    }
    bed.cache.release("a/1");
    for (version, during_failover) in [(1, false), (2, true), (0, true), (3, false), (0, false)] {
        bed.master.lock().gets.clear();
        if during_failover {
            bed.master.lock().watches.clear();
        }
        bed.master.lock().set(version);
        for _ in 0..30 {
            assert_eq!(bed.watches().await, [1, 0]);
            assert_eq!(bed.read("a/2", "m", Read::Update).await.map(Option::unwrap_or_default), Ok(version));
        }
        assert_eq!(bed.master.lock().gets.len(), 1);
    }
    bed.cache.release("a/2");
    assert_eq!(bed.watches().await, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_immutable_object_is_not_watched_but_a_new_pod_sees_its_replacement() {
    let bed = Bed::new(Master { version: 1, is_immutable: true, ..Master::default() });
    assert_eq!(bed.read("a/1", "m", Read::Mount).await, Ok(Some(1)));
    assert_eq!(bed.watches().await, [0, 0]);
    bed.master.lock().set(2);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(bed.read("a/1", "m", Read::Update).await, Ok(Some(1)));
    assert_eq!(bed.read("a/2", "m", Read::Mount).await, Ok(Some(2)));
}

#[tokio::test(start_paused = true)]
async fn greedy_pods_leave_watches_to_others_and_still_get_updates() {
    let bed = Bed::new(Master { version: 1, ..Master::default() });
    for (pod, count, expected) in [("a/1", 1000, [200, 0]), ("a/2", 150, [200, 100]), ("b/1", 10, [200, 110])]
    {
        for number in 0..count {
            assert_eq!(bed.read(pod, &format!("m{count}-{number}"), Read::Mount).await, Ok(Some(1)));
        }
        assert_eq!(bed.watches().await, expected);
    }
    bed.master.lock().set(2);
    assert_eq!(bed.read("a/1", "m1000-999", Read::Update).await, Ok(Some(1)));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(bed.read("a/1", "m1000-999", Read::Update).await, Ok(Some(2)));
}

#[test]
fn contents_are_kept_within_the_share_of_their_namespace() {
    let (mut table, now) = (Table::default(), Instant::now());
    let kept_mib = |table: &mut Table, namespace: &str| {
        let content = Arc::new(());
        for number in 0..100 {
            let key = Key { kind: "secret", namespace: namespace.to_owned(), name: number.to_string() };
            let version = Version::Stored("1".to_owned());
            table.look_up(namespace, &key, now);
            table.store(
                &key,
                Snapshot { version, is_immutable: true, bytes: 1 << 20, content: Some(content.clone()) },
                now,
            );
        }
        Arc::strong_count(&content) - 1
    };
    assert_eq!([kept_mib(&mut table, "a"), kept_mib(&mut table, "b")], [24, 6]);
    table.release("a");
    assert_eq!(kept_mib(&mut table, "b"), 24);
}

#[tokio::test]
async fn a_large_object_is_read_again_when_its_version_has_changed() {
    let bed = Bed::new(Master { padding: LARGE_BYTES, ..Master::default() });
    for version in [1, 1, 2, 0] {
        bed.master.lock().set(version);
        assert_eq!(bed.read("a/1", "m", Read::Once).await.map(Option::unwrap_or_default), Ok(version));
    }
}

#[tokio::test]
async fn cached_objects_are_served_while_the_api_server_is_unavailable() {
    let bed = Bed::new(Master { version: 1, ..Master::default() });
    assert_eq!(bed.read("a/1", "known", Read::Once).await, Ok(Some(1)));
    bed.master.lock().failure = Some(503);
    assert_eq!(bed.read("a/1", "known", Read::Once).await, Ok(Some(1)));
    assert!(matches!(bed.read("a/1", "unknown", Read::Once).await, Err(FetchError::Api { .. })));
    bed.master.lock().failure = Some(403);
    assert!(matches!(bed.read("a/1", "known", Read::Once).await, Err(FetchError::Api { .. })));
}

#[tokio::test(start_paused = true)]
async fn name_cannot_turn_a_read_into_a_watch() {
    let bed = Bed::new(Master::default());
    assert_eq!(bed.read("a/1", "?watch=1", Read::Mount).await, Ok(None));
    assert_eq!(bed.watches().await, [0, 0]);
    assert_eq!(bed.master.lock().gets, ["/api/v1/namespaces/a/configmaps/%3Fwatch=1"]);
}
