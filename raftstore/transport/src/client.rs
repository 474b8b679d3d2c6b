//! The HTTP client. It follows no redirects, and repeats a request only if it was never sent. The upstream counterpart
//! is Go's `http.Transport`.

use std::error::Error as _;
use std::fmt;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::header::PROXY_AUTHORIZATION;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
pub use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio_util::task::AbortOnDropHandle;

use crate::connector::{Conn, Connector, PoolConnector, Route};
use crate::error::{Error, describe};
use crate::{Body, Stream};

/// The part of a response that [`send_over`] buffers for a caller that does not read. It also limits the headers.
const BUFFER_BYTES: usize = 64 * 1024;

/// A pool of connections. Clones share it.
#[derive(Clone)]
pub struct Client(Arc<Pool>);

struct Pool {
    connections: legacy::Client<PoolConnector, Body>,
    route: Route,
}

impl fmt::Debug for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Returns the default settings: HTTP/1.1, with idle connections kept for 90 seconds.
    pub fn options() -> legacy::Builder {
        let mut options = legacy::Client::builder(TokioExecutor::new());
        options.timer(TokioTimer::new()).pool_timer(TokioTimer::new());
        options
    }

    /// Creates a client with `options`, which start as [`Client::options`].
    pub fn new(connector: Connector, options: &legacy::Builder) -> Client {
        let route = connector.route.clone();
        Client(Arc::new(Pool { connections: options.build(PoolConnector(connector)), route }))
    }

    /// Returns whether `other` shares this client's connections.
    pub fn is_same(&self, other: &Client) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Sends a request with an absolute URL and returns the response, whatever its status. The caller applies the
    /// timeout.
    pub fn request(
        &self,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Incoming>, Error>> {
        // An `https` request passes through a tunnel, which has authenticated already. The server would read the header.
        if request.uri().scheme_str() == Some("http")
            && let Ok(Some(proxy)) = self.0.route.proxy(request.uri())
            && let Some(credentials) = proxy.basic_auth()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        let response = self.0.connections.request(request);
        Box::pin(async move {
            response.await.map_err(|error| {
                match error.source().and_then(|cause| cause.downcast_ref::<Error>()) {
                    Some(cause) => cause.clone(),
                    None => Error::Http(describe(error.source().unwrap_or(&error))),
                }
            })
        })
    }
}

/// Sends one HTTP/1.1 request, exactly as it is, over a connection of its own. The connection closes when the future
/// or the response's body is dropped, unless it is upgraded: then `hyper::upgrade::on` takes it from the response.
pub fn send_over(
    stream: Stream,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, Error>> {
    Box::pin(async move {
        let failed = |error: hyper::Error| Error::Http(describe(&error));
        let is_connect = request.method() == Method::CONNECT;
        let handshake = http1::Builder::new().max_buf_size(BUFFER_BYTES).handshake(Conn::new(stream));
        let (mut sender, connection) = handshake.await.map_err(failed)?;
        // Its errors also reach the response or the body.
        let task = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
        let response = sender.send_request(request).await.map_err(failed)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            || (is_connect && response.status().is_success())
        {
            // The task ends as soon as it has handed over the stream.
            drop(task.detach());
            return Ok(response.map(|_| Body::default()));
        }
        let owning_task = move |error: hyper::Error| {
            let _owned = &task;
            error
        };
        Ok(response.map(|body| Body::new(body.map_err(owning_task))))
    })
}
