//! The limit on responses that are complete, but that their clients have not read. There is no upstream counterpart.
//!
//! Whoever produces a body accounts for it until its end. After that only the connection holds the last frames, and an
//! HTTP/2 client can leave hundreds of responses in that state by keeping its windows closed. Refusing further requests
//! would not help, because a refusal is a response too. So the server closes the connection that holds the most.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{Body, BoxError};

/// What a connection may hold without counting toward the limit. Ordinary requests therefore take no shared lock.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// Estimated memory of an HTTP/2 stream and its task.
const STREAM_BYTES: usize = 4096;

/// The unread responses of all connections of a server.
#[derive(Debug)]
pub struct UnreadResponses {
    bytes_max: usize,
    next_id: AtomicU64,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    bytes: usize,
    /// The bytes beyond the allowance, and the token that closes the connection, by connection ID.
    connections: BTreeMap<u64, (usize, CancellationToken)>,
}

impl UnreadResponses {
    /// Allows `bytes_max` in total, beyond 64 KiB for each connection.
    pub fn new(bytes_max: usize) -> Arc<UnreadResponses> {
        Arc::new(UnreadResponses { bytes_max, next_id: AtomicU64::new(0), table: Mutex::default() })
    }

    /// Starts counting for a connection that closes when `close` is canceled.
    pub(super) fn open(self: Arc<Self>, close: CancellationToken) -> Arc<Backlog> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        Arc::new(Backlog { all: self, id, bytes: AtomicUsize::new(0), close })
    }

    /// Records what `backlog` holds now, and closes connections until the total is within the limit.
    fn update(&self, backlog: &Backlog) {
        let mut table = self.table.lock();
        table.remove(backlog.id);
        let excess = backlog.bytes.load(Ordering::Relaxed).saturating_sub(ALLOWANCE_BYTES);
        if excess > 0 && !backlog.close.is_cancelled() {
            table.bytes += excess;
            table.connections.insert(backlog.id, (excess, backlog.close.clone()));
        }
        while table.bytes > self.bytes_max
            && let Some((&id, (_, close))) = table.connections.iter().max_by_key(|(_, (bytes, _))| *bytes)
        {
            close.cancel();
            table.remove(id);
        }
    }
}

impl Table {
    fn remove(&mut self, id: u64) {
        if let Some((bytes, _)) = self.connections.remove(&id) {
            self.bytes -= bytes;
        }
    }
}

/// The unread responses of one connection.
pub(super) struct Backlog {
    all: Arc<UnreadResponses>,
    id: u64,
    bytes: AtomicUsize,
    close: CancellationToken,
}

impl Backlog {
    /// Returns a body whose unsent frames count from its end until the connection drops them.
    pub(super) fn count(self: Arc<Self>, body: Body) -> Body {
        let unsent = Unsent { backlog: self, bytes: AtomicUsize::new(0), counted: AtomicUsize::new(0) };
        Body::new(CountedBody { body, unsent: Some(Arc::new(unsent)) })
    }
}

/// The frames of one response that the connection holds.
struct Unsent {
    backlog: Arc<Backlog>,
    bytes: AtomicUsize,
    /// What was added to the backlog at the end of the body.
    counted: AtomicUsize,
}

impl Unsent {
    fn add_to_backlog(&self) {
        let bytes = STREAM_BYTES + self.bytes.load(Ordering::Relaxed);
        self.counted.store(bytes, Ordering::Relaxed);
        if self.backlog.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > ALLOWANCE_BYTES {
            self.backlog.all.update(&self.backlog);
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if self.backlog.bytes.fetch_sub(*self.counted.get_mut(), Ordering::Relaxed) > ALLOWANCE_BYTES {
            self.backlog.all.update(&self.backlog);
        }
    }
}

struct UnsentFrame {
    data: Bytes,
    response: Arc<Unsent>,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        self.response.bytes.fetch_sub(self.data.len(), Ordering::Relaxed);
    }
}

struct CountedBody {
    body: Body,
    /// `None` after the end of the body.
    unsent: Option<Arc<Unsent>>,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        let mut is_last = true;
        if let Some(data) = frame.as_mut().and_then(Frame::data_mut)
            && let Some(response) = self.unsent.clone()
        {
            response.bytes.fetch_add(data.len(), Ordering::Relaxed);
            *data = Bytes::from_owner(UnsentFrame { data: std::mem::take(data), response });
            is_last = self.body.is_end_stream();
        }
        if is_last && let Some(unsent) = self.unsent.take() {
            unsent.add_to_backlog();
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
