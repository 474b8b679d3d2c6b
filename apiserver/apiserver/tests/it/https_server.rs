//! Test harness: an HTTPS server that plays a webhook or an extension API server.

use std::sync::Arc;

use axum::body::Body;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::api::Api;

/// A server with a self-signed CA certificate for `localhost` and the Service `default/backend`.
pub(crate) struct HttpsServer {
    pub(crate) port: u16,
    /// The certificate as a `caBundle`.
    pub(crate) ca_bundle: String,
    _task: JoinSet<()>,
}

impl HttpsServer {
    /// Starts a server, which requires a certificate from `client_ca` if that is set.
    pub(crate) async fn start<F: Future<Output = Response<Body>> + Send + 'static>(
        client_ca: Option<CertificateDer<'static>>,
        handler: impl Fn(Request<Bytes>) -> F + Clone + Send + Sync + 'static,
    ) -> HttpsServer {
        let key = KeyPair::generate().expect("a key");
        let mut params =
            CertificateParams::new(["localhost", "backend.default.svc"].map(String::from)).expect("names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("a certificate");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let mut roots = RootCertStore::empty();
            roots.add(ca).expect("a CA");
            WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
                .build()
                .expect("a verifier")
        });
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::try_from(key.serialize_der()).expect("a key"),
            )
            .expect("a configuration");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, handler) = (acceptor.clone(), handler.clone());
                let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                    let handler = handler.clone();
                    async move {
                        let (parts, body) = request.into_parts();
                        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                        Ok::<_, !>(handler(Request::from_parts(parts, body)).await)
                    }
                });
                connections.spawn(async move {
                    let stream = TokioIo::new(acceptor.accept(stream).await.ok()?);
                    http1::Builder::new().serve_connection(stream, service).with_upgrades().await.ok()
                });
            }
        });
        HttpsServer { port, ca_bundle: BASE64_STANDARD.encode(certificate.pem()), _task: task }
    }

    /// Returns a reference to the Service that [`create_service`] creates.
    pub(crate) fn service(&self) -> Value {
        json!({"namespace": "default", "name": "backend", "port": self.port})
    }
}

/// Creates the Service `default/backend`. It is an alias, because endpoints must not be loopback addresses.
pub(crate) async fn create_service(api: &Api) {
    let spec = json!({"type": "ExternalName", "externalName": "localhost"});
    let service = json!({"metadata": {"name": "backend"}, "spec": spec});
    api.post("/api/v1/namespaces/default/services", &service).await.expect(201);
}

pub(crate) fn json_response(value: &Value) -> Response<Body> {
    let response = Response::builder().header("content-type", "application/json");
    response.body(Body::from(value.to_string())).expect("a response")
}
