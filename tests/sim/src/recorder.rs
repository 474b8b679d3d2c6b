//! Records client operations, watch events and member samples in the checker's format.

use std::sync::Arc;

use checker::{Action, History, KeyChange, KeyHistoryLog, Kv, Operation, Outcome, WatchEvent, WatchItem};
use parking_lot::{Mutex, MutexGuard};
use store_api::{Event, EventKind, KeyHistory, KeyValue};

use crate::env::World;

/// A shared handle on the history of one run.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    world: World,
    history: Arc<Mutex<History>>,
}

impl Recorder {
    pub(crate) fn new(world: World) -> Recorder {
        Recorder { world, history: Arc::default() }
    }

    /// Returns the timestamp used in the history: virtual nanoseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        self.world.now().as_nanos() as u64
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records an operation that was invoked at `called` and returns now, or never if its outcome is unknown.
    pub(crate) fn operation(&self, client: u64, called: u64, action: Action, outcome: Outcome) {
        let returned = (outcome != Outcome::Open).then(|| self.now());
        self.history().operations.push(Operation { client, called, returned, action, outcome });
    }
}

/// Converts a key or value to a string. The workloads write only text.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub(crate) fn kv(kv: &KeyValue) -> Kv {
    Kv {
        key: text(&kv.key),
        value: text(&kv.value),
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
    }
}

/// Converts a key history. The workloads use the client number as the author.
pub(crate) fn key_history(key: String, key_history: &KeyHistory) -> KeyHistoryLog {
    let version = |version: &store_api::KeyVersion| KeyChange {
        revision: version.revision.0,
        deleted: version.kind == EventKind::Delete,
        author: version.author.user.parse().ok(),
    };
    KeyHistoryLog {
        key,
        oldest: key_history.oldest.0,
        revision: key_history.revision.0,
        versions: key_history.versions.iter().map(version).collect(),
    }
}

pub(crate) fn watch_item(item: &store_api::WatchItem) -> WatchItem {
    let event = |event: &Event| WatchEvent {
        key: text(&event.kv.key),
        kv: (event.kind == EventKind::Put).then(|| kv(&event.kv)),
        is_create: event.is_create(),
        prev: event.prev.as_deref().map(kv),
    };
    match item {
        store_api::WatchItem::Events { revision, events } => {
            WatchItem::Events { revision: revision.0, events: events.iter().map(event).collect() }
        }
        store_api::WatchItem::Progress(revision) => WatchItem::Progress(revision.0),
    }
}
