//! Work that happens only where the leader lease is held.

use std::future::Future;

use futures::FutureExt;
use tokio::sync::watch;

use crate::leader_election::HeldLease;

/// Runs `work` once for every term in which the leader lease is held here, and drops it, wherever
/// it stands, when the lease is lost. What was already on its way is refused by the store through
/// the fence that `work` puts on its client.
///
/// Returns when the sender of `lease` is gone.
pub async fn while_held<W, F>(mut lease: watch::Receiver<Option<HeldLease>>, mut work: W)
where
    W: FnMut(HeldLease) -> F,
    F: Future<Output = ()>,
{
    loop {
        let Ok(held) = lease.wait_for(Option::is_some).await.map(|held| *held) else { return };
        let Some(held) = held else { continue };
        tracing::info!(term = held.term, "the leader lease is held here");
        let other_term = |now: &Option<HeldLease>| now.map(|now| now.term) != Some(held.term);
        let mut watching = lease.clone();
        tokio::select! {
            () = work(held) => {}
            lost = watching.wait_for(other_term).map(|lost| lost.is_ok()) => {
                if !lost {
                    return;
                }
                tracing::info!(term = held.term, "the leader lease is no longer held here");
                // By now it may be held again, in this very term: then the work begins again.
                continue;
            }
        }
        // Work that ends early waits for the next term: it is not started twice in one.
        if lease.wait_for(other_term).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[tokio::test]
    async fn work_runs_once_a_term_and_stops_with_it() {
        let (sender, receiver) = watch::channel(None);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = seen.clone();
        let task = tokio::spawn(while_held(receiver, move |held| {
            log.lock().expect("not poisoned").push(held.term);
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
        task.await.expect("the task ends when the sender is gone");
        assert_eq!(*seen.lock().expect("not poisoned"), [3, 5, 6]);
    }
}
