//! Point-in-time reads and object history.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Method;
use registry::{Environment, SystemEnvironment};
use serde_json::{Value, json};
use store_api::{Command, Revision, WriteContext};

use crate::api::{Api, eventually, send_as};

const CONFIG_MAPS: &str = "/api/v1/namespaces/one/configmaps";
const OBJECT: &str = "/api/v1/namespaces/one/configmaps/a";

/// Creates, updates and deletes `a`. Returns the revisions of the create and the update.
async fn with_history() -> (Api, [String; 2]) {
    let api = Api::start().await;
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "one"}})).await.expect(201);
    let version = |object: &Value| {
        object["metadata"]["resourceVersion"].as_str().expect("a resourceVersion").to_owned()
    };
    let created = api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "1"}})).await;
    let created = version(&created.expect(201));
    let path = format!("{OBJECT}?fieldManager=tests");
    let changed = api.put(&path, &json!({"metadata": {"name": "a"}, "data": {"k": "2"}})).await;
    let changed = version(&changed.expect(200));
    api.delete(OBJECT).await.expect(200);
    (api, [created, changed])
}

#[tokio::test]
async fn history_outlives_the_object() {
    let (api, [created, changed]) = with_history().await;
    let history = api.get(&format!("{OBJECT}?history=true")).await.expect(200);
    assert_eq!((&history["kind"], &history["object"]["name"]), (&json!("ObjectHistory"), &json!("a")));
    let changes = history["changes"].as_array().expect("changes");
    let describe =
        |change: &Value| format!("{} {} {}", change["type"], change["verb"], change["user"]).replace('"', "");
    let lines: Vec<String> = changes.iter().map(describe).collect();
    assert_eq!(lines, ["WRITTEN create admin", "WRITTEN update admin", "DELETED delete admin"]);
    assert_eq!((&changes[0]["revision"], &changes[1]["revision"]), (&json!(created), &json!(changed)));
    assert_eq!(changes[1]["fieldManager"], "tests");
    assert!(changes.iter().all(|c| c["time"].is_string() && c["requestID"].is_string()), "{history}");
    let last = api.get(&format!("{OBJECT}?history=true&limit=1")).await.expect(200);
    assert_eq!((last["changes"].as_array().map(Vec::len), &last["truncated"]), (Some(1), &json!(true)));
    api.get(&format!("{CONFIG_MAPS}/never?history=true")).await.expect(404);
}

#[tokio::test]
async fn as_of_reads_an_earlier_state() {
    let (api, [created, changed]) = with_history().await;
    let then = api.get(&format!("{OBJECT}?asOf={created}")).await.expect(200);
    assert_eq!((&then["data"]["k"], &then["metadata"]["resourceVersion"]), (&json!("1"), &json!(created)));
    assert_eq!(api.get(&format!("{OBJECT}?asOf={changed}")).await.expect(200)["data"]["k"], "2");
    let history = api.get(&format!("{OBJECT}?history=true")).await.expect(200);
    let time = |at: usize| history["changes"][at]["time"].as_str().expect("a timestamp").to_owned();
    // If two changes fall in the same millisecond, the later one wins.
    let as_of_time = api.get(&format!("{OBJECT}?asOf={}", time(1))).await;
    assert!(as_of_time.code == 404 && time(2) == time(1) || as_of_time.expect(200)["data"]["k"] == "2");
    api.get(&format!("{OBJECT}?asOf={}", time(2))).await.expect(404);
    api.get(&format!("{OBJECT}?asOf=1")).await.expect(404);
    for (wrong, expected) in [("soon", "RFC 3339"), ("5&resourceVersion=5", "resourceVersion")] {
        let rejected = api.get(&format!("{OBJECT}?asOf={wrong}")).await.expect(400);
        assert!(rejected["message"].as_str().is_some_and(|message| message.contains(expected)), "{rejected}");
    }
}

#[tokio::test]
async fn compacted_reads_report_the_oldest_revision() {
    let (api, [created, changed]) = with_history().await;
    let revision = Revision(changed.parse().expect("a number"));
    let compact = Command::Compact { revision };
    let timeout = std::time::Duration::from_secs(5);
    api.store.propose(compact, WriteContext::default(), timeout).await.expect("compacted");
    let gone = api.get(&format!("{OBJECT}?asOf={created}")).await.expect(410);
    let left = format!("the oldest available revision is {changed}");
    assert!(gone["message"].as_str().is_some_and(|message| message.contains(&left)), "{gone}");
    let gone = api.get(&format!("{OBJECT}?asOf=2020-01-02T03:04:05Z")).await.expect(410);
    assert!(gone["message"].as_str().is_some_and(|message| message.contains(&left)), "{gone}");
    let history = api.get(&format!("{OBJECT}?history=true")).await.expect(200);
    assert_eq!(history["oldestRevision"], json!(changed));
    assert_eq!(history["changes"].as_array().map(Vec::len), Some(2));
}

#[tokio::test]
async fn history_requires_the_current_get_and_history_permissions() {
    let (api, [created, _]) = with_history().await;
    let bob = api.user("bob");
    let paths = [format!("{OBJECT}?asOf={created}"), format!("{OBJECT}?history=true")];
    let assert_status = async |expected: u16| {
        for path in &paths {
            let reply = send_as(&bob, Method::GET, path, &[], "").await;
            assert_eq!(reply.code, expected, "{path}: {}", String::from_utf8_lossy(&reply.bytes));
        }
    };
    assert_status(403).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/one";
    let role = |verbs: &[&str]| {
        let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs});
        json!({"metadata": {"name": "reader"}, "rules": [rule]})
    };
    let binding = json!({
        "metadata": {"name": "reader"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "reader"},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "bob"}],
    });
    api.post(&format!("{rbac}/roles"), &role(&["list", "history"])).await.expect(201);
    api.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    let listed = async || send_as(&bob, Method::GET, CONFIG_MAPS, &[], "").await.code == 200;
    eventually("the role to take effect", listed).await;
    assert_status(403).await;
    api.put(&format!("{rbac}/roles/reader"), &role(&["get"])).await.expect(200);
    let reads_now = async || send_as(&bob, Method::GET, OBJECT, &[], "").await.code == 404;
    eventually("the get rule to take effect", reads_now).await;
    assert_status(403).await;
    api.put(&format!("{rbac}/roles/reader"), &role(&["get", "history"])).await.expect(200);
    let got = async || send_as(&bob, Method::GET, &paths[0], &[], "").await.code == 200;
    eventually("the new rule to take effect", got).await;
    assert_status(200).await;
}

#[tokio::test]
async fn only_the_admin_role_reads_history_by_default() {
    let (api, [created, _]) = with_history().await;
    for (role, expected) in [("view", 403), ("edit", 403), ("admin", 200)] {
        let binding = json!({
            "metadata": {"name": role},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": role}],
        });
        api.post("/apis/rbac.authorization.k8s.io/v1/namespaces/one/rolebindings", &binding)
            .await
            .expect(201);
        let user = api.user(role);
        let listed = async || send_as(&user, Method::GET, CONFIG_MAPS, &[], "").await.code == 200;
        eventually("the role to take effect", listed).await;
        for path in [
            format!("{OBJECT}?asOf={created}"),
            format!("{OBJECT}?history=true"),
            format!("/api/v1/namespaces/one/status?asOf={created}"),
        ] {
            assert_eq!(send_as(&user, Method::GET, &path, &[], "").await.code, expected, "{role}: {path}");
        }
    }
}

#[tokio::test]
async fn reads_do_not_reach_an_earlier_namespace_of_the_same_name() {
    const NAMESPACE: &str = "/api/v1/namespaces/one";
    let (api, [created, _]) = with_history().await;
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await.expect(201);
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "c"}})).await.expect(201);
    let page = api.get(&format!("{CONFIG_MAPS}?limit=1")).await.expect(200);
    let token = page["metadata"]["continue"].as_str().expect("a continue token");
    api.delete(CONFIG_MAPS).await.expect(200);
    let mut namespace = api.delete(NAMESPACE).await.expect(200);
    namespace["spec"]["finalizers"] = json!([]);
    api.put(&format!("{NAMESPACE}/finalize"), &namespace).await.expect(200);
    api.get(NAMESPACE).await.expect(404);
    // Until the name is reused, a cluster administrator can still see what was deleted.
    api.get(&format!("{OBJECT}?asOf={created}")).await.expect(200);

    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "one"}})).await.expect(201);
    api.get(&format!("{OBJECT}?history=true")).await.expect(404);
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await.expect(201);
    for path in [OBJECT, NAMESPACE] {
        api.get(&format!("{path}?asOf={created}")).await.expect(404);
        for query in ["history=true", "history=true&limit=1"] {
            let history = api.get(&format!("{path}?{query}")).await.expect(200);
            let count = history["changes"].as_array().map(Vec::len);
            assert_eq!((count, &history["truncated"]), (Some(1), &json!(false)), "{history}");
        }
    }
    let exact = format!("resourceVersion={created}&resourceVersionMatch=Exact");
    api.get(&format!("{CONFIG_MAPS}?{exact}")).await.expect(410);
    api.get(&format!("{CONFIG_MAPS}?continue={token}")).await.expect(410);
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=true&resourceVersion={created}")).await;
    assert_eq!(watch.next().await.expect("an event")["object"]["code"], 410);
    let feed = api.get("/xebec/v1/changes?namespace=one&since=1").await.expect(200);
    assert_eq!(feed_lines(&feed), ["ADDED one/a admin"]);
    // Controllers that watch all namespaces must not miss events.
    api.get(&format!("/api/v1/configmaps?{exact}")).await.expect(200);
}

#[tokio::test]
async fn a_time_before_the_cluster_existed_is_not_reported_as_compacted() {
    let (api, _) = with_history().await;
    let gone = api.get(&format!("{OBJECT}?asOf=2020-01-02T03:04:05Z")).await.expect(410);
    let message = gone["message"].as_str().expect("a message");
    assert!(message.contains("the cluster is younger") && !message.contains("compacted"), "{message}");
}

/// Summarizes the ConfigMap entries of a change feed.
fn feed_lines(feed: &Value) -> Vec<String> {
    let changes = feed["changes"].as_array().expect("changes").iter();
    let line = |c: &Value| format!("{} {}/{} {}", c["type"], c["namespace"], c["name"], c["user"]);
    changes.filter(|change| change["kind"] == "ConfigMap").map(|c| line(c).replace('"', "")).collect()
}

#[tokio::test]
async fn change_feed_lists_authors_and_fields_and_survives_compaction() {
    let (api, [created, changed]) = with_history().await;
    let feed = api.get("/xebec/v1/changes?namespace=one&since=2020-01-02T03:04:05Z").await.expect(200);
    assert_eq!(feed_lines(&feed), ["ADDED one/a admin", "MODIFIED one/a admin", "DELETED one/a admin"]);
    assert!(feed["truncated"].as_str().is_some_and(|reason| reason.contains("younger")), "{feed}");
    let feed = api.get(&format!("/xebec/v1/changes?namespace=one&since={created}")).await.expect(200);
    // Values appear only for spec, status and metadata.
    assert_eq!((&feed["changes"][0]["fields"], &feed["more"]), (&json!(["data.k"]), &json!(false)));

    let compact = Command::Compact { revision: Revision(changed.parse().expect("a number")) };
    let timeout = std::time::Duration::from_secs(5);
    api.store.propose(compact, WriteContext::default(), timeout).await.expect("compacted");
    let feed = api.get("/xebec/v1/changes?namespace=one&since=1").await.expect(200);
    assert_eq!(feed_lines(&feed), ["DELETED one/a admin"]);
    assert!(feed["truncated"].is_string() && feed["since"] == json!(changed), "{feed}");
}

#[tokio::test]
async fn change_feed_shows_only_what_the_user_may_list_with_history() {
    let (api, _) = with_history().await;
    api.post("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": "b"}})).await.expect(201);
    for (role, expected) in [("edit", 0), ("admin", 3)] {
        let binding = json!({
            "metadata": {"name": role},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": role}],
        });
        let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/one/rolebindings";
        api.post(bindings, &binding).await.expect(201);
        let user = api.user(role);
        let listed = async || send_as(&user, Method::GET, CONFIG_MAPS, &[], "").await.code == 200;
        eventually("the role to take effect", listed).await;
        let feed = send_as(&user, Method::GET, "/xebec/v1/changes?since=1", &[], "").await.expect(200);
        assert_eq!(feed_lines(&feed).len(), expected, "{role}: {feed}");
        let mut changes = feed["changes"].as_array().expect("changes").iter();
        assert!(changes.all(|change| change["namespace"] == "one"), "{role}: {feed}");
    }
}

#[tokio::test]
async fn open_watch_does_not_reach_a_later_namespace_of_the_same_name() {
    const NAMESPACE: &str = "/api/v1/namespaces/one";
    let (api, _) = with_history().await;
    let mut watches = Vec::new();
    let after_recreation = format!("&resourceVersion={}", api.store.revision().0 + 3);
    for query in ["", "&labelSelector=a%3Db", &after_recreation] {
        watches.push(api.watch(&format!("{CONFIG_MAPS}?watch=true{query}")).await);
    }
    let mut across = api.watch("/api/v1/configmaps?watch=true&labelSelector=a%3Db").await;
    let mut namespace = api.delete(NAMESPACE).await.expect(200);
    namespace["spec"]["finalizers"] = json!([]);
    api.put(&format!("{NAMESPACE}/finalize"), &namespace).await.expect(200);
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "one"}})).await.expect(201);
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "new", "labels": {"a": "b"}}})).await.expect(201);
    for mut watch in watches {
        assert_eq!(watch.next().await.expect("an event")["object"]["code"], 410);
    }
    assert_eq!(across.next().await.expect("an event")["object"]["metadata"]["name"], "new");
}

/// A wall clock that is an hour ahead of the one that timestamps the revisions.
struct Ahead;

impl Environment for Ahead {
    fn now(&self) -> jiff::Timestamp {
        SystemEnvironment.now() + Duration::from_secs(3600)
    }

    fn new_uid(&self) -> String {
        SystemEnvironment.new_uid()
    }

    fn random(&self) -> u64 {
        SystemEnvironment.random()
    }
}

async fn bind_in_one(api: &Api, role: &str) {
    let binding = json!({
        "metadata": {"name": role},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": role}],
    });
    api.post("/apis/rbac.authorization.k8s.io/v1/namespaces/one/rolebindings", &binding).await.expect(201);
    let listed = async || send_as(&api.user(role), Method::GET, CONFIG_MAPS, &[], "").await.code == 200;
    eventually("the role to take effect", listed).await;
}

#[tokio::test]
async fn old_lists_and_watches_need_history_and_recent_ones_do_not() {
    const SECRETS: &str = "/api/v1/namespaces/one/secrets";
    let api = Api::configured(|config| config.environment = Arc::new(Ahead)).await;
    api.with_namespace("one").await;
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await.expect(201);
    let old = api.store.revision();
    api.delete(OBJECT).await.expect(200);
    bind_in_one(&api, "edit").await;
    bind_in_one(&api, "admin").await;
    let recent = api.store.revision();
    for collection in [CONFIG_MAPS, SECRETS] {
        api.post(collection, &json!({"metadata": {"name": "b"}})).await.expect(201);
    }
    let first_event = async |user, collection: &str, revision: Revision| {
        let path = format!("{collection}?watch=true&resourceVersion={revision}");
        api.watch_with(&path, &[("impersonate-user", user)]).await.next().await.expect("an event")
    };

    for (user, revision, code, event) in
        [("edit", old, 410, "ERROR"), ("edit", recent, 200, "ADDED"), ("admin", old, 200, "DELETED")]
    {
        let token = json!({"v": "meta.k8s.io/v1", "rv": revision.0, "start": "a"});
        for query in [
            format!("resourceVersion={revision}&resourceVersionMatch=Exact"),
            format!("resourceVersion={revision}&limit=5"),
            format!("continue={}", URL_SAFE_NO_PAD.encode(token.to_string())),
        ] {
            let reply =
                send_as(&api.user(user), Method::GET, &format!("{CONFIG_MAPS}?{query}"), &[], "").await;
            assert_eq!(reply.code, code, "{user}: {query}");
        }
        assert_eq!(first_event(user, CONFIG_MAPS, revision).await["type"], event, "{user} from {revision}");
    }
    // Neither of these shows anything old.
    send_as(&api.user("edit"), Method::GET, &format!("{CONFIG_MAPS}?resourceVersion={old}"), &[], "")
        .await
        .expect(200);
    assert_eq!(first_event("edit", SECRETS, old).await["type"], "ADDED");
}

#[tokio::test]
async fn change_feed_shows_an_earlier_namespace_only_to_readers_of_all_namespaces() {
    const FEED: &str = "/xebec/v1/changes?namespace=one&since=1&includeDeleted=true&objects=true";
    let (api, _) = with_history().await;
    let mut namespace = api.delete("/api/v1/namespaces/one").await.expect(200);
    namespace["spec"]["finalizers"] = json!([]);
    api.put("/api/v1/namespaces/one/finalize", &namespace).await.expect(200);
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "one"}})).await.expect(201);
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await.expect(201);
    bind_in_one(&api, "admin").await;

    let of_tenant = send_as(&api.user("admin"), Method::GET, FEED, &[], "").await.expect(200);
    assert_eq!(feed_lines(&of_tenant), ["ADDED one/b admin"]);
    let update = &api.get(FEED).await.expect(200)["changes"][1];
    assert_eq!((&update["before"]["data"]["k"], &update["after"]["data"]["k"]), (&json!("1"), &json!("2")));
}
