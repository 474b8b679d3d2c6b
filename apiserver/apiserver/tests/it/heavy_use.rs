//! Heavy but honest use is queued and served, where `overload` shows that hostile use is bounded.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use apiserver::InProcess;
use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::time::sleep;
use tower::Service;

use crate::api::{Api, call, send_as};
use crate::https_server::{HttpsServer, json_response};
use crate::overload::{assert_names_limit, small_share, tenant, with_limits};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

fn config_map(name: &str, bytes: usize) -> String {
    json!({"metadata": {"name": name}, "data": {"a": "x".repeat(bytes)}}).to_string()
}

/// Posts `body` without a length, in ten pieces that arrive `interval` apart.
async fn post_slowly(mut client: InProcess, path: &str, body: String, interval: Duration) -> Response<Body> {
    let pieces: Vec<_> =
        body.as_bytes().chunks(body.len().div_ceil(10)).map(Bytes::copy_from_slice).collect();
    let pieces = stream::iter(pieces).then(move |piece| async move {
        sleep(interval).await;
        Ok::<_, !>(piece)
    });
    let Ok(response) =
        client.call(Request::post(path).body(Body::from_stream(pieces)).expect("a request")).await;
    response
}

#[tokio::test(start_paused = true)]
async fn overlapping_bodies_are_served_even_if_they_exceed_the_share_together() {
    let api = with_limits(0, 0, small_share).await;
    let path = format!("{CONFIG_MAPS}?dryRun=All");
    for (count, bytes) in [(100, 10), (40, 500_000)] {
        let create = async |_| {
            let interval = Duration::from_millis(10);
            post_slowly(tenant(&api, 0), &path, config_map("a", bytes), interval).await.status().as_u16()
        };
        assert_eq!(join_all((0..count).map(create)).await, vec![201; count]);
    }
}

#[tokio::test(start_paused = true)]
async fn senders_that_stall_hold_no_seats_and_only_their_own_requests() {
    let api = with_limits(0, 0, |limits| limits.tenant_requests = 200).await;
    let stall = |client| post_slowly(client, REVIEWS, config_map("a", 100), Duration::from_secs(3600));
    let stalled = (0..5 * 150).map(|n| stall(api.user(&format!("idle{}", n % 5))));
    let others = async {
        sleep(Duration::from_secs(1)).await;
        assert_names_limit(stall(api.user("idle0")).await, "--tenant-requests").await;
        send_as(&api.user("other"), Method::POST, CONFIG_MAPS, &[], &config_map("a", 600_000)).await.code
    };
    let (stalled, created) = tokio::join!(join_all(stalled), others);
    assert_eq!(created, 201);
    assert!(stalled.iter().all(|response| response.status() == 504));
}

#[tokio::test(start_paused = true)]
async fn unread_responses_that_need_no_role_hold_no_seats() {
    let api = with_limits(0, 0, |limits| {
        limits.max_requests_inflight = 0;
        limits.max_mutating_requests_inflight = 4;
    })
    .await;
    let review = json!({"spec": {"resourceAttributes": {"name": "x".repeat(100_000)}}}).to_string();
    let mut unread = Vec::new();
    for n in 0..10 {
        let client = api.user(&format!("idle{n}"));
        unread.push(call(&client, Method::POST, REVIEWS, &[], &review).await);
        unread.push(call(&client, Method::GET, "/openapi/v3/apis/policy/v1", &[], "").await);
    }
    assert!(unread.iter().all(|response| response.status().is_success()));
    send_as(&api.user("other"), Method::GET, CONFIG_MAPS, &[], "").await.expect(200);
}

/// Starts a server whose ConfigMaps, of very different sizes, exceed what a list may hold under [`small_share`].
async fn with_large_collection() -> Api {
    let api = with_limits(7, 1_000_000, small_share).await;
    for n in 0..40 {
        let object = json!({"metadata": {"name": format!("c{}-{n}", n % 8), "labels": {"small": ""}}});
        api.post(CONFIG_MAPS, &object).await.expect(201);
    }
    api
}

#[tokio::test(start_paused = true)]
async fn lists_that_are_read_again_in_pages_are_the_same_as_held_ones() {
    let api = with_large_collection().await;
    let first = api.get(&format!("{CONFIG_MAPS}?limit=1")).await.json();
    let continued = format!("limit=44&continue={}", first["metadata"]["continue"].as_str().expect("a token"));
    let mut lists = Vec::new();
    for (accept, query) in [
        ("application/json", ""),
        ("application/json", "labelSelector=!small"),
        ("application/json", &continued),
        ("application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io", ""),
        ("application/vnd.kubernetes.protobuf", ""),
    ] {
        let (path, accept) = (format!("{CONFIG_MAPS}?{query}"), [("accept", accept)]);
        let held = api.send(Method::GET, &path, &accept, "").await.bytes;
        let unread = call(&tenant(&api, lists.len()), Method::GET, &path, &accept, "").await;
        lists.push((held, unread));
    }
    api.delete(CONFIG_MAPS).await.expect(200);
    for (n, (held, unread)) in lists.into_iter().enumerate() {
        assert!(unread.into_body().collect().await.expect("a body").to_bytes() == held, "list {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn initial_events_that_are_read_again_in_pages_precede_later_ones() {
    let api = with_large_collection().await;
    let query = "watch=1&timeoutSeconds=5&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let path = format!("{CONFIG_MAPS}?{query}");
    let unread = call(&tenant(&api, 0), Method::GET, &path, &[], "").await;
    api.delete(&format!("{CONFIG_MAPS}/c6")).await.expect(200);
    let events = unread.into_body().collect().await.expect("a body").to_bytes();
    let events = serde_json::Deserializer::from_slice(&events).into_iter::<Value>();
    let types: Vec<Value> = events.map(|event| event.expect("JSON")["type"].take()).take(49).collect();
    assert_eq!(types, [vec!["ADDED"; 47], vec!["BOOKMARK", "DELETED"]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_can_call_back_while_its_operator_has_more_writes_than_seats_and_memory() {
    let api = with_limits(0, 0, |limits| {
        small_share(limits);
        limits.max_requests_inflight = 0;
        limits.max_mutating_requests_inflight = 4;
    })
    .await;
    let operator = Arc::new(OnceLock::<InProcess>::new());
    let client = Arc::clone(&operator);
    let webhook = HttpsServer::start(None, move |request| {
        let client = client.get().expect("a client").clone();
        async move {
            let mut review: Value = serde_json::from_slice(request.body()).expect("a review");
            let path = format!("{CONFIG_MAPS}?dryRun=All");
            let reply = send_as(&client, Method::POST, &path, &[], &config_map("callback", 100_000)).await;
            review["response"] =
                json!({"uid": review["request"].take()["uid"], "allowed": reply.code == 201});
            json_response(&review)
        }
    })
    .await;
    let configuration = json!({"metadata": {"name": "operator"}, "webhooks": [{
        "name": "operator.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
        "clientConfig": {"url": format!("https://localhost:{}/", webhook.port), "caBundle": webhook.ca_bundle},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "matchConditions": [{"name": "own", "expression": "request.name != 'callback'"}],
    }]});
    api.post("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &configuration)
        .await
        .expect(201);
    let operator = operator.get_or_init(|| tenant(&api, 0));
    let create = async |n| {
        send_as(operator, Method::POST, CONFIG_MAPS, &[], &config_map(&format!("c{n}"), 200_000)).await.code
    };
    assert_eq!(join_all((0..12).map(create)).await, [201; 12]);
}
