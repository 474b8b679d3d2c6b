//! Disposal of the request bodies that handlers leave unread, as Go's `net/http` does it.
//!
//! An HTTP/1 connection can be reused only after the whole body has been read. Otherwise hyper closes it without
//! announcing that, and the client's next request fails.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use tokio::sync::oneshot;

/// The most that is read, and the longest wait, to keep a connection.
const BYTES_MAX: usize = 256 * 1024;
const TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `handler`, and then discards the rest of the body or announces that the connection will close.
pub(super) async fn discarding<F: Future<Output = Response<Body>>>(
    request: Request<Incoming>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> Response<Body> {
    let (sender, mut returned) = oneshot::channel();
    // Reading would ask a client that is waiting for `100 Continue` to send its body.
    let is_withheld = request.headers().contains_key(EXPECT);
    let request = if request.version() > Version::HTTP_11 || request.body().is_end_stream() {
        request.map(Body::new)
    } else {
        request.map(|body| Body::new(Lent(Some((body, sender)))))
    };
    let mut response = handler(request).await;
    if let Ok(rest) = returned.try_recv()
        && response.status() != StatusCode::SWITCHING_PROTOCOLS
        && (is_withheld || tokio::time::timeout(TIMEOUT, discard(rest)).await != Ok(true))
    {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Returns whether the end was reached.
async fn discard(body: Incoming) -> bool {
    if body.size_hint().lower() > BYTES_MAX as u64 {
        return false;
    }
    let mut body = Limited::new(body, BYTES_MAX);
    loop {
        match body.frame().await {
            Some(Ok(_)) => {}
            end => return end.is_none(),
        }
    }
}

/// A body that returns to the listener if it is dropped before its end.
struct Lent(Option<(Incoming, oneshot::Sender<Incoming>)>);

impl http_body::Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some((body, _)) = &mut self.0 else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) {
            self.0 = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Some((body, listener)) = self.0.take().filter(|(body, _)| !body.is_end_stream()) {
            // The listener is gone if the response has been sent.
            let _ = listener.send(body);
        }
    }
}
