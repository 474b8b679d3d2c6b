//! Watches: who wants which key, and how each watch gets its events in order and exactly once.
//!
//! Watches of the same range form a group. A group keeps the newest few revisions that concern it in
//! a ring. A watch is only a cursor: what it still needs it takes from the ring, or, if the ring has
//! moved past it (it is slow, or starts at an old revision), from the past that every [`View`] holds. So a slow watch costs nothing but itself, and no queue grows for it.
//!
//! Example. A group's ring holds revisions 7 and 9 of its range, floor 5: everything of the range
//! after 5 is in the ring. A watch that has got everything up to 6 takes 7 next; one that has got
//! everything up to 3 reads revisions 4 and 5 from history first.
//!
//! [`View`]: crate::View

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use async_trait::async_trait;
use store_api::watch::WatchSource;
use store_api::{Event, Key, KeyRange, Revision, Watch, WatchError, WatchItem, WatchRequest};
use tokio::sync::Notify;

use crate::history::HistoryError;
use crate::mvcc::Effect;
use crate::old::Record;
use crate::state::RevisionRecord;
use crate::view::{Reader, View};

/// Revisions a ring holds; older ones are read from history. Enough for a burst between two turns of
/// a watcher's task.
const RING_ITEMS_MAX: usize = 128;

/// Revisions a watch looks through in history before it lets others run.
const SCAN_RECORDS_MAX: usize = 1024;

/// Gives watches over one reader's revisions. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WatchHub {
    reader: Reader,
    groups: Arc<Mutex<Groups>>,
}

impl WatchHub {
    /// A hub over `reader`'s store.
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
            let mut groups = lock(&self.groups);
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
        })))
    }

    /// Delivers the effects of entries that were applied, in order.
    pub fn publish<'a>(&self, effects: impl IntoIterator<Item = &'a Effect>) {
        let mut groups = lock(&self.groups);
        for effect in effects {
            if let Some(record) = &effect.record {
                groups.deliver(record);
            }
            if let Some(compacted) = effect.compacted {
                groups.all().for_each(|group| group.prune_below(compacted));
            }
        }
    }

    /// Lets every watch that has caught up, and to which the store has moved on since it last heard
    /// of a revision, report progress, and says up to which revision. The caller calls it at most once a second,
    /// or when a client asks.
    pub fn progress(&self) -> Revision {
        let groups = lock(&self.groups);
        groups.all().for_each(|group| group.progress(groups.revision));
        groups.revision
    }

    /// Tells the hub that the state was replaced ([`crate::Mvcc::install`]): watches resume from the
    /// new history, or end with `Compacted`.
    pub fn reset(&self) {
        let mut groups = lock(&self.groups);
        groups.revision = self.reader.revision();
        groups.all().for_each(|group| group.reset(groups.revision));
    }

    /// Ends all watches, present and future, with [`WatchError::Stopped`].
    pub fn stop(&self, reason: &str) {
        let mut groups = lock(&self.groups);
        groups.stopped = Some(reason.to_owned());
        groups.all().for_each(|group| group.stop(reason));
    }
}

/// All groups, found by the keys they want.
#[derive(Debug, Default)]
struct Groups {
    /// The last revision delivered.
    revision: Revision,
    stopped: Option<String>,
    /// By id, which is the order in which they are told.
    by_id: BTreeMap<u64, (Arc<Group>, usize)>,
    next_id: u64,
    /// Ranges of one key, by the key.
    single: BTreeMap<Key, u64>,
    /// Ranges that are a prefix, by the prefix.
    prefix: BTreeMap<Key, u64>,
    /// How many prefixes have a length: the lengths to try a key with.
    prefix_lengths: BTreeMap<usize, usize>,
    /// Any other range; these are tried one by one.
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

    fn wanting<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u64> + 'a {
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
            record.events.iter().flat_map(|event| self.wanting(&event.kv.key)).collect();
        wanted.sort_unstable();
        wanted.dedup();
        for id in wanted {
            if let Some((group, _)) = self.by_id.get(&id)
                && let Some(events) = wanted_events(record, &group.range)
            {
                group.push(record.revision, events);
            }
        }
        self.revision = record.revision;
    }
}

/// The events of a revision that lie in a range; `None` if there is none.
fn wanted_events(record: &RevisionRecord, range: &KeyRange) -> Option<Arc<[Event]>> {
    let wanted = |event: &&Event| range.contains(&event.kv.key);
    match record.events.iter().filter(wanted).count() {
        0 => None,
        all if all == record.events.len() => Some(Arc::clone(&record.events)),
        _ => Some(record.events.iter().filter(wanted).cloned().collect()),
    }
}

/// The watches of one range.
#[derive(Debug)]
struct Group {
    id: u64,
    range: KeyRange,
    ring: Mutex<Ring>,
    changed: Notify,
}

#[derive(Debug)]
struct Ring {
    items: VecDeque<(Revision, Arc<[Event]>)>,
    /// Everything of the range after this revision, and delivered, is in `items`.
    floor: Revision,
    /// Watches that have caught up may say so up to here.
    progress: Revision,
    stopped: Option<String>,
}

impl Group {
    fn new(id: u64, range: KeyRange, revision: Revision) -> Group {
        let ring = Ring { items: VecDeque::new(), floor: revision, progress: Revision(0), stopped: None };
        Group { id, range, ring: Mutex::new(ring), changed: Notify::new() }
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

    fn prune_below(&self, compacted: Revision) {
        let mut ring = lock(&self.ring);
        while let Some((revision, _)) = ring.items.front()
            && *revision < compacted
        {
            ring.floor = *revision;
            ring.items.pop_front();
        }
    }

    fn progress(&self, revision: Revision) {
        self.change(|ring| ring.progress = revision);
    }

    fn reset(&self, revision: Revision) {
        self.change(|ring| {
            ring.items.clear();
            ring.floor = revision;
        });
    }

    fn stop(&self, reason: &str) {
        self.change(|ring| ring.stopped = Some(reason.to_owned()));
    }

    fn change(&self, change: impl FnOnce(&mut Ring)) {
        change(&mut lock(&self.ring));
        self.changed.notify_waiters();
    }
}

/// One watch.
struct Watcher {
    reader: Reader,
    groups: Arc<Mutex<Groups>>,
    group: Arc<Group>,
    /// Everything up to here was delivered or does not concern this watch.
    cursor: Revision,
    /// The newest revision that the consumer was told, by events or progress.
    reported: Revision,
}

/// Where a watch stands towards its group's ring.
enum RingPosition {
    Item(WatchItem),
    Behind,
    CaughtUp,
}

impl Watcher {
    fn take_from_ring(&mut self, group: &Group) -> Result<RingPosition, WatchError> {
        let ring = lock(&group.ring);
        if let Some(reason) = &ring.stopped {
            return Err(WatchError::Stopped(reason.clone()));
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

    /// Looks through a piece of the past.
    async fn take_from_past(&mut self) -> Result<Option<WatchItem>, WatchError> {
        let view = self.reader.view();
        let (requested, compacted) = (self.cursor.next(), view.compacted());
        if requested < compacted {
            return Err(WatchError::Compacted { requested, compacted });
        }
        let Some((revision, record)) = self.next_of_interest(&view) else { return Ok(None) };
        match view.events(revision, &record, &self.group.range).await {
            Ok(events) => Ok(Some(self.deliver(revision, events))),
            Err(HistoryError::Gone(compacted)) => Err(WatchError::Compacted { requested, compacted }),
            Err(error) => Err(WatchError::Stopped(error.to_string())),
        }
    }

    /// Moves the cursor to before the next revision that concerns this watch, or as far as one look goes.
    fn next_of_interest(&mut self, view: &View) -> Option<(Revision, Record)> {
        let range = &self.group.range;
        for (left, (revision, record)) in
            (0..=SCAN_RECORDS_MAX).rev().zip(view.records_in(self.cursor.next()..))
        {
            if left == 0 {
                return None;
            }
            if record.changes.iter().any(|change| range.contains(change.key())) {
                return Some((revision, record.clone()));
            }
            self.cursor = revision;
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
            // Registered before the look into the ring, so that no change between the two is missed.
            let mut changed = std::pin::pin!(group.changed.notified());
            changed.as_mut().enable();
            match self.take_from_ring(&group)? {
                RingPosition::Item(item) => return Ok(item),
                RingPosition::CaughtUp => changed.await,
                RingPosition::Behind => match self.take_from_past().await? {
                    Some(item) => return Ok(item),
                    None => give_way().await,
                },
            }
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        lock(&self.groups).leave(&self.group);
    }
}

/// Lets other tasks of whatever executor this is run once.
pub(crate) async fn give_way() {
    let mut gave_way = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut gave_way, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The state is consistent between any two statements that could panic: none can.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
