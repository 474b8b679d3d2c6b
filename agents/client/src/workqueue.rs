//! A deduplicating, rate-limited work queue with optional priorities. The client-go counterpart is
//! `util/workqueue`.
//!
//! A key is queued at most once, is never processed by two workers at a time, and is retried with exponential
//! backoff. A queue that has joined a [`QueueGroup`] shares its workers among namespaces, and between old and new work.

mod group;
mod metrics;
mod ready;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use component_base::{Backoff, with_jitter};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::group::Member;
pub use self::group::QueueGroup;
use self::metrics::QueueMetrics;
use self::ready::{Ready, Ticket};
use crate::informer::ObjectKey;
use crate::metrics::{ScrapeHook, before_scrape};

const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Maximum delay. User input can request a delay that would overflow an `Instant`.
const DELAY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// A work queue. Its size is bounded by the number of distinct keys, and thus by the informer cache.
pub struct Workqueue<T> {
    state: Mutex<State<T>>,
    changed: Notify,
    retry: Backoff,
}

/// Returns the object that a key stands for.
type ObjectOf<T> = fn(&T) -> &ObjectKey;

struct State<T> {
    is_open: bool,
    ready: Ready<T>,
    group: Option<(QueueGroup, ObjectOf<T>)>,
    priority: fn(&T) -> i32,
    /// Keys that are ready, or were added while being processed, with the time at which they were added.
    dirty: BTreeMap<T, Instant>,
    /// Keys that are being processed, with the time at which they were taken.
    processing: BTreeMap<T, Instant>,
    delayed: BTreeMap<T, Instant>,
    /// The entries of `delayed`, ordered by deadline.
    due: BTreeSet<(Instant, T)>,
    /// The number of consecutive failures of each key.
    failures: BTreeMap<T, u32>,
    /// The end of each key's backoff period.
    backoff_until: BTreeMap<T, Instant>,
    metrics: Option<QueueMetrics>,
}

impl<T: Clone + Ord> Default for Workqueue<T> {
    fn default() -> Self {
        Workqueue::new(Duration::from_secs(60))
    }
}

impl<T: Clone + Ord> Workqueue<T> {
    /// Creates a queue whose retry backoff is capped at `backoff_max`.
    pub fn new(backoff_max: Duration) -> Workqueue<T> {
        Workqueue::by_priority(backoff_max, |_| 0)
    }

    /// Creates a queue that hands out ready keys with the highest priority first.
    pub fn by_priority(backoff_max: Duration, priority: fn(&T) -> i32) -> Workqueue<T> {
        Workqueue {
            state: Mutex::new(State {
                is_open: true,
                ready: Ready::new(),
                group: None,
                priority,
                dirty: BTreeMap::new(),
                processing: BTreeMap::new(),
                delayed: BTreeMap::new(),
                due: BTreeSet::new(),
                failures: BTreeMap::new(),
                backoff_until: BTreeMap::new(),
                metrics: None,
            }),
            changed: Notify::new(),
            retry: Backoff::new(BACKOFF_MIN, backoff_max),
        }
    }

    /// Reports the queue's metrics under `name`, which must be unique, until the result is dropped.
    pub fn report_metrics(self: &Arc<Self>, name: &'static str) -> ScrapeHook
    where
        T: Send + 'static,
    {
        self.state.lock().metrics = Some(QueueMetrics::new(name));
        let queue = Arc::clone(self);
        before_scrape(move || {
            let state = queue.state.lock();
            let running: Vec<Duration> = state.processing.values().map(Instant::elapsed).collect();
            state.record(|metrics| metrics.set_gauges(state.dirty.len(), &running));
        })
    }

    /// Makes this queue a member of `group`. `object_of` returns the object that a key stands for.
    pub fn join(self: &Arc<Self>, group: &QueueGroup, object_of: fn(&T) -> &ObjectKey)
    where
        T: Send + 'static,
    {
        self.state.lock().group = Some((group.clone(), object_of));
        group.add(Arc::<Self>::downgrade(self));
    }

    /// Drops all keys and ignores new ones until the queue is reopened.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_open = false;
        state.ready = Ready::new();
        state.dirty.clear();
        state.delayed.clear();
        state.due.clear();
        state.failures.clear();
        state.backoff_until.clear();
    }

    /// Opens the queue until the returned guard is dropped.
    pub fn open(&self) -> Open<'_, T> {
        self.state.lock().is_open = true;
        Open(self)
    }

    /// Adds a key.
    pub fn add(&self, key: T) {
        self.state.lock().add(key);
        self.changed.notify_one();
    }

    /// Adds a key after `delay`, which is capped at 30 days. An earlier pending deadline takes precedence.
    /// The key is not added before its [`Workqueue::back_off`] period ends.
    pub fn add_after(&self, key: T, delay: Duration) {
        let at = Instant::now() + delay.min(DELAY_MAX);
        let mut state = self.state.lock();
        let at = state.backoff_until.get(&key).map_or(at, |until| at.max(*until));
        state.delay(key, at);
        drop(state);
        self.changed.notify_one();
    }

    /// Adds a key after a delay that doubles with each consecutive failure.
    pub fn retry(&self, key: T) {
        self.retry_with(key, self.retry);
    }

    /// Like [`Workqueue::retry`], with the delays of `backoff`.
    pub fn retry_with(&self, key: T, backoff: Backoff) {
        let delay = {
            let mut state = self.state.lock();
            state.record(|metrics| metrics.retries.inc());
            state.count_failure(&key, backoff)
        };
        self.add_after(key, delay);
    }

    /// Starts a backoff period for a key, during which [`Workqueue::add_after`] does not make it ready. The
    /// period follows `backoff` over consecutive failures, so that a failing key cannot starve others.
    pub fn back_off(&self, key: &T, backoff: Backoff) {
        let mut state = self.state.lock();
        let delay = state.count_failure(key, backoff);
        state.backoff_until.insert(key.clone(), Instant::now() + delay);
    }

    /// Returns the number of consecutive failures of a key.
    pub fn failures(&self, key: &T) -> u32 {
        self.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Resets the failure count and backoff of a key.
    pub fn forget(&self, key: &T) {
        let mut state = self.state.lock();
        state.failures.remove(key);
        state.backoff_until.remove(key);
    }

    /// Waits for the next ready key. Cancel-safe.
    pub async fn take(&self) -> WorkItem<'_, T> {
        // Work that needs no request never waits, so a backlog would keep the informers and heartbeats off this thread.
        if self.ready_len() > 0 {
            tokio::task::yield_now().await;
        }
        WorkItem { key: self.next().await, queue: self, finished: false }
    }

    async fn next(&self) -> T {
        loop {
            let wake = {
                let mut state = self.state.lock();
                state.release_due(Instant::now());
                if let Some(key) = state.take() {
                    if state.ready.len() > 0 {
                        self.changed.notify_one();
                    }
                    return key;
                }
                state.due.first().map(|(at, _)| *at)
            };
            match wake {
                Some(at) => {
                    tokio::select! {
                        () = self.changed.notified() => {}
                        () = tokio::time::sleep_until(at) => {}
                    }
                }
                None => self.changed.notified().await,
            }
        }
    }

    /// Marks a key as processed, and requeues it if it was added in the meantime.
    fn done(&self, key: &T) {
        let mut state = self.state.lock();
        if let Some(taken) = state.processing.remove(key) {
            state.record(|metrics| metrics.work_duration.observe(taken.elapsed().as_secs_f64()));
        }
        if state.dirty.contains_key(key) {
            state.push(key.clone());
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Returns the number of ready keys.
    pub fn ready_len(&self) -> usize {
        self.state.lock().ready.len()
    }
}

impl<T: Clone + Ord + Send> Member for Workqueue<T> {
    fn for_each_ready(&self, visit: &mut dyn FnMut(&Ticket)) {
        self.state.lock().ready.tickets().for_each(visit);
    }
}

/// Runs `work` and catches a panic, so that a worker can continue with the next key. Any state that `work`
/// shares must remain consistent if it panics.
pub fn catch_panic<F: Future>(work: F) -> impl Future<Output = std::thread::Result<F::Output>> {
    AssertUnwindSafe(work).catch_unwind()
}

/// A guard that closes the queue when dropped.
#[must_use]
pub struct Open<'a, T: Clone + Ord>(&'a Workqueue<T>);

impl<T: Clone + Ord> Drop for Open<'_, T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A key that is being processed. If it is dropped without [`WorkItem::finish`], for example because the
/// worker was canceled, the key is requeued.
pub struct WorkItem<'a, T: Clone + Ord> {
    key: T,
    queue: &'a Workqueue<T>,
    finished: bool,
}

impl<T: Clone + Ord> WorkItem<'_, T> {
    /// Returns the key.
    pub fn key(&self) -> &T {
        &self.key
    }

    /// Marks the key as processed, whether or not processing succeeded.
    pub fn finish(mut self) {
        self.finished = true;
    }
}

impl<T: Clone + Ord> Drop for WorkItem<'_, T> {
    fn drop(&mut self) {
        if !self.finished {
            self.queue.add(self.key.clone());
        }
        self.queue.done(&self.key);
    }
}

impl<T: Clone + Ord> State<T> {
    fn record<R>(&self, update: impl FnOnce(&QueueMetrics) -> R) {
        if let Some(metrics) = &self.metrics {
            update(metrics);
        }
    }

    /// Returns the delay before the key's next attempt.
    fn count_failure(&mut self, key: &T, backoff: Backoff) -> Duration {
        let failures = self.failures.entry(key.clone()).or_default();
        *failures = failures.saturating_add(1);
        with_jitter(backoff.exact_delay(*failures))
    }

    fn add(&mut self, key: T) {
        if !self.is_open {
            return;
        }
        if !self.dirty.contains_key(&key) {
            self.dirty.insert(key.clone(), Instant::now());
            self.record(|metrics| metrics.adds.inc());
        }
        if !self.processing.contains_key(&key) {
            self.push(key);
        }
    }

    fn push(&mut self, key: T) {
        let (namespace, cause) = match &self.group {
            Some((group, object_of)) => (object_of(&key).namespace.clone(), group.cause_of(object_of(&key))),
            None => (String::new(), None),
        };
        let priority = Reverse((self.priority)(&key));
        self.ready.push(key, Ticket { priority, namespace, cause, since: Instant::now() });
    }

    fn take(&mut self) -> Option<T> {
        let key = self.ready.pop(Instant::now())?;
        if let Some(added) = self.dirty.remove(&key) {
            self.record(|metrics| metrics.queue_duration.observe(added.elapsed().as_secs_f64()));
        }
        self.processing.insert(key.clone(), Instant::now());
        Some(key)
    }

    fn delay(&mut self, key: T, at: Instant) {
        let before = self.delayed.get(&key).copied();
        if !self.is_open || before.is_some_and(|before| before <= at) {
            return;
        }
        if let Some(before) = before {
            self.due.remove(&(before, key.clone()));
        }
        self.due.insert((at, key.clone()));
        self.delayed.insert(key, at);
    }

    fn release_due(&mut self, now: Instant) {
        while self.due.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, key)) = self.due.pop_first()
        {
            self.delayed.remove(&key);
            self.add(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::core::ObjectMeta;
    use serde_json::json;

    use super::*;

    /// A queue in a group, which gives the namespace `urgent` a higher priority.
    struct Grouped {
        group: QueueGroup,
        queue: Arc<Workqueue<ObjectKey>>,
        revision: u64,
    }

    impl Grouped {
        /// Creates the queue with the objects `flood/0` to `flood/99`.
        fn flooded() -> Grouped {
            let priority = |key: &ObjectKey| i32::from(key.namespace == "urgent");
            let queue = Arc::new(Workqueue::by_priority(Duration::from_secs(1), priority));
            let mut grouped = Grouped { group: QueueGroup::default(), queue, revision: 0 };
            grouped.queue.join(&grouped.group, |key| key);
            (0..100).for_each(|index| grouped.write("flood", &index.to_string(), None));
            grouped
        }

        fn write(&mut self, namespace: &str, name: &str, owner: Option<&str>) {
            self.revision += 1;
            let owners = owner.map(|owner| json!([{"name": owner, "controller": true}]));
            let meta = json!({"namespace": namespace, "name": name, "ownerReferences": owners,
                "resourceVersion": self.revision.to_string()});
            self.group.observe(None, Some(&serde_json::from_value::<ObjectMeta>(meta).expect("metadata")));
            self.queue.add(ObjectKey::new(namespace, name));
        }

        async fn expect(&self, names: &[&str]) {
            for name in names {
                let work = self.queue.take().await;
                assert_eq!(work.key().name, *name);
                work.finish();
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latest_change_and_its_dependents_alternate_with_the_backlog() {
        let mut grouped = Grouped::flooded();
        grouped.expect(&["0", "1"]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        grouped.write("flood", "new", None);
        grouped.write("flood", "child-of-new", Some("new"));
        grouped.write("flood", "child-of-old", Some("0"));
        grouped.expect(&["new", "2", "child-of-new", "3", "99", "4"]).await;
        grouped.write("flood", "50", None);
        grouped.expect(&["50", "5"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn continuing_flood_delays_neither_other_namespaces_nor_higher_priorities() {
        let mut grouped = Grouped::flooded();
        for (namespace, name) in
            [("shop", "web"), ("urgent", "a"), ("urgent", "b"), ("flood", "x"), ("flood", "y")]
        {
            grouped.write(namespace, name, None);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        grouped.expect(&["b", "a", "y", "0", "x", "web"]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_is_reported_only_while_ready_keys_have_waited_long() {
        let mut grouped = Grouped::flooded();
        grouped.write("another", "web", None);
        grouped.queue.add_after(ObjectKey::new("flood", "delayed"), Duration::from_secs(60));
        assert_eq!(grouped.group.backlog(), None);
        tokio::time::sleep(Duration::from_secs(12)).await;
        let namespaces =
            json!([{"name": "namespace flood", "amount": 100}, {"name": "namespace another", "amount": 1}]);
        let expected = json!({"items": 101, "oldestSeconds": 12, "namespaces": namespaces});
        assert_eq!(json!(grouped.group.backlog()), expected);
        while grouped.queue.ready_len() > 0 {
            grouped.queue.take().await.finish();
        }
        assert_eq!(grouped.group.backlog(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn key_is_deduplicated_and_not_processed_concurrently() {
        let queue = Workqueue::default();
        queue.add("a");
        queue.add("a");
        let work = queue.take().await;
        queue.add("a");
        assert_eq!(queue.ready_len(), 0, "a key in progress must not be ready");
        work.finish();
        assert_eq!(*queue.take().await.key(), "a");
    }

    #[tokio::test]
    async fn other_tasks_run_during_a_backlog() {
        let queue = Workqueue::default();
        (0..10).for_each(|key| queue.add(key));
        let other = tokio::spawn(async {});
        while queue.ready_len() > 0 {
            queue.take().await.finish();
        }
        assert!(other.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn keys_are_ordered_by_priority_then_arrival() {
        let queue = Workqueue::<(i32, &str)>::by_priority(Duration::from_secs(1), |key| key.0);
        for key in [(1, "b"), (1, "a"), (2, "c")] {
            queue.add(key);
        }
        for expected in ["c", "b", "a"] {
            let work = queue.take().await;
            assert_eq!(work.key().1, expected);
            work.finish();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_period_overrides_shorter_delays() {
        let queue = Workqueue::default();
        let second = Duration::from_secs(1);
        for period in [second, 2 * second, 2 * second] {
            let started = Instant::now();
            queue.back_off(&"a", Backoff::new(second, 2 * second));
            queue.add_after("a", Duration::from_millis(100));
            queue.take().await.finish();
            assert!((period * 3 / 4..=period).contains(&started.elapsed()));
        }
        let started = Instant::now();
        queue.forget(&"a");
        queue.add_after("a", Duration::ZERO);
        queue.take().await.finish();
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_work_item_is_requeued() {
        let queue = Workqueue::default();
        queue.add("a");
        drop(queue.take().await);
        queue.take().await.finish();
        assert_eq!(queue.ready_len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn worker_continues_after_a_panic() {
        let queue = Workqueue::default();
        queue.add("bad");
        queue.add("good");
        let mut done = Vec::new();
        for _ in 0..2 {
            let work = queue.take().await;
            if catch_panic(async { assert_ne!(*work.key(), "bad") }).await.is_ok() {
                done.push(*work.key());
            }
            work.finish();
        }
        assert_eq!(done, ["good"]);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_double_the_delay_until_forgotten() {
        let queue = Workqueue::default();
        let mut delays = Vec::new();
        for round in 0..4 {
            if round == 3 {
                queue.forget(&"a");
            }
            let started = Instant::now();
            queue.retry("a");
            queue.take().await.finish();
            delays.push(started.elapsed().as_millis());
        }
        assert!(matches!(delays[..], [4..=5, 8..=10, 15..=20, 4..=5]), "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn huge_delay_does_not_block_other_keys() {
        let queue = Workqueue::default();
        // For example, a Job with the maximum `activeDeadlineSeconds`.
        queue.add_after("late", Duration::from_secs(i64::MAX as u64));
        queue.add_after("soon", Duration::from_secs(1));
        assert_eq!(*queue.take().await.key(), "soon");
    }

    #[tokio::test(start_paused = true)]
    async fn closed_queue_drops_existing_and_new_keys() {
        let queue = Workqueue::default();
        queue.close();
        queue.add("before");
        let open = queue.open();
        for key in ["ready", "processing"] {
            queue.add(key);
        }
        let work = queue.take().await;
        queue.add_after("delayed", Duration::from_secs(1));
        drop(open);
        // Simulates a canceled worker.
        drop(work);
        queue.add_after("after", Duration::from_secs(1));
        let _open = queue.open();
        queue.add_after("now", Duration::from_secs(60));
        let next = queue.take().await;
        assert_eq!((*next.key(), queue.ready_len()), ("now", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_of_two_delays_wins() {
        let queue = Workqueue::default();
        let started = Instant::now();
        let check = async |delays: [u64; 2]| {
            delays.into_iter().for_each(|delay| queue.add_after("a", Duration::from_secs(delay)));
            queue.take().await.finish();
            started.elapsed().as_secs()
        };
        assert_eq!(check([1, 5]).await, 1);
        assert_eq!(check([5, 1]).await, 2);
        // The later deadlines were discarded.
        queue.add_after("b", Duration::from_secs(60));
        assert_eq!(*queue.take().await.key(), "b");
    }
}
