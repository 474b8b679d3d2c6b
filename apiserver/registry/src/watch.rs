//! Watches: the store's events as the API shows them.
//!
//! An event of the store becomes one event of the API or none: with selectors, what a client sees
//! is whether an object begins to match (`ADDED`), goes on to match (`MODIFIED`) or ceases to
//! (`DELETED`, with the object as it was). Nothing is buffered here beyond one revision.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::ApiError;
use store_api::{Event, EventKind, KeyValue, Revision, Watch, WatchItem};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::codec::StoredObject;
use crate::selection::{LOOKED_INTO_MAX, Selection};
use crate::store_errors;

/// How often a quiet watch tells how far it has come, as upstream does.
pub const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// How long before the end of a watch a last bookmark is sent.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);

/// What happened to an object, as the client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// It came into being or began to match.
    Added(StoredObject),
    /// It changed.
    Modified(StoredObject),
    /// It went or ceased to match; the object as it was, at the revision of the event.
    Deleted(StoredObject),
    /// Everything up to this revision was sent.
    Bookmark {
        /// The revision.
        revision: Revision,
        /// Whether with it all objects that were there at the start have been sent.
        initial_events_end: bool,
    },
}

/// A running watch.
pub struct ApiWatch {
    /// The store's events, or why there are none.
    source: Result<Watch, Option<ApiError>>,
    selection: Selection,
    /// Objects that were there at the start and are still to be sent, and the revision they are of.
    initial: std::vec::IntoIter<Arc<KeyValue>>,
    /// The bookmark that closes the initial events, if the client asked for it.
    initial_bookmark: Option<Revision>,
    pending: VecDeque<WatchEvent>,
    bookmarks: Option<Interval>,
    /// Up to here everything was sent.
    progress: Revision,
    bookmarked: Revision,
    ends_at: Instant,
    last_bookmark_sent: bool,
}

/// How a watch begins and ends.
pub(crate) struct WatchStart {
    pub(crate) initial: Vec<Arc<KeyValue>>,
    /// The revision that the watch begins behind.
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

    /// A watch that only says why there is none.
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

    /// The next event; `None` when the time is up. After an error the watch is over. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, ApiError>> {
        loop {
            if let Some(event) = self.next_ready().await {
                return Some(Ok(event));
            }
            let warn_at = if self.bookmarks.is_some() && !self.last_bookmark_sent {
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
                        if let Err(error) = self.take_events(revision, &events) {
                            return Some(Err(error));
                        }
                    }
                    Ok(WatchItem::Progress(revision)) => self.progress = self.progress.max(revision),
                    Err(error) => return Some(Err(store_errors::watch_error(&error))),
                },
                () = tokio::time::sleep_until(warn_at) => {
                    if warn_at >= self.ends_at {
                        return None;
                    }
                    self.last_bookmark_sent = true;
                    self.push_bookmark();
                }
                // A master has dozens of quiet watches: none wakes up only to find that there is nothing to tell.
                () = tick(&mut self.bookmarks), if self.progress > self.bookmarked => self.push_bookmark(),
            }
        }
    }

    /// What there is already. Waits for nothing but others' turns, and loses nothing if it is not waited for.
    async fn next_ready(&mut self) -> Option<WatchEvent> {
        while let Some(kv) = self.initial.next() {
            if self.selection.matches(&kv) {
                return Some(WatchEvent::Added(StoredObject::from_kv(&kv)));
            }
            if self.initial.len().is_multiple_of(LOOKED_INTO_MAX) {
                tokio::task::yield_now().await;
            }
        }
        if let Some(revision) = self.initial_bookmark.take() {
            return Some(WatchEvent::Bookmark { revision, initial_events_end: true });
        }
        self.pending.pop_front()
    }

    fn push_bookmark(&mut self) {
        if self.progress > self.bookmarked {
            self.bookmarked = self.progress;
            self.pending
                .push_back(WatchEvent::Bookmark { revision: self.progress, initial_events_end: false });
        }
    }

    fn take_events(&mut self, revision: Revision, events: &[Event]) -> Result<(), ApiError> {
        for event in events {
            if let Some(event) = translate(&self.selection, revision, event)? {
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

/// What a change of the store is for a client with this selection. An earlier state that is needed
/// but compacted ends the watch with 410: the client lists again.
fn translate(
    selection: &Selection,
    revision: Revision,
    event: &Event,
) -> Result<Option<WatchEvent>, ApiError> {
    let previous = || event.prev.as_deref().ok_or_else(|| ApiError::expired_watch(revision.0, revision.0));
    let gone = |before: &KeyValue| WatchEvent::Deleted(StoredObject::from_kv(before).at(revision));
    if event.kind == EventKind::Delete {
        let before = previous()?;
        return Ok(selection.matches_change(before).then(|| gone(before)));
    }
    let object = || StoredObject::from_kv(&event.kv);
    let is_selected = selection.matches_change(&event.kv);
    if event.is_create() {
        return Ok(is_selected.then(|| WatchEvent::Added(object())));
    }
    if !selection.needs_object() {
        return Ok(is_selected.then(|| WatchEvent::Modified(object())));
    }
    let before = previous()?;
    Ok(match (selection.matches_change(before), is_selected) {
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
            self.0.recv().await.ok_or_else(|| WatchError::Stopped("the test is over".to_owned()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_told_at_once_but_not_too_often() {
        let kind = kinds::builtin_catalog().kind("", "v1", "ConfigMap").expect("a built-in kind");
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
        for (number, is_waited_for) in [(2, false), (3, true)] {
            let began = Instant::now();
            store.send(WatchItem::Progress(Revision(number))).await.expect("a watch");
            let told = watch.next().await.expect("no end").expect("no error");
            assert_eq!(told, WatchEvent::Bookmark { revision: Revision(number), initial_events_end: false });
            assert_eq!(began.elapsed() >= EVERY / 2, is_waited_for);
        }
    }
}
