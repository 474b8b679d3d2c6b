//! Disruption controller: computes the status of each PodDisruptionBudget (PDB). The upstream counterpart is
//! `pkg/controller/disruption`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use client::k8s_openapi::api::core::v1::{Pod, ReplicationController};
use client::k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use client::kube::ResourceExt;
use client::{Informer, Informers, ObjectKey, label_selector};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::framework::controller_ref::{api_group, controller_of, is_kind};
use crate::util::condition::set_condition;
use crate::util::int_or_percent::{Round, count};
use crate::util::lookup;
use crate::util::pod::{count_i32, is_ready, is_terminating, seconds_between};

/// How long an admitted eviction counts against the budget before the pod is seen terminating, in seconds.
const EVICTION_SECONDS: i64 = 120;
const ALLOWED: &str = "DisruptionAllowed";

struct DisruptionController {
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<Pod>,
    controllers: Informer<ReplicationController>,
    sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
    stateful: Informer<StatefulSet>,
}

/// Creates the PodDisruptionBudget controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("controllermanager", informers).queue_name("disruption");
    let budgets = builder.primary::<PodDisruptionBudget>();
    let pods = builder.cache::<Pod>();
    let controllers = builder.cache::<ReplicationController>();
    let sets = builder.cache::<ReplicaSet>();
    let deployments = builder.cache::<Deployment>();
    let stateful = builder.cache::<StatefulSet>();
    let cached_budgets = budgets.clone();
    builder.on_change(&pods, move |change, queue| {
        let Some(pod) = change.latest() else { return };
        for budget in cached_budgets.list_in(pod.metadata.namespace.as_deref().unwrap_or_default()) {
            let either = [&change.old, &change.new];
            if either.into_iter().flatten().any(|pod| selects(&budget, pod)) {
                queue.add(ObjectKey::of(budget.as_ref()));
            }
        }
    });
    builder.build(DisruptionController { budgets, pods, controllers, sets, deployments, stateful })
}

impl DisruptionController {
    /// Returns the UID and `spec.replicas` of the workload that scales the pods of `owner`.
    fn scale(&self, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
        let key = ObjectKey::new(namespace, owner.name.clone());
        let has_owner_uid = |uid: &Option<String>| uid.as_deref() == Some(owner.uid.as_str());
        let scale = |replicas: Option<i32>| Some((owner.uid.clone(), replicas.unwrap_or(1)));
        match (api_group(&owner.api_version), owner.kind.as_str()) {
            ("", "ReplicationController") => {
                let found = self.controllers.get(&key).filter(|found| has_owner_uid(&found.metadata.uid))?;
                scale(found.spec.as_ref()?.replicas)
            }
            ("apps", "StatefulSet") => {
                let found = self.stateful.get(&key).filter(|found| has_owner_uid(&found.metadata.uid))?;
                scale(found.spec.replicas)
            }
            ("apps", "ReplicaSet") => {
                let found = self.sets.get(&key).filter(|found| has_owner_uid(&found.metadata.uid))?;
                match controller_of(found.as_ref()).filter(|parent| is_kind::<Deployment>(parent)) {
                    None => scale(found.spec.replicas),
                    Some(parent) => {
                        let key = ObjectKey::new(namespace, parent.name.clone());
                        let deployment = self.deployments.get(&key)?;
                        Some((parent.uid.clone(), deployment.spec.replicas.unwrap_or(1)))
                    }
                }
            }
            _ => None,
        }
    }
}

impl Controller for DisruptionController {
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let Some(budget) = self.budgets.get(key) else { return Plan::default() };
        let labels = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()?.match_labels.as_ref());
        let mut pods = lookup::with_labels(&self.pods, &key.namespace, labels);
        pods.retain(|pod| selects(&budget, pod));
        let scale = |owner: &OwnerReference| self.scale(&key.namespace, owner);
        let mut planned = plan(&View { budget: &budget, pods: &pods, scale: &scale, now });
        // An owner's replica count can change without any pod event.
        if budget.spec.as_ref().is_some_and(|spec| !is_absolute(spec.min_available.as_ref())) {
            planned.requeue_after = Some(planned.requeue_after.map_or(RESYNC, |sooner| sooner.min(RESYNC)));
        }
        planned
    }
}

/// The resync period for budgets that depend on the owners' replica counts.
const RESYNC: Duration = Duration::from_secs(30);

fn is_absolute(amount: Option<&IntOrString>) -> bool {
    matches!(amount, Some(IntOrString::Int(_)))
}

/// Returns whether a budget selects a pod. An empty selector matches all pods; a missing one matches none.
fn selects(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    label_selector::selects(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()), pod.labels())
}

/// Resolves a pod's controller to the UID and replica count of the workload that scales it.
pub type Scale<'a> = &'a dyn Fn(&OwnerReference) -> Option<(String, i32)>;

/// The inputs for syncing a budget.
pub struct View<'a> {
    /// The budget.
    pub budget: &'a PodDisruptionBudget,
    /// The pods that it selects.
    pub pods: &'a [Arc<Pod>],
    /// The resolver for the pods' controllers.
    pub scale: Scale<'a>,
    /// The current time.
    pub now: Timestamp,
}

/// The expected pod count and the number that must stay healthy.
struct PodCounts {
    expected: i32,
    healthy: i32,
    unmanaged: usize,
}

/// Returns the actions that update a budget's status.
pub fn plan(view: &View<'_>) -> Plan {
    let budget = view.budget;
    let mut events = Vec::new();
    if view.pods.is_empty() {
        events.push(Action::normal(budget, "NoPods", "No matching pods found".to_owned()));
    }
    let old = budget.status.clone().unwrap_or_default();
    let generation = budget.metadata.generation;
    let (mut status, requeue_after) = match counts(view) {
        Ok(counts) => {
            if counts.unmanaged > 0 {
                let message = "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a \
                    result, the status of the PDB cannot be calculated correctly, which may result in undefined \
                    behavior. To account for these pods please set \".spec.minAvailable\" field of the PDB to an \
                    integer value.";
                events.push(Action::warning(budget, "UnmanagedPods", message.to_owned()));
            }
            let (disrupted, requeue_after) = disrupted(view, &old, &mut events);
            (build_status(view, &old, &counts, disrupted), requeue_after)
        }
        Err(message) => {
            let text = format!("Failed to calculate the number of expected pods: {message}");
            events.push(Action::warning(budget, "CalculateExpectedPodCountFailed", text));
            // Fail safe: allow no disruptions.
            (PodDisruptionBudgetStatus { disruptions_allowed: Some(0), ..old.clone() }, None)
        }
    };
    status.observed_generation = generation;
    let condition = match counts(view) {
        Err(error) => ("False", "SyncFailed", error.to_string()),
        Ok(_) if status.disruptions_allowed > Some(0) => ("True", "SufficientPods", String::new()),
        Ok(_) => ("False", "InsufficientPods", String::new()),
    };
    set_condition(status.conditions.get_or_insert_default(), ALLOWED, condition, generation, view.now);
    let mut actions = Vec::new();
    if status != old {
        actions.push(Action::status(budget, json!(status)));
        actions.extend(events);
    }
    Plan { actions, requeue_after }
}

/// Why the expected number of pods is unknown, in upstream's words.
#[derive(Debug, thiserror::Error)]
enum CountError {
    #[error("invalid value for IntOrString: {0:?}")]
    Malformed(IntOrString),
    #[error("found no controllers for pod {0:?}")]
    NoController(String),
}

fn counts(view: &View<'_>) -> Result<PodCounts, CountError> {
    let spec = view.budget.spec.clone().unwrap_or_default();
    let malformed = |amount: &IntOrString| CountError::Malformed(amount.clone());
    if let Some(max) = &spec.max_unavailable {
        let (expected, unmanaged) = expected(view)?;
        let unavailable = count(max, expected, Round::Up).ok_or_else(|| malformed(max))?;
        return Ok(PodCounts { expected, healthy: (expected - unavailable).max(0), unmanaged });
    }
    match &spec.min_available {
        Some(IntOrString::Int(healthy)) => {
            Ok(PodCounts { expected: count_i32(view.pods.len()), healthy: *healthy, unmanaged: 0 })
        }
        Some(share) => {
            let (expected, unmanaged) = expected(view)?;
            let healthy = count(share, expected, Round::Up).ok_or_else(|| malformed(share))?;
            Ok(PodCounts { expected, healthy, unmanaged })
        }
        None => Ok(PodCounts { expected: count_i32(view.pods.len()), healthy: 0, unmanaged: 0 }),
    }
}

/// Returns the total replica count of the pods' controllers, and the number of pods without a controller.
fn expected(view: &View<'_>) -> Result<(i32, usize), CountError> {
    let mut scales: BTreeMap<String, i32> = BTreeMap::new();
    let mut unmanaged = 0;
    let mut seen: BTreeSet<&str> = BTreeSet::new();
    for pod in view.pods {
        let Some(owner) = controller_of(pod.as_ref()) else {
            unmanaged += 1;
            continue;
        };
        if !seen.insert(&owner.uid) {
            continue;
        }
        let Some((uid, replicas)) = (view.scale)(owner) else {
            return Err(CountError::NoController(pod.metadata.name.clone().unwrap_or_default()));
        };
        scales.insert(uid, replicas);
    }
    Ok((crate::util::pod::saturating_sum(scales.into_values()), unmanaged))
}

/// Returns the admitted evictions that are still pending, and the time until the next one expires.
fn disrupted(
    view: &View<'_>,
    old: &PodDisruptionBudgetStatus,
    events: &mut Vec<Action>,
) -> (BTreeMap<String, Time>, Option<Duration>) {
    let mut waiting = BTreeMap::new();
    let mut next: Option<i64> = None;
    for pod in view.pods.iter().filter(|pod| !is_terminating(pod)) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(Time(at)) = old.disrupted_pods.as_ref().and_then(|pods| pods.get(name)) else { continue };
        let left = EVICTION_SECONDS - seconds_between(*at, view.now);
        if left < 0 {
            let budget = ObjectKey::of(view.budget);
            let message = format!("Pod was expected by PDB {budget} to be deleted but it wasn't");
            events.push(Action::warning(pod.as_ref(), "NotDeleted", message));
        } else {
            next = Some(next.map_or(left, |sooner| sooner.min(left)));
            waiting.insert(name.to_owned(), Time(*at));
        }
    }
    (waiting, next.and_then(|left| u64::try_from(left + 1).ok()).map(Duration::from_secs))
}

fn build_status(
    view: &View<'_>,
    old: &PodDisruptionBudgetStatus,
    counts: &PodCounts,
    disrupted: BTreeMap<String, Time>,
) -> PodDisruptionBudgetStatus {
    let is_disrupted =
        |pod: &Pod| pod.metadata.name.as_ref().is_some_and(|name| disrupted.contains_key(name));
    let healthy = view.pods.iter().filter(|pod| !is_terminating(pod) && !is_disrupted(pod) && is_ready(pod));
    let healthy = count_i32(healthy.count());
    // Allow no disruptions while no pods are expected: the first ones may appear at any time.
    let allowed = if counts.expected > 0 { (healthy - counts.healthy).max(0) } else { 0 };
    PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(counts.healthy),
        expected_pods: Some(counts.expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: Some(disrupted).filter(|pods| !pods.is_empty()),
        ..old.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::typed;

    fn pod(name: &str, ready: bool, owner: Option<&str>) -> Arc<Pod> {
        let owners = owner.map(|uid| {
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": uid, "uid": uid, "controller": true}])
        });
        typed(json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name, "ownerReferences": owners},
            "status": {"conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]},
        }))
    }

    fn planned(spec: Value, status: Value, pods: &[Arc<Pod>]) -> (Value, Vec<&'static str>, Plan) {
        let budget: PodDisruptionBudget = typed(json!({
            "metadata": {"name": "b", "namespace": "ns", "generation": 1}, "spec": spec, "status": status,
        }));
        let scale = |owner: &OwnerReference| (owner.uid == "rs").then(|| ("rs".to_owned(), 4));
        let now = Timestamp::from_second(1000).expect("valid timestamp");
        let planned = plan(&View { budget: &budget, pods, scale: &scale, now });
        let status = planned.actions.first().map(|action| match action {
            Action::Update { object, .. } => object["status"].clone(),
            other => panic!("expected a status update, got {other:?}"),
        });
        let events = planned.actions.iter().filter_map(|action| match action {
            Action::Event { reason, .. } => Some(*reason),
            _ => None,
        });
        (status.unwrap_or_default(), events.collect(), planned)
    }

    /// `expected` is (expectedPods, desiredHealthy, currentHealthy, disruptionsAllowed, condition reason).
    fn check(spec: Value, pods: &[Arc<Pod>], expected: (i32, i32, i32, i32, &str), events: &[&str]) {
        let (status, recorded, _) = planned(spec.clone(), json!(null), pods);
        let of = |key: &str| status[key].as_i64().unwrap_or(-1);
        let (all, desired, current, allowed, reason) = expected;
        assert_eq!(
            [of("expectedPods"), of("desiredHealthy"), of("currentHealthy"), of("disruptionsAllowed")],
            [i64::from(all), i64::from(desired), i64::from(current), i64::from(allowed)],
            "{spec}"
        );
        assert_eq!((&status["conditions"][0]["reason"], recorded.as_slice()), (&json!(reason), events));
    }

    #[test]
    fn status_reflects_healthy_and_expected_pods() {
        let owned =
            |ready: usize| (0..4).map(|i| pod(&format!("p{i}"), i < ready, Some("rs"))).collect::<Vec<_>>();
        check(json!({"minAvailable": 2}), &owned(3), (4, 2, 3, 1, "SufficientPods"), &[]);
        check(json!({"minAvailable": "50%"}), &owned(2), (4, 2, 2, 0, "InsufficientPods"), &[]);
        check(json!({"maxUnavailable": 1}), &owned(4), (4, 3, 4, 1, "SufficientPods"), &[]);
        check(json!({"maxUnavailable": "30%"}), &owned(4), (4, 2, 4, 2, "SufficientPods"), &[]);
        check(json!({"minAvailable": 0}), &[], (0, 0, 0, 0, "InsufficientPods"), &["NoPods"]);
        check(json!({"minAvailable": 1}), &[pod("a", true, None)], (1, 1, 1, 0, "InsufficientPods"), &[]);
        let mut mixed = owned(4);
        mixed.push(pod("a", true, None));
        check(json!({"maxUnavailable": 1}), &mixed, (4, 3, 5, 2, "SufficientPods"), &["UnmanagedPods"]);
    }

    #[test]
    fn unknown_controller_allows_no_disruptions() {
        let (status, events, _) = planned(
            json!({"maxUnavailable": 1}),
            json!({"disruptionsAllowed": 3}),
            &[pod("a", true, Some("x"))],
        );
        assert_eq!(status["disruptionsAllowed"], 0);
        assert_eq!(events, ["CalculateExpectedPodCountFailed"]);
        assert_eq!(status["conditions"][0]["reason"], "SyncFailed");
    }

    #[test]
    fn admitted_eviction_counts_until_it_expires() {
        let pods = [pod("a", true, None), pod("b", true, None)];
        let evicted = |at: &str| json!({"disruptedPods": {"a": at}});
        let (status, _, plan) = planned(json!({"minAvailable": 1}), evicted("1970-01-01T00:16:00Z"), &pods);
        assert_eq!((&status["currentHealthy"], &status["disruptionsAllowed"]), (&json!(1), &json!(0)));
        assert_eq!(plan.requeue_after, Some(Duration::from_secs(81)));
        let (status, events, _) = planned(json!({"minAvailable": 1}), evicted("1970-01-01T00:10:00Z"), &pods);
        assert_eq!((&status["currentHealthy"], &status["disruptedPods"]), (&json!(2), &Value::Null));
        assert_eq!(events, ["NotDeleted"]);
    }

    #[test]
    fn unchanged_status_is_not_rewritten() {
        let pods = [pod("a", true, None)];
        let (status, ..) = planned(json!({"minAvailable": 1}), json!(null), &pods);
        let (_, _, again) = planned(json!({"minAvailable": 1}), status, &pods);
        assert_eq!(again.actions, []);
    }
}
