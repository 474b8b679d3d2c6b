//! Watches: routes events to watchers by key and delivers them in order, exactly once. The counterparts are
//! `watchable_store.go` and `watcher_group.go` in etcd's `mvcc` package.
//!
//! Watches on the same range form a group, which keeps its latest revisions in a ring buffer. A watch is only
//! a cursor. It reads from the ring, or, if it is slow or started at an old revision and the ring has moved
//! past it, from the history that every [`View`] holds. A slow watcher therefore affects no other, and no
//! queue grows for it, so writers need no backpressure. A compaction leaves the rings alone, so that it
//! does not end a watch that keeps up. In etcd, the events of such a watch are already in its channel.
//!
//! Example: a group's ring holds revisions 7 and 9 and its floor is 5, meaning that it holds all of the
//! range's events after revision 5. A watch whose cursor is at 6 takes 7 next. One whose cursor is at 3 first
//! reads revisions 4 and 5 from history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use store_api::watch::WatchSource;
use store_api::{Event, EventKind, Key, KeyRange, Revision, Watch, WatchError, WatchItem, WatchRequest};
use store_probes::{Mutant, Probe};
use tokio::sync::Notify;

use crate::history::HistoryError;
use crate::revisions::Record;
use crate::state::RevisionRecord;
use crate::state_machine::Effect;
use crate::view::{Reader, View};
use crate::yield_now::yield_now;

/// Capacity of a ring, in revisions. It covers a burst between two polls of a watcher. Older revisions are
/// read from history.
const RING_ITEMS_MAX: usize = 128;

/// History is scanned in aligned blocks of this many revisions.
const BLOCK_REVISIONS: u64 = 256;
/// Maximum number of blocks that a watch scans before yielding.
const SCAN_BLOCKS_MAX: usize = 4;
/// Number of blocks without events that a group remembers: two minutes at 1,000 writes a second. Watches resume from
/// bookmarks that are up to a minute old.
const QUIET_BLOCKS_MAX: usize = 512;

/// The registry and dispatcher of a store's watches. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WatchHub {
    reader: Reader,
    groups: Arc<Mutex<Groups>>,
}

impl WatchHub {
    /// Creates a hub for the store behind `reader`.
    pub fn new(reader: Reader) -> WatchHub {
        let groups = Groups { revision: reader.revision(), ..Groups::default() };
        WatchHub { reader, groups: Arc::new(Mutex::new(groups)) }
    }

    /// Starts a watch.
    pub fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        let compacted = self.reader.compacted();
        let start = request.start.unwrap_or(self.reader.revision().next());
        if start < compacted {
            return Err(WatchError::Compacted { requested: start, compacted });
        }
        let group = {
            let mut groups = self.groups.lock();
            if let Some(reason) = &groups.stopped {
                return Err(WatchError::Stopped(reason.clone()));
            }
            groups.join(request.range)
        };
        let cursor = Revision(start.0.saturating_sub(1));
        Ok(Watch::new(Box::new(Watcher {
            reader: self.reader.clone(),
            groups: Arc::clone(&self.groups),
            group,
            cursor,
            reported: cursor,
            requested: Revision(0),
            is_muted: false,
        })))
    }

    /// Dispatches the effects of applied entries, which must be in log order.
    pub fn publish<'a>(&self, effects: impl IntoIterator<Item = &'a Effect>) {
        let mut groups = self.groups.lock();
        for record in effects.into_iter().filter_map(|effect| effect.record.as_ref()) {
            groups.deliver(record);
        }
    }

    /// Reports progress, and frees the events that the rings already held at the previous call, since they keep
    /// superseded values in memory. Call it about once a second.
    pub fn tick(&self) {
        self.progress();
        self.groups.lock().all().for_each(|group| group.ring.lock().expire());
    }

    /// Sends a progress notification to every caught-up watch that has not yet seen the current revision, and
    /// returns that revision.
    pub fn progress(&self) -> Revision {
        let groups = self.groups.lock();
        groups.all().for_each(|group| group.progress(groups.revision));
        groups.revision
    }

    /// Notifies the hub that the state was replaced by [`crate::Mvcc::install`]. Watches resume from the new
    /// history or fail with `Compacted`.
    pub fn reset(&self) {
        let mut groups = self.groups.lock();
        groups.revision = self.reader.revision();
        groups.all().for_each(|group| group.reset(groups.revision));
    }

    /// Fails all current and future watches with [`WatchError::Stopped`].
    pub fn stop(&self, reason: &str) {
        let mut groups = self.groups.lock();
        groups.stopped = Some(reason.to_owned());
        groups.all().for_each(|group| group.stop(reason));
    }
}

/// All watcher groups, indexed by key range.
#[derive(Debug, Default)]
struct Groups {
    /// The last dispatched revision.
    revision: Revision,
    stopped: Option<String>,
    /// Each group with its watcher count. Groups are notified in ID order.
    by_id: BTreeMap<u64, (Arc<Group>, usize)>,
    next_id: u64,
    /// Single-key groups, by key.
    single: BTreeMap<Key, u64>,
    /// Prefix groups, by prefix.
    prefix: BTreeMap<Key, u64>,
    /// The number of prefix groups per prefix length. A key is looked up once for each length.
    prefix_lengths: BTreeMap<usize, usize>,
    /// Groups with any other range, which are searched linearly.
    other: BTreeMap<(Key, Option<Key>), u64>,
}

impl Groups {
    fn all(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.by_id.values().map(|(group, _)| group)
    }

    fn join(&mut self, range: KeyRange) -> Arc<Group> {
        let fresh = self.next_id;
        let id = if range == KeyRange::key(range.start.clone()) {
            *self.single.entry(range.start.clone()).or_insert(fresh)
        } else if range == KeyRange::prefix(range.start.clone()) {
            let id = *self.prefix.entry(range.start.clone()).or_insert(fresh);
            if id == fresh {
                *self.prefix_lengths.entry(range.start.len()).or_default() += 1;
            }
            id
        } else {
            *self.other.entry((range.start.clone(), range.end.clone())).or_insert(fresh)
        };
        if id == fresh {
            self.next_id += 1;
        }
        let revision = self.revision;
        let (group, watchers) =
            self.by_id.entry(id).or_insert_with(|| (Arc::new(Group::new(id, range, revision)), 0));
        *watchers += 1;
        Arc::clone(group)
    }

    fn leave(&mut self, group: &Group) {
        let Some((_, watchers)) = self.by_id.get_mut(&group.id) else { return };
        *watchers -= 1;
        if *watchers > 0 {
            return;
        }
        self.by_id.remove(&group.id);
        let KeyRange { start, end } = &group.range;
        if self.single.get(start) == Some(&group.id) {
            self.single.remove(start);
        } else if self.prefix.get(start) == Some(&group.id) {
            self.prefix.remove(start);
            if let Some(count) = self.prefix_lengths.get_mut(&start.len()) {
                *count -= 1;
                if *count == 0 {
                    self.prefix_lengths.remove(&start.len());
                }
            }
        } else {
            self.other.remove(&(start.clone(), end.clone()));
        }
    }

    fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u64> + 'a {
        let single = self.single.get(key).copied();
        let prefixes = self
            .prefix_lengths
            .keys()
            .take_while(move |len| **len <= key.len())
            .filter_map(move |len| self.prefix.get(&key[..*len]).copied());
        let other = self
            .other
            .iter()
            .filter(move |((start, end), _)| {
                start.as_ref() <= key && end.as_ref().is_none_or(|end| key < end.as_ref())
            })
            .map(|(_, id)| *id);
        single.into_iter().chain(prefixes).chain(other)
    }

    fn deliver(&mut self, record: &RevisionRecord) {
        let mut wanted: Vec<u64> =
            record.events.iter().flat_map(|event| self.matching(&event.kv.key)).collect();
        wanted.sort_unstable();
        wanted.dedup();
        for id in wanted {
            if let Some((group, _)) = self.by_id.get(&id)
                && let Some(events) = events_in_range(record, &group.range)
            {
                group.push(record.revision, events);
            }
        }
        self.revision = record.revision;
    }
}

/// Returns the events of a revision that are in `range`, or `None` if there are none.
fn events_in_range(record: &RevisionRecord, range: &KeyRange) -> Option<Arc<[Event]>> {
    let wanted = |event: &&Event| range.contains(&event.kv.key);
    match record.events.iter().filter(wanted).count() {
        0 => None,
        all if all == record.events.len() => Some(Arc::clone(&record.events)),
        _ => Some(record.events.iter().filter(wanted).cloned().collect()),
    }
}

/// The state shared by all watches on one range.
#[derive(Debug)]
struct Group {
    id: u64,
    range: KeyRange,
    ring: Mutex<Ring>,
    /// The latest blocks of history in which a watch has found no event. Without them, each node that resumes a watch
    /// after a failover would scan the heartbeats of all others.
    quiet_blocks: Mutex<BTreeSet<u64>>,
    changed: Notify,
    /// Like `changed`, but also notified of mere progress.
    progressed: Notify,
}

#[derive(Debug, Default)]
struct Ring {
    items: VecDeque<(Revision, Arc<[Event]>)>,
    /// `items` holds every dispatched event of the range after this revision.
    floor: Revision,
    /// The revision that caught-up watches may report as progress.
    progress: Revision,
    /// The next tick frees the events up to this revision.
    expiring: Revision,
    stopped: Option<String>,
}

impl Ring {
    fn expire(&mut self) {
        let expired = std::mem::replace(&mut self.expiring, self.progress);
        while let Some((revision, _)) = self.items.front()
            && *revision <= expired
        {
            self.floor = *revision;
            self.items.pop_front();
        }
    }
}

impl Group {
    fn new(id: u64, range: KeyRange, revision: Revision) -> Group {
        Group {
            id,
            range,
            ring: Mutex::new(Ring { floor: revision, ..Ring::default() }),
            quiet_blocks: Mutex::default(),
            changed: Notify::new(),
            progressed: Notify::new(),
        }
    }

    fn push(&self, revision: Revision, events: Arc<[Event]>) {
        self.change(|ring| {
            ring.items.push_back((revision, events));
            if ring.items.len() > RING_ITEMS_MAX
                && let Some((dropped, _)) = ring.items.pop_front()
            {
                ring.floor = dropped;
            }
        });
    }

    fn mark_quiet(&self, block: u64) {
        let mut blocks = self.quiet_blocks.lock();
        blocks.insert(block);
        if blocks.len() > QUIET_BLOCKS_MAX {
            blocks.pop_first();
        }
    }

    fn progress(&self, revision: Revision) {
        let previous = std::mem::replace(&mut self.ring.lock().progress, revision);
        if previous != revision {
            self.progressed.notify_waiters();
        }
    }

    fn reset(&self, revision: Revision) {
        self.quiet_blocks.lock().clear();
        self.change(|ring| {
            ring.items.clear();
            ring.floor = revision;
        });
    }

    fn stop(&self, reason: &str) {
        self.change(|ring| ring.stopped = Some(reason.to_owned()));
    }

    fn change(&self, change: impl FnOnce(&mut Ring)) {
        change(&mut self.ring.lock());
        self.changed.notify_waiters();
        self.progressed.notify_waiters();
    }
}

/// The state of one watch.
struct Watcher {
    reader: Reader,
    groups: Arc<Mutex<Groups>>,
    group: Arc<Group>,
    /// All relevant events up to this revision have been delivered.
    cursor: Revision,
    /// The latest revision reported to the consumer, by events or a progress notification.
    reported: Revision,
    /// The revision that the consumer has asked to be reported.
    requested: Revision,
    is_muted: bool,
}

/// The result of polling the group's ring.
enum RingPosition {
    Item(WatchItem),
    Behind,
    CaughtUp,
}

impl Watcher {
    fn take_from_ring(&mut self, group: &Group) -> Result<RingPosition, WatchError> {
        let ring = group.ring.lock();
        if let Some(reason) = &ring.stopped {
            return Err(WatchError::Stopped(reason.clone()));
        }
        if Mutant::EarlyBookmark.is_active() && ring.progress > self.reported {
            self.reported = ring.progress;
            return Ok(RingPosition::Item(WatchItem::Progress(self.reported)));
        }
        if self.cursor < ring.floor {
            return Ok(RingPosition::Behind);
        }
        let next = ring.items.partition_point(|(revision, _)| *revision <= self.cursor);
        if let Some((revision, events)) = ring.items.get(next) {
            let (revision, events) = (*revision, Arc::clone(events));
            drop(ring);
            return Ok(RingPosition::Item(self.deliver(revision, events)));
        }
        if ring.progress > self.reported {
            self.reported = ring.progress;
            self.cursor = self.cursor.max(ring.progress);
            return Ok(RingPosition::Item(WatchItem::Progress(self.reported)));
        }
        Ok(RingPosition::CaughtUp)
    }

    /// Scans a bounded part of the history for the next item.
    async fn take_from_history(&mut self) -> Result<Option<WatchItem>, WatchError> {
        let view = self.reader.view();
        let (requested, compacted) = (self.cursor.next(), view.compacted());
        Probe::WatchFromHistory.hit();
        if requested < compacted {
            Probe::WatchCompacted.hit();
            return Err(WatchError::Compacted { requested, compacted });
        }
        let Some((revision, record)) = self.next_relevant(&view) else { return Ok(None) };
        match view.events(revision, &record, &self.group.range).await {
            Ok(events)
                if Mutant::CompactionDropsDelete.is_active()
                    && revision == compacted
                    && events.iter().all(|event| event.kind == EventKind::Delete) =>
            {
                self.cursor = revision;
                Ok(None)
            }
            Ok(events) => Ok(Some(self.deliver(revision, events))),
            Err(HistoryError::Gone(compacted)) => Err(WatchError::Compacted { requested, compacted }),
            Err(error) => Err(WatchError::Stopped(error.to_string())),
        }
    }

    /// Advances the cursor to just before the next relevant revision and returns it, scanning a bounded
    /// number of revisions.
    fn next_relevant(&mut self, view: &View) -> Option<(Revision, Record)> {
        let range = &self.group.range;
        // After a failover, every node resumes such a watch of its own Node.
        if range.is_key() && view.get(&range.start).is_some_and(|kv| kv.mod_revision <= self.cursor) {
            self.cursor = self.cursor.max(view.revision());
            return None;
        }
        let mut scanned = 0;
        while let Some((first, _)) = view.records_in(self.cursor.next()..).next() {
            let block = first.0 / BLOCK_REVISIONS;
            let last = view.revision().min(Revision((block + 1) * BLOCK_REVISIONS - 1));
            if !self.group.quiet_blocks.lock().contains(&block) {
                if scanned == SCAN_BLOCKS_MAX {
                    return None;
                }
                scanned += 1;
                for (revision, record) in view.records_in(first..=last) {
                    if record.changes.iter().any(|change| range.contains(change.key())) {
                        return Some((revision, record.clone()));
                    }
                    self.cursor = revision;
                }
                if last.0 - first.0 + 1 == BLOCK_REVISIONS {
                    self.group.mark_quiet(block);
                }
            }
            self.cursor = last;
        }
        self.cursor = self.cursor.max(view.revision());
        None
    }

    fn deliver(&mut self, revision: Revision, events: Arc<[Event]>) -> WatchItem {
        self.cursor = revision;
        self.reported = revision;
        WatchItem::Events { revision, events }
    }
}

#[async_trait]
impl WatchSource for Watcher {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        let group = Arc::clone(&self.group);
        loop {
            // Register before checking the ring, so that no notification is missed in between.
            let signal = if self.is_muted { &group.changed } else { &group.progressed };
            let mut changed = std::pin::pin!(signal.notified());
            changed.as_mut().enable();
            // Read before the ring, which then holds every event up to this revision.
            let dispatched = (self.reported < self.requested).then(|| self.groups.lock().revision);
            match (self.take_from_ring(&group)?, dispatched) {
                (RingPosition::Item(item), _) => return Ok(item),
                (RingPosition::CaughtUp, None) => changed.await,
                (RingPosition::CaughtUp, Some(dispatched))
                    if self.cursor.max(dispatched) >= self.requested =>
                {
                    self.cursor = self.cursor.max(dispatched);
                    self.reported = self.cursor;
                    return Ok(WatchItem::Progress(self.reported));
                }
                // A revision is applied before it is dispatched, so the requested one may be only in history.
                (RingPosition::Behind | RingPosition::CaughtUp, _) => match self.take_from_history().await? {
                    Some(item) => return Ok(item),
                    None => yield_now().await,
                },
            }
        }
    }

    fn mute_progress(&mut self) {
        self.is_muted = true;
    }

    fn request_progress(&mut self) {
        self.requested = self.reader.revision();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.groups.lock().leave(&self.group);
    }
}
