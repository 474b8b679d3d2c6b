//! The watch workload: clients that watch a member and resume on another when the watch ends.

use std::sync::Arc;
use std::time::Duration;

use checker::{Span, WatchItem, WatchLog};
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use store_api::{Revision, StoreHandle, WatchError, WatchRequest};

use crate::cluster::Cluster;
use crate::env::{SimRng, SimRuntime};
use crate::recorder;
use crate::workload::{KEYS, key_range};

/// Returns the revision up to which a watcher has recorded the whole keyspace. Later ones must not be compacted.
pub(crate) fn recorded(watchers: &[Watcher]) -> Revision {
    watchers
        .iter()
        .filter(|watcher| watcher.records_everything())
        .map(Watcher::cursor)
        .max()
        .unwrap_or_default()
}

/// The policy for restarting a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPolicy {
    /// Resume from the last delivered revision, missing nothing.
    Resume,
    /// Restart at a random past, compacted, current or future revision.
    Random,
    /// Like `Resume`, but switch members frequently, so that the watcher never falls far behind.
    Fast,
}

/// A shared handle on one watch client.
#[derive(Clone)]
pub(crate) struct Watcher {
    id: u64,
    span: Span,
    policy: RestartPolicy,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    /// One log per watch; the last is the current one.
    logs: Vec<WatchLog>,
    /// The revision up to which all events have been delivered.
    cursor: u64,
    /// The number of the current attempt. The watch of an earlier one may still exist on a paused member.
    attempt: u64,
}

impl Watcher {
    /// Returns the watchers of a run: two that record the whole keyspace, and several others. Auto-compaction
    /// does not wait for those two, so with `auto_compacts` a fast watcher is added to keep the record
    /// complete.
    pub(crate) fn all(auto_compacts: bool) -> Vec<Watcher> {
        let prefix = |name: &str| Span { start: format!("{name}/"), end: Some(format!("{name}0")) };
        let spans = [
            (Span::all(), RestartPolicy::Resume),
            (Span::all(), RestartPolicy::Resume),
            (prefix("a"), RestartPolicy::Resume),
            (prefix("b"), RestartPolicy::Random),
            (Span::key(KEYS[0]), RestartPolicy::Resume),
            (Span::all(), RestartPolicy::Random),
        ];
        let fast = auto_compacts.then(|| (Span::all(), RestartPolicy::Fast));
        spans
            .into_iter()
            .chain(fast)
            .zip(100..)
            .map(|((span, policy), id)| Watcher { id, span, policy, seen: Arc::default() })
            .collect()
    }

    /// Returns the revision up to which all events have been delivered.
    pub(crate) fn cursor(&self) -> Revision {
        Revision(self.seen().cursor)
    }

    fn records_everything(&self) -> bool {
        self.span == Span::all() && self.policy == RestartPolicy::Resume
    }

    fn is_fast(&self) -> bool {
        self.policy == RestartPolicy::Fast
    }

    /// Returns the logs of all watches. The current one is marked complete, so it must have caught up.
    pub(crate) fn logs(&self) -> Vec<WatchLog> {
        let mut logs = self.seen().logs.clone();
        if let Some(last) = logs.last_mut() {
            let ended = matches!(last.items.last(), Some(WatchItem::Compacted { .. }));
            last.complete = !ended;
        }
        logs
    }

    /// Watches until the run ends.
    pub(crate) async fn run(self, cluster: Cluster) {
        let mut rng = cluster.world().rng(&format!("watcher {}", self.id));
        loop {
            if let Some(&member) = rng.pick(&cluster.ready()) {
                let watcher = self.clone();
                let mut own_rng = rng.clone();
                rng.next();
                let (min, max) = if self.is_fast() { (20, 120) } else { (1000, 10_000) };
                let watch_duration = rng.duration(Duration::from_millis(min), Duration::from_millis(max));
                let (attempt, may_be_slow) =
                    (self.seen().attempt, cluster.world().now() < cluster.parameters.faults_end);
                let watch = cluster.on(member, |store| async move {
                    watcher.watch(store, attempt, may_be_slow, &mut own_rng).await
                });
                SimRuntime::timeout(watch_duration, watch).await.ok();
                self.seen().attempt += 1;
            }
            let pause_max = if self.is_fast() { 20 } else { 200 };
            let pause = rng.duration(Duration::from_millis(1), Duration::from_millis(pause_max));
            cluster.sleep(pause).await;
        }
    }

    /// Runs one watch, as a task of the member that serves it.
    async fn watch(&self, store: StoreHandle, attempt: u64, may_be_slow: bool, rng: &mut SimRng) {
        let is_abandoned = || self.seen().attempt != attempt;
        if is_abandoned() {
            return;
        }
        let request = self.begin(&store, rng);
        let mut watch = match store.watch(request) {
            Ok(watch) => watch,
            Err(error) => return self.end(&error),
        };
        // Vary the read rate and the poll timeout, to cover slow consumers and canceled reads.
        let is_slow = may_be_slow && !self.is_fast() && rng.chance(1, 3);
        let slow = if is_slow { Duration::from_millis(rng.below(300)) } else { Duration::ZERO };
        let poll_timeout = Duration::from_millis(1 + rng.below(if self.is_fast() { 20 } else { 500 }));
        loop {
            match SimRuntime::timeout(poll_timeout, watch.next()).await {
                _ if is_abandoned() => return,
                Ok(Ok(item)) => self.take(&item),
                Ok(Err(error)) => return self.end(&error),
                Err(_) => {}
            }
            if !slow.is_zero() {
                SimRuntime::sleep(slow).await;
            }
        }
    }

    fn begin(&self, store: &StoreHandle, rng: &mut SimRng) -> WatchRequest {
        let mut seen = self.seen();
        let now = store.revision().0;
        let start = match (self.policy, rng.below(4)) {
            (RestartPolicy::Resume | RestartPolicy::Fast, _) => Some(seen.cursor + 1),
            (RestartPolicy::Random, 0) => None,
            (RestartPolicy::Random, 1) => Some(now + rng.below(4)),
            (RestartPolicy::Random, 2) => Some(store.status().compacted.0.max(1)),
            (RestartPolicy::Random, _) => Some(now.saturating_sub(rng.below(50)).max(1)),
        };
        let first = start.unwrap_or(now + 1);
        seen.cursor = first - 1;
        let span = self.span.clone();
        let log =
            WatchLog { client: self.id, span, start: first, items: vec![], with_prev: true, complete: false };
        seen.logs.push(log);
        WatchRequest { range: key_range(&self.span), start: start.map(Revision) }
    }

    fn take(&self, item: &store_api::WatchItem) {
        let mut seen = self.seen();
        seen.cursor = match item {
            store_api::WatchItem::Events { revision, .. } | store_api::WatchItem::Progress(revision) => {
                revision.0
            }
        };
        self.push(&mut seen, recorder::watch_item(item));
    }

    fn end(&self, error: &WatchError) {
        let mut seen = self.seen();
        match error {
            WatchError::Compacted { requested, compacted } => {
                seen.cursor = compacted.0 - 1;
                let item = WatchItem::Compacted { requested: requested.0, compacted: compacted.0 };
                self.push(&mut seen, item);
            }
            WatchError::Stopped(_) => {}
        }
    }

    fn push(&self, seen: &mut Seen, item: WatchItem) {
        if let Some(log) = seen.logs.last_mut() {
            log.items.push(item);
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock()
    }
}
