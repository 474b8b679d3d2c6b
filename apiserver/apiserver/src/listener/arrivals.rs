//! Stops reading flooded connections while requests arrive faster than the server can even refuse them. There is no
//! upstream counterpart.
//!
//! Every HTTP/2 request becomes a task before anybody knows whose it is. Without a bound on those tasks, the runtime's
//! queue grows until no request of any client is answered in time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use tokio::sync::Notify;

/// The requests that may have been read but not looked at, for each thread. It is many times the intake's window.
/// Otherwise an ordinary flood would wait in the sockets, where nothing can refuse it.
const UNSEEN_PER_THREAD: usize = 1024;
/// A connection counts as flooded if this many requests were read from it at once.
const FLOODED_BATCH: usize = 8;

/// The requests whose tasks have not run yet.
#[derive(Debug)]
pub(super) struct Arrivals {
    unseen: AtomicUsize,
    unseen_max: usize,
    /// Notified when half of the maximum is left.
    drained: Notify,
}

/// One connection's part of the [`Arrivals`].
#[derive(Debug)]
pub(super) struct Reader {
    arrivals: Arc<Arrivals>,
    /// The requests that the current poll of the connection has read.
    batch: AtomicUsize,
}

/// Counts a request as unseen until it is dropped.
pub(super) struct Unseen(Arc<Arrivals>);

impl Arrivals {
    pub(super) fn new(threads: usize) -> Arc<Arrivals> {
        let unseen_max = threads * UNSEEN_PER_THREAD;
        Arc::new(Arrivals { unseen: AtomicUsize::new(0), unseen_max, drained: Notify::new() })
    }

    pub(super) fn reader(self: &Arc<Self>) -> Arc<Reader> {
        Arc::new(Reader { arrivals: Arc::clone(self), batch: AtomicUsize::new(0) })
    }

    async fn room(&self) {
        loop {
            let drained = self.drained.notified();
            if self.unseen.load(Ordering::Relaxed) <= self.unseen_max {
                return;
            }
            drained.await;
        }
    }
}

impl Reader {
    /// Counts a request that gets a task of its own.
    pub(super) fn count(&self) -> Unseen {
        self.batch.fetch_add(1, Ordering::Relaxed);
        self.arrivals.unseen.fetch_add(1, Ordering::Relaxed);
        Unseen(Arc::clone(&self.arrivals))
    }

    /// Runs `connection` to its end. While it is flooded, it continues only when there is room for further requests.
    pub(super) async fn pace(self: Arc<Self>, mut connection: BoxFuture<'static, ()>) {
        while futures::poll!(&mut connection).is_pending() {
            // `connection` has registered this task's waker.
            futures::pending!();
            if self.batch.swap(0, Ordering::Relaxed) >= FLOODED_BATCH {
                self.arrivals.room().await;
            }
        }
    }
}

impl Drop for Unseen {
    fn drop(&mut self) {
        if self.0.unseen.fetch_sub(1, Ordering::Relaxed) == self.0.unseen_max / 2 {
            self.0.drained.notify_waiters();
        }
    }
}
