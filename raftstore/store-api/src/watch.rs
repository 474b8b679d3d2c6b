//! Watches: streams of the events in a key range from a given revision on. The counterpart is etcd's
//! `mvcc.WatchStream`.

use std::sync::Arc;

use async_trait::async_trait;

use crate::errors::WatchError;
use crate::ids::Revision;
use crate::kv::{Event, KeyRange};

/// The parameters of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys to watch.
    pub range: KeyRange,
    /// The first revision to deliver, or `None` for the next one. If it is in the future, no earlier events
    /// are sent.
    pub start: Option<Revision>,
}

/// An item delivered by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchItem {
    /// All events of one revision that are in the range, in transaction order.
    Events {
        /// The revision of the events.
        revision: Revision,
        /// The events. Never empty.
        events: Arc<[Event]>,
    },
    /// A progress notification: all events up to and including this revision have been delivered. Sent on
    /// request and otherwise at most once a second, when the watch is caught up and the store has advanced without an event for it.
    Progress(Revision),
}

/// The source of a watch's items, implemented by the store.
#[async_trait]
pub trait WatchSource: Send {
    /// Returns the next item. Cancel-safe. An error ends the watch.
    async fn next(&mut self) -> Result<WatchItem, WatchError>;

    /// See [`Watch::request_progress`]. By default, the periodic progress notification answers the request.
    fn request_progress(&mut self) {}

    /// See [`Watch::mute_progress`].
    fn mute_progress(&mut self) {}
}

/// An active watch. Dropping it cancels the watch.
pub struct Watch {
    source: Box<dyn WatchSource>,
}

impl Watch {
    /// Wraps a source.
    pub fn new(source: Box<dyn WatchSource>) -> Watch {
        Watch { source }
    }

    /// Returns the next item. Cancel-safe. An error ends the watch.
    pub async fn next(&mut self) -> Result<WatchItem, WatchError> {
        self.source.next().await
    }

    /// Makes the watch deliver an item at the currently applied revision or a later one without waiting for
    /// further writes, unless it has done so already. The counterpart is etcd's `WatchProgressRequest`.
    pub fn request_progress(&mut self) {
        self.source.request_progress();
    }

    /// Keeps the periodic progress notification from waking a waiting [`Watch::next`]. A new call still returns the
    /// latest one.
    pub fn mute_progress(&mut self) {
        self.source.mute_progress();
    }
}
