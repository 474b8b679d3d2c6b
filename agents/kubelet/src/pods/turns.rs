//! How many sandboxes and containers a node begins at a time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// Who takes longer than this no longer keeps others from beginning: a network plugin that hangs holds up its own pod
/// alone.
const TURN_MAX: Duration = Duration::from_secs(5);
/// The time between two pods that tell of nothing but that they wait: those of a full node within half a minute.
const WAITING_TOLD_EVERY: Duration = Duration::from_millis(250);

/// Pods that come by the hundred begin in turn. They all run about as soon as if everything was begun at once, the
/// first ones much earlier, and what else the node does does not wait behind hundreds of programs.
///
/// Containers go before sandboxes, so that a pod that was begun runs before others are: of those that wait for a
/// sandbox, only one prepares what it needs and stands in the line at a time.
pub(crate) struct Turns {
    line: Arc<Semaphore>,
    next_sandbox: Arc<Semaphore>,
    telling: Semaphore,
}

/// Held while something begins, or is about to.
pub(crate) struct Turn {
    // Held for its Drop, which ends the task that has the turn.
    _task: AbortOnDropHandle<()>,
}

impl Turns {
    /// So many begin at a time.
    pub(crate) fn new(count: usize) -> Turns {
        Turns {
            line: Arc::new(Semaphore::new(count)),
            next_sandbox: Arc::new(Semaphore::new(1)),
            telling: Semaphore::new(1),
        }
    }

    /// To begin a sandbox or a container.
    pub(crate) async fn to_begin(&self) -> Turn {
        Turn::of(&self.line).await
    }

    /// Ends something at once, and lets one less begin meanwhile: ending takes a processor, too, and gives memory back.
    pub(crate) async fn counting<T>(&self, ending: impl Future<Output = T>) -> T {
        let place = async {
            let _turn = self.to_begin().await;
            std::future::pending().await
        };
        tokio::select! {
            ended = ending => ended,
            never = place => never,
        }
    }

    /// To prepare a sandbox and stand in the line for it. Held until it begins.
    pub(crate) async fn next_sandbox(&self) -> Turn {
        Turn::of(&self.next_sandbox).await
    }

    /// To tell that a pod is still being made. Those that came together lose their patience together.
    pub(crate) async fn to_tell_of_waiting(&self) {
        let _first = self.telling.acquire().await;
        tokio::time::sleep(WAITING_TOLD_EVERY).await;
    }
}

impl Turn {
    async fn of(places: &Arc<Semaphore>) -> Turn {
        let permit = places.clone().acquire_owned().await;
        let task = tokio::spawn(async move {
            tokio::time::sleep(TURN_MAX).await;
            drop(permit);
        });
        Turn { _task: AbortOnDropHandle::new(task) }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn sandbox(turns: &Turns) -> Turn {
        let next = turns.next_sandbox().await;
        let turn = turns.to_begin().await;
        drop(next);
        // The task that has the place ends now.
        tokio::task::yield_now().await;
        turn
    }

    #[tokio::test(start_paused = true)]
    async fn pods_that_wait_tell_of_it_one_after_the_other() {
        let (turns, begun) = (Turns::new(1), tokio::time::Instant::now());
        let told =
            futures::future::join_all((0..3).map(|_| turns.to_tell_of_waiting().map(|()| begun.elapsed())));
        assert_eq!(told.await, [1, 2, 3].map(|place| WAITING_TOLD_EVERY * place));
    }

    #[tokio::test(start_paused = true)]
    async fn what_ends_waits_for_nobody_and_what_begins_waits_for_it() {
        let (turns, begun) = (Turns::new(1), tokio::time::Instant::now());
        let ending = turns.counting(tokio::time::sleep(TURN_MAX / 2));
        let ((), (_turn, waited)) =
            tokio::join!(ending, turns.to_begin().map(|turn| (turn, begun.elapsed())));
        assert_eq!(waited, TURN_MAX / 2);
        assert!(turns.counting(async {}).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn containers_go_before_sandboxes_and_who_hangs_loses_its_turn() {
        let turns = Turns::new(1);
        let first = sandbox(&turns).await;
        let (mut second, mut third) = (Box::pin(sandbox(&turns)), Box::pin(sandbox(&turns)));
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        let mut container = Box::pin(turns.to_begin());
        assert!((&mut container).now_or_never().is_none());

        drop(first);
        let second = second.await;
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        // The third sandbox came before the container, and goes after it.
        let _hangs = container.await;

        let begun = tokio::time::Instant::now();
        let _third = third.await;
        assert!(begun.elapsed() >= TURN_MAX);
    }
}
