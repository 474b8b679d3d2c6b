//! Translation of store events into API watch events, including bookmarks (KEP-956) and initial events
//! (KEP-3157). It takes the place of upstream's watch cache, `k8s.io/apiserver/pkg/storage/cacher`.
//!
//! Each store event yields at most one API event. With selectors, an object that starts to match is `ADDED`,
//! one that still matches is `MODIFIED`, and one that stops matching is `DELETED` with its previous state. At
//! most one revision is buffered.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::ApiError;
use store_api::{Event, EventKind, KeyValue, Revision, Watch, WatchItem};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::codec::StoredObject;
use crate::selection::{Selection, YIELD_INTERVAL};
use crate::store_errors;

/// Default interval between bookmarks, the same as upstream's.
pub const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Time before the watch timeout at which a final bookmark is sent.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);
/// Size of the events that a watch may skip before it yields to the runtime, and what each counts for at least.
const SKIPPED_BYTES_MAX: usize = 2 * 1024 * 1024;
const SKIPPED_BYTES_MIN: usize = 2048;

/// A watch event as seen by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The object was created or started to match the selectors.
    Added(StoredObject),
    /// The object was modified.
    Modified(StoredObject),
    /// The object was deleted or stopped matching. Holds its previous state, at the revision of the event.
    Deleted(StoredObject),
    /// All events up to a revision have been sent.
    Bookmark {
        /// Revision that the watch has reached.
        revision: Revision,
        /// Whether this bookmark marks the end of the initial events.
        initial_events_end: bool,
    },
}

/// A running watch.
pub struct ApiWatch {
    /// The store watch, or the error to report if it failed to start.
    source: Result<Watch, Option<ApiError>>,
    selection: Selection,
    /// Initial objects that have not been sent yet.
    initial: std::vec::IntoIter<Arc<KeyValue>>,
    /// Revision of the bookmark that ends the initial events, if the client requested one.
    initial_bookmark: Option<Revision>,
    pending: VecDeque<WatchEvent>,
    bookmarks: Option<Interval>,
    /// Revision up to which all events have been queued.
    progress: Revision,
    bookmarked: Revision,
    ends_at: Instant,
    last_bookmark_sent: bool,
}

/// Initial state and timing of a watch.
pub(crate) struct WatchStart {
    pub(crate) initial: Vec<Arc<KeyValue>>,
    /// Revision after which the watch starts.
    pub(crate) revision: Revision,
    pub(crate) initial_bookmark: bool,
    pub(crate) bookmarks: Option<Duration>,
    pub(crate) timeout: Duration,
}

impl ApiWatch {
    pub(crate) fn new(source: Watch, selection: Selection, start: WatchStart) -> ApiWatch {
        let bookmarks = start.bookmarks.map(|every| {
            let mut interval = tokio::time::interval_at(Instant::now() + every, every);
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            interval
        });
        ApiWatch {
            source: Ok(source),
            selection,
            initial: start.initial.into_iter(),
            initial_bookmark: start.initial_bookmark.then_some(start.revision),
            pending: VecDeque::new(),
            bookmarks,
            progress: start.revision,
            bookmarked: start.revision,
            ends_at: Instant::now() + start.timeout,
            last_bookmark_sent: false,
        }
    }

    /// Creates a watch that yields only `error`.
    pub(crate) fn failed(error: ApiError, selection: Selection) -> ApiWatch {
        ApiWatch {
            source: Err(Some(error)),
            selection,
            initial: Vec::new().into_iter(),
            initial_bookmark: None,
            pending: VecDeque::new(),
            bookmarks: None,
            progress: Revision(0),
            bookmarked: Revision(0),
            ends_at: Instant::now(),
            last_bookmark_sent: false,
        }
    }

    /// Returns the number of initial objects that the watch still holds.
    pub fn initial_objects_left(&self) -> usize {
        self.initial.len()
    }

    /// Returns the next event, or `None` when the watch times out. An error ends the watch.
    ///
    /// Not cancel-safe: dropping the future while an object is being converted loses that event.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, ApiError>> {
        let mut skipped_bytes = 0;
        loop {
            if let Some(event) = self.next_ready().await.transpose() {
                return Some(event);
            }
            // A watch that replays history never has to wait for the store.
            if skipped_bytes > SKIPPED_BYTES_MAX {
                skipped_bytes = 0;
                tokio::task::yield_now().await;
            }
            let wake_at = if self.bookmarks.is_some() && !self.last_bookmark_sent {
                self.ends_at.checked_sub(LAST_BOOKMARK).unwrap_or(self.ends_at)
            } else {
                self.ends_at
            };
            let source = match &mut self.source {
                Ok(source) => source,
                Err(error) => return error.take().map(Err),
            };
            tokio::select! {
                biased;
                item = source.next() => match item {
                    Ok(WatchItem::Events { revision, events }) => {
                        let values = events.iter().flat_map(|event| event.prev.iter().chain([&event.kv]));
                        skipped_bytes += values.map(|kv| kv.value.len().max(SKIPPED_BYTES_MIN)).sum::<usize>();
                        if let Err(error) = self.take_events(revision, &events).await {
                            return Some(Err(error));
                        }
                    }
                    Ok(WatchItem::Progress(revision)) => self.progress = self.progress.max(revision),
                    Err(error) => return Some(Err(store_errors::watch_error(&error))),
                },
                () = tokio::time::sleep_until(wake_at) => {
                    if wake_at >= self.ends_at {
                        return None;
                    }
                    self.last_bookmark_sent = true;
                    self.push_bookmark();
                }
                // The guard keeps idle watches, of which a master has dozens, from waking up with nothing to
                // send.
                () = tick(&mut self.bookmarks), if self.progress > self.bookmarked => self.push_bookmark(),
            }
        }
    }

    /// Returns the next initial or queued event without waiting for the store.
    pub async fn next_ready(&mut self) -> Result<Option<WatchEvent>, ApiError> {
        while let Some(kv) = self.initial.next() {
            if self.selection.matches(&kv).await? {
                return Ok(Some(WatchEvent::Added(StoredObject::from_kv(&kv))));
            }
            if self.initial.len().is_multiple_of(YIELD_INTERVAL) {
                tokio::task::yield_now().await;
            }
        }
        // Frees the buffer.
        self.initial = std::vec::IntoIter::default();
        if let Some(revision) = self.initial_bookmark.take() {
            return Ok(Some(WatchEvent::Bookmark { revision, initial_events_end: true }));
        }
        Ok(self.pending.pop_front())
    }

    fn push_bookmark(&mut self) {
        if self.progress > self.bookmarked {
            self.bookmarked = self.progress;
            self.pending
                .push_back(WatchEvent::Bookmark { revision: self.progress, initial_events_end: false });
        }
    }

    async fn take_events(&mut self, revision: Revision, events: &[Event]) -> Result<(), ApiError> {
        for event in events {
            if let Some(event) = translate(&self.selection, revision, event).await? {
                self.pending.push_back(event);
            }
        }
        self.progress = self.progress.max(revision);
        Ok(())
    }
}

async fn tick(bookmarks: &mut Option<Interval>) {
    match bookmarks {
        Some(interval) => {
            interval.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// Translates a store event for `selection`. Fails with 410, which makes the client relist, if the previous
/// state is needed but has been compacted.
async fn translate(
    selection: &Selection,
    revision: Revision,
    event: &Event,
) -> Result<Option<WatchEvent>, ApiError> {
    let previous = || event.prev.as_deref().ok_or_else(|| ApiError::expired_watch(revision.0, revision.0));
    let gone = |before: &KeyValue| WatchEvent::Deleted(StoredObject::from_kv(before).at(revision));
    if event.kind == EventKind::Delete {
        let before = previous()?;
        return Ok(selection.matches_change(before).await?.then(|| gone(before)));
    }
    let object = || StoredObject::from_kv(&event.kv);
    let is_selected = selection.matches_change(&event.kv).await?;
    if event.is_create() {
        return Ok(is_selected.then(|| WatchEvent::Added(object())));
    }
    if !selection.needs_object() {
        return Ok(is_selected.then(|| WatchEvent::Modified(object())));
    }
    let before = previous()?;
    Ok(match (selection.matches_change(before).await?, is_selected) {
        (true, true) => Some(WatchEvent::Modified(object())),
        (false, true) => Some(WatchEvent::Added(object())),
        (true, false) => Some(gone(before)),
        (false, false) => None,
    })
}

#[cfg(test)]
mod tests {
    use apimachinery::selector::{FieldSelector, LabelSelector};
    use async_trait::async_trait;
    use store_api::WatchError;
    use store_api::watch::WatchSource;
    use tokio::sync::mpsc;

    use super::*;

    const EVERY: Duration = Duration::from_millis(100);

    struct Source(mpsc::Receiver<WatchItem>);

    #[async_trait]
    impl WatchSource for Source {
        async fn next(&mut self) -> Result<WatchItem, WatchError> {
            self.0.recv().await.ok_or_else(|| WatchError::Stopped("sender dropped".to_owned()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bookmarks_are_prompt_but_rate_limited() {
        let kind = Arc::clone(kinds::Catalog::builtin().kind("", "v1", "ConfigMap").expect("built-in kind"));
        let (labels, fields) = (LabelSelector::default(), FieldSelector::default());
        let start = WatchStart {
            initial: Vec::new(),
            revision: Revision(1),
            initial_bookmark: false,
            bookmarks: Some(EVERY),
            timeout: Duration::from_secs(60),
        };
        let (store, items) = mpsc::channel(1);
        let selection = Selection::new(kind, "", labels, fields, Arc::default());
        let mut watch = ApiWatch::new(Watch::new(Box::new(Source(items))), selection, start);
        assert!(tokio::time::timeout(EVERY * 10, watch.next()).await.is_err());
        for (number, is_delayed) in [(2, false), (3, true)] {
            let start_time = Instant::now();
            store.send(WatchItem::Progress(Revision(number))).await.expect("a watch");
            let event = watch.next().await.expect("no end").expect("no error");
            assert_eq!(event, WatchEvent::Bookmark { revision: Revision(number), initial_events_end: false });
            assert_eq!(start_time.elapsed() >= EVERY / 2, is_delayed);
        }
    }
}
