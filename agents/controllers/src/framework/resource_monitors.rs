//! Keeps one metadata informer running for each resource in API discovery. The upstream counterparts are `Sync`
//! and `GraphBuilder.syncMonitors` in `pkg/controller/garbagecollector`, and `QuotaMonitor` in
//! `pkg/controller/resourcequota`.
//!
//! A monitor stops only when discovery succeeds for its group and no longer lists the resource. A group that
//! fails discovery keeps its monitors and does not affect other groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::Informers;
use client::discovery::{ApiResource, Discovery, DiscoveryFailure, discover};
use client::informer::DynamicInformer;
use parking_lot::Mutex;
use tokio::sync::Notify;

const DISCOVERY_PERIOD: Duration = Duration::from_secs(10);
/// The delay before retrying when a discovery document could not be fetched.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The minimum time between rounds, which coalesces bursts of refresh requests.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The (group, resource) pairs that are not monitored. Events are numerous and expire on their own.
const IGNORED: [(&str, &str); 2] = [("", "events"), ("events.k8s.io", "events")];

/// A discovered resource and its informer.
#[derive(Clone)]
pub struct Monitor {
    /// The resource, in the version being watched.
    pub resource: ApiResource,
    /// The informer, which shares the cache of a typed informer where one exists.
    pub informer: DynamicInformer,
}

/// The monitors that one discovery round started and stopped. A resource whose preferred version changed is in
/// both lists.
#[derive(Default)]
pub struct MonitorChanges {
    /// The new monitors. Their caches may not have synced yet.
    pub started: Vec<Monitor>,
    /// The resources whose monitors were stopped.
    pub stopped: Vec<ApiResource>,
}

/// The sequence number of a discovery round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round(u64);

type Listener = Box<dyn Fn(&MonitorChanges) + Send + Sync>;

#[derive(Default)]
struct State {
    /// Keyed by `plural.group`.
    monitors: BTreeMap<String, Monitor>,
    last_started: Round,
    /// The last round that fetched both discovery documents and notified the listeners.
    last_completed: Round,
    failures: Vec<DiscoveryFailure>,
}

/// The set of monitors, shared by the garbage collector and the resource quota controller.
pub struct ResourceMonitors {
    informers: Arc<Informers>,
    state: Mutex<State>,
    listeners: Mutex<Vec<Listener>>,
    refresh: Arc<Notify>,
}

impl ResourceMonitors {
    /// Creates an empty set. [`ResourceMonitors::run`] populates it.
    pub fn new(informers: Arc<Informers>) -> ResourceMonitors {
        ResourceMonitors {
            informers,
            state: Mutex::default(),
            listeners: Mutex::default(),
            refresh: Arc::default(),
        }
    }

    /// Registers a listener. Must be called before [`ResourceMonitors::run`], since changes are not replayed.
    pub fn on_change(&self, listener: impl Fn(&MonitorChanges) + Send + Sync + 'static) {
        self.listeners.lock().push(Box::new(listener));
    }

    /// Returns the monitor for a group-qualified resource name such as `deployments.apps`.
    pub fn get(&self, group_resource: &str) -> Option<Monitor> {
        self.state.lock().monitors.get(group_resource).cloned()
    }

    /// Returns the monitored resource of a group and kind.
    pub fn resource_of(&self, group: &str, kind: &str) -> Option<ApiResource> {
        let state = self.state.lock();
        let mut resources = state.monitors.values().map(|monitor| &monitor.resource);
        resources.find(|resource| resource.group == group && resource.kind == kind).cloned()
    }

    /// Requests an early discovery round, and returns the first round that starts after this call.
    pub fn refresh(&self) -> Round {
        let next = Round(self.state.lock().last_started.0 + 1);
        self.refresh.notify_one();
        next
    }

    /// Returns whether `round` or a later one has completed.
    pub fn has_completed(&self, round: Round) -> bool {
        self.state.lock().last_completed >= round
    }

    /// Returns whether discovery has succeeded since this process started.
    pub fn has_completed_a_round(&self) -> bool {
        self.has_completed(Round(1))
    }

    /// Returns whether the last round failed for any group.
    pub fn has_failures(&self) -> bool {
        !self.state.lock().failures.is_empty()
    }

    /// Polls discovery and updates the monitors. Never returns.
    pub async fn run(self: Arc<Self>) {
        let client = self.informers.client();
        loop {
            let round = {
                let mut state = self.state.lock();
                state.last_started.0 += 1;
                state.last_started
            };
            let discovery = discover(&client).await;
            let changes = self.sync_monitors(&discovery);
            if !changes.started.is_empty() || !changes.stopped.is_empty() {
                let (started, stopped) = (changes.started.len(), changes.stopped.len());
                tracing::debug!(started, stopped, "synced resource monitors with discovery");
                self.listeners.lock().iter().for_each(|listener| listener(&changes));
            }
            drop(changes);
            let period = if self.finish_round(round, discovery) { DISCOVERY_PERIOD } else { RETRY_DELAY };
            tokio::time::sleep(MIN_INTERVAL).await;
            // The next round starts on a refresh request or on timeout, whichever comes first.
            let _ = tokio::time::timeout(period, self.refresh.notified()).await;
        }
    }

    fn sync_monitors(&self, discovery: &Discovery) -> MonitorChanges {
        let desired: BTreeMap<String, &ApiResource> = discovery
            .resources
            .iter()
            .filter(|resource| is_monitored(resource))
            .map(|resource| (resource.group_resource(), resource))
            .collect();
        let mut changes = MonitorChanges::default();
        let monitors = &mut self.state.lock().monitors;
        monitors.retain(|name, Monitor { resource, informer }| {
            let keep = desired.get(name).is_some_and(|desired| *desired == resource)
                || discovery.is_incomplete(&resource.group);
            if !keep {
                informer.stop();
                changes.stopped.push(resource.clone());
            }
            keep
        });
        for (name, resource) in desired {
            monitors.entry(name).or_insert_with(|| {
                let monitor =
                    Monitor { resource: resource.clone(), informer: self.informers.dynamic(resource) };
                // Until its kind is discovered, a deleted custom object keeps its dependents.
                if resource.group_resource() == "customresourcedefinitions.apiextensions.k8s.io" {
                    let refresh = Arc::clone(&self.refresh);
                    monitor.informer.on_change(move |_, _| refresh.notify_one());
                }
                changes.started.push(monitor.clone());
                monitor
            });
        }
        changes
    }

    /// Records a round's result and logs new failures. Returns whether both documents were fetched.
    fn finish_round(&self, round: Round, discovery: Discovery) -> bool {
        let mut state = self.state.lock();
        for DiscoveryFailure { name, error, .. } in &discovery.failures {
            if state.failures.iter().all(|known| known.name != *name) {
                tracing::warn!(api = name, error, "API discovery failed; keeping existing resource monitors");
            }
        }
        // The core group is missing only if `/api` failed, and `None` means that `/apis` did.
        let is_fetched = discovery
            .failures
            .iter()
            .all(|failure| failure.group.as_ref().is_some_and(|group| !group.is_empty()));
        if is_fetched {
            state.last_completed = round;
        }
        state.failures = discovery.failures;
        is_fetched
    }
}

fn is_monitored(resource: &ApiResource) -> bool {
    resource.supports(&["delete", "list", "watch"])
        && !IGNORED.contains(&(resource.group.as_str(), resource.plural.as_str()))
}
