//! Which pods use which objects, what is known of each, and how much of the node's limits each namespace holds.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::watch::{Version, WATCHES_MAX, Watch};

/// The contents that a node keeps. Of further objects it keeps the version, and reads them again when they are needed.
const BYTES_MAX: usize = 32 << 20;
/// A pod that uses more objects than this starts no further watches, which leaves some to the rest of its namespace.
const WATCHES_PER_POD: usize = 200;
/// The time between checks of an object without a working watch. It is the period of upstream's volume updates.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The interval is at least this long for each object of the pod, which limits the rate of its requests.
const POLL_INTERVAL_PER_OBJECT: Duration = Duration::from_millis(50);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// An object as it was last read.
#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) version: Version,
    pub(super) is_immutable: bool,
    pub(super) bytes: usize,
    /// `None` if the object is missing, or if there was no room for it.
    pub(super) content: Option<Arc<dyn Any + Send + Sync>>,
}

#[derive(Default)]
struct Entry {
    pods: usize,
    /// The snapshot, and when it was last compared with the masters' state.
    known: Option<(Snapshot, Instant)>,
    watch: Option<Watch>,
}

impl Entry {
    fn kept_bytes(&self) -> usize {
        match &self.known {
            Some((Snapshot { content: Some(_), bytes, .. }, _)) => *bytes,
            _ => 0,
        }
    }
}

/// What each namespace holds of a limit.
#[derive(Default)]
struct Shares<const MAX: usize>(BTreeMap<String, usize>);

impl<const MAX: usize> Shares<MAX> {
    /// As in a master's memory account, a namespace may hold three times what it leaves to the others.
    fn try_take(&mut self, namespace: &str, amount: usize) -> bool {
        let own = self.0.get(namespace).copied().unwrap_or(0) + amount;
        let fits = self.0.values().sum::<usize>() + amount + own / 3 <= MAX;
        if fits {
            self.0.insert(namespace.to_owned(), own);
        }
        fits
    }

    fn give_back(&mut self, namespace: &str, amount: usize) {
        if let Some((namespace, own)) = self.0.remove_entry(namespace)
            && own > amount
        {
            self.0.insert(namespace, own - amount);
        }
    }
}

/// The objects that pods use. Their number is bounded by the size of the pods' specs.
#[derive(Default)]
pub(super) struct Table {
    entries: BTreeMap<Key, Entry>,
    /// By pod UID.
    used: BTreeMap<String, BTreeSet<Key>>,
    bytes: Shares<BYTES_MAX>,
    watches: Shares<WATCHES_MAX>,
}

impl Table {
    /// Records that a pod uses an object. Returns its snapshot, and whether a volume can rely on that without a request.
    pub(super) fn look_up(&mut self, uid: &str, key: &Key, now: Instant) -> Option<(Snapshot, bool)> {
        let used = self.used.entry(uid.to_owned()).or_default();
        let entry = self.entries.entry(key.clone()).or_default();
        if used.insert(key.clone()) {
            entry.pods += 1;
        }
        let (snapshot, checked) = entry.known.as_mut()?;
        let is_current = match entry.watch.as_ref().and_then(Watch::latest) {
            Some(latest) if latest == snapshot.version => {
                *checked = now;
                true
            }
            Some(_) => false,
            None => {
                let interval = POLL_INTERVAL.max(POLL_INTERVAL_PER_OBJECT.mul_f64(used.len() as f64));
                snapshot.is_immutable || now < *checked + interval
            }
        };
        Some((snapshot.clone(), is_current))
    }

    /// Keeps what has been read of an object, unless its last pod has gone in the meantime.
    pub(super) fn store(&mut self, key: &Key, mut snapshot: Snapshot, now: Instant) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        self.bytes.give_back(&key.namespace, entry.kept_bytes());
        if snapshot.content.is_some() && !self.bytes.try_take(&key.namespace, snapshot.bytes) {
            snapshot.content = None;
        }
        if snapshot.is_immutable && entry.watch.take().is_some() {
            self.watches.give_back(&key.namespace, 1);
        }
        entry.known = Some((snapshot, now));
    }

    /// Calls `start` if the object has no watch and the limits allow one.
    pub(super) fn watch(&mut self, uid: &str, key: &Key, start: impl FnOnce() -> Option<Watch>) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.watch.is_none()
            && self.used.get(uid).is_some_and(|used| used.len() <= WATCHES_PER_POD)
            && self.watches.try_take(&key.namespace, 1)
        {
            entry.watch = start();
            if entry.watch.is_none() {
                self.watches.give_back(&key.namespace, 1);
            }
        }
    }

    /// Drops the objects that only this pod has used.
    pub(super) fn release(&mut self, uid: &str) {
        for key in self.used.remove(uid).unwrap_or_default() {
            let entry = self.entries.get_mut(&key).expect("invariant: a used object has an entry");
            entry.pods -= 1;
            if entry.pods == 0 {
                self.bytes.give_back(&key.namespace, entry.kept_bytes());
                self.watches.give_back(&key.namespace, usize::from(entry.watch.is_some()));
                self.entries.remove(&key);
            }
        }
    }
}
