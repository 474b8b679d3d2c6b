//! A deterministic single-threaded executor on virtual time. Runnable tasks are polled in an order drawn from
//! the seed; when none is runnable, the clock jumps to the next timer.
//!
//! The executor is stored in a thread-local, because openraft's runtime trait has only static functions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Arguments;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::clock::ClockRate;
use super::random::SimRng;
use super::tag::Tag;
use super::trace::Trace;

/// The reason why a run did not finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stalled {
    /// All tasks are blocked and no timer is set.
    #[error("deadlock after {0:?}: all tasks are blocked and no timer is set")]
    Deadlock(Duration),
    /// The virtual time limit was reached.
    #[error("scenario did not finish within {0:?}")]
    TimeLimit(Duration),
    /// Tasks keep waking each other without advancing time.
    #[error("livelock at {0:?}: tasks keep running without advancing time")]
    Livelock(Duration),
}

/// Number of polls at a single instant after which a livelock is reported.
const POLLS_PER_INSTANT_MAX: u64 = 5_000_000;
const ROOT: u64 = 0;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

pub(crate) struct Executor {
    seed: u64,
    drift_ppm: u64,
    now: Cell<u64>,
    tag: Cell<Tag>,
    next_id: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, Task>>,
    ready: Arc<Ready>,
    /// The paused owners, each with its tasks that were woken during the pause.
    paused: RefCell<BTreeMap<Tag, Vec<u64>>>,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    rngs: RefCell<BTreeMap<Tag, SimRng>>,
    order: RefCell<SimRng>,
    trace: RefCell<Trace>,
    panics: RefCell<Vec<String>>,
}

struct Task {
    tag: Tag,
    /// `None` while the task is being polled.
    future: Option<TaskFuture>,
    waker: Waker,
    woken: Arc<TaskWaker>,
}

type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Default)]
struct Ready(Mutex<VecDeque<u64>>);

impl Ready {
    fn queue(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.0.lock()
    }
}

struct TaskWaker {
    id: u64,
    queued: AtomicBool,
    ready: Arc<Ready>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.ready.queue().push_back(self.id);
        }
    }
}

/// The final time and trace of a run.
pub(crate) struct Finished {
    pub(crate) now: Duration,
    pub(crate) trace: Trace,
}

impl Executor {
    pub(crate) fn new(seed: u64, drift_ppm: u64, trace_lines_max: usize) -> Executor {
        Executor {
            seed,
            drift_ppm,
            now: Cell::new(0),
            tag: Cell::new(Tag::OUTSIDE),
            next_id: Cell::new(ROOT + 1),
            tasks: RefCell::default(),
            ready: Arc::default(),
            paused: RefCell::default(),
            timers: RefCell::default(),
            rngs: RefCell::default(),
            order: RefCell::new(SimRng::new(seed, 0x6f72_6465_7200)),
            trace: RefCell::new(Trace::new(trace_lines_max)),
            panics: RefCell::default(),
        }
    }

    /// Returns this thread's executor, or `None` outside a run and during teardown.
    pub(crate) fn try_current() -> Option<Rc<Executor>> {
        CURRENT.try_with(|current| current.try_borrow().ok()?.clone()).ok().flatten()
    }

    pub(crate) fn current() -> Rc<Executor> {
        Executor::try_current().expect("invariant: called inside a simulation")
    }

    /// Runs `future` and the tasks that it spawns until it completes or `time_max` is reached.
    pub(crate) fn run<T>(
        self,
        time_max: Duration,
        future: impl FnOnce() -> T,
    ) -> (Result<T::Output, Stalled>, Finished)
    where
        T: Future,
    {
        let executor = Rc::new(self);
        let installed = Installed::new(executor.clone());
        let outcome = executor.run_root(future(), time_max.as_nanos() as u64);
        executor.drop_tasks(|_| true);
        drop(installed);
        let now = Duration::from_nanos(executor.now.get());
        let trace = executor.trace.replace(Trace::new(0));
        (outcome, Finished { now, trace })
    }

    /// Drives `future` as the root task. The executor must already be installed on this thread.
    pub(crate) fn run_root<T: Future>(&self, future: T, time_max: u64) -> Result<T::Output, Stalled> {
        let mut future = pin!(future);
        let root =
            Arc::new(TaskWaker { id: ROOT, queued: AtomicBool::new(false), ready: self.ready.clone() });
        root.wake_by_ref();
        let waker = Waker::from(root.clone());
        let mut polls_left = POLLS_PER_INSTANT_MAX;
        loop {
            match self.next_ready() {
                Some(ROOT) => {
                    root.queued.store(false, Ordering::Relaxed);
                    self.tag.set(Tag::OUTSIDE);
                    if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                        return Ok(output);
                    }
                }
                Some(id) => self.poll_task(id),
                None => {
                    self.jump(time_max)?;
                    polls_left = POLLS_PER_INSTANT_MAX;
                }
            }
            polls_left -= 1;
            if polls_left == 0 {
                return Err(Stalled::Livelock(self.elapsed()));
            }
        }
    }

    /// Picks a runnable task at random, because real threads could run them in any order.
    fn next_ready(&self) -> Option<u64> {
        let mut queue = self.ready.queue();
        let chosen = match queue.len() {
            0 => return None,
            1 => 0,
            len => self.order.borrow_mut().below(len as u64) as usize,
        };
        queue.swap_remove_front(chosen)
    }

    fn poll_task(&self, id: u64) {
        let (tag, mut future, waker) = {
            let mut tasks = self.tasks.borrow_mut();
            let Some(task) = tasks.get_mut(&id) else { return };
            if let Some(woken) = self.paused.borrow_mut().get_mut(&task.tag) {
                return woken.push(id);
            }
            let Some(future) = task.future.take() else { return };
            task.woken.queued.store(false, Ordering::Relaxed);
            (task.tag, future, task.waker.clone())
        };
        self.trace.borrow_mut().tick(self.now.get(), id);
        let before = self.tag.replace(tag);
        let done = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        {
            let mut tasks = self.tasks.borrow_mut();
            if done {
                tasks.remove(&id);
            } else if let Some(task) = tasks.get_mut(&id) {
                task.future = Some(future);
                self.tag.set(before);
                return;
            }
        }
        // The task finished or killed itself. Drop it after releasing the borrow of the task table.
        drop(future);
        self.tag.set(before);
    }

    /// Advances the clock to the next timer and fires all timers that are due.
    fn jump(&self, time_max: u64) -> Result<(), Stalled> {
        let Some(due) = self.timers.borrow().first_key_value().map(|((due, _), _)| *due) else {
            return Err(Stalled::Deadlock(self.elapsed()));
        };
        if due > time_max {
            self.now.set(self.now.get().max(time_max));
            return Err(Stalled::TimeLimit(self.elapsed()));
        }
        self.now.set(self.now.get().max(due));
        loop {
            let fired = {
                let mut timers = self.timers.borrow_mut();
                match timers.first_key_value() {
                    Some(((at, _), _)) if *at <= due => timers.pop_first(),
                    _ => None,
                }
            };
            match fired {
                Some((_, waker)) => waker.wake(),
                None => return Ok(()),
            }
        }
    }

    fn id(&self) -> u64 {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        id
    }

    pub(crate) fn spawn(&self, tag: Tag, future: TaskFuture) {
        let id = self.id();
        let woken = Arc::new(TaskWaker { id, queued: AtomicBool::new(false), ready: self.ready.clone() });
        let waker = Waker::from(woken.clone());
        self.tasks.borrow_mut().insert(id, Task { tag, future: Some(future), waker, woken: woken.clone() });
        woken.wake_by_ref();
    }

    /// Drops all tasks of `tag`. Their join handles resolve to an error.
    pub(crate) fn kill(&self, tag: Tag) {
        self.paused.borrow_mut().remove(&tag);
        self.drop_tasks(|of| of == tag);
    }

    /// Stops polling the tasks of `tag`. Their timers keep running.
    pub(crate) fn pause(&self, tag: Tag) {
        self.paused.borrow_mut().entry(tag).or_default();
    }

    pub(crate) fn resume(&self, tag: Tag) {
        self.ready.queue().extend(self.paused.borrow_mut().remove(&tag).unwrap_or_default());
    }

    pub(crate) fn is_paused(&self, tag: Tag) -> bool {
        self.paused.borrow().contains_key(&tag)
    }

    /// Returns the rate of the clocks of `tag`.
    pub(crate) fn clock(&self, tag: Tag) -> ClockRate {
        ClockRate::draw(self.seed, tag, self.drift_ppm)
    }

    fn drop_tasks(&self, which: impl Fn(Tag) -> bool) {
        loop {
            let found = {
                let tasks = self.tasks.borrow();
                tasks.iter().find(|(_, task)| which(task.tag)).map(|(id, task)| (*id, task.tag))
            };
            let Some((id, tag)) = found else { return };
            let task = self.tasks.borrow_mut().remove(&id);
            // Destructors may spawn tasks; those inherit the tag and are dropped in a later iteration.
            self.as_tag(tag, || drop(task));
        }
    }

    /// Runs `work` with `tag` as the current owner.
    pub(crate) fn as_tag<T>(&self, tag: Tag, work: impl FnOnce() -> T) -> T {
        let before = self.tag.replace(tag);
        let result = work();
        self.tag.set(before);
        result
    }

    pub(crate) fn tag(&self) -> Tag {
        self.tag.get()
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the virtual time since the start, in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        self.now.get()
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.now.get())
    }

    pub(crate) fn set_timer(&self, due: u64, waker: Waker) -> (u64, u64) {
        let key = (due, self.id());
        self.timers.borrow_mut().insert(key, waker);
        key
    }

    /// Replaces the waker of timer `key`. Returns `false` if the timer has already fired.
    pub(crate) fn reset_timer(&self, key: (u64, u64), waker: &Waker) -> bool {
        match self.timers.borrow_mut().get_mut(&key) {
            Some(set) => {
                set.clone_from(waker);
                true
            }
            None => false,
        }
    }

    pub(crate) fn clear_timer(&self, key: (u64, u64)) {
        let waker = self.timers.borrow_mut().remove(&key);
        drop(waker);
    }

    /// Returns a random number from the current owner's generator.
    pub(crate) fn random(&self) -> u64 {
        let tag = self.tag.get();
        let mut rngs = self.rngs.borrow_mut();
        rngs.entry(tag).or_insert_with(|| SimRng::new(self.seed, tag.0)).next()
    }

    /// Records a panic in a member's task.
    pub(crate) fn record_panic(&self, text: &str) {
        self.record(format_args!("a task panics: {text}"));
        self.panics.borrow_mut().push(format!("a task of {} panicked: {text}", self.tag.get()));
    }

    pub(crate) fn panics(&self) -> Vec<String> {
        self.panics.borrow().clone()
    }

    pub(crate) fn record(&self, what: Arguments<'_>) {
        self.trace.borrow_mut().record(self.now.get(), self.tag.get(), what);
    }
}

/// Adds an event to the trace of the run.
pub fn record(what: Arguments<'_>) {
    if let Some(executor) = Executor::try_current() {
        executor.record(what);
    }
}

/// Guard that installs an executor in the thread-local until it is dropped.
pub(crate) struct Installed;

impl Installed {
    pub(crate) fn new(executor: Rc<Executor>) -> Installed {
        CURRENT.with(|current| {
            let before = current.replace(Some(executor));
            assert!(before.is_none(), "invariant: simulations do not nest");
        });
        Installed
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        // Take it out before dropping it, because the destructors of its tasks access the thread-local.
        let executor = CURRENT.with(|current| current.take());
        drop(executor);
    }
}
