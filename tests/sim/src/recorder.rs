//! What clients, watches and members said, as the checker takes it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use checker::{Action, History, KeyHistoryLog, Kv, Operation, Outcome, KeyChange, WatchEvent, WatchItem};
use store_api::{Event, EventKind, KeyHistory, KeyValue};

use crate::env::World;

/// Collects the history of one run. Clones collect the same.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    world: World,
    history: Arc<Mutex<History>>,
}

impl Recorder {
    pub(crate) fn new(world: World) -> Recorder {
        Recorder { world, history: Arc::default() }
    }

    /// The time by which everything is recorded.
    pub(crate) fn now(&self) -> u64 {
        self.world.now().as_nanos() as u64
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an operation that was called at `called` and is answered now, or never if it is open.
    pub(crate) fn operation(&self, client: u64, called: u64, action: Action, outcome: Outcome) {
        let returned = (outcome != Outcome::Open).then(|| self.now());
        self.history().operations.push(Operation { client, called, returned, action, outcome });
    }
}

/// Keys and values of the workloads are text.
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

/// The writers of the workloads are the clients' numbers.
pub(crate) fn past(key: String, past: &KeyHistory) -> KeyHistoryLog {
    let version = |version: &store_api::KeyVersion| KeyChange {
        revision: version.revision.0,
        deleted: version.kind == EventKind::Delete,
        author: version.author.user.parse().ok(),
    };
    KeyHistoryLog {
        key,
        oldest: past.oldest.0,
        revision: past.revision.0,
        versions: past.versions.iter().map(version).collect(),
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
