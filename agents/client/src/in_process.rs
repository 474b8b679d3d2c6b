//! A loopback client for the agents of a master. It reaches the API server's handler chain through a private
//! service instead of a listener.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::HeaderName;
use http::{HeaderValue, Request, Response};
use kube::client::Body;
use tower::{BoxError, Service};

use crate::rest_metrics::RequestTimer;
use crate::retry_budget::Budgeted;

/// The header that carries the fencing token: the leader lease term in which a write was decided. The store
/// rejects the write unless it is appended to the log in that term.
pub const FENCE_HEADER: HeaderName = HeaderName::from_static("xebec-fence");

/// The header that asks idle watches for an immediate bookmark. Work in a new term starts only when every
/// cache is known to be current.
const EAGER_BOOKMARKS: HeaderName = HeaderName::from_static("xebec-eager-bookmarks");

/// Creates a client over `service`, with its own retry budget. If `fence` is set, every request carries that term.
pub fn client<S, B>(service: S, fence: Option<u64>) -> kube::Client
where
    S: Service<Request<Body>, Response = Response<B>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    kube::Client::new(Budgeted::new(Fenced { service, fence: fence.map(HeaderValue::from) }), "default")
}

struct Fenced<S> {
    service: S,
    fence: Option<HeaderValue>,
}

impl<S, B> Service<Request<Body>> for Fenced<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(fence) = self.fence.clone() {
            request.headers_mut().insert(FENCE_HEADER, fence);
        }
        request.headers_mut().insert(EAGER_BOOKMARKS, HeaderValue::from_static("true"));
        let timer = RequestTimer::start("localhost", &request);
        self.service.call(request).inspect(move |result| timer.finish(result)).boxed()
    }
}
