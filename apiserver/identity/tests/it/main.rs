//! Tests of the identity providers against a real HTTPS server.

mod oidc;
mod webhooks;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + seconds).expect("a time")
}

#[derive(Default)]
struct State {
    /// The response for each path. Other paths fail with 500.
    documents: BTreeMap<String, Value>,
    /// The body of each request; null for a GET.
    requests: Vec<Value>,
}

/// An HTTPS server on loopback that stops when dropped.
struct Server {
    url: String,
    ca: String,
    state: Arc<Mutex<State>>,
    _task: JoinSet<()>,
}

impl Server {
    async fn start() -> Server {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let key = made.signing_key.serialize_der().try_into().expect("a key");
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key)
        })
        .expect("a TLS configuration");
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("https://{}", listener.local_addr().expect("an address"));
        let (state, mut task) = (Arc::<Mutex<State>>::default(), JoinSet::new());
        let shared = Arc::clone(&state);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (handshake, state) = (acceptor.accept(stream), Arc::clone(&shared));
                connections.spawn(async move {
                    let Ok(stream) = handshake.await else { return };
                    let service =
                        hyper::service::service_fn(move |request| respond(Arc::clone(&state), request));
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Server { url, ca: made.cert.pem(), state, _task: task }
    }

    fn set(&self, path: &str, document: Value) {
        self.state.lock().documents.insert(path.to_owned(), document);
    }

    fn fail(&self) {
        self.state.lock().documents.clear();
    }

    fn requests(&self) -> Vec<Value> {
        self.state.lock().requests.clone()
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: http::Request<hyper::body::Incoming>,
) -> Result<http::Response<Full<Bytes>>, !> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.expect("a body").to_bytes();
    let mut state = state.lock();
    state.requests.push(serde_json::from_slice(&body).unwrap_or_default());
    let (code, body) =
        state.documents.get(parts.uri.path()).map_or((500, String::new()), |found| (200, found.to_string()));
    Ok(http::Response::builder().status(code).body(Full::from(body)).expect("a response"))
}
