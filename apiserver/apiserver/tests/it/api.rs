//! Test harness: an API server and an in-process client.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{ApiServer, ApiServerConfig, AuditSink, FrontProxy, InProcess, NodeDialer, TlsConfig};
use auth::{MASTERS, TokenSigner, UserInfo};
use bytes::Bytes;
use component_base::host::Host;
use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt, Full};
use ipnet::Ipv4Net;
use kinds::SharedCatalog;
use rcgen::{CertifiedKey, KeyPair};
use registry::{ServiceRanges, SystemEnvironment};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use store_api::{Op, StoreHandle, StoreLeaseId, Txn, WriteContext};
use tower::Service;

use crate::store::TestStore;

/// A bootstrapped server and a client with administrator rights.
pub(crate) struct Api {
    pub(crate) server: ApiServer,
    pub(crate) store: StoreHandle,
    pub(crate) catalog: SharedCatalog,
    /// Serving certificate.
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) admin: InProcess,
}

/// A response with its complete body.
pub(crate) struct Reply {
    pub(crate) code: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) bytes: Bytes,
}

impl Reply {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.bytes)))
    }

    /// Asserts the status code and returns the JSON body.
    #[track_caller]
    pub(crate) fn expect(self, code: u16) -> Value {
        assert_eq!(self.code, code, "{}", String::from_utf8_lossy(&self.bytes));
        self.json()
    }
}

impl Api {
    pub(crate) async fn start() -> Api {
        Api::start_with(None).await
    }

    pub(crate) async fn start_with_health(health: component_base::Health) -> Api {
        Api::start_adjusted(StoreHandle::new(Arc::new(TestStore::new())), |config| config.health = health)
            .await
    }

    pub(crate) async fn start_with(nodes: Option<Arc<dyn NodeDialer>>) -> Api {
        Api::start_on(StoreHandle::new(Arc::new(TestStore::new())), nodes, None).await
    }

    /// Starts a server without the leader lease, so that it writes no APIServices in the background.
    pub(crate) async fn start_follower() -> Api {
        let store = TestStore::new();
        store.is_leader.store(false, std::sync::atomic::Ordering::Relaxed);
        Api::start_on(StoreHandle::new(Arc::new(store)), None, None).await
    }

    /// Starts a server with an audit sink.
    pub(crate) async fn start_audited(audit: Arc<dyn AuditSink>) -> Api {
        Api::start_on(StoreHandle::new(Arc::new(TestStore::new())), None, Some(audit)).await
    }

    /// Starts a second API server on the same store.
    pub(crate) async fn start_peer(&self) -> Api {
        Api::start_on(self.store.clone(), None, None).await
    }

    pub(crate) async fn start_on(
        store: StoreHandle,
        nodes: Option<Arc<dyn NodeDialer>>,
        audit: Option<Arc<dyn AuditSink>>,
    ) -> Api {
        Api::start_adjusted(store, |config| (config.nodes, config.audit) = (nodes, audit)).await
    }

    /// Starts a server whose configuration is changed by `adjust`.
    pub(crate) async fn configured(adjust: impl FnOnce(&mut ApiServerConfig)) -> Api {
        Api::start_adjusted(StoreHandle::new(Arc::new(TestStore::new())), adjust).await
    }

    async fn start_adjusted(store: StoreHandle, adjust: impl FnOnce(&mut ApiServerConfig)) -> Api {
        let CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let token_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key").serialize_pem();
        let catalog = SharedCatalog::default();
        let mut config = ApiServerConfig {
            has_local_path: true,
            listeners: vec!["127.0.0.1:0".parse().expect("an address")],
            tls: TlsConfig {
                certificates: vec![cert.der().clone()],
                key: PrivateKeyDer::try_from(signing_key.serialize_der()).expect("a key"),
                client_authorities: Vec::new(),
            },
            store: store.clone(),
            kinds: catalog.clone(),
            environment: Arc::new(SystemEnvironment),
            tokens: Arc::new(
                TokenSigner::from_pem(token_key.as_bytes(), auth::ISSUER, Vec::new()).expect("a signer"),
            ),
            token_authenticators: Vec::new(),
            authorizer_chain: None,
            admission: admission::Admission::new(),
            service_ranges: ServiceRanges {
                cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 28),
                node_ports: 30000..=30003,
                reserved_ports: Vec::new(),
            },
            extensions: Vec::new(),
            nodes: None,
            front_proxy: Some(FrontProxy {
                client_ca: cert.pem(),
                ca: cert.pem(),
                common_name: "front-proxy-client".to_owned(),
                certificate: cert.pem(),
                key: signing_key.serialize_pem(),
            }),
            audit: None,
            health: Default::default(),
            limits: apiserver::Limits::for_host(Host { cores: 2, memory_bytes: 8 << 30 }),
            drain: Duration::from_secs(1),
        };
        adjust(&mut config);
        let server = ApiServer::start(config).await.expect("the server starts");
        let admin = server.in_process(UserInfo::new("admin", [MASTERS, auth::AUTHENTICATED]));
        let api = Api { server, store, catalog, certificate: cert.der().clone(), admin };
        for _ in 0..500 {
            if api.get("/readyz").await.code == 200 {
                return api;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("not ready: {}", String::from_utf8_lossy(&api.get("/readyz?verbose").await.bytes));
    }

    /// Returns a client for an unprivileged user.
    pub(crate) fn user(&self, name: &str) -> InProcess {
        self.server.in_process(UserInfo::new(name, [auth::AUTHENTICATED]))
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send(Method::GET, path, &[], "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Reply {
        self.send(Method::POST, path, &[], &body.to_string()).await
    }

    pub(crate) async fn put(&self, path: &str, body: &Value) -> Reply {
        self.send(Method::PUT, path, &[], &body.to_string()).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Reply {
        self.send(Method::DELETE, path, &[], "").await
    }

    pub(crate) async fn patch(&self, path: &str, media_type: &str, body: &Value) -> Reply {
        self.send(Method::PATCH, path, &[("content-type", media_type)], &body.to_string()).await
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Reply {
        send_as(&self.admin, method, path, headers, body).await
    }

    /// Sends a merge patch and asserts that it succeeds.
    pub(crate) async fn merge(&self, path: &str, body: &Value) -> Value {
        self.patch(path, "application/merge-patch+json", body).await.expect(200)
    }

    /// Creates a namespace and its default ServiceAccount, so that Pods can be created in it.
    pub(crate) async fn with_namespace(&self, name: &str) {
        let named = |name: &str| serde_json::json!({"metadata": {"name": name}});
        self.post("/api/v1/namespaces", &named(name)).await.expect(201);
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        self.post(&accounts, &named("default")).await.expect(201);
    }

    /// Writes an object directly to the store, bypassing the API server.
    pub(crate) async fn write_stored(&self, key: &'static str, object: &Value) {
        let put = Op::Put { key: key.into(), value: registry::codec::encode(object), lease: StoreLeaseId(0) };
        let txn = Txn { compare: Vec::new(), success: vec![put], failure: Vec::new() };
        self.store.txn(txn, WriteContext::default(), Duration::from_secs(1)).await.expect("writes");
    }

    /// Starts a watch and returns its event stream.
    pub(crate) async fn watch(&self, path: &str) -> Lines {
        self.watch_with(path, &[]).await
    }

    pub(crate) async fn watch_with(&self, path: &str, headers: &[(&str, &str)]) -> Lines {
        let response = call(&self.admin, Method::GET, path, headers, "").await;
        assert_eq!(response.status(), 200);
        Lines { body: response.into_body(), buffer: Vec::new() }
    }
}

pub(crate) async fn send_as(
    client: &InProcess,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Reply {
    let response = call(client, method, path, headers, body).await;
    let (parts, body) = response.into_parts();
    let bytes = body.collect().await.expect("a body").to_bytes();
    Reply { code: parts.status.as_u16(), headers: parts.headers, bytes }
}

/// Waits for a condition that depends on a background task, such as the authorizer seeing a new role.
pub(crate) async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..3000 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for {what}");
}

pub(crate) async fn call(
    client: &InProcess,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> http::Response<axum::body::Body> {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Full::new(Bytes::copy_from_slice(body.as_bytes()))).expect("a request");
    let Ok(response) = client.clone().call(request).await;
    response
}

/// Timeout for a watch event. It is generous because loaded CI machines can stall for seconds.
const EVENT_WAIT: Duration = Duration::from_secs(60);

/// The event stream of a watch.
pub(crate) struct Lines {
    body: axum::body::Body,
    buffer: Vec<u8>,
}

impl Lines {
    /// Returns the next event, or `None` when the watch has ended.
    pub(crate) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("a JSON line"));
            }
            let frame = tokio::time::timeout(EVENT_WAIT, self.body.frame())
                .await
                .expect("timed out waiting for a watch event")?;
            let data = frame.expect("a frame").into_data().expect("data");
            self.buffer.extend_from_slice(&data);
        }
    }

    /// Returns the next event formatted as `TYPE name`.
    pub(crate) async fn summary(&mut self) -> String {
        match self.next().await {
            None => "END".to_owned(),
            Some(event) => format!(
                "{} {}",
                event["type"].as_str().unwrap_or_default(),
                event["object"]["metadata"]["name"].as_str().unwrap_or_default()
            ),
        }
    }
}
