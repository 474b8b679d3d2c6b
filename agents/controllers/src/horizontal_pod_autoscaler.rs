//! HorizontalPodAutoscaler (HPA) controller: scales a workload to match its metrics. The upstream
//! counterpart is `pkg/controller/podautoscaler`.
//!
//! [`metrics_client`] says what to fetch, `metrics` computes a replica count from each response, [`behavior`]
//! stabilizes and rate-limits the largest, and [`plan`] applies it.

pub mod behavior;
mod metrics;
pub mod metrics_client;
pub mod replica_calculator;
mod scale;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use client::k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
};
use client::k8s_openapi::api::core::v1::{Pod, ReplicationController};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::framework::controller_ref::{api_group, selects, workload_selector};
use crate::framework::key_state::KeyState;
use crate::framework::resource_monitors::ResourceMonitors;
use crate::util::lookup;
use crate::util::stored_form::equivalent;
use behavior::History;
use metrics::{Evaluation, MetricError, MetricResult};
use metrics_client::{FetchError, Fetched, METRICS_MAX, MetricsClient};

/// The sync period of each autoscaler.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// The delay between fetching metrics and acting on them.
const IMMEDIATELY: Duration = Duration::from_millis(1);

/// The condition that tells a workload that this controller has scaled to zero from one that its owner has stopped.
const SCALED_TO_ZERO: &str = "ScaledToZero";

struct HorizontalPodAutoscalerController {
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<Pod>,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    stateful: Informer<StatefulSet>,
    controllers: Informer<ReplicationController>,
    monitors: Arc<ResourceMonitors>,
    states: KeyState<HpaState>,
}

/// Creates the HorizontalPodAutoscaler controller.
pub fn controller(informers: &Informers, monitors: Arc<ResourceMonitors>) -> Runnable {
    let mut builder =
        Builder::new("horizontal-pod-autoscaler", informers).queue_name("horizontalpodautoscaler");
    let autoscalers = builder.cache::<HorizontalPodAutoscaler>();
    let pods = builder.cache::<Pod>();
    let deployments = builder.cache::<Deployment>();
    let sets = builder.cache::<ReplicaSet>();
    let stateful = builder.cache::<StatefulSet>();
    let controllers = builder.cache::<ReplicationController>();
    builder.start_with(&autoscalers, Informer::keys);
    builder.on_change(&autoscalers, move |change, queue| {
        // Ignore status-only updates, which this controller writes itself.
        let spec = |autoscaler: &Arc<HorizontalPodAutoscaler>| autoscaler.spec.clone();
        if change.old.as_ref().map(spec) != change.new.as_ref().map(spec)
            && let Some(autoscaler) = change.latest()
        {
            queue.add(ObjectKey::of(autoscaler.as_ref()));
        }
    });
    builder.build(HorizontalPodAutoscalerController {
        autoscalers,
        pods,
        deployments,
        sets,
        stateful,
        controllers,
        monitors,
        states: KeyState::default(),
    })
}

/// The in-memory state of one autoscaler.
#[derive(Clone, Debug, Default)]
struct HpaState {
    /// What has been fetched from the metrics APIs for the next sync, by path.
    responses: BTreeMap<String, Fetched>,
    /// The last Scale of a target that has no informer, and whether it was fetched for the next sync.
    scale: Option<Arc<Value>>,
    is_scale_fresh: bool,
    history: History,
}

impl HorizontalPodAutoscalerController {
    /// Resolves the autoscaler's `scaleTargetRef`.
    fn scaled(&self, namespace: &str, autoscaler: &HorizontalPodAutoscaler) -> Option<ScaleTarget> {
        fn find<K: Kind>(
            cache: &Informer<K>,
            key: &ObjectKey,
            read: impl Fn(&K) -> Option<(Option<i32>, LabelSelector)>,
        ) -> Option<ScaleTarget> {
            let found = cache.get(key)?;
            let (replicas, selector) = read(&found)?;
            Some(ScaleTarget {
                target: Target::of(found.as_ref()),
                replicas: replicas.unwrap_or(1),
                selector,
            })
        }
        let target = &autoscaler.spec.scale_target_ref;
        let key = ObjectKey::new(namespace, target.name.clone());
        // `apiVersion` is optional in a scale target reference.
        let group = target.api_version.as_deref().filter(|version| !version.is_empty()).map(api_group);
        match (group, target.kind.as_str()) {
            (Some("apps") | None, "Deployment") => find(&self.deployments, &key, |found| {
                Some((found.spec.replicas, found.spec.selector.clone()))
            }),
            (Some("apps") | None, "ReplicaSet") => {
                find(&self.sets, &key, |found| Some((found.spec.replicas, found.spec.selector.clone())))
            }
            (Some("apps") | None, "StatefulSet") => {
                find(&self.stateful, &key, |found| Some((found.spec.replicas, found.spec.selector.clone())))
            }
            (Some("") | None, "ReplicationController") => find(&self.controllers, &key, |found| {
                let spec = found.spec.as_ref()?;
                let selector = LabelSelector { match_labels: spec.selector.clone(), match_expressions: None };
                Some((spec.replicas, selector))
            }),
            _ => {
                let state = self.states.get(&ObjectKey::of(autoscaler))?;
                Some(scale::scale_target(self.custom_target(namespace, autoscaler)?, state.scale.as_deref()?))
            }
        }
    }

    /// Resolves a `scaleTargetRef` outside the built-in workload groups through discovery.
    fn custom_target(&self, namespace: &str, autoscaler: &HorizontalPodAutoscaler) -> Option<Target> {
        let target = &autoscaler.spec.scale_target_ref;
        let group = target.api_version.as_deref().map(api_group).filter(|group| group.contains('.'))?;
        let resource = self.monitors.resource_of(group, &target.kind)?;
        Some(Target::discovered(&resource, namespace, &target.name))
    }

    /// Returns the response for each of an autoscaler's metrics.
    fn metrics(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        scaled: &ScaleTarget,
        state: &HpaState,
    ) -> Vec<Fetched> {
        let client = MetricsClient {
            namespace: autoscaler.metadata.namespace.as_deref().unwrap_or_default(),
            pods: &scaled.selector,
            responses: &state.responses,
            resource_of: &|group, kind| self.monitors.resource_of(group, kind),
        };
        autoscaler
            .spec
            .metrics
            .iter()
            .flatten()
            .take(METRICS_MAX)
            .map(|metric| client.values(metric))
            .collect()
    }

    /// Returns the names of all autoscalers whose targets select any of `pods`.
    fn competitors(&self, namespace: &str, pods: &[Arc<Pod>]) -> Vec<String> {
        let mut names = Vec::new();
        for autoscaler in self.autoscalers.list_in(namespace) {
            let scaled = self.scaled(namespace, &autoscaler);
            let selector = scaled.as_ref().map(|scaled| &scaled.selector);
            if pods.iter().any(|pod| selects(selector, pod.as_ref())) {
                names.extend(autoscaler.metadata.name.clone());
            }
        }
        names.sort();
        names
    }
}

impl Controller for HorizontalPodAutoscalerController {
    fn reset(&self) {
        self.states.clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            self.states.forget(key);
            return Plan::default();
        };
        let mut state = self.states.get(key).unwrap_or_default();
        if !std::mem::take(&mut state.is_scale_fresh)
            && let Some(target) = self.custom_target(&key.namespace, &autoscaler)
        {
            let path = scale::path(&target);
            return Plan { actions: vec![Action::Read { path }], requeue_after: Some(IMMEDIATELY) };
        }
        let scaled = self.scaled(&key.namespace, &autoscaler);
        let metrics =
            scaled.as_ref().map_or_else(Vec::new, |scaled| self.metrics(&autoscaler, scaled, &state));
        let reads = pending_reads(&metrics);
        // An autoscaler whose metrics change between all syncs must not collect responses for ever.
        if !reads.is_empty() && state.responses.len() <= METRICS_MAX {
            return Plan { actions: reads, requeue_after: Some(IMMEDIATELY) };
        }
        state.responses.clear();
        let labels = scaled.as_ref().and_then(|scaled| scaled.selector.match_labels.as_ref());
        let mut pods = lookup::with_labels(&self.pods, &key.namespace, labels);
        pods.retain(|pod| selects(scaled.as_ref().map(|scaled| &scaled.selector), pod.as_ref()));
        let competitors = self.competitors(&key.namespace, &pods);
        let view = View { autoscaler: &autoscaler, scaled, pods, competitors, metrics, now };
        let actions = plan(&view, &mut state.history);
        self.states.set(key, Some(state));
        Plan { actions, requeue_after: Some(SYNC_PERIOD) }
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        match (action, result) {
            (Action::Read { path }, Ok(result)) => {
                let read = match result {
                    Response::Object(list) => Ok(Arc::new(list.clone())),
                    Response::ReadFailed(cause) => Err(FetchError::Request(cause.clone())),
                    _ => return None,
                };
                let mut state = self.states.get(key).unwrap_or_default();
                if path.ends_with("/scale") {
                    (state.scale, state.is_scale_fresh) = (read.ok(), true);
                } else {
                    state.responses.insert(path.clone(), read);
                }
                self.states.set(key, Some(state));
                None
            }
            (Action::Patch { subresource: "scale", patch, .. }, Err(ActionError::Failed { message, .. })) => {
                let autoscaler = self.autoscalers.get(key)?;
                let text = format!("New size: {}; error: {message}", patch["spec"]["replicas"]);
                Some(Action::warning(autoscaler.as_ref(), "FailedRescale", text))
            }
            _ => None,
        }
    }
}

/// Returns the requests that metrics are waiting for. Several may need the same one.
fn pending_reads(metrics: &[Fetched]) -> Vec<Action> {
    let mut paths = BTreeSet::new();
    for fetched in metrics {
        if let Err(FetchError::Pending(path)) = fetched {
            paths.insert(path.clone());
        }
    }
    paths.into_iter().map(|path| Action::Read { path }).collect()
}

/// The workload that an autoscaler scales.
#[derive(Clone, Debug)]
pub struct ScaleTarget {
    /// The workload's location in the API.
    pub target: Target,
    /// The workload's `spec.replicas`.
    pub replicas: i32,
    /// The workload's pod selector.
    pub selector: LabelSelector,
}

/// The inputs for syncing an autoscaler.
#[derive(Debug)]
pub struct View<'a> {
    /// The autoscaler.
    pub autoscaler: &'a HorizontalPodAutoscaler,
    /// The scale target, if it exists.
    pub scaled: Option<ScaleTarget>,
    /// The target's pods.
    pub pods: Vec<Arc<Pod>>,
    /// The names of all autoscalers whose targets select any of these pods.
    pub competitors: Vec<String>,
    /// The responses for the entries of `spec.metrics`, in their order.
    pub metrics: Vec<Fetched>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync an autoscaler, and records the recommendation in `history`.
pub fn plan(view: &View<'_>, history: &mut History) -> Vec<Action> {
    let autoscaler = view.autoscaler;
    let spec = &autoscaler.spec;
    let mut sync = HpaSync {
        view,
        status: HorizontalPodAutoscalerStatus {
            observed_generation: autoscaler.metadata.generation,
            ..autoscaler.status.clone().unwrap_or_default()
        },
        actions: Vec::new(),
    };
    let Some(scaled) = &view.scaled else {
        let target = &spec.scale_target_ref;
        let (kind, name) = (&target.kind, &target.name);
        let cause = format!("{kind} {name:?} not found");
        let message = format!("the HPA controller was unable to get the target's current scale: {cause}");
        sync.condition("AbleToScale", "False", "FailedGetScale", message);
        sync.actions.push(Action::warning(autoscaler, "FailedGetScale", cause));
        return sync.finish();
    };
    let message = "the HPA controller was able to get the target's current scale";
    sync.condition("AbleToScale", "True", "SucceededGetScale", message.to_owned());
    let current = scaled.replicas;
    sync.status.current_replicas = Some(current);
    let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let (desired, reason) = if current == 0 && !is_scaled_to_zero(autoscaler) {
        let message = "scaling is disabled since the replica count of the target is zero";
        sync.condition("ScalingActive", "False", "ScalingDisabled", message.to_owned());
        (0, String::new())
    } else if current > max {
        (max, "Current number of replicas above Spec.MaxReplicas".to_owned())
    } else if current < min {
        (min, "Current number of replicas below Spec.MinReplicas".to_owned())
    } else {
        match sync.compute_replicas(scaled, history) {
            Some(decided) => decided,
            None => return sync.finish(),
        }
    };
    sync.status.desired_replicas = desired;
    if desired != current {
        sync.rescale(scaled, desired, &reason);
        history.record_scale(view.now, current, desired);
    }
    let mut actions = sync.finish();
    if desired == 0 && current > 0 {
        // The status goes first. If it were lost in a failover or a conflict, the workload would never wake.
        actions.sort_by_key(|action| !matches!(action, Action::Update { .. }));
    }
    actions
}

fn is_scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
}

struct HpaSync<'a> {
    view: &'a View<'a>,
    status: HorizontalPodAutoscalerStatus,
    actions: Vec<Action>,
}

impl HpaSync<'_> {
    fn condition(&mut self, type_: &str, status: &str, reason: &str, message: String) {
        let conditions = self.status.conditions.get_or_insert_default();
        let since = conditions.iter().find(|c| c.type_ == type_ && c.status == status);
        let since = since.and_then(|condition| condition.last_transition_time.clone());
        let updated = HorizontalPodAutoscalerCondition {
            observed_generation: None,
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: since.or(Some(Time(self.view.now))),
        };
        match conditions.iter_mut().find(|condition| condition.type_ == type_) {
            Some(old) => *old = updated,
            None => conditions.push(updated),
        }
    }

    /// Returns the desired replica count and the reason for it, or `None` if it cannot be computed.
    fn compute_replicas(&mut self, scaled: &ScaleTarget, history: &mut History) -> Option<(i32, String)> {
        let spec = &self.view.autoscaler.spec;
        if self.view.competitors.len() > 1 {
            self.report_ambiguous_selector(scaled);
            return None;
        }
        let metrics = spec.metrics.clone().unwrap_or_default();
        let mut best: Option<MetricResult> = None;
        let mut first_error: Option<MetricError> = None;
        let mut invalid = 0;
        let mut currents = Vec::new();
        for (index, metric) in metrics.iter().enumerate().take(METRICS_MAX + 1) {
            let evaluation = Evaluation {
                namespace: self.view.autoscaler.metadata.namespace.as_deref().unwrap_or_default(),
                current: scaled.replicas,
                pods: &self.view.pods,
                tolerance: behavior::tolerance(spec.behavior.as_ref()),
                fetched: self.view.metrics.get(index).unwrap_or(&Err(FetchError::TooMany)),
                now: self.view.now,
            };
            match evaluation.of(metric) {
                Ok(reading) => {
                    currents.push(reading.current.clone());
                    if best.as_ref().is_none_or(|best| best.replicas < reading.replicas) {
                        best = Some(reading);
                    }
                }
                Err(cause) => {
                    invalid += 1;
                    self.actions.push(Action::warning(
                        self.view.autoscaler,
                        cause.reason,
                        cause.message.clone(),
                    ));
                    first_error.get_or_insert(cause);
                }
            }
        }
        self.status.current_metrics = serde_json::from_str(&json!(currents).to_string()).ok();
        let current = scaled.replicas;
        // Scaling down is unsafe while some metrics are unavailable.
        let is_safe = |best: &MetricResult| invalid == 0 || best.replicas >= current;
        let Some(best) = best.filter(is_safe) else {
            let cause = first_error?;
            let text = format!("the HPA was unable to compute the replica count: {}", cause.message);
            self.condition("ScalingActive", "False", cause.reason, text);
            let message = format!(
                "invalid metrics ({invalid} invalid out of {}), first error is: {}: {}",
                metrics.len(),
                cause.operation,
                cause.message
            );
            self.actions.push(Action::warning(self.view.autoscaler, "FailedComputeMetricsReplicas", message));
            return None;
        };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {}", best.name);
        self.condition("ScalingActive", "True", "ValidMetricFound", message);
        let limited = behavior::limit(spec, history, current, best.replicas, self.view.now);
        self.condition("AbleToScale", "True", limited.stabilized.0, limited.stabilized.1.to_owned());
        let (status, reason, message) = limited.limit;
        self.condition("ScalingLimited", status, reason, message.to_owned());
        let reason = if limited.replicas > current {
            format!("{} above target", best.name)
        } else {
            "All metrics below target".to_owned()
        };
        Some((limited.replicas, reason))
    }

    /// Reports pods that are selected by several autoscalers, which would undo each other's changes.
    fn report_ambiguous_selector(&mut self, scaled: &ScaleTarget) {
        let namespace = self.view.autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let competitors: Vec<String> =
            self.view.competitors.iter().map(|name| format!("{{{name} {namespace}}}")).collect();
        let selector = workload_selector(&scaled.selector).map(|selector| selector.to_string());
        let message = format!(
            "pods by selector {} are controlled by multiple HPAs: [{}]",
            selector.unwrap_or_default(),
            competitors.join(" ")
        );
        for reason in ["AmbiguousSelector", "FailedComputeMetricsReplicas"] {
            self.actions.push(Action::warning(self.view.autoscaler, reason, message.clone()));
        }
        self.condition("ScalingActive", "False", "AmbiguousSelector", message);
    }

    fn rescale(&mut self, scaled: &ScaleTarget, desired: i32, reason: &str) {
        self.actions.push(Action::Patch {
            target: scaled.target.clone(),
            subresource: "scale",
            patch: json!({"spec": {"replicas": desired}}),
        });
        let message = format!("New size: {desired}; reason: {reason}");
        self.actions.push(Action::normal(self.view.autoscaler, "SuccessfulRescale", message));
        let message = format!("the HPA controller was able to update the target scale to {desired}");
        self.condition("AbleToScale", "True", "SucceededRescale", message);
        let (status, reason, message) = if desired == 0 {
            ("True", SCALED_TO_ZERO, "the HPA controller scaled the workload to zero")
        } else {
            ("False", "NotScaledToZero", "the HPA controller did not scale the workload to zero")
        };
        self.condition(SCALED_TO_ZERO, status, reason, message.to_owned());
        self.status.last_scale_time = Some(Time(self.view.now));
    }

    /// Appends the status update last, because it reports the preceding actions.
    fn finish(mut self) -> Vec<Action> {
        let old = self.view.autoscaler.status.as_ref();
        if !old
            .is_some_and(|old| equivalent("autoscaling/v2.HorizontalPodAutoscalerStatus", old, &self.status))
        {
            self.actions.push(Action::status(self.view.autoscaler, json!(self.status)));
        }
        self.actions
    }
}
