//! The worker loop that runs controllers under the leader lease. The upstream counterparts are each controller's
//! `Run` and `processNextWorkItem`.

use std::sync::Arc;
use std::time::Duration;

use client::kube::Client;
use client::retry_budget::is_refusal;
use client::{HeldLease, ObjectKey, QueueGroup, Recorder, catch_panic, quarantine, while_held};
use component_base::{Backoff, env};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::action::{Action, ActionError, ActionResult, Target};
use super::controller::{Queue, Runnable};
use super::executor::Executor;
use super::expectations::{CacheRef, Expectations};

/// The number of keys that each controller syncs concurrently.
const WORKERS: usize = 4;
const CACHE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delays while a cache is stale. They grow, because thousands of keys that poll would take the CPU time that the
/// cache needs to catch up.
const STALE_CACHE: Backoff = Backoff::new(CACHE_POLL_INTERVAL, Duration::from_secs(1));
/// The delays while the API server is overloaded or the store is full. No event announces the end of that, so the longest
/// is short.
const REFUSED: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The longest requeue delay. Delays come from specs, and the largest would overflow the clock.
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);
/// How often all keys are synced, in case no event handler has noticed a change. Matches upstream's `--min-resync-period`.
const RESYNC_PERIOD: Duration = Duration::from_secs(12 * 3600);

/// Creates a client whose writes carry the given term as their fence.
pub type FencedClient = Arc<dyn Fn(HeldLease) -> Client + Send + Sync>;

/// Runs controllers until the sender of `lease` is dropped.
///
/// Work queues accept keys only while this master holds the leader lease, so they stay empty on the other
/// masters. The caller remains responsible for stopping the informers.
pub async fn run(
    controllers: Vec<Runnable>,
    queues: QueueGroup,
    client: FencedClient,
    lease: watch::Receiver<Option<HeldLease>>,
) {
    let mut tasks = JoinSet::new();
    let mut scrape_hooks = Vec::new();
    // Dropping the set aborts the background tasks.
    let mut background = JoinSet::new();
    for runnable in controllers {
        let queue = &runnable.wiring.queue;
        queue.join(&queues, |key| key);
        scrape_hooks.push(queue.report_metrics(runnable.wiring.queue_name));
        background.extend(runnable.controller.background_task());
        let (runnable, client) = (Arc::new(runnable), client.clone());
        tasks.spawn(while_held(lease.clone(), move |held| run_term(runnable.clone(), client(held), held)));
    }
    while tasks.join_next().await.is_some() {}
}

async fn run_term(runnable: Arc<Runnable>, client: Client, held: HeldLease) {
    let Runnable { wiring, controller } = &*runnable;
    let revision = held.since_resource_version.max(1);
    while !wiring.caches.iter().all(|cache| cache.synced_version() >= revision) {
        tokio::time::sleep(CACHE_POLL_INTERVAL).await;
    }
    controller.reset();
    controller.set_lease_revision(revision);
    // Open the queue before listing keys, so that no change falls between the two.
    let _open = wiring.queue.open();
    let recorder = Recorder::new(client.clone(), wiring.name, "");
    let expectations = Expectations::default();
    let (runnable, queue) = (runnable.clone(), wiring.queue.clone());
    let term = Arc::new(Term { runnable, queue, client, recorder, expectations });
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let term = term.clone();
        workers.spawn(async move {
            loop {
                let item = term.queue.take().await;
                if catch_panic(term.sync_unless_set_aside(item.key())).await.is_err() {
                    let (controller, key) = (term.runnable.wiring.name, item.key());
                    tracing::error!(controller, %key, "sync panicked; retrying");
                    term.queue.retry(key.clone());
                }
                item.finish();
            }
        });
    }
    loop {
        for key in wiring.initial_keys.iter().flat_map(|keys| keys()) {
            wiring.queue.add(key);
        }
        tokio::time::sleep(RESYNC_PERIOD).await;
    }
}

/// The state of one controller during one term.
struct Term {
    runnable: Arc<Runnable>,
    queue: Queue,
    client: Client,
    recorder: Recorder,
    expectations: Expectations,
}

impl Term {
    async fn sync_unless_set_aside(&self, key: &ObjectKey) {
        let object = self.runnable.wiring.caches.iter().find_map(|cache| cache.reference(key));
        let guarded =
            quarantine::guard(self.runnable.wiring.name, key, object, &self.recorder, self.sync(key));
        if guarded.await.is_none() {
            self.queue.add_after(key.clone(), quarantine::RECHECK_DELAY);
        }
    }

    async fn sync(&self, key: &ObjectKey) {
        if let Some(waited) = self.expectations.unmet_for(key) {
            self.queue.add_after(key.clone(), (waited / 2).clamp(CACHE_POLL_INTERVAL, STALE_CACHE.max()));
            return;
        }
        let now = env::now();
        let plan = self.runnable.controller.plan(key, now);
        let on_result = |action: &Action, result: ActionResult<'_>| {
            if let Ok(response) = result {
                self.expectations.record(key, action, response, &|target| self.cache_for(target));
            }
            self.runnable.controller.on_result(key, action, result)
        };
        let failures = self.queue.failures(key);
        let executor =
            Executor { client: &self.client, recorder: &self.recorder, now, failures, on_result: &on_result };
        let outcome = executor.execute(&plan.actions).await;
        match &outcome {
            Ok(()) => self.queue.forget(key),
            Err(error) => self.requeue(key, error),
        }
        // The backoff for one failing object must not postpone the work that falls due for the others.
        let is_shared = plan.actions.iter().any(|action| matches!(action, Action::PerObject(_)));
        if let Some(delay) = plan.requeue_after
            && (outcome.is_ok() || is_shared)
        {
            self.queue.add_after(key.clone(), delay.min(REQUEUE_DELAY_MAX));
        }
    }

    fn cache_for(&self, target: &Target) -> Option<CacheRef> {
        let fixed = self.runnable.wiring.caches.iter().find(|cache| cache.holds(target));
        fixed.cloned().or_else(|| self.runnable.controller.dynamic_cache(target))
    }

    fn requeue(&self, key: &ObjectKey, error: &ActionError) {
        let controller = self.runnable.wiring.name;
        match error {
            ActionError::Conflict { .. } | ActionError::Present { .. } | ActionError::Fenced => {
                tracing::debug!(controller, %key, %error, "plan is outdated; requeuing");
                self.queue.retry_with(key.clone(), STALE_CACHE);
            }
            ActionError::Exists { .. } | ActionError::NamespaceTerminating => self.queue.retry(key.clone()),
            ActionError::Failed { code, .. } if is_refusal(*code) => {
                self.queue.retry_with(key.clone(), REFUSED);
                // A full store refuses the writes of all keys for as long as it is full.
                if self.queue.failures(key).is_power_of_two() {
                    tracing::warn!(controller, %key, %error, "sync refused; retrying");
                }
            }
            ActionError::Failed { .. } => {
                tracing::warn!(controller, %key, %error, "sync failed; retrying");
                self.queue.retry(key.clone());
            }
        }
    }
}
