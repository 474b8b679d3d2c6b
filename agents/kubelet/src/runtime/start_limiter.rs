//! Start limiter: bounds the number of sandboxes and containers that start concurrently. Upstream has no such
//! limit.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// Time after which a slot is released automatically, so that a hung CNI plugin blocks only its own pod.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between status updates of pods that are still queued. A full node takes about half a minute.
const PENDING_STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// A FIFO queue for sandbox and container starts.
///
/// In a burst, the last pod starts about as soon as it would without a limit, the first pods start much
/// earlier, and other work on the node does not compete with hundreds of processes.
///
/// Containers take priority over sandboxes, so that partially started pods finish first: only one sandbox at
/// a time prepares its volumes and joins the queue.
pub(crate) struct StartLimiter {
    slots: Arc<Semaphore>,
    next_sandbox: Arc<Semaphore>,
    pacing: Semaphore,
}

/// A slot in the limiter, released on drop or after [`SLOT_TIMEOUT`].
pub(crate) struct Slot {
    // Dropping the handle aborts the task that holds the permit.
    _task: AbortOnDropHandle<()>,
}

impl StartLimiter {
    /// Creates a limiter that allows `count` concurrent starts.
    pub(crate) fn new(count: usize) -> StartLimiter {
        StartLimiter {
            slots: Arc::new(Semaphore::new(count)),
            next_sandbox: Arc::new(Semaphore::new(1)),
            pacing: Semaphore::new(1),
        }
    }

    /// Waits for a slot to start a sandbox or container.
    pub(crate) async fn acquire(&self) -> Slot {
        Slot::of(&self.slots).await
    }

    /// Runs `stop` immediately while occupying a slot. Stopping uses CPU too, but it frees memory and must
    /// not queue.
    pub(crate) async fn occupy_during<T>(&self, stop: impl Future<Output = T>) -> T {
        let occupy = async {
            let _slot = self.acquire().await;
            std::future::pending().await
        };
        tokio::select! {
            output = stop => output,
            never = occupy => never,
        }
    }

    /// Waits until the caller may prepare a sandbox and queue for it. Hold the result until [`Self::acquire`]
    /// returns.
    pub(crate) async fn next_sandbox(&self) -> Slot {
        Slot::of(&self.next_sandbox).await
    }

    /// Paces the status updates of queued pods, whose timers would otherwise all fire at once after a burst.
    pub(crate) async fn pace_pending_status(&self) {
        let _first = self.pacing.acquire().await;
        tokio::time::sleep(PENDING_STATUS_INTERVAL).await;
    }
}

impl Slot {
    async fn of(semaphore: &Arc<Semaphore>) -> Slot {
        let permit = semaphore.clone().acquire_owned().await;
        let task = tokio::spawn(async move {
            tokio::time::sleep(SLOT_TIMEOUT).await;
            drop(permit);
        });
        Slot { _task: AbortOnDropHandle::new(task) }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn sandbox(limiter: &StartLimiter) -> Slot {
        let next = limiter.next_sandbox().await;
        let slot = limiter.acquire().await;
        drop(next);
        // Let the aborted task release its permit.
        tokio::task::yield_now().await;
        slot
    }

    #[tokio::test(start_paused = true)]
    async fn pending_status_updates_are_paced() {
        let (limiter, start) = (StartLimiter::new(1), tokio::time::Instant::now());
        let elapsed = futures::future::join_all(
            (0..3).map(|_| limiter.pace_pending_status().map(|()| start.elapsed())),
        );
        assert_eq!(elapsed.await, [1, 2, 3].map(|occupy| PENDING_STATUS_INTERVAL * occupy));
    }

    #[tokio::test(start_paused = true)]
    async fn stops_never_queue_but_delay_starts() {
        let (limiter, start) = (StartLimiter::new(1), tokio::time::Instant::now());
        let stop = limiter.occupy_during(tokio::time::sleep(SLOT_TIMEOUT / 2));
        let ((), (_slot, waited)) = tokio::join!(stop, limiter.acquire().map(|slot| (slot, start.elapsed())));
        assert_eq!(waited, SLOT_TIMEOUT / 2);
        assert!(limiter.occupy_during(async {}).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn containers_start_before_sandboxes_and_hung_slots_expire() {
        let limiter = StartLimiter::new(1);
        let first = sandbox(&limiter).await;
        let (mut second, mut third) = (Box::pin(sandbox(&limiter)), Box::pin(sandbox(&limiter)));
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        let mut container = Box::pin(limiter.acquire());
        assert!((&mut container).now_or_never().is_none());

        drop(first);
        let second = second.await;
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        // The third sandbox arrived before the container but starts after it.
        let _hangs = container.await;

        let start = tokio::time::Instant::now();
        let _third = third.await;
        assert!(start.elapsed() >= SLOT_TIMEOUT);
    }
}
