//! Runs work only while this member holds the leader lease, like client-go's `OnStartedLeading` callback.

use std::future::Future;

use cluster_probes::Mutant;
use futures::FutureExt;
use tokio::sync::watch;

use crate::leader_election::HeldLease;

/// Runs `work` once per term in which this member holds the leader lease, and cancels it when the lease is
/// lost. The store rejects writes that are still in flight, provided that `work` fences its client.
///
/// Returns when the sender of `lease` is dropped.
pub async fn while_held<W, F>(mut lease: watch::Receiver<Option<HeldLease>>, mut work: W)
where
    W: FnMut(HeldLease) -> F,
    F: Future<Output = ()>,
{
    loop {
        let Ok(held) = lease.wait_for(Option::is_some).await.map(|held| *held) else { return };
        let Some(held) = held else { continue };
        // Debug level, because every controller runs its own copy of this loop.
        tracing::debug!(term = held.term, "leader lease acquired; starting work");
        let other_term = |now: &Option<HeldLease>| now.map(|now| now.term) != Some(held.term);
        let mut watching = lease.clone();
        tokio::select! {
            () = work(held) => {}
            lost = watching.wait_for(other_term).map(|lost| lost.is_ok()) => {
                if !lost {
                    return;
                }
                tracing::debug!(term = held.term, "leader lease lost; stopping work");
                if Mutant::LapseStopsControllers.is_active() {
                    let _ = lease.wait_for(|now| now.is_some() && other_term(now)).await;
                }
                // If the lease has already been reacquired, even in the same term, the work restarts.
                continue;
            }
        }
        // Work that returns early is not restarted until the next term.
        if lease.wait_for(other_term).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn work_runs_once_per_term_and_is_canceled_with_it() {
        let (sender, receiver) = watch::channel(None);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = seen.clone();
        let task = tokio::spawn(while_held(receiver, move |held| {
            log.lock().push(held.term);
            std::future::pending()
        }));
        let held = |term| Some(HeldLease { term, since_resource_version: 1 });
        for state in [held(3), None, held(5), held(6)] {
            sender.send_replace(state);
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        }
        drop(sender);
        task.await.expect("the task exits when the sender is dropped");
        assert_eq!(*seen.lock(), [3, 5, 6]);
    }
}
