//! A client that never retries, and whose caller sets the pace of both bodies.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use client::ClientTls;
use futures::future::{LocalBoxFuture, join_all};
use http::{Method, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub(super) const JSON: &str = "application/json";

pub(super) type Body = UnsyncBoxBody<Bytes, !>;

/// One identity at one server. Its connections end with the runtime at the latest.
#[derive(Clone)]
pub(super) struct Client {
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    token: Option<String>,
    /// Without it, each request has its own HTTP/1.1 connection.
    shared: Option<http2::SendRequest<Body>>,
}

impl Client {
    pub(super) fn new(address: SocketAddr, tls: &ClientTls, token: Option<String>) -> Result<Client> {
        Ok(Client { address, tls: tls.config()?, token, shared: None })
    }

    /// Returns a client whose requests share a new HTTP/2 connection, as those of client-go do.
    pub(super) async fn multiplexed(&self) -> Result<Client> {
        let (sender, connection) = http2::handshake(TokioExecutor::new(), self.connect("h2").await?).await?;
        tokio::spawn(connection);
        Ok(Client { shared: Some(sender), ..self.clone() })
    }

    async fn connect(&self, protocol: &str) -> Result<TokioIo<TlsStream<TcpStream>>> {
        let mut tls = ClientConfig::clone(&self.tls);
        tls.alpn_protocols = vec![protocol.into()];
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        Ok(TokioIo::new(TlsConnector::from(Arc::new(tls)).connect(self.address.ip().into(), socket).await?))
    }

    async fn exchange(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        body: Body,
    ) -> Result<Response<Incoming>> {
        let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        let mut request =
            Request::builder().method(method).header("accept", accept).header("content-type", content_type);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if let Some(mut sender) = self.shared.clone() {
            let request = request.uri(format!("https://{}{path}", self.address)).body(body)?;
            return Ok(sender.send_request(request).await?);
        }
        let (mut sender, connection) = http1::handshake(self.connect("http/1.1").await?).await?;
        tokio::spawn(connection);
        Ok(sender
            .send_request(request.uri(path).header("host", self.address.to_string()).body(body)?)
            .await?)
    }

    /// Sends a request, which must succeed, and returns the unread body of the response.
    pub(super) async fn open(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Body,
    ) -> Result<Incoming> {
        let exchange = Box::pin(self.exchange(&method, path, accept, body));
        let response = exchange.await.with_context(|| format!("{method} {path}"))?;
        let status = response.status();
        if !status.is_success() {
            let body = response.collect().await?.to_bytes();
            bail!("{method} {path}: {status}: {:.500}", String::from_utf8_lossy(&body));
        }
        Ok(response.into_body())
    }

    pub(super) async fn send(&self, method: Method, path: &str, body: Body) -> Result<Value> {
        let response = self.open(method, path, JSON, body).await?;
        Ok(serde_json::from_slice(&response.collect().await?.to_bytes())?)
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, Body::default()).await
    }

    pub(super) async fn post(&self, path: &str, object: &Value) -> Result<Value> {
        self.send(Method::POST, path, whole(object)).await
    }

    pub(super) async fn delete(&self, path: &str) -> Result<Value> {
        self.send(Method::DELETE, path, Body::default()).await
    }
}

/// Returns a body with a `Content-Length`.
pub(super) fn whole(object: &Value) -> Body {
    Full::from(object.to_string()).boxed_unsync()
}

/// Returns a ConfigMap with `bytes` of data and the label `workload`.
pub(super) fn config_map(workload: &str, number: usize, bytes: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": format!("{workload}-{number}"), "labels": {"workload": workload}},
        "data": {"a": "x".repeat(bytes)},
    })
}

/// Runs `count` tasks at once to their ends, and reports how many failed.
pub(super) async fn in_parallel(count: usize, task: impl AsyncFn(usize) -> Result<()>) -> Result<()> {
    let tasks = (0..count).map(|number| Box::pin(task(number)) as LocalBoxFuture<'_, Result<()>>);
    let mut errors = join_all(tasks).await.into_iter().filter_map(Result::err);
    let Some(first) = errors.next() else { return Ok(()) };
    Err(first.context(format!("{} of {count} failed", 1 + errors.count())))
}
