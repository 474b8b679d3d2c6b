//! Lists: selectors, pagination, consistency and response formats.

use http::Method;
use serde_json::{Value, json};
use store_api::{Command, WriteContext};

use crate::api::Api;

const CONFIG_MAPS: &str = "/api/v1/namespaces/one/configmaps";

async fn with_five_config_maps() -> Api {
    let api = Api::start().await;
    for namespace in ["one", "one0"] {
        api.post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await.expect(201);
    }
    for (index, name) in ["a", "b", "c", "d", "e"].iter().enumerate() {
        let labels = json!({"parity": if index % 2 == 0 { "even" } else { "odd" }});
        api.post(CONFIG_MAPS, &json!({"metadata": {"name": name, "labels": labels}})).await.expect(201);
    }
    api.post("/api/v1/namespaces/one0/configmaps", &json!({"metadata": {"name": "x"}})).await.expect(201);
    api
}

fn names(list: &Value) -> String {
    let items = list["items"].as_array().expect("items").iter();
    items.filter_map(|item| item["metadata"]["name"].as_str()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_namespace_lists_its_own_objects_only() {
    let api = with_five_config_maps().await;
    let list = api.get(CONFIG_MAPS).await.expect(200);
    assert_eq!((list["kind"].as_str(), names(&list).as_str()), (Some("ConfigMapList"), "a b c d e"));
    let even = api.get(&format!("{CONFIG_MAPS}?labelSelector=parity%3Deven")).await.expect(200);
    assert_eq!(names(&even), "a c e");
    let named = api.get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Db")).await.expect(200);
    assert_eq!(names(&named), "b");
    let rejected = api.get(&format!("{CONFIG_MAPS}?fieldSelector=spec.x%3Db")).await.expect(400);
    assert_eq!(rejected["message"], "field label not supported: spec.x");
}

#[tokio::test]
async fn pages_share_one_revision() {
    let api = with_five_config_maps().await;
    let first = api.get(&format!("{CONFIG_MAPS}?limit=2")).await.expect(200);
    assert_eq!(names(&first), "a b");
    assert_eq!(first["metadata"]["remainingItemCount"], 3);
    api.delete(&format!("{CONFIG_MAPS}/d")).await.expect(200);
    let token = first["metadata"]["continue"].as_str().expect("a token");
    let second = api.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.expect(200);
    assert_eq!(names(&second), "c d");
    assert_eq!(second["metadata"]["remainingItemCount"], 1);
    assert_eq!(second["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);
    let token = second["metadata"]["continue"].as_str().expect("a token");
    let third = api.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.expect(200);
    assert_eq!(names(&third), "e");
    assert_eq!(third["metadata"].get("continue"), None);
    api.get(&format!("{CONFIG_MAPS}?continue=garbage")).await.expect(400);

    let odd = api.get(&format!("{CONFIG_MAPS}?limit=1&labelSelector=parity%3Dodd")).await.expect(200);
    assert_eq!(names(&odd), "b");
    assert_eq!(odd["metadata"].get("remainingItemCount"), None);
}

#[tokio::test]
async fn an_old_revision_is_readable_until_it_is_compacted() {
    let api = with_five_config_maps().await;
    let first = api.get(&format!("{CONFIG_MAPS}?limit=1")).await.expect(200);
    let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision").to_owned();
    api.delete(&format!("{CONFIG_MAPS}/e")).await.expect(200);
    let exact = format!("{CONFIG_MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact");
    assert_eq!(names(&api.get(&exact).await.expect(200)), "a b c d e");
    let now = format!("{CONFIG_MAPS}?resourceVersion={revision}&resourceVersionMatch=NotOlderThan");
    assert_eq!(names(&api.get(&now).await.expect(200)), "a b c d");

    let compact = Command::Compact { revision: api.store.revision() };
    let timeout = std::time::Duration::from_secs(1);
    api.store.propose(compact, WriteContext::default(), timeout).await.expect("compacts");
    assert_eq!(api.get(&exact).await.expect(410)["reason"], "Expired");
    let token = first["metadata"]["continue"].as_str().expect("a token");
    let expired = api.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.expect(410);
    let token = expired["metadata"]["continue"].as_str().expect("an inconsistent token");
    let rest = api.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.expect(200);
    assert_eq!(names(&rest), "b c");
}

#[tokio::test]
async fn tables_and_metadata_are_views_of_the_same_objects() {
    let api = with_five_config_maps().await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json")];
    let table = api.send(Method::GET, CONFIG_MAPS, &accept, "").await.expect(200);
    assert_eq!(table["kind"], "Table");
    assert_eq!(table["columnDefinitions"][0]["name"], "Name");
    assert_eq!(table["rows"][1]["cells"][0], "b");
    assert_eq!(table["rows"][1]["object"]["kind"], "PartialObjectMetadata");
    let accept = [("accept", "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io")];
    let list = api.send(Method::GET, CONFIG_MAPS, &accept, "").await.expect(200);
    assert_eq!(
        (list["kind"].as_str(), names(&list).as_str()),
        (Some("PartialObjectMetadataList"), "a b c d e")
    );
    let yaml = api.send(Method::GET, CONFIG_MAPS, &[("accept", "application/yaml")], "").await;
    assert!(String::from_utf8_lossy(&yaml.bytes).contains("kind: ConfigMapList"));
    let protobuf = [("accept", "application/vnd.kubernetes.protobuf;as=Table;g=meta.k8s.io;v=v1")];
    api.send(Method::GET, CONFIG_MAPS, &protobuf, "").await.expect(406);
}

#[tokio::test]
async fn large_lists_yield_to_other_tasks() {
    let api = with_five_config_maps().await;
    for index in 0..80 {
        api.post(CONFIG_MAPS, &json!({"metadata": {"name": format!("f{index}")}})).await.expect(201);
    }
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (query, accept) in [("?labelSelector=parity", "application/json"), ("", table)] {
        let is_listed = std::cell::Cell::new(false);
        let list = async {
            let path = format!("{CONFIG_MAPS}{query}");
            api.send(Method::GET, &path, &[("accept", accept)], "").await.expect(200);
            is_listed.set(true);
        };
        let ((), had_to_wait) = tokio::join!(list, async { is_listed.get() });
        assert!(!had_to_wait, "{query} {accept}");
    }
}

#[tokio::test]
async fn large_responses_are_compressed_if_the_client_accepts_gzip() {
    let api = with_five_config_maps().await;
    let body = json!({"metadata": {"name": "large"}, "data": {"k": "v".repeat(200_000)}});
    api.post(CONFIG_MAPS, &body).await.expect(201);
    let small = api.send(Method::GET, &format!("{CONFIG_MAPS}/a"), &[("accept-encoding", "gzip")], "").await;
    assert_eq!(small.headers.get("content-encoding"), None);
    let large = api.send(Method::GET, CONFIG_MAPS, &[("accept-encoding", "gzip")], "").await;
    assert_eq!(large.headers.get("content-encoding").and_then(|v| v.to_str().ok()), Some("gzip"));
    assert!(large.bytes.len() < 10_000);
}

#[tokio::test]
async fn table_has_the_requested_version() {
    let api = Api::start().await;
    let accept = [("accept", "application/json;as=Table;v=v1beta1;g=meta.k8s.io")];
    let table = api.send(http::Method::GET, "/api/v1/namespaces", &accept, "").await.expect(200);
    assert_eq!([&table["apiVersion"], &table["rows"][0]["object"]["apiVersion"]], ["meta.k8s.io/v1beta1"; 2]);
}
