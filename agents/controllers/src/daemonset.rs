//! DaemonSet controller: runs one pod on every eligible node. The upstream counterpart is
//! `pkg/controller/daemon`.
//!
//! [`placement`] selects the nodes, and [`backoff`] delays the replacement of failed pods.

pub mod backoff;
pub mod placement;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use client::k8s_openapi::api::core::v1::{Node, Pod};
use client::kube::ResourceExt;
use client::{Informer, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionResult};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{self, selects};
use crate::framework::key_state::KeyState;
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::util::burst::Burst;
use crate::util::history::{self, Current, REVISION_HASH, hash_of};
use crate::util::int_or_percent::{Round, count};
use crate::util::pod::{self, count_i32, next_available, positive};
use backoff::Backoffs;
use placement::{pinned_affinity, should_run, target_node};

/// The pod label that records the DaemonSet generation it was created from.
const TEMPLATE_GENERATION: &str = "pod-template-generation";

/// The DaemonSet reconciler.
pub struct DaemonSets {
    nodes: Informer<Node>,
    revisions: Informer<ControllerRevision>,
    failures: KeyState<Backoffs>,
}

impl Workload for DaemonSet {
    fn may_adopt(&self, pod: &Pod) -> bool {
        selects(Some(&self.spec.selector), pod)
    }
}

impl Reconciler for DaemonSets {
    type Owner = DaemonSet;
    type Dependent = Pod;
    /// The number of revision name collisions.
    type State = i32;
    const NAME: &'static str = "daemonset-controller";

    fn new(builder: &mut Builder<'_>, workloads: &Workloads<DaemonSet>) -> DaemonSets {
        let nodes = builder.cache::<Node>();
        let revisions = builder.cache::<ControllerRevision>();
        builder.enqueue_owner::<DaemonSet, _>(&revisions);
        let sets = workloads.clone();
        builder.on_change(&nodes, move |change, queue| {
            let placement_inputs = |node: &Arc<Node>| {
                let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone());
                (node.metadata.labels.clone(), taints)
            };
            if change.old.as_ref().map(placement_inputs) != change.new.as_ref().map(placement_inputs) {
                sets.enqueue_all(queue);
            }
        });
        DaemonSets { nodes, revisions, failures: KeyState::default() }
    }

    fn reset(&self) {
        self.failures.clear();
    }

    fn plan(&self, input: SyncInput<'_, DaemonSets>) -> Plan {
        let key = ObjectKey::of(input.owner);
        let view = View {
            set: input.owner,
            pods: input.dependents,
            nodes: self.nodes.list(),
            revisions: self.revisions.list_in(&key.namespace),
            collisions: input.state,
            now: input.now,
        };
        let mut failures = self.failures.get(&key).unwrap_or_default();
        let planned = plan(&view, &mut failures);
        self.failures.set(&key, Some(failures));
        planned
    }

    fn plan_deleted(&self, key: &ObjectKey, _: Vec<Arc<Pod>>) -> Plan {
        self.failures.forget(key);
        Plan::default()
    }

    fn on_result(
        &self,
        set: &DaemonSet,
        state: &mut Option<i32>,
        action: &Action,
        result: ActionResult<'_>,
    ) -> Option<Action> {
        history::record_collision(state, action, result);
        pod::event(set, action, result).map(|(event, _)| event)
    }
}

/// The inputs for syncing a DaemonSet.
#[derive(Debug)]
pub struct View<'a> {
    /// The DaemonSet.
    pub set: &'a DaemonSet,
    /// The pods that it may control or adopt.
    pub pods: Vec<Arc<Pod>>,
    /// All nodes.
    pub nodes: Vec<Arc<Node>>,
    /// The ControllerRevisions in its namespace.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// The number of revision name collisions.
    pub collisions: Option<i32>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a DaemonSet, and updates its failed-pod backoff in `failures`.
pub fn plan(view: &View<'_>, failures: &mut Backoffs) -> Plan {
    let set = view.set;
    let spec = set.spec.clone();
    let Some(selector) = controller_ref::workload_selector(&spec.selector) else { return Plan::default() };
    let mut claimed = controller_ref::claim(set, &selector, view.pods.clone());
    claimed.changes.extend(controller_ref::claim(set, &selector, view.revisions.clone()).changes);
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    if set.metadata.deletion_timestamp.is_some() {
        return Plan::default();
    }
    let (current, older) = match history::current(set, &spec.template, &view.revisions, view.collisions) {
        Current::Known { revision, older } => (revision, older),
        Current::ToWrite(action) => return vec![action].into(),
    };
    let mut by_node: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in &claimed.owned {
        by_node.entry(target_node(pod).unwrap_or_default()).or_default().push(pod.clone());
    }
    let sync = DaemonSetSync { view, hash: hash_of(&current), by_node, desired: OnceCell::new() };
    let status = sync.status();
    let mut actions = Vec::new();
    if Some(&status) != set.status.as_ref() {
        actions.push(Action::status(set, json!(status)));
    }
    failures.prune(set.metadata.generation, view.now);
    let (mut pod_actions, failed_wait) = sync.place(failures);
    if pod_actions.is_empty() {
        pod_actions = sync.update();
    }
    if !pod_actions.is_empty() {
        actions.push(Action::Batch(pod_actions));
    }
    let used: BTreeSet<String> = claimed.owned.iter().map(|pod| hash_label(pod)).collect();
    let is_used = |revision: &ControllerRevision| used.contains(&hash_of(revision));
    actions.extend(history::truncate(&older, is_used, spec.revision_history_limit.unwrap_or(10)));
    let available = next_available(&claimed.owned, spec.min_ready_seconds.unwrap_or(0), view.now);
    let requeue_after = [failed_wait, available].into_iter().flatten().min();
    Plan { actions, requeue_after }
}

fn hash_label(pod: &Pod) -> String {
    pod.labels().get(REVISION_HASH).cloned().unwrap_or_default()
}

/// Sorts bound pods first, then oldest first. The generation breaks ties, because timestamps have one-second
/// resolution.
fn sort_by_age(pods: &mut [&Arc<Pod>]) {
    pods.sort_by_key(|pod| {
        let metadata = &pod.metadata;
        let generation = metadata.labels.as_ref().and_then(|labels| labels.get(TEMPLATE_GENERATION));
        let generation = generation.and_then(|text| text.parse::<i64>().ok());
        (
            pod::node_name(pod).is_empty(),
            metadata.creation_timestamp.clone(),
            generation,
            metadata.name.clone(),
        )
    });
}

struct DaemonSetSync<'a> {
    view: &'a View<'a>,
    /// The revision hash of the current template.
    hash: String,
    by_node: BTreeMap<String, Vec<Arc<Pod>>>,
    /// The number of nodes that should run a pod. A surge needs it for each node.
    desired: OnceCell<i32>,
}

impl DaemonSetSync<'_> {
    fn should_run_on(&self, node: &Node) -> (bool, bool) {
        let template = self.view.set.spec.template.spec.as_ref();
        should_run(template.unwrap_or(&Default::default()), node)
    }

    fn pods_on(&self, node: &Node) -> &[Arc<Pod>] {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        self.by_node.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn is_available(&self, pod: &Pod) -> bool {
        let min_ready = self.view.set.spec.min_ready_seconds.unwrap_or(0);
        pod::is_available(pod, min_ready, self.view.now)
    }

    /// Creates missing pods and deletes surplus ones. Also returns the remaining backoff of the next failed
    /// pod.
    fn place(&self, failures: &mut Backoffs) -> (Vec<Action>, Option<Duration>) {
        let mut pod_actions = Burst::default();
        let mut wait: Option<Duration> = None;
        for node in &self.view.nodes {
            let (start, stay) = self.should_run_on(node);
            let present = self.pods_on(node);
            let live: Vec<&Arc<Pod>> = present.iter().filter(|pod| !pod::is_terminating(pod)).collect();
            if !stay {
                pod_actions.extend(live.iter().map(|pod| Action::delete(pod.as_ref(), "")));
                continue;
            }
            if present.is_empty() {
                if start {
                    pod_actions.push(|| self.create_on(node));
                }
                continue;
            }
            let (terminated, running): (Vec<_>, Vec<_>) =
                live.into_iter().partition(|pod| pod::is_finished(pod));
            for pod in terminated {
                let name = node.metadata.name.as_deref().unwrap_or_default();
                let failed = pod::phase(pod) == "Failed";
                let left = if failed { failures.wait(name, self.view.now) } else { None };
                match left {
                    None => pod_actions
                        .extend([self.terminated_event(pod, name, failed), Action::delete(pod.as_ref(), "")]),
                    Some(left) => wait = Some(wait.map_or(left, |earlier| earlier.min(left))),
                }
            }
            pod_actions.extend(self.surplus(running).into_iter().map(|pod| Action::delete(pod, "")));
        }
        // Unbound pods that target a deleted node will never run.
        let names: BTreeSet<&str> =
            self.view.nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect();
        for (_, pods) in self.by_node.iter().filter(|(node, _)| !names.contains(node.as_str())) {
            let unbound =
                pods.iter().filter(|pod| pod::node_name(pod).is_empty() && !pod::is_terminating(pod));
            pod_actions.extend(unbound.map(|pod| Action::delete(pod.as_ref(), "")));
        }
        (pod_actions.into_actions(), wait)
    }

    /// Returns the event for a daemon pod that has terminated.
    fn terminated_event(&self, pod: &Pod, node: &str, failed: bool) -> Action {
        let pod = ObjectKey::of(pod);
        if failed {
            let message = format!("Found failed daemon pod {pod} on node {node}, will try to kill it");
            Action::warning(self.view.set, "FailedDaemonPod", message)
        } else {
            let message = format!("Found succeeded daemon pod {pod} on node {node}, will try to delete it");
            Action::normal(self.view.set, "SucceededDaemonPod", message)
        }
    }

    /// Returns the surplus pods on one node. The oldest pod is kept; during a surge, one old and one new pod
    /// are.
    fn surplus<'p>(&self, mut running: Vec<&'p Arc<Pod>>) -> Vec<&'p Pod> {
        if running.len() < 2 {
            return Vec::new();
        }
        sort_by_age(&mut running);
        let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| hash_label(pod) == self.hash);
        if self.surge() == 0 {
            let all = old.into_iter().chain(new);
            return all.skip(1).map(AsRef::as_ref).collect();
        }
        // Keep the old pod until the new one is available, unless the old one is not ready either.
        let keeps_old = match (old.first(), new.first()) {
            (Some(before), Some(after)) => pod::is_ready(before) && !self.is_available(after),
            _ => true,
        };
        let rest = old.into_iter().skip(usize::from(keeps_old)).chain(new.into_iter().skip(1));
        rest.map(AsRef::as_ref).collect()
    }

    fn rolling(&self, select: impl Fn(&Value) -> Value) -> Option<Value> {
        let strategy = self.view.set.spec.update_strategy.as_ref();
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return None;
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        Some(select(&json!(rolling)))
    }

    fn rolling_limit(&self, field: &str, fallback: i32) -> i32 {
        let eligible = self.view.nodes.iter().filter(|node| self.should_run_on(node).0);
        let desired = *self.desired.get_or_init(|| count_i32(eligible.count()));
        let value = self.rolling(|rolling| rolling[field].clone()).unwrap_or(Value::Null);
        let parsed = serde_json::from_value(value).ok();
        parsed.and_then(|value| count(&value, desired, Round::Up)).unwrap_or(fallback)
    }

    fn surge(&self) -> i32 {
        self.rolling_limit("maxSurge", 0)
    }

    /// Replaces outdated pods within the `maxUnavailable` or `maxSurge` budget.
    fn update(&self) -> Vec<Action> {
        if self.rolling(Value::clone).is_none() {
            return Vec::new();
        }
        let surge = self.surge();
        let bound = if surge > 0 { surge } else { self.rolling_limit("maxUnavailable", 1) };
        let mut in_progress = 0;
        let mut immediate = Vec::new();
        let mut candidates = Vec::new();
        for node in &self.view.nodes {
            let active = self.pods_on(node).iter().filter(|pod| pod::is_active(pod));
            let (new, old): (Vec<_>, Vec<_>) = active.partition(|pod| hash_label(pod) == self.hash);
            match (&new[..], &old[..]) {
                // A node that cannot take a new pod, such as an unready one, counts only if its update has
                // started.
                ([], _) if !self.should_run_on(node).0 => {}
                ([], [pod]) => {
                    // Replace an unavailable pod immediately, since that cannot reduce availability.
                    if self.is_available(pod) {
                        candidates.push((node, *pod));
                    } else {
                        in_progress += i32::from(surge == 0);
                        immediate.push((node, *pod));
                    }
                }
                // Only nodes with two pods count against the surge budget.
                ([] | [_], []) if surge > 0 => {}
                ([pod], []) if self.is_available(pod) => {}
                _ => in_progress += 1,
            }
        }
        let capacity = usize::try_from(bound - in_progress).unwrap_or(0);
        let replaced = immediate.into_iter().chain(candidates.into_iter().take(capacity));
        Burst::of(replaced.map(|(node, pod)| {
            if surge > 0 { self.create_on(node) } else { Action::delete(pod.as_ref(), "") }
        }))
    }

    fn create_on(&self, node: &Node) -> Action {
        let set = self.view.set;
        let spec = set.spec.clone();
        let mut pod = pod::from_template(set, &spec.template);
        let template = spec.template.spec.unwrap_or_default();
        let mut tolerations = template.tolerations.clone().unwrap_or_default();
        tolerations.extend(placement::added_tolerations(&template));
        pod["spec"]["tolerations"] = json!(tolerations);
        pod["spec"]["affinity"] =
            pinned_affinity(&template, node.metadata.name.as_deref().unwrap_or_default());
        pod["metadata"]["labels"][REVISION_HASH] = json!(self.hash);
        if let Some(generation) = set.metadata.generation {
            pod["metadata"]["labels"][TEMPLATE_GENERATION] = json!(generation.to_string());
        }
        pod::create(set, pod)
    }

    fn status(&self) -> DaemonSetStatus {
        let old = self.view.set.status.clone().unwrap_or_default();
        let mut status = DaemonSetStatus {
            observed_generation: self.view.set.metadata.generation,
            collision_count: old.collision_count,
            conditions: old.conditions,
            ..DaemonSetStatus::default()
        };
        let (mut updated, mut available) = (0, 0);
        for node in &self.view.nodes {
            let mut present: Vec<&Arc<Pod>> = self.pods_on(node).iter().collect();
            // Count the older of two pods, so that a surge is complete only when the old pod is gone.
            sort_by_age(&mut present);
            let first = present.first();
            if !self.should_run_on(node).0 {
                status.number_misscheduled += i32::from(first.is_some());
                continue;
            }
            status.desired_number_scheduled += 1;
            let Some(pod) = first else { continue };
            status.current_number_scheduled += 1;
            status.number_ready += i32::from(pod::is_ready(pod));
            available += i32::from(self.is_available(pod));
            updated += i32::from(hash_label(pod) == self.hash);
        }
        status.updated_number_scheduled = positive(updated);
        status.number_available = positive(available);
        status.number_unavailable = positive(status.desired_number_scheduled - available);
        status
    }
}
