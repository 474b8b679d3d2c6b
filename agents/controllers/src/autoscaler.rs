//! A HorizontalPodAutoscaler gives a workload as many pods as its metrics ask for.
//!
//! # Deliberately absent
//! Metrics of pods, objects and outside systems: no API of them can be registered yet, and autoscalers
//! that want them say what upstream says then. Targets of custom kinds.
//!
//! Reading order: [`replicas`] (what the metrics ask for), [`behavior`] (what is allowed), then [`plan`].

pub mod behavior;
pub mod replicas;
#[cfg(test)]
mod tests;
mod unserved;

use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use client::k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricSpec,
    MetricTarget,
};
use client::k8s_openapi::api::core::v1::{Pod, ReplicationController};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use client::quantity;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::action::{Action, ActionError, Answer, Target};
use crate::ownership::workload_selector;
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Notes, Queue, chooses, keys_of};
use behavior::History;
use replicas::{Goal, Proposal, Question, propose, samples};

/// How often each autoscaler decides.
const PERIOD: Duration = Duration::from_secs(15);
/// What was read is decided on right after.
const AT_ONCE: Duration = Duration::from_millis(1);

/// See the module.
pub struct HorizontalController {
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<Pod>,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    stateful: Informer<StatefulSet>,
    controllers: Informer<ReplicationController>,
    notes: Notes<Note>,
}

/// What is known of an autoscaler beside its object.
#[derive(Clone, Debug, Default)]
struct Note {
    /// What its pods use, read for the coming decision.
    metrics: Option<Result<Arc<Value>, String>>,
    history: History,
}

impl HorizontalController {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> HorizontalController {
        HorizontalController {
            autoscalers: informers.of(),
            pods: informers.of(),
            deployments: informers.of(),
            sets: informers.of(),
            stateful: informers.of(),
            controllers: informers.of(),
            notes: Notes::default(),
        }
    }

    /// What an autoscaler scales.
    fn scaled(&self, namespace: &str, autoscaler: &HorizontalPodAutoscaler) -> Option<Scaled> {
        fn find<K: Kind>(
            cache: &Informer<K>,
            key: &ObjectKey,
            read: impl Fn(&K) -> Option<(Option<i32>, LabelSelector)>,
        ) -> Option<Scaled> {
            let found = cache.get(key)?;
            let (replicas, selector) = read(&found)?;
            Some(Scaled { at: Target::of(found.as_ref()), replicas: replicas.unwrap_or(1), selector })
        }
        let target = &autoscaler.spec.scale_target_ref;
        let key = ObjectKey::new(namespace, target.name.clone());
        match target.kind.as_str() {
            "Deployment" => find(&self.deployments, &key, |found| {
                found.spec.as_ref().map(|spec| (spec.replicas, spec.selector.clone()))
            }),
            "ReplicaSet" => find(&self.sets, &key, |found| {
                found.spec.as_ref().map(|spec| (spec.replicas, spec.selector.clone()))
            }),
            "StatefulSet" => find(&self.stateful, &key, |found| {
                found.spec.as_ref().map(|spec| (spec.replicas, spec.selector.clone()))
            }),
            "ReplicationController" => find(&self.controllers, &key, |found| {
                let spec = found.spec.as_ref()?;
                let selector = LabelSelector { match_labels: spec.selector.clone(), match_expressions: None };
                Some((spec.replicas, selector))
            }),
            _ => None,
        }
    }
}

impl HorizontalController {
    /// The names of all autoscalers whose targets choose any of these pods.
    fn rivals(&self, namespace: &str, pods: &[Arc<Pod>]) -> Vec<String> {
        let mut names = Vec::new();
        for autoscaler in self.autoscalers.list_in(namespace) {
            let scaled = self.scaled(namespace, &autoscaler);
            let selector = scaled.as_ref().map(|scaled| &scaled.selector);
            if pods.iter().any(|pod| chooses(selector, pod.as_ref())) {
                names.extend(autoscaler.metadata.name.clone());
            }
        }
        names.sort();
        names
    }
}

impl Controller for HorizontalController {
    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![
            Cached::new(&self.autoscalers),
            Cached::new(&self.pods),
            Cached::new(&self.deployments),
            Cached::new(&self.sets),
            Cached::new(&self.stateful),
            Cached::new(&self.controllers),
        ]
    }

    fn watch(&self, queue: &Queue) {
        let queue = queue.clone();
        self.autoscalers.on_change(move |change| {
            // What is written here tells nothing new.
            let spec = |autoscaler: &Arc<HorizontalPodAutoscaler>| autoscaler.spec.clone();
            if change.old.as_ref().map(spec) != change.new.as_ref().map(spec)
                && let Some(autoscaler) = change.latest()
            {
                queue.add(ObjectKey::of(autoscaler.as_ref()));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.autoscalers)
    }

    fn take_over(&self) {
        self.notes.clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            self.notes.forget(key);
            return Planned::default();
        };
        let mut note = self.notes.get(key).unwrap_or_default();
        let metrics = match note.metrics.take() {
            Some(metrics) => metrics,
            None if reads_metrics(&autoscaler) => {
                let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods", key.namespace);
                return Planned { actions: vec![Action::Read { path }], again_after: Some(AT_ONCE) };
            }
            None => Err(String::new()),
        };
        let scaled = self.scaled(&key.namespace, &autoscaler);
        let mut pods = self.pods.list_in(&key.namespace);
        pods.retain(|pod| chooses(scaled.as_ref().map(|scaled| &scaled.selector), pod.as_ref()));
        let rivals = self.rivals(&key.namespace, &pods);
        let view = View { autoscaler: &autoscaler, scaled, pods, rivals, metrics, now };
        let actions = plan(&view, &mut note.history);
        self.notes.set(key, Some(note));
        Planned { actions, again_after: Some(PERIOD) }
    }

    fn answered(
        &self,
        key: &ObjectKey,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        match (action, answer) {
            (Action::Read { .. }, Ok(answer)) => {
                let metrics = match answer {
                    Answer::Object(list) => Ok(Arc::new(list.clone())),
                    Answer::Unreadable(why) => Err(why.clone()),
                    _ => return None,
                };
                let history = self.notes.get(key).unwrap_or_default().history;
                self.notes.set(key, Some(Note { metrics: Some(metrics), history }));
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

fn reads_metrics(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let mut metrics = autoscaler.spec.metrics.iter().flatten();
    metrics.any(|metric| metric.resource.is_some() || metric.container_resource.is_some())
}

/// What is scaled.
#[derive(Clone, Debug)]
pub struct Scaled {
    /// The workload.
    pub at: Target,
    /// How many pods it asks for.
    pub replicas: i32,
    /// Which pods are its.
    pub selector: LabelSelector,
}

/// What a decision about an autoscaler is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The autoscaler.
    pub autoscaler: &'a HorizontalPodAutoscaler,
    /// Its target, if it is there.
    pub scaled: Option<Scaled>,
    /// The target's pods.
    pub pods: Vec<Arc<Pod>>,
    /// The names of all autoscalers whose targets choose any of these pods.
    pub rivals: Vec<String>,
    /// The PodMetricsList of the namespace, or why there is none.
    pub metrics: Result<Arc<Value>, String>,
    /// The time.
    pub now: Timestamp,
}

/// What to do about an autoscaler; `history` is what was decided before, and takes in this decision.
pub fn plan(view: &View<'_>, history: &mut History) -> Vec<Action> {
    let autoscaler = view.autoscaler;
    let spec = &autoscaler.spec;
    let mut turn = Turn {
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
        let why = format!("{kind} {name:?} not found");
        let message = format!("the HPA controller was unable to get the target's current scale: {why}");
        turn.condition("AbleToScale", "False", "FailedGetScale", message);
        turn.actions.push(Action::warning(autoscaler, "FailedGetScale", why));
        return turn.finish();
    };
    let message = "the HPA controller was able to get the target's current scale";
    turn.condition("AbleToScale", "True", "SucceededGetScale", message.to_owned());
    let current = scaled.replicas;
    turn.status.current_replicas = Some(current);
    let (least, most) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let (desired, reason) = if current == 0 && least != 0 {
        let message = "scaling is disabled since the replica count of the target is zero";
        turn.condition("ScalingActive", "False", "ScalingDisabled", message.to_owned());
        (0, String::new())
    } else if current > most {
        (most, "Current number of replicas above Spec.MaxReplicas".to_owned())
    } else if current < least {
        (least, "Current number of replicas below Spec.MinReplicas".to_owned())
    } else {
        match turn.by_metrics(scaled, history) {
            Some(decided) => decided,
            None => return turn.finish(),
        }
    };
    turn.status.desired_replicas = desired;
    if desired != current {
        turn.rescale(scaled, desired, &reason);
        history.changed(view.now, current, desired);
    }
    turn.finish()
}

struct Turn<'a> {
    view: &'a View<'a>,
    status: HorizontalPodAutoscalerStatus,
    actions: Vec<Action>,
}

/// What one metric says.
struct Reading {
    proposal: Proposal,
    name: String,
    current: Value,
}

/// Why a metric says nothing.
struct Unknown {
    reason: &'static str,
    /// What was tried, as the summary of all metrics has it.
    tried: String,
    message: String,
}

impl Turn<'_> {
    fn condition(&mut self, type_: &str, status: &str, reason: &str, message: String) {
        let conditions = self.status.conditions.get_or_insert_default();
        let since = conditions.iter().find(|c| c.type_ == type_ && c.status == status);
        let since = since.and_then(|condition| condition.last_transition_time.clone());
        let fresh = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: since.or(Some(Time(self.view.now))),
        };
        match conditions.iter_mut().find(|condition| condition.type_ == type_) {
            Some(old) => *old = fresh,
            None => conditions.push(fresh),
        }
    }

    /// How many pods there should be, and why; `None` if nobody can tell.
    fn by_metrics(&mut self, scaled: &Scaled, history: &mut History) -> Option<(i32, String)> {
        let spec = &self.view.autoscaler.spec;
        if self.view.rivals.len() > 1 {
            self.refuse_rivals(scaled);
            return None;
        }
        let metrics = spec.metrics.clone().unwrap_or_default();
        let mut best: Option<Reading> = None;
        let mut first_unknown: Option<Unknown> = None;
        let mut unknown = 0;
        let mut currents = Vec::new();
        for metric in &metrics {
            match self.read(metric, scaled) {
                Ok(reading) => {
                    currents.push(reading.current.clone());
                    if best.as_ref().is_none_or(|best| best.proposal.replicas < reading.proposal.replicas) {
                        best = Some(reading);
                    }
                }
                Err(why) => {
                    unknown += 1;
                    self.actions.push(Action::warning(self.view.autoscaler, why.reason, why.message.clone()));
                    first_unknown.get_or_insert(why);
                }
            }
        }
        self.status.current_metrics = serde_json::from_value(json!(currents)).ok();
        let current = scaled.replicas;
        // With a part of the metrics missing it is not safe to shrink.
        let is_safe = |best: &Reading| unknown == 0 || best.proposal.replicas >= current;
        let Some(best) = best.filter(is_safe) else {
            let why = first_unknown?;
            let text = format!("the HPA was unable to compute the replica count: {}", why.message);
            self.condition("ScalingActive", "False", why.reason, text);
            let message = format!(
                "invalid metrics ({unknown} invalid out of {}), first error is: {}: {}",
                metrics.len(),
                why.tried,
                why.message
            );
            self.actions.push(Action::warning(self.view.autoscaler, "FailedComputeMetricsReplicas", message));
            return None;
        };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {}", best.name);
        self.condition("ScalingActive", "True", "ValidMetricFound", message);
        let limited = behavior::limit(spec, history, current, best.proposal.replicas, self.view.now);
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

    /// Two autoscalers of the same pods would undo what the other does.
    fn refuse_rivals(&mut self, scaled: &Scaled) {
        let namespace = self.view.autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let rivals: Vec<String> =
            self.view.rivals.iter().map(|name| format!("{{{name} {namespace}}}")).collect();
        let selector = workload_selector(&scaled.selector).map(|selector| selector.to_string());
        let message = format!(
            "pods by selector {} are controlled by multiple HPAs: [{}]",
            selector.unwrap_or_default(),
            rivals.join(" ")
        );
        for reason in ["AmbiguousSelector", "FailedComputeMetricsReplicas"] {
            self.actions.push(Action::warning(self.view.autoscaler, reason, message.clone()));
        }
        self.condition("ScalingActive", "False", "AmbiguousSelector", message);
    }

    fn read(&self, metric: &MetricSpec, scaled: &Scaled) -> Result<Reading, Unknown> {
        let (resource, container, target) = match (&metric.resource, &metric.container_resource) {
            (Some(source), _) => (source.name.as_str(), None, &source.target),
            (None, Some(source)) => (source.name.as_str(), Some(source.container.as_str()), &source.target),
            (None, None) => return Err(unserved::unknown(metric, &self.view.autoscaler.metadata)),
        };
        let reason =
            if container.is_some() { "FailedGetContainerResourceMetric" } else { "FailedGetResourceMetric" };
        let tried = match container {
            None => format!("failed to get {resource} resource metric value"),
            Some(_) => format!("failed to get {resource} container metric value"),
        };
        let goal = goal(target).ok_or_else(|| Unknown {
            reason,
            tried: tried.clone(),
            message: format!(
                "invalid resource metric source: neither an average utilization target nor an average value target \
                 was set for {resource}"
            ),
        })?;
        let kind = if matches!(goal, Goal::Utilization(_)) { "utilization" } else { "usage" };
        let unknown = |why: String| Unknown {
            reason,
            tried: tried.clone(),
            message: format!("failed to get {resource} {kind}: {why}"),
        };
        let list = self.view.metrics.as_ref().map_err(|why| {
            unknown(format!(
                "unable to get metrics for resource {resource}: unable to fetch metrics from resource metrics API: {why}"
            ))
        })?;
        let proposal = propose(&Question {
            current: scaled.replicas,
            resource,
            container,
            goal,
            tolerance: behavior::tolerance(self.view.autoscaler.spec.behavior.as_ref()),
            pods: &self.view.pods,
            samples: samples(list, resource, container),
            now: self.view.now,
        })
        .map_err(&unknown)?;
        let average = written(resource, proposal.average);
        let current = json!({"averageUtilization": proposal.utilization, "averageValue": average});
        let name = match (container, proposal.utilization) {
            (Some(container), Some(_)) => {
                format!(
                    "{resource} container resource utilization (percentage of request) of container {container}"
                )
            }
            (Some(_), None) => format!("{resource} container resource"),
            (None, Some(_)) => format!("{resource} resource utilization (percentage of request)"),
            (None, None) => format!("{resource} resource"),
        };
        let current = match container {
            Some(container) => json!({"type": "ContainerResource", "containerResource":
                {"name": resource, "container": container, "current": current}}),
            None => json!({"type": "Resource", "resource": {"name": resource, "current": current}}),
        };
        Ok(Reading { proposal, name, current })
    }

    fn rescale(&mut self, scaled: &Scaled, desired: i32, reason: &str) {
        self.actions.push(Action::Patch {
            at: scaled.at.clone(),
            subresource: "scale",
            patch: json!({"spec": {"replicas": desired}}),
        });
        let message = format!("New size: {desired}; reason: {reason}");
        self.actions.push(Action::normal(self.view.autoscaler, "SuccessfulRescale", message));
        let message = format!("the HPA controller was able to update the target scale to {desired}");
        self.condition("AbleToScale", "True", "SucceededRescale", message);
        self.status.last_scale_time = Some(Time(self.view.now));
    }

    /// The status comes last: it tells of what was done.
    fn finish(mut self) -> Vec<Action> {
        if Some(&self.status) != self.view.autoscaler.status.as_ref() {
            self.actions.push(Action::status(self.view.autoscaler, json!(self.status)));
        }
        self.actions
    }
}

fn goal(target: &MetricTarget) -> Option<Goal> {
    let value = target.average_value.as_ref().and_then(quantity::milli).filter(|value| *value > 0);
    let percent = target.average_utilization.filter(|percent| *percent > 0);
    value.map(Goal::AverageValue).or(percent.map(Goal::Utilization))
}

/// An amount in thousandths as a quantity.
fn written(resource: &str, milli: i64) -> Quantity {
    let is_whole = resource != "cpu" || milli % 1000 == 0;
    Quantity(if is_whole { (milli / 1000).to_string() } else { format!("{milli}m") })
}
