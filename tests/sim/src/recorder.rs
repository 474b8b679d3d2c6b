//! Records client operations, watch events and member samples in the checker's format.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use checker::{
    Action, Fault, Finding, History, KeyChange, KeyHistoryLog, Kv, Note, Operation, Outcome, WatchEvent,
    WatchItem,
};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use store_api::{Event, EventKind, KeyHistory, KeyValue};

use crate::env::{JoinHandle, World};

/// A shared handle on the history of one run.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    world: World,
    history: Arc<Mutex<History>>,
    last_client: Arc<AtomicU64>,
    /// The clients that outlast the fault injection phase.
    lingering: Arc<Mutex<Vec<JoinHandle<()>>>>,
    recovered: Arc<Mutex<Option<u64>>>,
}

impl Recorder {
    pub(crate) fn new(world: World) -> Recorder {
        Recorder {
            world,
            history: Arc::default(),
            last_client: Arc::default(),
            lingering: Arc::default(),
            recovered: Arc::default(),
        }
    }

    /// Returns an unused client ID.
    pub(crate) fn new_client(&self) -> u64 {
        self.last_client.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Registers a client that may have something to record after the fault injection phase.
    pub(crate) fn add_client(&self, task: JoinHandle<()>) {
        self.lingering.lock().push(task);
    }

    /// Waits for the clients of [`Recorder::add_client`].
    pub(crate) async fn join_clients(&self) {
        let tasks = std::mem::take(&mut *self.lingering.lock());
        join_all(tasks).await;
    }

    /// Starts a phase of the report.
    pub(crate) fn phase(&self, title: &str) {
        let note = Note { at: self.now(), text: title.to_owned(), why: String::new(), is_phase: true };
        self.history().notes.push(note);
    }

    /// Narrates an event and its reason.
    pub(crate) fn step(&self, at: u64, text: impl Into<String>, why: &str) {
        self.history().notes.push(Note { at, text: text.into(), why: why.to_owned(), is_phase: false });
    }

    /// Records a fault that ends now, and why the store must survive it.
    pub(crate) fn fault(&self, fault: Fault, why: &str) {
        self.step(fault.from, format!("fault: {}", fault.description), why);
        let until = self.now();
        self.history().faults.push(Fault { until, ..fault });
    }

    /// Records that the cluster has recovered from all faults so far.
    pub(crate) fn mark_recovered(&self) {
        let now = *self.recovered.lock().insert(self.now());
        for fault in &mut self.history().faults {
            fault.recovered.get_or_insert(now);
        }
    }

    /// Returns the time of the last [`Recorder::mark_recovered`].
    pub(crate) fn recovered(&self) -> Option<u64> {
        *self.recovered.lock()
    }

    /// Records a violation after which the run can continue. Only the first of each rule is kept.
    pub(crate) fn report(&self, violation: Finding) {
        let findings = &mut self.history().findings;
        if findings.iter().all(|finding| finding.rule != violation.rule) {
            findings.push(violation);
        }
    }

    /// Returns the timestamp used in the history: virtual nanoseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        self.world.now().as_nanos() as u64
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records an operation that was invoked at `called` and returns now, or never if its outcome is unknown.
    /// Returns its position in the history.
    pub(crate) fn operation(&self, client: u64, called: u64, action: Action, outcome: Outcome) -> usize {
        let returned = (outcome != Outcome::Open).then(|| self.now());
        let operations = &mut self.history().operations;
        operations.push(Operation { client, called, returned, action, outcome });
        operations.len() - 1
    }
}

/// Converts a key or value to a string. The workloads write only text. The spaces with which they pad a large
/// value are replaced by its length, so that the history stays small.
pub(crate) fn text(bytes: &[u8]) -> String {
    let unpadded = String::from_utf8_lossy(bytes.trim_ascii_end());
    if unpadded.len() < bytes.len() {
        format!("{unpadded} ({} bytes)", bytes.len())
    } else {
        unpadded.into_owned()
    }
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
