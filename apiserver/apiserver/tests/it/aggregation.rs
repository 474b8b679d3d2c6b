//! APIServices: availability, discovery and proxying to an extension API server.

use axum::body::Body;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use http::{Method, Request, Response};
use serde_json::{Value, json};

use crate::api::{Api, eventually};
use crate::https_server::{HttpsServer, create_service, json_response};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Plays a metrics-server, and echoes the identity headers of resource requests.
async fn extension(request: Request<Bytes>) -> Response<Body> {
    let remote = request.headers().iter().filter(|(name, _)| name.as_str().starts_with("x-remote-"));
    let mut remote: Vec<_> =
        remote.map(|(name, value)| format!("{name}={}", value.to_str().unwrap_or("?"))).collect();
    remote.sort();
    if request.uri().query() == Some("watch=1") {
        let event = stream::iter([Ok::<_, std::io::Error>("{\"type\": \"ADDED\"}\n")]);
        return Response::new(Body::from_stream(event.chain(stream::pending())));
    }
    json_response(&match request.uri().path() {
        "/apis/metrics.k8s.io/v1beta1" => json!({"resources": [
            {"name": "things", "kind": "Thing", "namespaced": true, "verbs": ["list"]},
            {"name": "things/status", "kind": "Thing", "namespaced": true, "verbs": ["get"]},
        ]}),
        "/openapi/v3" => {
            json!({"paths": {"apis/metrics.k8s.io/v1beta1": {"serverRelativeURL": "/x?hash=1"}}})
        }
        "/openapi/v2" => json!({
            "paths": {
                "/apis/metrics.k8s.io/v1beta1/things": {"get": {
                    "parameters": [{"$ref": "#/parameters/limit"}],
                    "responses": {"200": {"schema": {"$ref": "#/definitions/Thing"}}},
                }},
                "/api/v1/pods": {},
            },
            "parameters": {"limit": {"name": "limit", "in": "query", "type": "integer"}},
            "definitions": {"Thing": {"type": "object"}, "Unused": {"type": "object"}},
        }),
        path => json!({"path": path, "identity": remote}),
    })
}

async fn metrics_discovery(api: &Api) -> Value {
    let list = api.send(Method::GET, "/apis", &[("accept", AGGREGATED)], "").await.expect(200);
    let group = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|group| group["metadata"]["name"] == "metrics.k8s.io");
    group.expect("the group")["versions"][0].clone()
}

#[tokio::test]
async fn extension_server_replaces_the_built_in_metrics_api_while_it_is_registered() {
    let api = Api::start().await;
    let backend = HttpsServer::start(Some(api.certificate.clone()), extension).await;
    let service = json!({"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": {
        "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": backend.service(), "caBundle": backend.ca_bundle,
    }});
    api.post(SERVICES, &service).await.expect(201);
    let path = format!("{SERVICES}/v1beta1.metrics.k8s.io");
    let reason = async || api.get(&path).await.expect(200)["status"]["conditions"][0]["reason"].clone();
    let things = "/apis/metrics.k8s.io/v1beta1/things";
    eventually("the condition", async || reason().await == "ServiceNotFound").await;
    api.get(things).await.expect(503);
    assert_eq!(metrics_discovery(&api).await["freshness"], "Stale");

    create_service(&api).await;
    eventually("availability", async || reason().await == "Passed").await;
    let resource = &metrics_discovery(&api).await["resources"][0];
    assert_eq!(
        (&resource["resource"], &resource["subresources"][0]["subresource"]),
        (&json!("things"), &json!("status"))
    );
    let forged = [("x-remote-user", "root"), ("x-remote-extra-scopes", "all")];
    let echoed = api.send(Method::GET, things, &forged, "").await.expect(200);
    let identity =
        ["x-remote-group=system:authenticated", "x-remote-group=system:masters", "x-remote-user=admin"];
    assert_eq!(echoed["identity"], json!(identity));
    crate::api::send_as(&api.user("mallory"), Method::GET, things, &[], "").await.expect(403);
    let openapi = "/openapi/v3/apis/metrics.k8s.io/v1beta1";
    let index = api.get("/openapi/v3").await.expect(200);
    assert_eq!(
        index["paths"]["apis/metrics.k8s.io/v1beta1"]["serverRelativeURL"],
        format!("{openapi}?hash=1")
    );
    assert_eq!(api.get(openapi).await.expect(200)["path"], openapi);
    let v2 = api.get("/openapi/v2").await.expect(200);
    assert_eq!(v2["paths"][things]["get"]["parameters"][0]["name"], "limit");
    assert!(v2["definitions"]["Thing"].is_object() && v2["definitions"]["Unused"].is_null());
    assert!(v2["paths"]["/api/v1/pods"]["get"].is_object());
    let outage = r#"aggregator_unavailable_apiservice_total{name="v1beta1.metrics.k8s.io",reason="ServiceNotFound"} 1"#;
    assert!(String::from_utf8_lossy(&api.get("/metrics").await.bytes).contains(outage));

    let mut watch = api.watch(&format!("{things}?watch=1")).await;
    assert_eq!(watch.next().await, Some(json!({"type": "ADDED"})));
    api.delete(&path).await.expect(200);
    assert_eq!(watch.next().await, None);
    assert_eq!(metrics_discovery(&api).await["resources"][0]["resource"], "nodes");
}

#[tokio::test]
async fn local_api_services_follow_the_catalog() {
    let api = Api::start().await;
    let apps = api.get(&format!("{SERVICES}/v1.apps")).await.expect(200);
    assert_eq!(apps["status"]["conditions"][0]["reason"], "Local");
    let kind =
        kinds::Kind::builder(apimachinery::GroupVersionKind::new("example.com", "v1", "Widget"), "widgets")
            .build();
    let resource = kind.group_resource();
    api.catalog.register([kind]).expect("a new kind");
    let code = async || api.get(&format!("{SERVICES}/v1.example.com")).await.code;
    eventually("registration", async || code().await == 200).await;
    api.catalog.unregister(&resource).expect("a custom kind");
    eventually("removal", async || code().await == 404).await;
}

#[tokio::test]
async fn authentication_config_map_is_published_and_restored() {
    let api = Api::start().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let data = api.get(path).await.expect(200)["data"].clone();
    assert_eq!(data["requestheader-allowed-names"], "[\"front-proxy-client\"]");
    assert!(data["requestheader-client-ca-file"].as_str().is_some_and(|pem| pem.starts_with("-----BEGIN")));
    api.delete(path).await.expect(200);
    eventually("the ConfigMap", async || api.get(path).await.json()["data"] == data).await;
}
