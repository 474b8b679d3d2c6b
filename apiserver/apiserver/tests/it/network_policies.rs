//! What the API server provides for NetworkPolicy enforcement.

use auth::UserInfo;
use http::Method;
use serde_json::json;

use crate::api::{Api, eventually, send_as};

const PEERS: &str = "/apis/internal.xebec.io/v1/podpeers";

#[tokio::test]
async fn a_node_sees_only_the_labels_addresses_and_named_ports_of_other_pods() {
    let api = Api::start().await;
    api.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}}))
        .await
        .expect(201);
    let mut events = api.watch(&format!("{PEERS}?watch=true")).await;
    let mut pod_events = api.watch("/api/v1/pods?watch=true").await;
    let pods = "/api/v1/namespaces/default/pods";
    let ports = json!([{"name": "http", "containerPort": 80}, {"containerPort": 81}]);
    let pod = json!({
        "metadata": {"name": "p", "labels": {"app": "a"}, "annotations": {"token": "secret"}},
        "spec": {"containers": [{"name": "c", "image": "secret", "ports": ports}]},
    });
    api.post(pods, &pod).await.expect(201);
    let written = api.merge(&format!("{pods}/p/status"), &json!({"status": {"podIP": "10.244.0.2"}})).await;
    let version = &written["metadata"]["resourceVersion"];
    let expected = json!({
        "metadata": {"namespace": "default", "name": "p", "resourceVersion": version, "labels": {"app": "a"}},
        "ip": "10.244.0.2", "ports": [{"name": "http", "protocol": "TCP", "port": 80}],
    });
    assert!(pod_events.next().await.is_some_and(|event| event.to_string().contains("secret")));
    assert!(events.next().await.is_some_and(|event| !event.to_string().contains("secret")));
    assert_eq!(events.next().await.map(|event| event["object"].clone()), Some(expected.clone()));

    let node = api.server.in_process(UserInfo::new("system:node:n", ["system:nodes", auth::AUTHENTICATED]));
    let get =
        async |path: &str, accept: &str| send_as(&node, Method::GET, path, &[("accept", accept)], "").await;
    eventually("the node may list peers", async || get(PEERS, "*/*").await.code == 200).await;
    for accept in [
        "application/json",
        "application/yaml",
        "application/vnd.kubernetes.protobuf",
        "application/json;as=Table;g=meta.k8s.io;v=v1",
        "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
    ] {
        assert_eq!(
            get(&format!("{PEERS}?includeObject=Object"), accept).await.expect(200)["items"],
            json!([expected])
        );
    }
    get(&format!("{PEERS}?fieldSelector=spec.serviceAccountName%3Dx"), "*/*").await.expect(400);
    get("/api/v1/pods", "*/*").await.expect(403);
    send_as(&api.user("tenant"), Method::GET, PEERS, &[], "").await.expect(403);
    assert!(!api.get("/apis").await.expect(200).to_string().contains("xebec"));
}

#[tokio::test]
async fn the_policies_of_a_namespace_are_limited_in_size() {
    let api = Api::start().await;
    let path = |namespace: &str| format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
    let policy = |number: u32| {
        let metadata = json!({"name": format!("p{number}"), "annotations": {"a": "x".repeat(250_000)}});
        json!({"metadata": metadata, "spec": {"podSelector": {}}})
    };
    for number in 0..16 {
        api.post(&path("default"), &policy(number)).await.expect(201);
    }
    let status = api.post(&path("default"), &policy(16)).await.expect(403);
    assert!(status["message"].to_string().contains("would exceed 4 MiB"), "{status}");
    api.post(&path("kube-public"), &policy(16)).await.expect(201);
    api.delete(&format!("{}/p0", path("default"))).await.expect(200);
    api.post(&path("default"), &policy(16)).await.expect(201);
}
