//! Makes the threads of tokio's blocking pool take turns with the simulation's thread.
//!
//! A pool thread runs only while the simulation's thread waits for it. Its turn ends when it would block on a futex,
//! which is how all of Rust's locks, condition variables and channels block. Timeouts of such waits never expire.

use std::cell::Cell;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

thread_local! {
    /// Set on a pool thread during its turn.
    static CURRENT: Cell<Option<&'static Thread>> = const { Cell::new(None) };
    /// Set while this thread's clocks must read a time that no run reaches.
    pub(super) static READS_END_OF_TIME: Cell<bool> = const { Cell::new(false) };
}

/// Tells whether a waiting thread can continue.
type Condition = Box<dyn Fn() -> bool + Send>;

/// The blocking threads of one process.
#[derive(Default)]
pub(super) struct Pool {
    threads: Mutex<Vec<&'static Thread>>,
    /// Those that no operating system thread has claimed yet.
    expected: Mutex<Vec<&'static Thread>>,
}

struct Thread {
    state: Mutex<State>,
    changed: Condvar,
}

enum State {
    Running,
    Waiting(Condition),
    Exited,
}

impl Pool {
    /// Announces that a new thread is about to call [`Pool::join`].
    pub(super) fn expect_thread(&self) {
        let state = Mutex::new(State::Waiting(Box::new(|| true)));
        let thread = Box::leak(Box::new(Thread { state, changed: Condvar::new() }));
        lock(&self.threads).push(thread);
        lock(&self.expected).push(thread);
    }

    /// Blocks a new thread until its first turn.
    pub(super) fn join(&self) {
        let thread = lock(&self.expected).pop().expect("invariant: every thread is announced");
        thread.await_turn();
        prevent_fair_unlocks();
    }

    /// Gives turns to the threads until none can continue.
    pub(super) fn run_ready_threads(&self) {
        while let Some(thread) = self.first_ready() {
            thread.set(State::Running);
            drop(thread.changed.wait_while(lock(&thread.state), |state| matches!(state, State::Running)));
        }
    }

    fn first_ready(&self) -> Option<&'static Thread> {
        let is_ready =
            |thread: &&Thread| matches!(&*lock(&thread.state), State::Waiting(is_over) if is_over());
        lock(&self.threads).iter().copied().find(is_ready)
    }
}

impl Thread {
    fn set(&self, state: State) {
        *lock(&self.state) = state;
        self.changed.notify_one();
    }

    fn await_turn(&'static self) {
        drop(self.changed.wait_while(lock(&self.state), |state| !matches!(state, State::Running)));
        CURRENT.set(Some(self));
    }
}

/// Ends the turn of a pool thread until `is_over` holds. Returns `false` at once on any other thread.
pub(super) fn wait_until(is_over: impl Fn() -> bool + Send + 'static) -> bool {
    // The handover blocks on a futex itself, and that one must reach the kernel.
    let Some(thread) = CURRENT.take() else { return false };
    thread.set(State::Waiting(Box::new(is_over)));
    thread.await_turn();
    true
}

/// Keeps `parking_lot` from handing a mutex directly to a waiting thread, which would hold it until its next turn while
/// the simulation's thread blocks on it. Each thread must call this before it first waits.
///
/// The library does so once a deadline in its table of waiters has passed. It rebuilds that table, with the current time
/// as the deadlines, only when a thread waits for the first time. That wait therefore happens here, at the end of time.
pub(super) fn prevent_fair_unlocks() {
    READS_END_OF_TIME.set(true);
    parking_lot::Condvar::new().wait_for(&mut parking_lot::Mutex::new(()).lock(), Duration::ZERO);
    READS_END_OF_TIME.set(false);
}

/// Ends the last turn of a pool thread.
pub(super) fn leave() {
    if let Some(thread) = CURRENT.take() {
        thread.set(State::Exited);
    }
}

/// These locks are the standard library's, because they are taken while `parking_lot` is parking the thread.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
