//! Targets for request bodies, selectors and tokens: an API server on a single-member store. Writes are dry runs,
//! so that a finding does not depend on earlier inputs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use apiserver::{ApiServer, ApiServerConfig, InProcess, TlsConfig};
use auth::{BootstrapToken, JoinToken, TokenSigner, UserInfo};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rcgen::{CertifiedKey, KeyPair};
use registry::{ServiceRanges, SystemEnvironment};
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use store::Store;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tower::Service;

use crate::Fixture;
use crate::seeds::{self, COLLECTIONS};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Creates objects from bodies of `media_type`.
pub(crate) fn create(media_type: &'static str, seeds: Vec<Vec<u8>>) -> Result<Fixture> {
    let mut api = Api::start()?;
    let run = move |input: &[u8]| {
        let Some((choice, body)) = input.split_first() else { return Ok(false) };
        let collection = COLLECTIONS[usize::from(*choice) % COLLECTIONS.len()];
        api.send(Method::POST, &format!("{collection}?dryRun=All"), media_type, body)
    };
    Ok(Fixture { seeds, run: Box::new(run) })
}

/// Patches a Deployment with bodies of `media_type`.
pub(crate) fn patch(media_type: &'static str, seeds: &[&str]) -> Result<Fixture> {
    let mut api = Api::start()?;
    let path = format!("{DEPLOYMENTS}/web?dryRun=All&fieldManager=fuzz");
    let run = move |body: &[u8]| api.send(Method::PATCH, &path, media_type, body);
    Ok(Fixture { seeds: seeds.iter().map(|seed| Vec::from(*seed)).collect(), run: Box::new(run) })
}

/// Lists Deployments, with the input as a label selector and as a field selector.
pub(crate) fn selectors() -> Result<Fixture> {
    let mut api = Api::start()?;
    let run = move |input: &[u8]| {
        let selector = percent_encode(input, NON_ALPHANUMERIC);
        let mut list = |name| api.send(Method::GET, &format!("{DEPLOYMENTS}?{name}={selector}"), "", b"");
        Ok(list("labelSelector")? | list("fieldSelector")?)
    };
    let seeds =
        ["app in (web, db),!a.b/c,d>1,e notin (f)", r"metadata.name!=a\,b,metadata.namespace==default"];
    Ok(Fixture { seeds: seeds.map(Vec::from).into(), run: Box::new(run) })
}

/// Authenticates the input as a bearer token, and parses it as a join token.
pub(crate) fn tokens() -> Result<Fixture> {
    const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
    let mut api = Api::start()?;
    let issued = api.post(&format!("{ACCOUNTS}/default/token"), &json!({"spec": {}}))?;
    let issued = issued["status"]["token"].as_str().context("no token was issued")?;
    let bootstrap: BootstrapToken = "abcdef.0123456789abcdef".parse()?;
    api.post("/api/v1/namespaces/kube-system/secrets", &bootstrap.to_secret(None, "fuzz"))?;
    let tokens = [issued.to_owned(), bootstrap.to_string(), JoinToken::new(b"CA", bootstrap).to_string()];
    let run = move |input: &[u8]| {
        let token = String::from_utf8_lossy(input);
        if token.is_empty() {
            return Ok(false);
        }
        let review = api.post(REVIEWS, &json!({"spec": {"token": token}}))?;
        Ok(review["status"]["authenticated"] == true || token.parse::<JoinToken>().is_ok())
    };
    Ok(Fixture { seeds: tokens.map(Vec::from).into(), run: Box::new(run) })
}

struct Api {
    client: InProcess,
    _server: ApiServer,
    _store: Store,
    runtime: Runtime,
    _data_dir: TempDir,
}

impl Api {
    fn start() -> Result<Api> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let data_dir = tempfile::tempdir()?;
        let store = runtime.block_on(Store::builder(data_dir.path()).start())?;
        runtime.block_on(store.ready())?;
        let server = runtime.block_on(ApiServer::start(config(&store)?))?;
        let client = server.in_process(UserInfo::new("admin", [auth::MASTERS, auth::AUTHENTICATED]));
        let mut api = Api { client, _server: server, _store: store, runtime, _data_dir: data_dir };
        for _ in 0..3000 {
            if api.call(Method::GET, "/readyz", "", b"")?.0.is_success() {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        api.post(ACCOUNTS, &json!({"metadata": {"name": "default"}}))?;
        api.post(DEPLOYMENTS, &seeds::deployment())?;
        Ok(api)
    }

    /// Returns whether the request succeeded, or an error if the server failed.
    fn send(&mut self, method: Method, path: &str, media_type: &str, body: &[u8]) -> Result<bool> {
        let (status, body) = self.call(method, path, media_type, body)?;
        let text = String::from_utf8_lossy(&body);
        // Like upstream, the server rejects some malformed patches with 500, but without a reason.
        ensure!(!(status.is_server_error() && text.contains("InternalError")), "{status}: {text}");
        Ok(status.is_success())
    }

    /// Creates an object, which must succeed.
    fn post(&mut self, path: &str, object: &Value) -> Result<Value> {
        let (status, body) =
            self.call(Method::POST, path, "application/json", object.to_string().as_bytes())?;
        ensure!(status.is_success(), "POST {path}: {}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    fn call(
        &mut self,
        method: Method,
        path: &str,
        media_type: &str,
        body: &[u8],
    ) -> Result<(StatusCode, Bytes)> {
        let request = Request::builder().method(method).uri(path).header("content-type", media_type);
        let request = request.body(Full::new(Bytes::copy_from_slice(body)))?;
        self.runtime.block_on(async {
            let (head, body) = self.client.call(request).await?.into_parts();
            Ok((head.status, body.collect().await?.to_bytes()))
        })
    }
}

fn config(store: &Store) -> Result<ApiServerConfig> {
    let CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let token_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
    Ok(ApiServerConfig {
        has_local_path: true,
        listeners: Vec::new(),
        tls: TlsConfig {
            certificates: vec![cert.der().clone()],
            key: PrivateKeyDer::Pkcs8(signing_key.serialize_der().into()),
            client_authorities: Vec::new(),
        },
        store: store.handle(),
        kinds: kinds::SharedCatalog::default(),
        environment: Arc::new(SystemEnvironment),
        tokens: Arc::new(TokenSigner::from_pem(token_key.as_bytes(), auth::ISSUER, Vec::new())?),
        token_authenticators: Vec::new(),
        authorizer_chain: None,
        admission: admission::Admission::new(),
        service_ranges: ServiceRanges {
            cidr: "10.96.0.0/16".parse()?,
            node_ports: 30000..=32767,
            reserved_ports: Vec::new(),
        },
        extensions: Vec::new(),
        nodes: None,
        front_proxy: None,
        audit: None,
        health: Default::default(),
        limits: apiserver::Limits::for_host(component_base::host::Host::detect()),
        drain: Duration::ZERO,
    })
}
