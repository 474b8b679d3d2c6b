//! Following key prefixes of the local replica: list, then watch, and list again with backoff if that fails. The
//! upstream counterpart is `Reflector` in `k8s.io/client-go/tools/cache`.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use component_base::{Backoff, Task};
use futures::FutureExt;
use futures::future::select_all;
use store_api::{
    Event, KeyRange, KeyValue, Range, ReadError, Revision, StoreHandle, Watch, WatchError, WatchItem,
    WatchRequest,
};
use tokio::time::Instant;

use crate::keys;

/// Number of objects that are listed at a time. It bounds the decrypted values that are held at once.
const PAGE: u64 = 500;
/// Maximum time that a page waits for the store's disk.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which watches count as working.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// What a [`Follower`] delivers: the pages of a list, then changes, and after an interruption a new list.
#[derive(Debug)]
pub enum Followed {
    /// Some of the objects that exist at `revision`. Every list has at least one page.
    Page {
        /// The revision of the whole list.
        revision: Revision,
        /// The objects, by prefix and then by key.
        kvs: Vec<Arc<KeyValue>>,
        /// Whether the list is complete.
        is_last: bool,
    },
    /// The changes of one revision under one prefix, or none if the follower has merely reached `revision`.
    /// Revisions increase for each prefix, but not across prefixes.
    Changes {
        /// The revision of the changes.
        revision: Revision,
        /// The changes, in transaction order.
        events: Arc<[Event]>,
    },
    /// Changes have been missed, for example after a compaction. An incomplete list must be discarded.
    Interrupted,
}

/// The state of the objects under some prefixes, as a stream. See [`follow`].
pub struct Follower {
    store: StoreHandle,
    ranges: Vec<KeyRange>,
    task: Task,
    backoff: Backoff,
    state: State,
}

enum State {
    Waiting(Instant),
    /// `rest` has the ranges that remain to be listed, last first.
    Listing {
        revision: Revision,
        rest: Vec<KeyRange>,
    },
    Watching {
        watches: Vec<Watch>,
        stable_at: Instant,
    },
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error("failed to list from the store: {0}")]
    List(#[from] ReadError),
    #[error("failed to watch the store: {0}")]
    Watch(#[from] WatchError),
}

/// Follows the keys under `prefixes`, of which there must be at least one. `task` is reported as failing from the
/// second failure in a row until its watches work again.
pub fn follow(store: &StoreHandle, prefixes: Vec<String>, task: Task) -> Follower {
    assert!(!prefixes.is_empty(), "invariant: a follower has a prefix");
    let ranges = prefixes.into_iter().rev().map(KeyRange::prefix).collect();
    Follower { store: store.clone(), ranges, task, backoff: RETRY, state: State::Waiting(Instant::now()) }
}

impl Follower {
    /// Returns the next item. Cancel-safe.
    pub async fn next(&mut self) -> Followed {
        match Box::pin(self.advance()).await {
            Ok(item) => item,
            Err(error) => {
                self.restart(&error);
                Followed::Interrupted
            }
        }
    }

    /// Waits until the objects may have changed, for a caller that reads them itself. The first list counts as a
    /// change, and changes that have accumulated count as one. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            match self.next().await {
                Followed::Page { is_last: true, .. } => return,
                Followed::Changes { events, .. } if !events.is_empty() => break,
                Followed::Page { .. } | Followed::Changes { .. } | Followed::Interrupted => {}
            }
        }
        while let Some(Followed::Changes { .. }) = self.next().now_or_never() {}
    }

    /// Asks for a [`Followed::Changes`] at the store's current revision, even if nothing has changed.
    pub fn request_progress(&mut self) {
        if let State::Watching { watches, .. } = &mut self.state {
            watches.iter_mut().for_each(Watch::request_progress);
        }
    }

    /// Starts over with a new list after a delay. The caller uses this if it cannot apply an item.
    pub fn restart(&mut self, reason: &dyn Display) {
        // One failure is routine: a member that was cut off receives a snapshot, and its watches end.
        if self.backoff.failures() == 0 {
            tracing::info!(%reason, "lost track of the store; listing again");
        } else {
            self.task.fail(reason);
        }
        self.state = State::Waiting(Instant::now() + self.backoff.next_delay());
    }

    async fn advance(&mut self) -> Result<Followed, FollowError> {
        loop {
            match &mut self.state {
                State::Waiting(until) => {
                    if *until > Instant::now() {
                        tokio::time::sleep_until(*until).await;
                    }
                    self.state =
                        State::Listing { revision: self.store.revision(), rest: self.ranges.clone() };
                }
                State::Listing { revision, rest } => {
                    let revision = *revision;
                    // Reads from memory never yield, and the caller decodes what they return.
                    tokio::task::yield_now().await;
                    let kvs = read_page(&self.store, revision, rest).await?;
                    let is_last = rest.is_empty();
                    if is_last {
                        let watches = self.watch_after(revision)?;
                        self.state = State::Watching { watches, stable_at: Instant::now() + STABLE_AFTER };
                        // This stands in for the requests that were made during the list.
                        self.request_progress();
                    }
                    return Ok(Followed::Page { revision, kvs, is_last });
                }
                State::Watching { watches, stable_at } => {
                    if self.backoff.failures() > 0 && Instant::now() >= *stable_at {
                        self.backoff.reset();
                        self.task.succeed();
                    }
                    let (item, index) = tokio::select! {
                        biased;
                        (item, index, _) = select_all(watches.iter_mut().map(|watch| watch.next().boxed())) => (item, index),
                        () = tokio::time::sleep_until(*stable_at), if self.backoff.failures() > 0 => continue,
                    };
                    // A busy prefix must not starve the others.
                    watches.rotate_left(index + 1);
                    let (revision, events) = unpack(item?);
                    return Ok(Followed::Changes { revision, events });
                }
            }
        }
    }

    fn watch_after(&self, revision: Revision) -> Result<Vec<Watch>, WatchError> {
        let request = |range: &KeyRange| WatchRequest { range: range.clone(), start: Some(revision.next()) };
        self.ranges.iter().map(|range| self.store.watch(request(range))).collect()
    }
}

/// Reads the first objects of the last range in `rest`, and removes their keys from it.
async fn read_page(
    store: &StoreHandle,
    revision: Revision,
    rest: &mut Vec<KeyRange>,
) -> Result<Vec<Arc<KeyValue>>, ReadError> {
    let range = rest.last_mut().expect("invariant: a list ends with its last range");
    let page = Range { revision: Some(revision), limit: PAGE, ..Range::now(range.clone()) };
    let read = store.read_page(&page, READ_TIMEOUT).await?;
    match read.kvs.last() {
        Some(last) if read.more => range.start = keys::successor(&last.key),
        _ => drop(rest.pop()),
    }
    Ok(read.kvs)
}

/// Returns the revision that a watch has reached, and its events.
pub(crate) fn unpack(item: WatchItem) -> (Revision, Arc<[Event]>) {
    match item {
        WatchItem::Events { revision, events } => (revision, events),
        WatchItem::Progress(revision) => (revision, Arc::default()),
    }
}
