//! Informer tests against a scripted API server.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use k8s_openapi::api::storage::v1::CSINode;
use kube::ResourceExt;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tower::service_fn;

use super::decode::without_managed_fields;
use super::{Index, IndexValue, Informers, ObjectKey};

/// A server that sends the scripted responses in order and then hangs. It records the request URIs.
#[derive(Clone, Default)]
struct Script {
    responses: Arc<Mutex<VecDeque<(u16, String)>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Script {
    fn then(self, status: u16, body: impl Into<String>) -> Script {
        self.responses.lock().push_back((status, body.into()));
        self
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }

    fn informers(&self) -> Informers {
        let script = self.clone();
        let service = service_fn(move |request: Request<Body>| {
            let script = script.clone();
            async move {
                script.requests.lock().push(request.uri().to_string());
                let response = script.responses.lock().pop_front();
                let Some((status, body)) = response else { return std::future::pending().await };
                let response = Response::builder().status(status).body(Body::from(body.into_bytes()));
                Ok::<_, !>(response.expect("a response"))
            }
        });
        Informers::new(kube::Client::new(service, "default"))
    }
}

fn map(name: &str, version: u64) -> Value {
    let managed = json!([{"manager": "someone", "operation": "Update"}]);
    json!({"metadata": {"name": name, "namespace": "ns", "resourceVersion": version.to_string(),
           "managedFields": managed}, "data": {"version": version.to_string()}})
}

fn list(version: u64, more: Option<&str>, items: &[Value]) -> String {
    json!({"kind": "ConfigMapList", "apiVersion": "v1", "items": items,
           "metadata": {"resourceVersion": version.to_string(), "continue": more}})
    .to_string()
}

/// Returns a watch event line, with `object` before `type` because JSON members are unordered.
fn line(event: &str, object: &Value) -> String {
    format!("{{\"object\":{object},\"type\":\"{event}\"}}\n")
}

fn bookmark(version: u64) -> String {
    line("BOOKMARK", &json!({"kind": "ConfigMap", "metadata": {"resourceVersion": version.to_string()}}))
}

#[tokio::test]
async fn paginated_list_and_watch_populate_the_cache() {
    let script = Script::default()
        .then(200, list(5, Some("more"), &[map("a", 1), map("b", 2)]))
        .then(200, list(5, None, &[map("c", 3)]))
        .then(
            200,
            line("MODIFIED", &map("a", 6))
                + &line("DELETED", &map("b", 7))
                + &line("ADDED", &map("d", 8))
                + &bookmark(11),
        );
    let informers = script.informers();
    let maps = informers.of::<ConfigMap>();
    maps.wait_for_version(11).await;
    let names: Vec<String> = maps.list().iter().map(|map| map.name_any()).collect();
    assert_eq!(names, ["a", "c", "d"]);
    let a = maps.get(&ObjectKey::new("ns", "a")).expect("a is cached");
    assert_eq!(a.data.as_ref().expect("data")["version"], "6");
    assert!(a.metadata.managed_fields.is_none(), "managedFields must be dropped");
    let requests = script.requests();
    assert!(
        requests[0].starts_with("/api/v1/configmaps?") && requests[0].contains("limit=500"),
        "{requests:?}"
    );
    assert!(requests[1].contains("continue=more"), "{requests:?}");
    assert!(requests[2].contains("watch=true") && requests[2].contains("resourceVersion=5"), "{requests:?}");
    informers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn informer_that_cannot_list_or_watch_says_so_until_it_can() {
    let forbidden = json!({"kind": "Status", "code": 403, "reason": "Forbidden", "message": "denied"});
    let cannot_watch = Script::default().then(200, list(5, None, &[]));
    for (mut script, verb) in [(Script::default(), "list"), (cannot_watch, "watch")] {
        for _ in 0..20 {
            script = script.then(403, forbidden.to_string());
        }
        let recovery = if verb == "list" { list(9, None, &[]) } else { bookmark(9) };
        let informers = script.then(200, recovery).informers();
        let maps = informers.of::<ConfigMap>();
        let problem = || informers.health().reports().remove(0).problem;
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(problem(), None, "an interruption as short as a failover is not reported");
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        let reason = problem().expect("a problem").reason;
        assert!(reason.starts_with(&format!("failed to {verb} /api/v1/configmaps")), "{reason}");
        maps.wait_for_version(9).await;
        assert_eq!(problem(), None);
    }
}

#[test]
fn only_the_managed_fields_of_the_object_itself_are_skipped() {
    let skipped = |before: &str, after: &str| {
        let object = |fields: &str| [before, "\"managedFields\":", fields, after].concat();
        assert_eq!(without_managed_fields(&object(r#"[{"a":["]"]}]"#)), Some(object("null")));
    };
    skipped(r#"{"kind":"Pod","metadata":{"generation":1,"#, r#","name":"p"},"spec":{"a":1.5}}"#);
    skipped(r#"{"data":{"managedFields":"a"},"metadata":{"labels":{"managedFields":"b"},"#, "}}");
    let unchanged = |object: &str| assert_eq!(without_managed_fields(object), None, "{object}");
    unchanged(r#"{"metadata":{"name":"p"},"managedFields":[]}"#);
    unchanged(r#"{"metadata":{},"spec":{"template":{"metadata":{"managedFields":[]}}}}"#);
    unchanged(r#"{"metadata": {"managedFields": []}}"#);
    unchanged(r#"{"spec":{"metadata":{"managedFields":[]}}}"#);
}

#[tokio::test]
async fn closed_watch_resumes_and_expired_watch_relists() {
    let expired = json!({"kind": "Status", "code": 410, "reason": "Expired", "message": "too old"});
    let script = Script::default()
        .then(200, list(5, None, &[map("a", 1)]))
        .then(200, line("ADDED", &map("b", 6)))
        .then(200, line("ERROR", &expired))
        .then(200, list(9, None, &[map("b", 6), map("c", 9)]));
    let informers = script.informers();
    let maps = informers.of::<ConfigMap>();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = seen.clone();
    maps.on_change(move |change| {
        let name = change.latest().map(|map| map.name_any()).unwrap_or_default();
        recorded.lock().push((name, change.new.is_some()));
    });
    tokio::time::timeout(Duration::from_secs(30), maps.wait_for_version(9))
        .await
        .expect("the informer relists");
    let requests = script.requests();
    assert!(requests[2].contains("resourceVersion=6"), "the watch must resume: {requests:?}");
    assert!(!requests[3].contains("watch=true"), "410 must cause a relist: {requests:?}");
    let seen: Vec<(String, bool)> = seen.lock().clone();
    let expected = [("a", true), ("b", true), ("c", true), ("a", false)];
    assert_eq!(seen, expected.map(|(name, exists)| (name.to_owned(), exists)));
    informers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn refused_page_does_not_restart_the_list() {
    let script = Script::default()
        .then(200, list(5, Some("more"), &[map("a", 1)]))
        .then(429, json!({"kind": "Status", "code": 429}).to_string())
        .then(200, list(5, None, &[map("b", 2)]));
    let informers = script.informers();
    let maps = informers.of::<ConfigMap>();
    maps.wait_for_version(5).await;
    assert_eq!(maps.count(), 2);
    assert!(script.requests()[2].contains("continue=more"));
}

#[tokio::test(start_paused = true)]
async fn watches_that_keep_expiring_slow_the_lists_down() {
    let mut script = Script::default();
    for _ in 0..100 {
        script = script
            .then(200, list(5, None, &[]))
            .then(410, json!({"kind": "Status", "code": 410}).to_string());
    }
    let informers = script.informers();
    informers.of::<ConfigMap>();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let lists = script.requests().len() / 2;
    assert!((10..20).contains(&lists), "{lists}");
}

#[tokio::test]
async fn standby_buffers_events_until_activated() {
    let events = [
        line("MODIFIED", &map("a", 6)),
        line("MODIFIED", &map("a", 7)),
        line("DELETED", &map("b", 8)),
        line("ADDED", &map("c", 9)),
        line("DELETED", &map("c", 10)),
        bookmark(12),
    ];
    let script =
        Script::default().then(200, list(5, None, &[map("a", 1), map("b", 2)])).then(200, events.concat());
    let informers = script.informers();
    informers.set_active(false).await;
    let maps = informers.of::<ConfigMap>();
    maps.wait_for_version(5).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = seen.clone();
    maps.on_change(move |change| {
        let name = change.latest().map(|map| map.name_any()).unwrap_or_default();
        let version = change.new.as_ref().and_then(|map| map.resource_version());
        recorded.lock().push((name, version));
    });
    // A third request means that all events have been received.
    while script.requests().len() < 3 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((maps.synced_version(), maps.list().len()), (5, 2), "events must not be decoded on standby");
    informers.set_active(true).await;
    assert_eq!((maps.synced_version(), maps.list().len()), (12, 1));
    let expected = [("a", Some("1")), ("b", Some("2")), ("a", Some("7")), ("b", None)];
    let expected = expected.map(|(name, version)| (name.to_owned(), version.map(str::to_owned)));
    assert_eq!(*seen.lock(), expected);
    informers.stop().await;
}

#[tokio::test]
async fn undecodable_object_does_not_block_others() {
    let service = |name: &str, version: u64, change: Value| {
        let metadata = json!({"name": name, "namespace": "ns", "resourceVersion": version.to_string()});
        let mut service = json!({"metadata": metadata, "spec": {"clusterIP": "10.0.0.1"}});
        service.as_object_mut().expect("a map").extend(change.as_object().cloned().expect("a map"));
        service
    };
    let undecodable = json!({"spec": {"ports": "none"}});
    // The API accepts a condition without `lastTransitionTime`.
    let condition = json!({"type": "Seen", "status": "True", "reason": "R", "message": "m"});
    let script = Script::default()
        .then(200, list(5, None, &[service("a", 1, json!({})), service("never", 2, undecodable.clone())]))
        .then(
            200,
            line("MODIFIED", &service("a", 6, json!({"status": {"conditions": [condition]}})))
                + &line("ADDED", &service("b", 7, json!({})))
                + &line("MODIFIED", &service("b", 8, undecodable.clone()))
                + &line("ADDED", &service("c", 9, json!({})))
                + &line("DELETED", &service("c", 10, undecodable)),
        );
    let informers = script.informers();
    let services = informers.of::<Service>();
    tokio::time::timeout(Duration::from_secs(30), services.wait_for_version(10))
        .await
        .expect("the cache syncs");
    let names: Vec<String> = services.list().iter().map(|service| service.name_any()).collect();
    assert_eq!(names, ["a", "b"]);
    let a = services.get(&ObjectKey::new("ns", "a")).expect("a is cached");
    let conditions = a.status.as_ref().and_then(|status| status.conditions.as_ref()).expect("conditions");
    assert_eq!(conditions[0].type_, "Seen");
    informers.stop().await;
}

#[tokio::test]
async fn handler_panic_does_not_stop_the_informer() {
    let script = Script::default()
        .then(200, list(5, None, &[]))
        .then(200, line("ADDED", &map("odd", 6)) + &line("ADDED", &map("b", 7)));
    let informers = script.informers();
    let maps = informers.of::<ConfigMap>();
    maps.on_change(|change| {
        let name = change.latest().map(|map| map.name_any());
        assert_ne!(name.as_deref(), Some("odd"));
    });
    tokio::time::timeout(Duration::from_secs(30), maps.wait_for_version(7)).await.expect("the cache syncs");
    assert_eq!(maps.list().len(), 2);
    informers.stop().await;
}

#[tokio::test]
async fn metadata_informers_are_separate_per_kind() {
    let script = Script::default().then(200, list(5, None, &[map("a", 1)]));
    let informers = script.informers();
    let maps = informers.metadata::<ConfigMap>();
    maps.wait_for_version(5).await;
    let nodes = informers.metadata::<CSINode>();
    assert_eq!((maps.list().len(), nodes.list().len()), (1, 0));
    assert_eq!(informers.metadata::<ConfigMap>().list()[0].name_any(), "a");
    informers.stop().await;
}

#[tokio::test]
async fn an_index_follows_watch_events_and_relists() {
    static INDEXED: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    let labeled = |name: &str, version: u64, labels: Value| {
        let mut object = map(name, version);
        object["metadata"]["labels"] = labels;
        object
    };
    // Unlike `line`, this is the layout that API servers write.
    let event = |name: &str, object: Value| format!("{{\"type\":\"{name}\",\"object\":{object}}}\n");
    let expired = json!({"kind": "Status", "code": 410, "reason": "Expired", "message": "too old"});
    let (both, one) = (json!({"x": "", "y": ""}), json!({"x": ""}));
    let script = Script::default()
        .then(200, list(3, None, &[labeled("a", 1, both.clone()), labeled("b", 2, one.clone())]))
        .then(
            200,
            event("MODIFIED", labeled("b", 4, both.clone()))
                + &event("DELETED", labeled("a", 5, one.clone()))
                + &event("ERROR", expired),
        )
        .then(200, list(9, None, &[labeled("c", 8, both), labeled("d", 9, one)]));
    let informers = script.informers();
    let maps = informers.of::<ConfigMap>();
    let cache = maps.clone();
    let find = move |namespace: Option<&str>, labels: &[&str]| {
        let values = |map: &ConfigMap| {
            INDEXED.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            map.labels().keys().map(IndexValue::of).collect()
        };
        let wanted: Vec<IndexValue> = labels.iter().map(IndexValue::of).collect();
        let found = cache.find(&Index { name: "label", values }, namespace, &wanted);
        found.iter().map(|map| map.name_any()).collect::<String>()
    };
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (recorded, in_handler) = (seen.clone(), find.clone());
    maps.on_change(move |_| recorded.lock().push(in_handler(Some("ns"), &["x", "y"])));
    maps.wait_for_version(9).await;
    assert_eq!(*seen.lock(), ["a", "a", "ab", "b", "c", "c", "c"]);
    let indexed = INDEXED.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!([find(None, &["x"]), find(Some("n"), &["x"]), find(None, &["x", "z"])], ["cd", "", ""]);
    assert_eq!(INDEXED.load(std::sync::atomic::Ordering::Relaxed), indexed, "a lookup examines no object");
}

#[tokio::test(start_paused = true)]
async fn pods_are_whole_but_stay_decoded_only_while_they_are_read() {
    let pod = |name: &str, version: u64, node: &str| {
        json!({"metadata": {"name": name, "namespace": "ns", "resourceVersion": version.to_string()},
               "spec": {"nodeName": node, "containers": [{"name": "c", "args": ["kept"]}]}})
    };
    let decoded = |pod: Value| serde_json::from_value::<Pod>(pod).expect("a Pod");
    let script = Script::default()
        .then(200, list(2, None, &[pod("a", 1, "x"), pod("b", 2, "x")]))
        .then(200, "")
        .then(200, line("ERROR", &json!({"code": 410})))
        .then(200, list(4, None, &[pod("a", 3, "y")]));
    let informers = script.informers();
    let (pods, key) = (informers.of::<Pod>(), ObjectKey::new("ns", "a"));
    let by_node = Index::<Pod> {
        name: "node",
        values: |pod| pod.spec.iter().flat_map(|spec| &spec.node_name).map(IndexValue::of).collect(),
    };
    pods.add_index(&by_node);
    pods.wait_for_version(2).await;
    let first = pods.get(&key).expect("a pod");
    let handle = pods.lazy(&first);

    pods.wait_for_version(4).await;
    assert_eq!(pods.index_values(&by_node), [(IndexValue::of("y"), key.clone())]);
    assert_eq!(Arc::strong_count(&first), 2, "the cache may keep it, but not the handle");
    for outdated in [handle, pods.lazy(&first)] {
        assert_eq!(**outdated, decoded(pod("a", 1, "x")));
    }
    let second = pods.get(&key).expect("a pod");
    assert_eq!(*second, decoded(pod("a", 3, "y")));
    assert!(Arc::ptr_eq(&second, &pods.list()[0]));
    tokio::time::sleep(Duration::from_secs(21)).await;
    assert_eq!(Arc::strong_count(&second), 1);
    assert!(Arc::ptr_eq(&second, &pods.lazy(&second)), "a handle shares the copy that a reader still holds");
    assert!(Arc::ptr_eq(&second, &pods.list()[0]), "so does a later reader");
    assert_eq!(pods.list(), [second]);
}

#[tokio::test(start_paused = true)]
async fn a_relist_makes_no_second_copy_of_an_unchanged_pod() {
    let pods = [json!({"metadata": {"name": "a", "namespace": "ns", "resourceVersion": "1"}})];
    let script = Script::default()
        .then(200, list(2, None, &pods))
        .then(200, "")
        .then(200, line("ERROR", &json!({"code": 410})))
        .then(200, list(4, None, &pods));
    let informers = script.informers();
    let pods = informers.of::<Pod>();
    pods.wait_for_version(2).await;
    let held = pods.list().remove(0);
    assert_eq!(pods.synced_version(), 2);
    pods.wait_for_version(4).await;
    assert!(Arc::ptr_eq(&held, &pods.list()[0]));
}
