//! ReplicaSet and ReplicationController controllers: maintain the desired number of pods. The upstream
//! counterparts are `pkg/controller/replicaset` and `pkg/controller/replication`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus};
use client::k8s_openapi::api::core::v1::{Pod, ReplicationController};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;

use crate::framework::action::{Action, ActionResult};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{self, controller_of, is_controlled_by, selects};
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::util::burst::Burst;
use crate::util::pod::{self, BURST_REPLICAS, Failure, count_i32, next_available, positive};

/// A kind that maintains a number of identical pods. Both kinds are handled through the ReplicaSet types,
/// which are a superset of the ReplicationController types.
pub trait ReplicaKind: Workload + Serialize {
    /// The controller name used in events.
    const CONTROLLER: &'static str;
    /// Returns the spec.
    fn spec(&self) -> ReplicaSetSpec;
    /// Returns the stored status.
    fn status(&self) -> Option<ReplicaSetStatus>;
    /// Drops the status fields that the kind does not have.
    fn supported_status(status: ReplicaSetStatus) -> ReplicaSetStatus {
        status
    }
}

impl Workload for ReplicaSet {
    fn may_adopt(&self, pod: &Pod) -> bool {
        selects(Some(&self.spec.selector), pod)
    }
}

impl ReplicaKind for ReplicaSet {
    const CONTROLLER: &'static str = "replicaset-controller";

    fn spec(&self) -> ReplicaSetSpec {
        self.spec.clone()
    }

    fn status(&self) -> Option<ReplicaSetStatus> {
        self.status.clone()
    }
}

impl Workload for ReplicationController {
    fn may_adopt(&self, pod: &Pod) -> bool {
        selects(Some(&ReplicaKind::spec(self).selector), pod)
    }
}

impl ReplicaKind for ReplicationController {
    const CONTROLLER: &'static str = "replication-controller";

    fn spec(&self) -> ReplicaSetSpec {
        let spec = self.spec.clone().unwrap_or_default();
        ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
            template: spec.template,
        }
    }

    fn status(&self) -> Option<ReplicaSetStatus> {
        serde_json::from_str(&json!(self.status.as_ref()?).to_string()).ok()
    }

    fn supported_status(status: ReplicaSetStatus) -> ReplicaSetStatus {
        ReplicaSetStatus { terminating_replicas: None, ..status }
    }
}

/// The reconciler for both kinds.
pub struct Replicas<S>(PhantomData<fn() -> S>);

impl<S: ReplicaKind> Reconciler for Replicas<S> {
    type Owner = S;
    type Dependent = Pod;
    /// The last failed pod creation or deletion, cleared by the next success.
    type State = Failure;
    const NAME: &'static str = S::CONTROLLER;

    fn new(_: &mut Builder<'_>, _: &Workloads<S>) -> Replicas<S> {
        Replicas(PhantomData)
    }

    fn plan(&self, input: SyncInput<'_, Replicas<S>>) -> Plan {
        let (mut pods, mut related) = (input.dependents, Vec::from_iter(input.owner.meta().uid.clone()));
        for sibling in siblings(input.workloads, input.owner) {
            pods.extend(input.workloads.dependents_of(&ObjectKey::of(sibling.as_ref())));
            related.extend(sibling.meta().uid.clone());
        }
        let failure = input.state.as_ref();
        plan(&View { set: input.owner, pods, related, failure, now: input.now })
    }

    fn on_result(
        &self,
        set: &S,
        state: &mut Option<Failure>,
        action: &Action,
        result: ActionResult<'_>,
    ) -> Option<Action> {
        let (event, failure) = pod::event(set, action, result)?;
        *state = failure;
        Some(event)
    }
}

/// Returns the other sets with the same controller as `set`.
fn siblings<S: ReplicaKind>(sets: &Workloads<S>, set: &S) -> Vec<Arc<S>> {
    let Some(deployment) = controller_of(set) else { return Vec::new() };
    let mut sets = sets.controlled_by(set.meta().namespace.as_deref().unwrap_or_default(), &deployment.name);
    sets.retain(|other| {
        is_controlled_by(other.as_ref(), &deployment.uid) && other.meta().name != set.meta().name
    });
    sets
}

/// Counts the active pods of the related sets on each node.
fn colocated<'a>(related: &[String], pods: &'a [Arc<Pod>]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for pod in pods.iter().filter(|pod| pod::is_active(pod)) {
        if controller_of(pod.as_ref()).is_some_and(|owner| related.contains(&owner.uid)) {
            *counts.entry(pod::node_name(pod)).or_insert(0) += 1;
        }
    }
    counts
}

/// The inputs for syncing a set.
#[derive(Debug)]
pub struct View<'a, S> {
    /// The ReplicaSet or ReplicationController.
    pub set: &'a S,
    /// The pods that it may control or adopt, and those of the related sets.
    pub pods: Vec<Arc<Pod>>,
    /// The UIDs of the sets with the same controller. Scale-down prefers nodes with many of their pods.
    pub related: Vec<String>,
    /// The last pod creation or deletion, if it failed.
    pub failure: Option<&'a Failure>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a set.
pub fn plan<S: ReplicaKind>(view: &View<'_, S>) -> Plan {
    let set = view.set;
    let spec = set.spec();
    let Some(selector) = controller_ref::workload_selector(&spec.selector) else { return Plan::default() };
    let candidates = view.pods.iter().filter(|pod| !pod::is_finished(pod)).cloned().collect();
    let claimed = controller_ref::claim(set, &selector, candidates);
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    let owned: Vec<Arc<Pod>> = claimed.owned;
    let active: Vec<Arc<Pod>> = owned.iter().filter(|pod| pod::is_active(pod)).cloned().collect();
    let terminating = owned.len() - active.len();
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let mut actions = Vec::new();
    let is_terminating = set.meta().deletion_timestamp.is_some();
    let scale = if is_terminating { None } else { scale(view, &active) };
    // Report a failure only while there is something to retry.
    let failure = view.failure.filter(|_| scale.is_some());
    let status = S::supported_status(status(view, &active, terminating, failure));
    if Some(&status) != set.status().as_ref() {
        actions.push(Action::status(set, json!(status)));
    }
    actions.extend(scale);
    Plan { actions, requeue_after: next_available(&active, min_ready, view.now) }
}

/// Creates or deletes pods to reach the desired count.
fn scale<S: ReplicaKind>(view: &View<'_, S>, active: &[Arc<Pod>]) -> Option<Action> {
    let set = view.set;
    let spec = set.spec();
    let wanted = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0);
    match active.len().cmp(&wanted) {
        Ordering::Equal => None,
        Ordering::Less => {
            let template = spec.template.as_ref()?;
            let creates = (active.len()..wanted).map(|_| pod::create(set, pod::from_template(set, template)));
            Some(Action::Batch(Burst::of(creates)))
        }
        Ordering::Greater => {
            let surplus = (active.len() - wanted).min(BURST_REPLICAS);
            let mut order: Vec<&Arc<Pod>> = active.iter().collect();
            let colocated = colocated(&view.related, &view.pods);
            let rank = |pod: &Pod| colocated.get(pod::node_name(pod)).copied().unwrap_or(0);
            order.sort_by(|a, b| pod::deletion_order((a, rank(a)), (b, rank(b)), view.now));
            let delete = |pod: &&Arc<Pod>| Action::delete(pod.as_ref(), "");
            Some(Action::Batch(order.iter().take(surplus).map(delete).collect()))
        }
    }
}

fn status<S: ReplicaKind>(
    view: &View<'_, S>,
    active: &[Arc<Pod>],
    terminating: usize,
    failure: Option<&Failure>,
) -> ReplicaSetStatus {
    let set = view.set;
    let spec = set.spec();
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let old = set.status().unwrap_or_default();
    let template_labels = spec.template.and_then(|template| template.metadata?.labels).unwrap_or_default();
    let is_labeled = |pod: &Pod| {
        let labels = pod.metadata.labels.as_ref();
        template_labels.iter().all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
    };
    let count = |test: &dyn Fn(&Pod) -> bool| count_i32(active.iter().filter(|pod| test(pod)).count());
    ReplicaSetStatus {
        replicas: count_i32(active.len()),
        fully_labeled_replicas: positive(count(&is_labeled)),
        ready_replicas: positive(count(&pod::is_ready)),
        available_replicas: positive(count(&|pod| pod::is_available(pod, min_ready, view.now))),
        terminating_replicas: Some(count_i32(terminating)),
        observed_generation: set.meta().generation,
        conditions: conditions(old.conditions, failure, view.now),
    }
}

fn conditions(
    old: Option<Vec<ReplicaSetCondition>>,
    failure: Option<&Failure>,
    now: Timestamp,
) -> Option<Vec<ReplicaSetCondition>> {
    const FAILURE: &str = "ReplicaFailure";
    let mut conditions = old.unwrap_or_default();
    match failure {
        None => conditions.retain(|condition| condition.type_.as_deref() != Some(FAILURE)),
        // Match upstream: keep the first failure's message until an attempt succeeds.
        Some(_) if conditions.iter().any(|condition| condition.type_.as_deref() == Some(FAILURE)) => {}
        Some(failure) => conditions.push(ReplicaSetCondition {
            type_: Some(FAILURE.to_owned()),
            status: Some("True".to_owned()),
            reason: Some(failure.reason.to_owned()),
            message: Some(failure.message.clone()),
            last_transition_time: Some(Time(now)),
        }),
    }
    Some(conditions).filter(|conditions| !conditions.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::typed;

    fn set(replicas: i32) -> ReplicaSet {
        typed(json!({
            "metadata": {"name": "web-1", "namespace": "ns", "uid": "rs", "generation": 3},
            "spec": {
                "replicas": replicas, "selector": {"matchLabels": {"app": "a"}},
                "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": []}},
            },
        }))
    }

    fn pod(name: &str, state: &str) -> Arc<Pod> {
        let mut object = json!({
            "metadata": {
                "name": name, "namespace": "ns", "uid": name, "labels": {"app": "a"},
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-1",
                    "uid": "rs", "controller": true}],
            },
            "spec": {"nodeName": "n", "containers": []},
            "status": {"phase": "Running"},
        });
        match state {
            "ready" => object["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]),
            "terminating" => object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"),
            "failed" => object["status"]["phase"] = json!("Failed"),
            "orphan" => object["metadata"]["ownerReferences"] = json!([]),
            _ => {}
        }
        typed(object)
    }

    fn planned(set: &ReplicaSet, pods: Vec<Arc<Pod>>, failure: Option<&Failure>) -> Vec<Action> {
        let now = Timestamp::UNIX_EPOCH;
        plan(&View { set, pods, related: Vec::new(), failure, now }).actions
    }

    fn status_of(actions: &[Action]) -> Value {
        let status = actions.iter().find_map(|action| match action {
            Action::Update { subresource: "status", object, .. } => Some(object["status"].clone()),
            _ => None,
        });
        status.expect("valid status is written")
    }

    fn check_scale(replicas: i32, pods: Vec<Arc<Pod>>, created: usize, deleted: &[&str]) {
        let actions = planned(&set(replicas), pods, None);
        let together: Vec<Action> = actions
            .into_iter()
            .flat_map(|action| if let Action::Batch(actions) = action { actions } else { Vec::new() })
            .collect();
        let creates = together.iter().filter(|action| matches!(action, Action::CreateNew { .. })).count();
        let deletes: Vec<&str> = together
            .iter()
            .filter_map(|action| match action {
                Action::Delete { target, .. } => Some(target.name.as_str()),
                _ => None,
            })
            .collect();
        assert_eq!((creates, deletes.as_slice()), (created, deleted));
    }

    #[test]
    fn pods_are_created_and_deleted_to_match_replicas() {
        check_scale(2, vec![], 2, &[]);
        check_scale(2, vec![pod("a", "ready"), pod("b", "failed"), pod("c", "terminating")], 1, &[]);
        check_scale(1, vec![pod("a", "ready"), pod("b", "")], 0, &["b"]);
        check_scale(1, vec![pod("a", "ready")], 0, &[]);
        check_scale(1000, vec![], BURST_REPLICAS, &[]);
    }

    #[test]
    fn large_template_is_not_copied_for_a_whole_burst() {
        let mut set = json!(set(i32::MAX));
        let env = vec![json!({"name": "a"}); 20_000];
        set["spec"]["template"]["spec"]["containers"] = json!([{"name": "c", "env": env}]);
        let actions = planned(&typed(set), vec![], None);
        assert!(matches!(actions.last(), Some(Action::Batch(creates)) if creates.len() == 1));
    }

    #[test]
    fn orphans_are_adopted_before_scaling() {
        let actions = planned(&set(2), vec![pod("a", "orphan")], None);
        let [Action::VerifyUnchanged { .. }, Action::Patch { target, .. }] = &actions[..] else {
            panic!("expected an adoption, got {actions:?}")
        };
        assert_eq!(target.name, "a");
    }

    #[test]
    fn status_is_written_only_when_it_changes() {
        let mut set = set(2);
        let pods = vec![pod("a", "ready"), pod("b", ""), pod("c", "terminating")];
        let status = status_of(&planned(&set, pods.clone(), None));
        let expected = json!({
            "replicas": 2, "readyReplicas": 1, "availableReplicas": 1, "fullyLabeledReplicas": 2,
            "observedGeneration": 3, "terminatingReplicas": 1,
        });
        assert_eq!(status, expected);
        set.status = typed(status);
        assert_eq!(planned(&set, pods, None), []);
    }

    #[test]
    fn replication_controller_syncs_like_a_replica_set() {
        let set: ReplicationController = typed(json!({
            "metadata": {"name": "old", "namespace": "ns", "uid": "rc", "generation": 1},
            "spec": {"replicas": 1, "selector": {"app": "a"},
                "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": []}}},
        }));
        let now = Timestamp::UNIX_EPOCH;
        let planned = plan(&View { set: &set, pods: vec![], related: vec![], failure: None, now });
        let [Action::Update { object, .. }, Action::Batch(creates)] = &planned.actions[..] else {
            panic!("expected a status update and a creation, got {planned:?}")
        };
        assert_eq!(object["status"], json!({"replicas": 0, "observedGeneration": 1}));
        let [Action::CreateNew { object, .. }] = &creates[..] else {
            panic!("expected one creation, got {creates:?}")
        };
        let owner = &object["metadata"]["ownerReferences"][0];
        assert_eq!((&owner["apiVersion"], &owner["kind"]), (&json!("v1"), &json!("ReplicationController")));
    }

    #[test]
    fn replica_failure_is_reported_while_scaling_is_pending() {
        let failure = Failure { reason: "FailedCreate", message: "quota".to_owned() };
        let status = status_of(&planned(&set(1), vec![], Some(&failure)));
        assert_eq!(status["conditions"][0]["message"], "quota");
        let status = status_of(&planned(&set(0), vec![], Some(&failure)));
        assert_eq!(status["conditions"], Value::Null);
    }
}
