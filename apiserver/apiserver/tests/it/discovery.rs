//! Discovery, other non-resource endpoints and the review APIs.

use http::Method;
use serde_json::{Value, json};

use crate::api::{Api, send_as};

#[tokio::test]
async fn groups_and_resources_are_listed() {
    let api = Api::start().await;
    assert_eq!(api.get("/api").await.expect(200)["versions"], json!(["v1"]));
    let core = api.get("/api/v1").await.expect(200);
    let find = |name: &str| -> Value {
        let resources = core["resources"].as_array().expect("resources").iter();
        resources.into_iter().find(|resource| resource["name"] == name).cloned().unwrap_or_default()
    };
    assert_eq!(
        (find("pods")["kind"].as_str(), find("pods")["shortNames"][0].as_str()),
        (Some("Pod"), Some("po"))
    );
    assert_eq!(find("pods/log")["namespaced"], true);
    assert_eq!(find("pods/eviction")["kind"], "Eviction");
    let groups = api.get("/apis").await.expect(200);
    assert!(groups["groups"].as_array().expect("groups").iter().any(|group| group["name"] == "apps"));
    assert_eq!(api.get("/apis/apps").await.expect(200)["preferredVersion"]["version"], "v1");
    api.get("/apis/none/v1").await.expect(404);
}

#[tokio::test]
async fn aggregated_discovery_is_one_document_with_an_etag() {
    let api = Api::start().await;
    let accept =
        ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json");
    let all = api.send(Method::GET, "/apis", &[accept], "").await;
    let etag = all.headers.get("etag").and_then(|value| value.to_str().ok()).expect("an etag").to_owned();
    assert!(
        all.headers["content-type"].to_str().is_ok_and(|value| value.contains("as=APIGroupDiscoveryList"))
    );
    let document = all.expect(200);
    assert_eq!(document["kind"], "APIGroupDiscoveryList");
    let same = api.send(Method::GET, "/apis", &[accept, ("if-none-match", &etag)], "").await;
    assert_eq!(same.code, 304);
}

#[tokio::test]
async fn version_leader_health_and_metrics_are_served() {
    let api = Api::start().await;
    let version = api.get("/version").await.expect(200);
    assert_eq!(
        (version["major"].as_str(), version["minor"].as_str()),
        (Some("1"), Some(&*resources::version::KUBERNETES_MINOR.to_string()))
    );
    let leader = api.get("/xebec/v1/leader").await.expect(200);
    assert_eq!(
        (&leader["holder"], &leader["term"], &leader["self"]),
        (&json!("master-1"), &json!(3), &json!(true))
    );
    let verbose = api.get("/readyz?verbose").await;
    assert!(String::from_utf8_lossy(&verbose.bytes).contains("[+]store ok"));
    assert_eq!(api.get("/livez/ping").await.code, 200);
    assert_eq!(api.get("/livez/none").await.code, 404);
    api.get("/api/v1/namespaces/default/pods").await.expect(200);
    let metrics = api.get("/metrics").await;
    let text = String::from_utf8_lossy(&metrics.bytes).into_owned();
    assert!(
        text.contains(
            r#"xebec_user_requests_total{verb="list",group="",version="v1",resource="pods",subresource="",code="200",user="admin"} 1"#
        ),
        "{text}"
    );
    api.get("/nothing/here").await.expect(404);
}

#[tokio::test]
async fn self_reviews_report_identity_and_access() {
    let api = Api::start().await;
    let alice = api.user("alice");
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let self_review = send_as(&alice, Method::POST, path, &[], "{}").await;
    assert_eq!(self_review.expect(201)["status"]["userInfo"]["username"], "alice");
    let may =
        json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let rejected = send_as(&alice, Method::POST, path, &[], &may.to_string()).await.expect(201);
    assert_eq!(rejected["status"]["allowed"], false);
    assert_eq!(api.post(path, &may).await.expect(201)["status"]["allowed"], true);
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    api.send(Method::POST, path, &table, &may.to_string()).await.expect(406);
}
