//! Delivery of large responses: the request keeps its seat and memory until the last byte has been handed to the
//! connection, and loses the response if the client does not read it in time.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use apimachinery::ApiError;
use axum::body::Body;
use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::flow_control::Account;
use crate::request::negotiate::Format;
use crate::response;
use crate::tasks::Tasks;

/// Size of the pieces in which a response is handed over. Smaller responses are handed over at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum time to send a response, the same as the request timeout.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Ties `account` to the delivery of a response whose body is complete in memory.
pub(crate) async fn holding(
    response: Response<Body>,
    account: Arc<Account>,
    tasks: &Tasks,
) -> Response<Body> {
    if response::length(&response) <= CHUNK_BYTES {
        return response;
    }
    let (parts, body) = response.into_parts();
    let bytes = match axum::body::to_bytes(body, usize::MAX).await {
        Ok(bytes) => bytes,
        Err(failure) => return response::error(&ApiError::internal(failure), Format::JSON),
    };
    let bytes_left = bytes.len();
    let unsent = Arc::new(Mutex::new(Some(Unsent { bytes, _account: account })));
    let (expiring, dropped) = (Arc::downgrade(&unsent), CancellationToken::new());
    let body = Delivery { unsent, bytes_left, _timer: dropped.clone().drop_guard() };
    // A connection that cannot write does not poll its body, so the timer needs its own task.
    tasks.spawn(async move {
        dropped.run_until_cancelled(tokio::time::sleep(SEND_TIMEOUT)).await;
        if let Some(unsent) = expiring.upgrade() {
            unsent.lock().take();
        }
    });
    Response::from_parts(parts, Body::new(body))
}

struct Unsent {
    bytes: Bytes,
    _account: Arc<Account>,
}

struct Delivery {
    /// `None` once the response has been sent or has timed out.
    unsent: Arc<Mutex<Option<Unsent>>>,
    bytes_left: usize,
    _timer: DropGuard,
}

impl http_body::Body for Delivery {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if this.bytes_left == 0 {
            return Poll::Ready(None);
        }
        let mut unsent = this.unsent.lock();
        let Some(Unsent { bytes, .. }) = unsent.as_mut() else {
            let reason = "the client did not read the response in time";
            return Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::TimedOut, reason))));
        };
        // A copy, because a slice in the connection's buffer would keep the whole response allocated.
        let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK_BYTES)]);
        bytes.advance(chunk.len());
        this.bytes_left = bytes.len();
        if this.bytes_left == 0 {
            *unsent = None;
        }
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left as u64)
    }
}
