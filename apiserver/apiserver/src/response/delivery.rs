//! Delivery of large responses: the request keeps what it still holds until the last byte has been handed to the
//! connection, and loses the response if the client does not read it in time.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::flow_control::Account;
use crate::response;
use crate::tasks::Tasks;

/// Size of the pieces in which a response is handed over. Smaller responses are handed over at once.
const CHUNK_BYTES: usize = 64 * 1024;

/// Ties `account` to the delivery of a response whose body is complete in memory or a streamed list. The client has
/// `timeout` to read it.
pub(crate) fn holding(
    response: Response<Body>,
    account: &Arc<Account>,
    timeout: Duration,
    tasks: &Tasks,
) -> Response<Body> {
    let bytes_left = (!response::is_streamed_list(&response)).then(|| response::length(&response));
    if bytes_left.is_some_and(|bytes| bytes <= CHUNK_BYTES) {
        return response;
    }
    let (parts, rest) = response.into_parts();
    let unsent = Unsent { bytes: Bytes::new(), rest, reader: None, account: Arc::clone(account) };
    let unsent = Arc::new(Mutex::new(Some(unsent)));
    let (expiring, dropped) = (Arc::downgrade(&unsent), CancellationToken::new());
    let body = Delivery { unsent, bytes_left, _timer: dropped.clone().drop_guard() };
    // A connection that cannot write does not poll its body, so the timer needs its own task.
    tasks.spawn(async move {
        dropped.run_until_cancelled(tokio::time::sleep(timeout)).await;
        let expired = expiring.upgrade().and_then(|unsent| unsent.lock().take());
        let Some((reader, account)) = expired.map(|unsent| (unsent.reader, unsent.account)) else { return };
        if let Some(reader) = reader {
            reader.wake();
        }
        // The connection still holds the chunks that it has taken, so the request goes on counting as a small one.
        account.release_seats();
        account.finish_handler(Some(0));
        dropped.cancelled().await;
    });
    Response::from_parts(parts, Body::new(body))
}

struct Unsent {
    bytes: Bytes,
    /// What follows `bytes`.
    rest: Body,
    /// The task that last waited for `rest`.
    reader: Option<Waker>,
    account: Arc<Account>,
}

struct Delivery {
    /// `None` once the response has been sent or has timed out.
    unsent: Arc<Mutex<Option<Unsent>>>,
    /// `None` while the length is unknown.
    bytes_left: Option<usize>,
    _timer: DropGuard,
}

impl http_body::Body for Delivery {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if this.bytes_left == Some(0) {
            return Poll::Ready(None);
        }
        let mut unsent = this.unsent.lock();
        let Some(Unsent { bytes, rest, reader, .. }) = unsent.as_mut() else {
            let reason = "the client did not read the response in time";
            return Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::TimedOut, reason))));
        };
        while bytes.is_empty() {
            *reader = Some(context.waker().clone());
            match ready!(Pin::new(&mut *rest).poll_frame(context)) {
                Some(frame) => *bytes = frame.map_err(io::Error::other)?.into_data().unwrap_or_default(),
                None => {
                    (*unsent, this.bytes_left) = (None, Some(0));
                    return Poll::Ready(None);
                }
            }
        }
        // A copy, because a slice in the connection's buffer would keep the whole response allocated.
        let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK_BYTES)]);
        bytes.advance(chunk.len());
        this.bytes_left = this.bytes_left.map(|left| left.saturating_sub(chunk.len()));
        if this.bytes_left == Some(0) {
            *unsent = None;
        }
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.bytes_left.map_or_else(SizeHint::default, |left| SizeHint::with_exact(left as u64))
    }
}
