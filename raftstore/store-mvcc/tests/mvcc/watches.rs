//! Watch tests. They poll without an executor, so a watch with no events is simply pending.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use store_api::{
    Command, Event, KeyRange, LogIndex, Revision, Term, Watch, WatchError, WatchItem, WatchRequest,
};
use store_mvcc::{Mvcc, WatchHub};

use crate::commands::{delete, put, txn};
use crate::snapshots::frames;

/// Returns the next item if one is ready.
fn poll(watch: &mut Watch) -> Option<Result<WatchItem, WatchError>> {
    // A watch yields periodically while it scans history, so poll repeatedly.
    for _ in 0..100 {
        let next = pin!(watch.next());
        if let Poll::Ready(item) = Future::poll(next, &mut Context::from_waker(Waker::noop())) {
            return Some(item);
        }
    }
    None
}

/// Returns all ready events, grouped by revision.
pub(crate) fn drain(watch: &mut Watch) -> Vec<(Revision, Vec<Event>)> {
    let mut seen = Vec::new();
    while let Some(Ok(WatchItem::Events { revision, events })) = poll(watch) {
        seen.push((revision, events.to_vec()));
    }
    seen
}

struct Fixture {
    mvcc: Mvcc,
    hub: WatchHub,
    index: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let mvcc = Mvcc::new();
        let hub = WatchHub::new(mvcc.reader());
        Fixture { mvcc, hub, index: 0 }
    }

    fn apply(&mut self, command: &Command) {
        self.index += 1;
        let applied = self.mvcc.apply(LogIndex(self.index), Term(1), command, None);
        applied.outcome.expect("applied");
        self.hub.publish([&applied.effect]);
    }

    fn put(&mut self, key: &str) {
        self.apply(&txn(vec![put(key, "v")]));
    }

    fn compact(&mut self, revision: u64) {
        self.apply(&Command::Compact { revision: Revision(revision) });
    }

    fn watch(&self, range: KeyRange, start: Option<u64>) -> Watch {
        self.hub.watch(WatchRequest { range, start: start.map(Revision) }).expect("a watch")
    }
}

fn check_revisions(watch: &mut Watch, expected: &[u64]) {
    let seen: Vec<u64> = drain(watch).into_iter().map(|(revision, _)| revision.0).collect();
    assert_eq!(seen, expected);
}

#[test]
fn watches_share_their_scans_of_history_and_miss_no_event() {
    let mut store = Fixture::new();
    let events = [3000, 3071, 3328, 3900, 4200];
    let mut open = Vec::new();
    for revision in 2..=4500 {
        store.put(if events.contains(&revision) { "a/x" } else { "b" });
        if revision == 4150 {
            // This scan starts just after one event and ends just before the next.
            open.push(store.watch(KeyRange::prefix("a/"), Some(3901)));
            check_revisions(&mut open[0], &[]);
        }
    }
    // Empties the ring.
    store.hub.tick();
    store.hub.tick();
    let from_the_start = || store.watch(KeyRange::prefix("a/"), Some(2));
    assert!(from_the_start().next().now_or_never().is_none(), "the first scan has to yield");
    for _ in 0..2 {
        check_revisions(&mut from_the_start(), &events);
    }
    assert!(from_the_start().next().now_or_never().is_some());
}

#[test]
fn watch_starts_at_past_current_or_future_revision() {
    let mut store = Fixture::new();
    for key in ["a", "b", "a", "b"] {
        store.put(key);
    }
    let mut historical = store.watch(KeyRange::key("a"), Some(2));
    let mut now = store.watch(KeyRange::key("a"), None);
    let mut future = store.watch(KeyRange::key("a"), Some(8));
    for _ in 0..3 {
        store.put("a");
    }
    check_revisions(&mut historical, &[2, 4, 6, 7, 8]);
    check_revisions(&mut now, &[6, 7, 8]);
    check_revisions(&mut future, &[8]);
}

#[test]
fn watch_on_empty_store_waits_for_the_first_revision() {
    let mut store = Fixture::new();
    let mut watch = store.watch(KeyRange::all(), Some(1));
    assert_eq!(poll(&mut watch), None);
    // A caught-up watch waits for a notification instead of yielding in a loop.
    let counted = std::sync::Arc::new(Wakes::default());
    let waker = Waker::from(counted.clone());
    let pending = Future::poll(pin!(watch.next()), &mut Context::from_waker(&waker)).is_pending();
    assert!(pending);
    assert_eq!(counted.0.load(Ordering::Relaxed), 0);
    store.put("a");
    check_revisions(&mut watch, &[2]);
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: std::sync::Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn watch_filters_by_range_and_keeps_txns_together() {
    let mut store = Fixture::new();
    let ranges = [
        KeyRange::all(),
        KeyRange::prefix("/ns1/"),
        KeyRange::key("/ns1/x"),
        KeyRange { start: "/ns1/x".into(), end: Some("/ns1/z".into()) },
    ];
    let mut watches = ranges.clone().map(|range| store.watch(range, None));
    store.apply(&txn(vec![put("/ns1/y", "1"), put("/ns10/x", "1"), put("/ns1/x", "1")]));
    store.apply(&txn(vec![delete("/ns1/x")]));
    let keys = |watch: &mut Watch| -> Vec<Vec<String>> {
        let name = |event: &Event| String::from_utf8_lossy(&event.kv.key).into_owned();
        drain(watch).iter().map(|(_, events)| events.iter().map(name).collect()).collect()
    };
    let seen = watches.each_mut().map(keys);
    assert_eq!(seen[0], [vec!["/ns1/y", "/ns10/x", "/ns1/x"], vec!["/ns1/x"]]);
    assert_eq!(seen[1], [vec!["/ns1/y", "/ns1/x"], vec!["/ns1/x"]]);
    assert_eq!(seen[2], [vec!["/ns1/x"], vec!["/ns1/x"]]);
    assert_eq!(seen[3], [vec!["/ns1/y", "/ns1/x"], vec!["/ns1/x"]]);
}

#[test]
fn slow_watch_catches_up_without_loss() {
    let mut store = Fixture::new();
    let mut slow = store.watch(KeyRange::prefix("k"), None);
    let mut fast = store.watch(KeyRange::prefix("k"), None);
    for i in 2..3000 {
        store.put(if i % 3 == 0 { "other" } else { "k" });
        if i % 3 != 0 {
            check_revisions(&mut fast, &[i]);
        }
    }
    let expected: Vec<u64> = (2..3000).filter(|i| i % 3 != 0).collect();
    check_revisions(&mut slow, &expected);
}

#[test]
fn watch_that_keeps_up_survives_compactions_and_progress_requests() {
    let mut store = Fixture::new();
    let mut watch = store.watch(KeyRange::key("k"), None);
    for revision in 2..=5 {
        store.put("k");
        store.compact(revision);
        store.hub.progress();
    }
    store.hub.tick();
    check_revisions(&mut watch, &[2, 3, 4, 5]);
}

#[test]
fn compaction_cancels_only_lagging_watches() {
    let mut store = Fixture::new();
    store.put("quiet");
    let mut quiet = store.watch(KeyRange::key("quiet"), None);
    let mut behind = store.watch(KeyRange::key("k"), None);
    let mut at_edge = store.watch(KeyRange::key("k"), Some(8));
    for _ in 0..10 {
        store.put("k");
    }
    store.compact(8);
    store.hub.tick();
    store.hub.tick();
    let rejected = WatchError::Compacted { requested: Revision(3), compacted: Revision(8) };
    assert_eq!(poll(&mut behind), Some(Err(rejected.clone())));
    check_revisions(&mut at_edge, &[8, 9, 10, 11, 12]);
    store.put("quiet");
    check_revisions(&mut quiet, &[13]);
    let request = WatchRequest { range: KeyRange::all(), start: Some(Revision(3)) };
    assert_eq!(store.hub.watch(request).err(), Some(rejected));
}

#[test]
fn progress_is_reported_only_when_the_store_advanced() {
    let mut store = Fixture::new();
    let mut watch = store.watch(KeyRange::key("k"), None);
    let mut future = store.watch(KeyRange::key("k"), Some(100));
    store.hub.progress();
    assert_eq!(poll(&mut watch), None, "the store has not advanced");
    store.put("k");
    store.put("other");
    store.hub.progress();
    check_revisions(&mut watch, &[2]);
    store.hub.progress();
    assert_eq!(poll(&mut watch), None, "the drain consumed the notification");
    store.put("other");
    store.hub.progress();
    assert_eq!(poll(&mut watch), Some(Ok(WatchItem::Progress(Revision(4)))));
    assert_eq!(poll(&mut future), None);
}

#[test]
fn idle_ring_releases_its_events() {
    let mut store = Fixture::new();
    let [mut prompt, mut slow] = [(); 2].map(|()| store.watch(KeyRange::key("k"), None));
    store.put("k");
    let Some(Ok(WatchItem::Events { events, .. })) = poll(&mut prompt) else { panic!("no event") };
    store.hub.tick();
    assert_eq!(std::sync::Arc::strong_count(&events), 2);
    store.hub.tick();
    assert_eq!(std::sync::Arc::strong_count(&events), 1);
    check_revisions(&mut slow, &[2]);
}

#[test]
fn watch_resumes_after_snapshot_install() {
    let mut leader = Fixture::new();
    let mut follower = Fixture::new();
    let mut watch = follower.watch(KeyRange::all(), Some(2));
    let mut compacted_watch = follower.watch(KeyRange::all(), Some(2));
    leader.put("a");
    follower.put("a");
    check_revisions(&mut watch, &[2]);
    for _ in 0..5 {
        leader.put("a");
    }
    leader.compact(3);
    let mut reader = store_mvcc::SnapshotReader::new();
    for frame in frames(&leader.mvcc, "", 1000) {
        reader.push(&frame).expect("valid snapshot");
    }
    follower.mvcc.install(reader.finish().expect("valid snapshot").0);
    follower.hub.reset();
    check_revisions(&mut watch, &[3, 4, 5, 6, 7]);
    let compacted = WatchError::Compacted { requested: Revision(2), compacted: Revision(3) };
    assert_eq!(poll(&mut compacted_watch), Some(Err(compacted)));
}

#[test]
fn stopped_hub_ends_all_watches() {
    let store = Fixture::new();
    let mut watch = store.watch(KeyRange::all(), None);
    store.hub.stop("shutting down");
    let stopped = WatchError::Stopped("shutting down".into());
    assert_eq!(poll(&mut watch), Some(Err(stopped.clone())));
    let request = WatchRequest { range: KeyRange::all(), start: None };
    assert_eq!(store.hub.watch(request).err(), Some(stopped));
}

#[test]
fn requested_progress_covers_revisions_that_are_not_dispatched_yet() {
    let mut fixture = Fixture::new();
    let request = WatchRequest { range: KeyRange::prefix("a"), start: None };
    let mut watch = fixture.hub.watch(request).expect("starts");
    fixture.put("b");
    watch.request_progress();
    assert_eq!(poll(&mut watch), Some(Ok(WatchItem::Progress(fixture.mvcc.reader().revision()))));

    let late = [(2, "a"), (3, "b")]
        .map(|(index, key)| fixture.mvcc.apply(LogIndex(index), Term(1), &txn(vec![put(key, "v")]), None));
    watch.request_progress();
    assert!(matches!(poll(&mut watch), Some(Ok(WatchItem::Events { .. }))));
    assert_eq!(poll(&mut watch), Some(Ok(WatchItem::Progress(fixture.mvcc.reader().revision()))));
    fixture.hub.publish(late.iter().map(|applied| &applied.effect));
    assert_eq!(poll(&mut watch), None);
}

#[test]
fn muted_watch_wakes_for_events_but_not_for_progress() {
    let mut store = Fixture::new();
    let mut watch = store.watch(KeyRange::key("k"), None);
    watch.mute_progress();
    let mut waiting = Box::pin(watch.next());
    assert_eq!(waiting.as_mut().now_or_never(), None);
    store.put("other");
    store.hub.progress();
    assert_eq!(waiting.as_mut().now_or_never(), None);
    store.put("k");
    assert!(matches!(waiting.now_or_never(), Some(Ok(WatchItem::Events { .. }))));
    store.put("other");
    store.hub.progress();
    assert_eq!(poll(&mut watch), Some(Ok(WatchItem::Progress(Revision(4)))));
}
