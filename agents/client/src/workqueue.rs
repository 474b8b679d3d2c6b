//! Keys that need work: each at most once in the queue, never worked on twice at a time, and with
//! a growing delay after failures. The rules are those of client-go's workqueue; where some keys have
//! priority over others, they come first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::Notify;
use tokio::time::Instant;

const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// No key is put off for longer: users may ask for a time that no clock gets to, and adding it to the present panics.
const DELAY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The queue. It is bounded by the number of different keys, which the cache behind it bounds.
pub struct Workqueue<T> {
    state: Mutex<State<T>>,
    changed: Notify,
    backoff_max: Duration,
}

struct State<T> {
    is_open: bool,
    /// By priority, and then in the order in which they came.
    ready: BTreeMap<(Reverse<i32>, u64), T>,
    /// How many have come so far.
    came: u64,
    priority: fn(&T) -> i32,
    /// What is in `ready`, or was added while being worked on.
    dirty: BTreeSet<T>,
    working: BTreeSet<T>,
    delayed: BTreeMap<T, Instant>,
    /// The same by time.
    due: BTreeSet<(Instant, T)>,
    failures: BTreeMap<T, u32>,
    /// Until when a key that failed is left alone.
    held_back: BTreeMap<T, Instant>,
}

impl<T: Clone + Ord> Default for Workqueue<T> {
    fn default() -> Self {
        Workqueue::new(Duration::from_secs(60))
    }
}

impl<T: Clone + Ord> Workqueue<T> {
    /// An empty queue; a key that fails again and again is tried at least every `backoff_max`.
    pub fn new(backoff_max: Duration) -> Workqueue<T> {
        Workqueue::by_priority(backoff_max, |_| 0)
    }

    /// The same, but of the keys that are ready one of the highest priority is taken first.
    pub fn by_priority(backoff_max: Duration, priority: fn(&T) -> i32) -> Workqueue<T> {
        Workqueue {
            state: Mutex::new(State {
                is_open: true,
                ready: BTreeMap::new(),
                came: 0,
                priority,
                dirty: BTreeSet::new(),
                working: BTreeSet::new(),
                delayed: BTreeMap::new(),
                due: BTreeSet::new(),
                failures: BTreeMap::new(),
                held_back: BTreeMap::new(),
            }),
            changed: Notify::new(),
            backoff_max,
        }
    }

    /// Forgets all keys, and takes none until the queue is opened.
    pub fn close(&self) {
        let mut state = self.state();
        state.is_open = false;
        state.ready.clear();
        state.dirty.clear();
        state.delayed.clear();
        state.due.clear();
        state.failures.clear();
        state.held_back.clear();
    }

    /// Takes keys as long as the answer lives, then closes.
    pub fn open(&self) -> Open<'_, T> {
        self.state().is_open = true;
        Open(self)
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        // A panic under the lock leaves the sets usable: at worst a key is worked on once more.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for work on `key`, now.
    pub fn add(&self, key: T) {
        self.state().add(key);
        self.changed.notify_one();
    }

    /// Asks for work on `key` after `delay`, or after 30 days if that is sooner; an earlier time asked for before
    /// stands. One that is held back comes no earlier than that allows.
    pub fn add_after(&self, key: T, delay: Duration) {
        let at = Instant::now() + delay.min(DELAY_MAX);
        let mut state = self.state();
        let at = state.held_back.get(&key).map_or(at, |until| at.max(*until));
        state.delay(key, at);
        drop(state);
        self.changed.notify_one();
    }

    /// Asks for work on `key` after a delay that doubles with each failure in a row.
    pub fn retry(&self, key: T) {
        let delay = {
            let mut state = self.state();
            let failures = state.failures.entry(key.clone()).or_insert(0);
            let delay = BACKOFF_MIN.saturating_mul(1 << (*failures).min(20));
            *failures += 1;
            delay.min(self.backoff_max)
        };
        self.add_after(key, delay);
    }

    /// Holds `key` back, whatever changes meanwhile, for a time that doubles with each failure in a row from `min`
    /// to `max`: who cannot be helped must not keep the others waiting.
    pub fn back_off(&self, key: &T, min: Duration, max: Duration) {
        let mut state = self.state();
        let failures = state.failures.entry(key.clone()).or_insert(0);
        let delay = min.saturating_mul(1 << (*failures).min(20)).min(max);
        *failures += 1;
        state.held_back.insert(key.clone(), Instant::now() + delay);
    }

    /// Forgets the failures of `key`.
    pub fn forget(&self, key: &T) {
        let mut state = self.state();
        state.failures.remove(key);
        state.held_back.remove(key);
    }

    /// Takes the next key for work. Cancel-safe.
    pub async fn take(&self) -> WorkItem<'_, T> {
        WorkItem { key: self.next().await, queue: self, finished: false }
    }

    async fn next(&self) -> T {
        loop {
            let wake = {
                let mut state = self.state();
                state.release_due(Instant::now());
                if let Some(key) = state.take() {
                    if !state.ready.is_empty() {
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

    /// Ends the work on `key`; if it was added meanwhile, it is ready again.
    fn done(&self, key: &T) {
        let mut state = self.state();
        state.working.remove(key);
        if state.dirty.contains(key) {
            state.push(key.clone());
            drop(state);
            self.changed.notify_one();
        }
    }

    /// How many keys are ready.
    pub fn ready_len(&self) -> usize {
        self.state().ready.len()
    }
}

/// Whether `work` comes to its end. One that panics ends alone: whoever works on one key after the other goes on with
/// the next. What `work` shares must be whole at each of its steps.
pub fn catch_panic<F: Future>(work: F) -> impl Future<Output = std::thread::Result<F::Output>> {
    AssertUnwindSafe(work).catch_unwind()
}

/// An open queue.
#[must_use]
pub struct Open<'a, T: Clone + Ord>(&'a Workqueue<T>);

impl<T: Clone + Ord> Drop for Open<'_, T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A key that is being worked on. Dropped without [`WorkItem::finish`], as when the worker's task is
/// cancelled, it goes back into the queue.
pub struct WorkItem<'a, T: Clone + Ord> {
    key: T,
    queue: &'a Workqueue<T>,
    finished: bool,
}

impl<T: Clone + Ord> WorkItem<'_, T> {
    /// The key.
    pub fn key(&self) -> &T {
        &self.key
    }

    /// The work is over, with or without success.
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
    fn add(&mut self, key: T) {
        if self.is_open && self.dirty.insert(key.clone()) && !self.working.contains(&key) {
            self.push(key);
        }
    }

    fn push(&mut self, key: T) {
        self.came += 1;
        self.ready.insert((Reverse((self.priority)(&key)), self.came), key);
    }

    fn take(&mut self) -> Option<T> {
        let (_, key) = self.ready.pop_first()?;
        self.dirty.remove(&key);
        self.working.insert(key.clone());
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
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_is_queued_once_and_not_worked_on_twice_at_a_time() {
        let queue = Workqueue::default();
        queue.add("a");
        queue.add("a");
        let work = queue.take().await;
        queue.add("a");
        assert_eq!(queue.ready_len(), 0, "it is being worked on");
        work.finish();
        assert_eq!(*queue.take().await.key(), "a");
    }

    #[tokio::test(start_paused = true)]
    async fn the_highest_priority_is_first_and_then_who_came_first() {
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
    async fn who_is_held_back_waits_whatever_changes() {
        let queue = Workqueue::default();
        let (started, second) = (Instant::now(), Duration::from_secs(1));
        for seconds in [1, 3, 5] {
            queue.back_off(&"a", second, 2 * second);
            queue.add_after("a", Duration::from_millis(100));
            queue.take().await.finish();
            assert_eq!(started.elapsed().as_secs(), seconds);
        }
        queue.forget(&"a");
        queue.add_after("a", Duration::ZERO);
        queue.take().await.finish();
        assert_eq!(started.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_work_goes_back() {
        let queue = Workqueue::default();
        queue.add("a");
        drop(queue.take().await);
        queue.take().await.finish();
        assert_eq!(queue.ready_len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_over_one_key_leaves_the_others_their_worker() {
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
        assert_eq!(delays, [5, 10, 20, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_is_put_off_for_ever_holds_up_no_other() {
        let queue = Workqueue::default();
        // As for a Job whose `activeDeadlineSeconds` is the largest number there is.
        queue.add_after("late", Duration::from_secs(i64::MAX as u64));
        queue.add_after("soon", Duration::from_secs(1));
        assert_eq!(*queue.take().await.key(), "soon");
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_queue_takes_nothing_and_has_forgotten_what_it_had() {
        let queue = Workqueue::default();
        queue.close();
        queue.add("before");
        let open = queue.open();
        for key in ["ready", "in work"] {
            queue.add(key);
        }
        let work = queue.take().await;
        queue.add_after("delayed", Duration::from_secs(1));
        drop(open);
        // As when its worker is cancelled.
        drop(work);
        queue.add_after("after", Duration::from_secs(1));
        let _open = queue.open();
        queue.add_after("now", Duration::from_secs(60));
        let next = queue.take().await;
        assert_eq!((*next.key(), queue.ready_len()), ("now", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_earlier_of_two_delays_stands() {
        let queue = Workqueue::default();
        let started = Instant::now();
        let check = async |delays: [u64; 2]| {
            delays.into_iter().for_each(|delay| queue.add_after("a", Duration::from_secs(delay)));
            queue.take().await.finish();
            started.elapsed().as_secs()
        };
        assert_eq!(check([1, 5]).await, 1);
        assert_eq!(check([5, 1]).await, 2);
        // Nothing is left of the later ones.
        queue.add_after("b", Duration::from_secs(60));
        assert_eq!(*queue.take().await.key(), "b");
    }
}
