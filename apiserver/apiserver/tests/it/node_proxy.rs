//! Tests through the real listener: TLS, ServiceAccount token authentication and proxying to kubelets.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use apiserver::{NodeAddress, NodeDialer};
use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::api::Api;

/// A fake kubelet. After an upgrade it sends the request path, then echoes its input in upper case.
pub(crate) struct Echo;

#[async_trait]
impl NodeDialer for Echo {
    async fn dial(&self, address: &NodeAddress) -> io::Result<transport::Stream> {
        assert_eq!((address.node.as_str(), address.host.as_str(), address.port), ("n1", "192.0.2.1", 10250));
        let (ours, theirs) = tokio::io::duplex(1024);
        tokio::spawn(async move {
            let service = service_fn(|request: Request<hyper::body::Incoming>| async { respond(request) });
            let connection = hyper::server::conn::http1::Builder::new();
            connection.serve_connection(TokioIo::new(theirs), service).with_upgrades().await
        });
        Ok(Box::new(ours))
    }
}

fn respond(mut request: Request<hyper::body::Incoming>) -> Result<Response<Body>, !> {
    assert_eq!(request.headers().get("authorization"), None);
    if request.method() == Method::CONNECT {
        return Ok(tunnel(request));
    }
    let path = request.uri().to_string();
    if !request.headers().contains_key("upgrade") {
        return Ok(Response::new(Body::from(format!("log of {path}"))));
    }
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let mut stream = TokioIo::new(upgrade.await.expect("an upgrade"));
        stream.write_all(path.as_bytes()).await.expect("writes");
        let mut buffer = [0; 64];
        while let Ok(count @ 1..) = stream.read(&mut buffer).await {
            let upper = buffer[..count].to_ascii_uppercase();
            stream.write_all(&upper).await.expect("writes");
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert("upgrade", HeaderValue::from_static("websocket"));
    response.headers_mut().insert("connection", HeaderValue::from_static("Upgrade"));
    Ok(response)
}

/// Accepts a tunnel to port 80, behind which a pod responds with the address.
fn tunnel(request: Request<hyper::body::Incoming>) -> Response<Body> {
    if request.uri().port_u16() != Some(80) {
        return Response::builder().status(502).body(Body::from("connection refused")).expect("a response");
    }
    let address = request.uri().to_string();
    tokio::spawn(async move {
        let stream = hyper::upgrade::on(request).await.expect("an upgrade");
        let pod = service_fn(|_| async { Ok::<_, io::Error>(Response::new(Body::from(address.clone()))) });
        hyper::server::conn::http1::Builder::new().serve_connection(stream, pod).await
    });
    Response::new(Body::empty())
}

/// Returns the token of a new service account with administrator rights.
pub(crate) async fn with_token(api: &Api) -> String {
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    api.post(accounts, &json!({"metadata": {"name": "default"}})).await.expect(201);
    let token = api.post(&format!("{accounts}/default/token"), &json!({"spec": {}})).await.expect(201);
    let binding = json!({
        "metadata": {"name": "all"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}],
    });
    api.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await.expect(201);
    token["status"]["token"].as_str().expect("a token").to_owned()
}

/// A kubelet that never completes a handshake, and counts the attempts.
#[derive(Default)]
struct Stalled(AtomicUsize);

#[async_trait]
impl NodeDialer for Stalled {
    async fn dial(&self, _: &NodeAddress) -> io::Result<transport::Stream> {
        self.0.fetch_add(1, Ordering::Relaxed);
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn one_tenant_opens_few_connections_to_a_kubelet_at_a_time() {
    let kubelet = Arc::new(Stalled::default());
    let (api, _) = with_pod_on(kubelet.clone()).await;
    let log = async |user: &str| {
        let client = api.server.in_process(auth::UserInfo::new(user, ["system:masters"]));
        crate::api::call(&client, Method::GET, "/api/v1/namespaces/default/pods/p/log", &[], "").await
    };
    let requests = std::iter::repeat_n("greedy", 300).chain(["other"]).map(log);
    assert!(tokio::time::timeout(Duration::from_secs(1), futures::future::join_all(requests)).await.is_err());
    assert_eq!(kubelet.0.load(Ordering::Relaxed), 16 + 1);
}

async fn with_pod() -> (Api, String) {
    with_pod_on(Arc::new(Echo)).await
}

async fn with_pod_on(kubelet: Arc<dyn NodeDialer>) -> (Api, String) {
    let api = Api::start_with(Some(kubelet)).await;
    let token = add_pod(&api).await;
    (api, token)
}

/// Creates the Pod `default/p` on a node, and returns a token that may do everything.
pub(crate) async fn add_pod(api: &Api) -> String {
    let token = with_token(api).await;
    api.post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}})).await.expect(201);
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    api.patch("/api/v1/nodes/n1/status", "application/merge-patch+json", &status).await.expect(200);
    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "busybox:1"}]},
    });
    api.post("/api/v1/namespaces/default/pods", &pod).await.expect(201);
    token
}

/// Sends one HTTP/1.1 request on a new connection that supports upgrades.
pub(crate) async fn send_request(
    api: &Api,
    token: &str,
    path: &str,
    upgrade: bool,
) -> Response<hyper::body::Incoming> {
    let mut roots = RootCertStore::empty();
    roots.add(api.certificate.clone()).expect("a certificate");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("protocols")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tcp = TcpStream::connect(api.server.addresses()[0]).await.expect("connects");
    let name = ServerName::try_from("localhost").expect("a name");
    let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("a handshake");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(tls)).await.expect("a connection");
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::builder()
        .uri(path)
        .header("host", "localhost")
        .header("authorization", format!("Bearer {token}"));
    if upgrade {
        request = request
            .header("connection", "Upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-key", "a2V5");
    }
    sender.send_request(request.body(Empty::<Bytes>::new()).expect("a request")).await.expect("a response")
}

#[tokio::test]
async fn upgraded_streams_are_tunneled_unchanged() {
    let (api, token) = with_pod().await;
    let pods = "/api/v1/namespaces/default/pods";
    for _ in 0..200 {
        if send_request(&api, &token, pods, false).await.status() == StatusCode::OK {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let log = send_request(&api, &token, &format!("{pods}/p/log?follow=true&tailLines=3"), false).await;
    let log = log.into_body().collect().await.expect("a body").to_bytes();
    assert_eq!(log, "log of /containerLogs/default/p/c?follow=true&tailLines=3");

    let path = format!("{pods}/p/exec?command=cat&stdin=true&stdout=true");
    let mut response = send_request(&api, &token, &path, true).await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    let mut stream = TokioIo::new(hyper::upgrade::on(&mut response).await.expect("an upgrade"));
    let expected = b"/exec/default/p/c?input=1&output=1&command=cat";
    let mut greeting = vec![0; expected.len()];
    stream.read_exact(&mut greeting).await.expect("reads");
    assert_eq!(greeting, expected);
    stream.write_all(b"hello").await.expect("writes");
    let mut echo = [0; 5];
    stream.read_exact(&mut echo).await.expect("reads");
    assert_eq!(&echo, b"HELLO");
    let log = send_request(&api, &token, &format!("{pods}/p/log"), true).await;
    assert_eq!(log.status(), StatusCode::SWITCHING_PROTOCOLS);
}

#[tokio::test]
async fn proxy_forwards_options_and_redirects_to_a_trailing_slash() {
    let (api, _) = with_pod().await;
    let proxy = "/api/v1/nodes/n1/proxy";
    let options = api.send(Method::OPTIONS, &format!("{proxy}/a?b=c"), &[], "").await;
    assert_eq!((options.code, &options.bytes[..]), (200, &b"log of /a?b=c"[..]));
    let root = api.get(&format!("{proxy}?b=c")).await;
    assert_eq!(root.code, 301);
    assert_eq!(root.headers["location"], "/api/v1/nodes/n1/proxy/?b=c");
    assert_eq!(api.post(proxy, &json!({})).await.code, 200);
}

#[tokio::test]
async fn client_certificate_is_presented_only_to_the_kubelet_port() {
    let (api, _) = with_pod().await;
    assert_eq!(api.get("/api/v1/nodes/n1:10250/proxy/a").await.bytes, "log of /a");
    api.post("/api/v1/nodes", &json!({"metadata": {"name": "n2"}})).await.expect(201);
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}});
    api.merge("/api/v1/nodes/n2/status", &status).await;
    let rejected = api.get("/api/v1/nodes/https:n2:6443/proxy/api/v1/secrets").await.expect(400);
    assert_eq!(rejected["message"], "address not allowed");
}

#[tokio::test]
async fn pods_are_reached_through_their_kubelet() {
    let (api, _) = with_pod().await;
    let pod = "/api/v1/namespaces/default/pods/p";
    api.merge(
        &format!("{pod}/status"),
        &json!({"status": {"podIP": "192.0.2.9", "podIPs": [{"ip": "192.0.2.9"}]}}),
    )
    .await;
    assert_eq!(api.get(&format!("{pod}:80/proxy/")).await.bytes, "192.0.2.9:80");
    let refused = api.get(&format!("{pod}:81/proxy/")).await.expect(503);
    assert_eq!(refused["message"], "error trying to reach service: 192.0.2.9:81: connection refused");
}

#[tokio::test]
async fn invalid_token_is_unauthorized() {
    let api = Api::start().await;
    assert_eq!(
        send_request(&api, "not-a-token", "/api/v1/nodes", false).await.status(),
        StatusCode::UNAUTHORIZED
    );
}
