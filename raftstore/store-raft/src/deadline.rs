//! Request deadlines on the runtime's clock, which is virtual in the simulator.

use std::future::Future;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::{AsyncRuntime, Instant};
use store_env::Env;

/// Delay before retrying a request when there is no leader or the leader is not ready.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Interval at which [`unless`] evaluates its condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a start that takes long logs its progress.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Awaits `future`, and calls `report` at each [`PROGRESS_INTERVAL`] until it completes.
pub(crate) async fn with_progress<E: Env, F: Future + Send>(report: impl Fn(), future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    loop {
        match Deadline::<E>::after(PROGRESS_INTERVAL).limit(&mut future).await {
            Some(output) => return output,
            None => report(),
        }
    }
}

/// Awaits `future` and returns its output, or `None` soon after `is_pointless` has become true.
pub(crate) async fn unless<E: Env, F: Future + Send>(
    is_pointless: impl Fn() -> bool,
    future: F,
) -> Option<F::Output> {
    let mut future = std::pin::pin!(future);
    loop {
        let output = Deadline::<E>::after(CHECK_INTERVAL).limit(&mut future).await;
        if output.is_some() || is_pointless() {
            return output;
        }
    }
}

/// A point in time on the runtime's clock at which a caller stops waiting.
pub(crate) struct Deadline<E: Env>(<E::Runtime as AsyncRuntime>::Instant);
impl<E: Env> Clone for Deadline<E> {
    fn clone(&self) -> Deadline<E> {
        *self
    }
}

impl<E: Env> Copy for Deadline<E> {}
impl<E: Env> Deadline<E> {
    pub(crate) fn after(timeout: Duration) -> Deadline<E> {
        // Cap the timeout at one day so that the addition cannot overflow.
        let timeout = timeout.min(Duration::from_secs(86_400));
        Deadline(<E::Runtime as AsyncRuntime>::Instant::now() + timeout)
    }

    pub(crate) fn left(self) -> Duration {
        let now = <E::Runtime as AsyncRuntime>::Instant::now();
        if now < self.0 { self.0 - now } else { Duration::ZERO }
    }

    /// Awaits `future` and returns its output, or `None` if the deadline passes first.
    pub(crate) async fn limit<F: Future + Send>(self, future: F) -> Option<F::Output> {
        let future = std::pin::pin!(future);
        let sleep = std::pin::pin!(E::Runtime::sleep_until(self.0));
        match select(future, sleep).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
