//! HTTP/1.1 and HTTP/2 on an accepted connection. The upstream counterpart is Go's `http.Server`.

mod unread;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Map};
use http::{Request, Response};
pub use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio_util::sync::CancellationToken;

use self::unread::Backlog;
pub use self::unread::UnreadResponses;
use crate::{Body, Stream};

/// The limit on the total size of a request's headers.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
const HEADERS_MAX: usize = 128;
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

/// A response in preparation.
pub type ResponseFuture = BoxFuture<'static, Response<Body>>;

type Handler = dyn Fn(Request<Incoming>) -> ResponseFuture + Send + Sync;

/// Starts the task of each HTTP/2 request.
#[derive(Clone)]
pub enum Executor {
    /// `tokio::spawn`. The task ends with its response, or when it notices that the connection has closed.
    Runtime,
    /// A function of a server that tracks its requests.
    Tracked(Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>),
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        match self {
            Executor::Runtime => drop(tokio::spawn(task)),
            Executor::Tracked(spawn) => spawn(Box::pin(task)),
        }
    }
}

/// The HTTP settings of a server.
#[derive(Clone)]
pub struct HttpServer {
    /// hyper's settings.
    pub options: Builder<Executor>,
    /// The time after which a connection that has sent no request is closed. hyper's own timeout ends once
    /// the first bytes have shown that the protocol is HTTP/2.
    pub first_request_timeout: Option<Duration>,
    /// When canceled, connections complete the requests in progress and close.
    pub drain: CancellationToken,
    /// The limit on complete responses that clients have not read, if there is one.
    pub unread: Option<Arc<UnreadResponses>>,
}

impl HttpServer {
    /// Creates settings that allow 64 KiB of headers, and 30 seconds to send them.
    pub fn new(executor: Executor) -> HttpServer {
        let mut options = Builder::new(executor);
        options
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADERS_TIMEOUT)
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEADER_BYTES_MAX as usize);
        options.http2().timer(TokioTimer::new()).max_header_list_size(HEADER_BYTES_MAX);
        HttpServer {
            options,
            first_request_timeout: Some(HEADERS_TIMEOUT),
            drain: CancellationToken::new(),
            unread: None,
        }
    }

    /// Creates settings for a server that offers only HTTP/1.1. A client that speaks HTTP/2 anyway can send no request.
    pub fn http1() -> HttpServer {
        let mut server = HttpServer::new(Executor::Runtime);
        // hyper ignores `http1_only` on connections that may be upgraded.
        server.options.http2().max_concurrent_streams(0);
        server
    }

    /// Passes each request on `stream` to `handler`, until the connection closes or is upgraded.
    pub fn serve(
        &self,
        stream: Stream,
        handler: impl Fn(Request<Incoming>) -> ResponseFuture + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        self.serve_dyn(stream, Box::new(handler))
    }

    fn serve_dyn(&self, stream: Stream, handler: Box<Handler>) -> BoxFuture<'static, ()> {
        let HttpServer { options, first_request_timeout, drain, unread } = self.clone();
        // A token of its own, because each poll locks it.
        let drain = drain.child_token();
        Box::pin(async move {
            let has_request = Arc::new(AtomicBool::new(false));
            let overflow = CancellationToken::new();
            let backlog = unread.map(|unread| unread.open(overflow.clone()));
            let service = Service { handler, backlog, has_request: Arc::clone(&has_request) };
            let mut connection = pin!(options.serve_connection_with_upgrades(TokioIo::new(stream), service));
            let result = tokio::select! {
                biased;
                () = drain.cancelled() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
                () = overflow.cancelled() => Err("the client does not read its responses".into()),
                () = silence(&has_request, first_request_timeout) => Err("no request received".into()),
                result = connection.as_mut() => result,
            };
            if let Err(error) = result {
                tracing::debug!(%error, "connection closed with an error");
            }
        })
    }
}

struct Service {
    handler: Box<Handler>,
    backlog: Option<Arc<Backlog>>,
    has_request: Arc<AtomicBool>,
}

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<Body>;
    type Error = !;
    type Future = Map<ResponseFuture, fn(Response<Body>) -> Result<Response<Body>, !>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.has_request.store(true, Ordering::Relaxed);
        let mut response = (self.handler)(request);
        if let Some(backlog) = self.backlog.clone() {
            response = response.map(|response| response.map(|body| backlog.count(body))).boxed();
        }
        response.map(Ok)
    }
}

/// Completes after `timeout` unless a request has arrived by then.
async fn silence(has_request: &AtomicBool, timeout: Option<Duration>) {
    if let Some(timeout) = timeout {
        tokio::time::sleep(timeout).await;
        if !has_request.load(Ordering::Relaxed) {
            return;
        }
    }
    std::future::pending().await
}
