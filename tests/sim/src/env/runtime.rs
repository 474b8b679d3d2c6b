//! The [`Runtime`] implementation on top of the deterministic executor.

use std::fmt::{self, Debug, Display, Formatter};
use std::future::Future;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt;
use openraft_rt::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use parking_lot::{Mutex, MutexGuard};
use store_env::Runtime;

use super::executor::{Executor, Installed};
use super::random::SimRng;
use super::tag::Tag;
use super::watch::SimWatch;

/// An async runtime whose tasks and timers belong to this thread's simulation.
///
/// It reuses tokio's channels where they are deterministic. tokio's watch channel uses a thread-local random
/// number generator, so that one is reimplemented.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimRuntime;

impl Runtime for SimRuntime {}

impl SimRuntime {
    /// Spawns a task owned by `tag`, regardless of the current owner.
    pub fn spawn_as<T>(tag: Tag, future: T) -> JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let join = Arc::new(Join::default());
        let completion = Completion { join: join.clone() };
        let task = async move {
            if tag == Tag::OUTSIDE || tag == Tag::NETWORK {
                return completion.complete(future.await);
            }
            // As in production, a panic ends only this task and is reported through its join handle.
            match AssertUnwindSafe(future).catch_unwind().await {
                Ok(output) => completion.complete(output),
                Err(panic) => Executor::current().record_panic(panic_text(panic.as_ref())),
            }
        };
        Executor::current().spawn(tag, Box::pin(task));
        JoinHandle { join }
    }
}

/// Returns the message of a panic.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("non-string panic payload")
}

impl AsyncRuntime for SimRuntime {
    type JoinError = Killed;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SimRng;
    type Mpsc = TokioMpsc;
    type Watch = SimWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        SimRuntime::spawn_as(Executor::current().tag(), future)
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(SimInstant::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        let executor = Executor::current();
        let due = executor.clock(executor.tag()).time_of(deadline.0.saturating_sub(INSTANT_BASE));
        Sleep { due, timer: None }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        Self::timeout_at(SimInstant::now() + duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: SimInstant, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep_until(deadline) }
    }

    fn is_panic(_: &Killed) -> bool {
        // Panics are recorded separately and fail the run.
        false
    }

    fn thread_rng() -> SimRng {
        let executor = Executor::current();
        SimRng::new(executor.seed(), executor.random())
    }

    fn new(_threads: usize) -> SimRuntime {
        SimRuntime
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        let executor = Rc::new(Executor::new(0, 0, 0));
        let _installed = Installed::new(executor.clone());
        executor.run_root(future, u64::MAX).expect("invariant: the future completes")
    }

    async fn spawn_blocking<F, T>(f: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(f())
    }
}

/// A reading of the clock of the current task's owner, in nanoseconds. It starts far from zero, because
/// openraft subtracts durations from instants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimInstant(u64);

const INSTANT_BASE: u64 = 1_000_000_000_000_000;

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Instant for SimInstant {
    fn now() -> SimInstant {
        let executor = Executor::current();
        SimInstant(INSTANT_BASE + executor.clock(executor.tag()).reading_at(executor.now()))
    }

    fn checked_add(&self, duration: Duration) -> Option<SimInstant> {
        self.0.checked_add(nanoseconds(duration)).map(SimInstant)
    }

    fn checked_sub(&self, duration: Duration) -> Option<SimInstant> {
        self.0.checked_sub(nanoseconds(duration)).map(SimInstant)
    }
}

impl Add<Duration> for SimInstant {
    type Output = SimInstant;

    fn add(self, duration: Duration) -> SimInstant {
        SimInstant(self.0.saturating_add(nanoseconds(duration)))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for SimInstant {
    type Output = SimInstant;

    fn sub(self, duration: Duration) -> SimInstant {
        SimInstant(self.0.saturating_sub(nanoseconds(duration)))
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: SimInstant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// A future that completes at a virtual time.
#[derive(Debug)]
pub struct Sleep {
    due: u64,
    timer: Option<(u64, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let executor = Executor::current();
        if executor.now() >= self.due {
            return Poll::Ready(());
        }
        let set = self.timer.is_some_and(|key| executor.reset_timer(key, context.waker()));
        if !set {
            self.timer = Some(executor.set_timer(self.due, context.waker().clone()));
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let (Some(key), Some(executor)) = (self.timer, Executor::try_current()) {
            executor.clear_timer(key);
        }
    }
}

/// The error returned when a [`Timeout`] expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

impl Display for Elapsed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("deadline has elapsed")
    }
}

impl std::error::Error for Elapsed {}

/// A future with a deadline.
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.sleep).poll(context).map(|()| Err(Elapsed))
    }
}

/// The error returned for a task whose member was killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Killed;

impl Display for Killed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("the task was killed")
    }
}

impl std::error::Error for Killed {}

/// A handle for awaiting a task. Dropping it detaches the task.
#[derive(Debug)]
pub struct JoinHandle<T> {
    join: Arc<Join<T>>,
}

#[derive(Debug)]
struct Join<T>(Mutex<JoinState<T>>);

#[derive(Debug)]
struct JoinState<T> {
    output: Option<Result<T, Killed>>,
    waiting: Option<Waker>,
}

impl<T> Default for Join<T> {
    fn default() -> Join<T> {
        Join(Mutex::new(JoinState { output: None, waiting: None }))
    }
}

impl<T> Join<T> {
    fn state(&self) -> MutexGuard<'_, JoinState<T>> {
        self.0.lock()
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Killed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.join.state();
        match state.output.take() {
            Some(output) => Poll::Ready(output),
            None => {
                state.waiting = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// Owned by the task. Wakes the join handle on drop, with [`Killed`] if the task did not complete.
struct Completion<T> {
    join: Arc<Join<T>>,
}

impl<T> Completion<T> {
    fn complete(self, output: T) {
        self.join.state().output = Some(Ok(output));
    }
}

impl<T> Drop for Completion<T> {
    fn drop(&mut self) {
        let waiting = {
            let mut state = self.join.state();
            state.output.get_or_insert(Err(Killed));
            state.waiting.take()
        };
        if let Some(waker) = waiting {
            waker.wake();
        }
    }
}
