//! Watches: resuming, selectors, bookmarks and termination.

use serde_json::{Value, json};
use store_api::{Command, WriteContext};

use crate::api::Api;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn create(api: &Api, name: &str, labels: Value) -> Value {
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": name, "labels": labels}})).await.expect(201)
}

async fn label(api: &Api, name: &str, labels: Value) {
    let patch = json!({"metadata": {"labels": labels}});
    api.patch(&format!("{CONFIG_MAPS}/{name}"), "application/merge-patch+json", &patch).await.expect(200);
}

#[tokio::test]
async fn watch_resumes_after_its_resource_version() {
    let api = Api::start().await;
    let first = create(&api, "a", json!({})).await;
    create(&api, "b", json!({})).await;
    let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision");
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={revision}")).await;
    assert_eq!(watch.summary().await, "ADDED b");
    label(&api, "b", json!({"x": "y"})).await;
    assert_eq!(watch.summary().await, "MODIFIED b");
    api.delete(&format!("{CONFIG_MAPS}/b")).await.expect(200);
    let deleted = watch.next().await.expect("an event");
    assert_eq!(deleted["type"], "DELETED");
    assert_eq!(deleted["object"]["metadata"]["labels"]["x"], "y");
    assert_eq!(deleted["object"]["metadata"]["resourceVersion"], api.store.revision().to_string());
    assert_eq!(deleted["object"]["kind"], "ConfigMap");
}

#[tokio::test]
async fn watch_by_name_excludes_other_objects() {
    let api = Api::start().await;
    create(&api, "a", json!({})).await;
    create(&api, "b", json!({})).await;
    let one = "/api/v1/watch/namespaces/default/configmaps/b";
    let mut watch = api.watch(one).await;
    assert_eq!(watch.summary().await, "ADDED b");
    label(&api, "a", json!({"x": "y"})).await;
    label(&api, "b", json!({"x": "y"})).await;
    assert_eq!(watch.summary().await, "MODIFIED b");
    let rejected = api.get(&format!("{one}?fieldSelector=metadata.name%3Da")).await.expect(400);
    assert_eq!(rejected["message"], "fieldSelector metadata.name doesn't match requested name");
}

#[tokio::test]
async fn a_selector_turns_changes_into_additions_and_deletions() {
    let api = Api::start().await;
    create(&api, "a", json!({"x": "1"})).await;
    create(&api, "b", json!({})).await;
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=1&labelSelector=x")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    label(&api, "b", json!({"x": "2"})).await;
    assert_eq!(watch.summary().await, "ADDED b");
    label(&api, "b", json!({"x": "3"})).await;
    assert_eq!(watch.summary().await, "MODIFIED b");
    label(&api, "a", json!({"x": null})).await;
    let gone = watch.next().await.expect("an event");
    assert_eq!(
        (gone["type"].as_str(), gone["object"]["metadata"]["labels"]["x"].as_str()),
        (Some("DELETED"), Some("1"))
    );
}

#[tokio::test]
async fn initial_events_end_with_a_bookmark() {
    let api = Api::start().await;
    create(&api, "a", json!({})).await;
    let path = format!(
        "{CONFIG_MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
    );
    let mut watch = api.watch(&path).await;
    assert_eq!(watch.summary().await, "ADDED a");
    let bookmark = watch.next().await.expect("a bookmark");
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    assert_eq!(bookmark["object"]["metadata"]["resourceVersion"], api.store.revision().to_string());
    let rejected = api.get(&format!("{CONFIG_MAPS}?watch=1&sendInitialEvents=true")).await;
    rejected.expect(422);
}

#[tokio::test]
async fn a_watch_from_a_compacted_revision_ends_with_410() {
    let api = Api::start().await;
    let first = create(&api, "a", json!({})).await;
    create(&api, "b", json!({})).await;
    create(&api, "c", json!({})).await;
    let compact = Command::Compact { revision: api.store.revision() };
    let timeout = std::time::Duration::from_secs(1);
    api.store.propose(compact, WriteContext::default(), timeout).await.expect("compacts");
    let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision");
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={revision}")).await;
    let error = watch.next().await.expect("an event");
    assert_eq!((error["type"].as_str(), error["object"]["code"].as_u64()), (Some("ERROR"), Some(410)));
    assert_eq!(error["object"]["reason"], "Expired");
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn watch_ends_on_timeout_and_on_shutdown() {
    let api = Api::start().await;
    let mut short = api.watch(&format!("{CONFIG_MAPS}?watch=1&timeoutSeconds=1")).await;
    assert_eq!(short.next().await.map(|event| event["type"].clone()), None);
    let mut long = api.watch(&format!("{CONFIG_MAPS}?watch=1&timeoutSeconds={}", u64::MAX)).await;
    api.get(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={}", u64::MAX)).await.expect(400);
    api.server.shutdown().await;
    assert_eq!(long.next().await, None);
}

#[tokio::test]
async fn ages_in_a_table_watch_advance() {
    let api = Api::start().await;
    create(&api, "a", json!({})).await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let mut watch = api.watch_with(&format!("{CONFIG_MAPS}?watch=1"), &accept).await;
    let mut age = async || watch.next().await.expect("an event")["object"]["rows"][0]["cells"][2].clone();
    let first = age().await;
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    label(&api, "a", json!({"x": "y"})).await;
    assert_ne!(age().await, first);
}
