//! A DaemonSet has one pod on every node that suits it.
//!
//! Reading order: [`placement`] (which nodes suit), [`backoff`] (when failed pods are replaced), then [`plan`].

pub mod backoff;
pub mod placement;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use client::k8s_openapi::api::core::v1::{Node, Pod};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::action::{Action, ActionError, Answer};
use crate::ownership;
use crate::percent::{Round, count};
use crate::pods::{self, BURST, count_i32, next_available, positive};
use crate::reconcile::{Cached, Planned};
use crate::revisions::{self, Current, REVISION_HASH, hash_of};
use crate::workload::{
    Notes, Occasion, Queue, Reconciler, Workload, WorkloadController, Workloads, chooses, watch_controlled,
};
use backoff::Backoffs;
use placement::{pinned_affinity, should_run, target_node};

/// The label with the set's generation when a pod was made.
const TEMPLATE_GENERATION: &str = "pod-template-generation";

/// See the module.
pub struct DaemonSets {
    nodes: Informer<Node>,
    revisions: Informer<ControllerRevision>,
    failures: Notes<Backoffs>,
}

/// Keeps DaemonSets.
pub type DaemonSetController = WorkloadController<DaemonSets>;

impl Workload for DaemonSet {
    fn may_adopt(&self, pod: &Pod) -> bool {
        chooses(self.spec.as_ref().map(|spec| &spec.selector), pod)
    }
}

impl Reconciler for DaemonSets {
    type Owner = DaemonSet;
    type Part = Pod;
    /// How often the name of a new revision was taken.
    type Note = i32;
    const NAME: &'static str = "daemonset-controller";

    fn new(informers: &Informers) -> DaemonSets {
        DaemonSets { nodes: informers.of(), revisions: informers.of(), failures: Notes::default() }
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.nodes), Cached::new(&self.revisions)]
    }

    fn watch(&self, workloads: &Workloads<DaemonSet>, queue: &Queue) {
        watch_controlled::<DaemonSet, _>(&self.revisions, queue);
        let (queue, sets) = (queue.clone(), workloads.clone());
        self.nodes.on_change(move |change| {
            let facts = |node: &Arc<Node>| {
                let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone());
                (node.metadata.labels.clone(), taints)
            };
            if change.old.as_ref().map(facts) != change.new.as_ref().map(facts) {
                sets.queue_all(&queue);
            }
        });
    }

    fn take_over(&self) {
        self.failures.clear();
    }

    fn plan(&self, given: Occasion<'_, DaemonSets>) -> Planned {
        let key = ObjectKey::of(given.owner);
        let view = View {
            set: given.owner,
            pods: given.parts,
            nodes: self.nodes.list(),
            revisions: self.revisions.list_in(&key.namespace),
            collisions: given.note,
            now: given.now,
        };
        let mut failures = self.failures.get(&key).unwrap_or_default();
        let planned = plan(&view, &mut failures);
        self.failures.set(&key, Some(failures));
        planned
    }

    fn plan_without(&self, key: &ObjectKey, _: Vec<Arc<Pod>>) -> Planned {
        self.failures.forget(key);
        Planned::default()
    }

    fn answered(
        &self,
        set: &DaemonSet,
        note: &mut Option<i32>,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        revisions::note_collision(note, action, answer);
        pods::event(set, action, answer).map(|(event, _)| event)
    }
}

/// What a decision about a DaemonSet is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The set.
    pub set: &'a DaemonSet,
    /// The pods of its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// All nodes.
    pub nodes: Vec<Arc<Node>>,
    /// The ControllerRevisions of its namespace.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// How many names for its revision were taken.
    pub collisions: Option<i32>,
    /// The time.
    pub now: Timestamp,
}

/// What to do about a DaemonSet; `failures` is what is remembered of its failed pods, and takes in this decision.
pub fn plan(view: &View<'_>, failures: &mut Backoffs) -> Planned {
    let set = view.set;
    let spec = set.spec.clone().unwrap_or_default();
    let Some(selector) = ownership::workload_selector(&spec.selector) else { return Planned::default() };
    let mut claimed = ownership::claim(set, &selector, view.pods.clone());
    claimed.changes.extend(ownership::claim(set, &selector, view.revisions.clone()).changes);
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    if set.metadata.deletion_timestamp.is_some() {
        return Planned::default();
    }
    let (current, older) = match revisions::current(set, &spec.template, &view.revisions, view.collisions) {
        Current::Known { revision, older } => (revision, older),
        Current::ToWrite(action) => return vec![action].into(),
    };
    let mut by_node: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in &claimed.owned {
        by_node.entry(target_node(pod).unwrap_or_default()).or_default().push(pod.clone());
    }
    let turn = Turn { view, hash: hash_of(&current), by_node };
    let status = turn.status();
    let mut actions = Vec::new();
    if Some(&status) != set.status.as_ref() {
        actions.push(Action::status(set, json!(status)));
    }
    failures.at(set.metadata.generation, view.now);
    let (mut moves, failed_wait) = turn.place(failures);
    if moves.is_empty() {
        moves = turn.update();
    }
    moves.truncate(BURST);
    if !moves.is_empty() {
        actions.push(Action::Together(moves));
    }
    let used: BTreeSet<String> = claimed.owned.iter().map(|pod| hash_label(pod)).collect();
    let is_used = |revision: &ControllerRevision| used.contains(&hash_of(revision));
    actions.extend(revisions::truncate(&older, is_used, spec.revision_history_limit.unwrap_or(10)));
    let available = next_available(&claimed.owned, spec.min_ready_seconds.unwrap_or(0), view.now);
    let again_after = [failed_wait, available].into_iter().flatten().min();
    Planned { actions, again_after }
}

fn hash_label(pod: &Pod) -> String {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION_HASH)).cloned().unwrap_or_default()
}

/// Those that are bound first, and of these the oldest. Times are whole seconds, and a rollout may take less.
fn sort_by_age(pods: &mut [&Arc<Pod>]) {
    pods.sort_by_key(|pod| {
        let metadata = &pod.metadata;
        let generation = metadata.labels.as_ref().and_then(|labels| labels.get(TEMPLATE_GENERATION));
        let generation = generation.and_then(|text| text.parse::<i64>().ok());
        (
            pods::node_name(pod).is_empty(),
            metadata.creation_timestamp.clone(),
            generation,
            metadata.name.clone(),
        )
    });
}

struct Turn<'a> {
    view: &'a View<'a>,
    /// Of the present template.
    hash: String,
    by_node: BTreeMap<String, Vec<Arc<Pod>>>,
}

impl Turn<'_> {
    fn suits(&self, node: &Node) -> (bool, bool) {
        let template = self.view.set.spec.as_ref().and_then(|spec| spec.template.spec.clone());
        should_run(&template.unwrap_or_default(), node)
    }

    fn pods_on(&self, node: &Node) -> &[Arc<Pod>] {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        self.by_node.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn is_available(&self, pod: &Pod) -> bool {
        let min_ready = self.view.set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
        pods::is_available(pod, min_ready, self.view.now)
    }

    /// Makes pods where they lack and removes them where they are too many; and how long to wait
    /// before a failed one is replaced.
    fn place(&self, failures: &mut Backoffs) -> (Vec<Action>, Option<Duration>) {
        let mut moves = Vec::new();
        let mut wait: Option<Duration> = None;
        for node in &self.view.nodes {
            let (start, stay) = self.suits(node);
            let present = self.pods_on(node);
            let live: Vec<&Arc<Pod>> = present.iter().filter(|pod| !pods::is_ending(pod)).collect();
            if !stay {
                moves.extend(live.iter().map(|pod| Action::delete(pod.as_ref(), "")));
                continue;
            }
            if present.is_empty() {
                if start {
                    moves.push(self.create_on(node));
                }
                continue;
            }
            let (ended, running): (Vec<_>, Vec<_>) = live.into_iter().partition(|pod| pods::is_finished(pod));
            for pod in ended {
                let name = node.metadata.name.as_deref().unwrap_or_default();
                let failed = pods::phase(pod) == "Failed";
                let left = if failed { failures.wait(name, self.view.now) } else { None };
                match left {
                    None => {
                        moves.extend([self.about_ended(pod, name, failed), Action::delete(pod.as_ref(), "")])
                    }
                    Some(left) => wait = Some(wait.map_or(left, |earlier| earlier.min(left))),
                }
            }
            moves.extend(self.surplus(running).into_iter().map(|pod| Action::delete(pod, "")));
        }
        // Pods meant for nodes that are gone will never run.
        let names: BTreeSet<&str> =
            self.view.nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect();
        for (_, pods) in self.by_node.iter().filter(|(node, _)| !names.contains(node.as_str())) {
            let unbound = pods.iter().filter(|pod| pods::node_name(pod).is_empty() && !pods::is_ending(pod));
            moves.extend(unbound.map(|pod| Action::delete(pod.as_ref(), "")));
        }
        (moves, wait)
    }

    /// The event about a pod that ended, which none of a DaemonSet should.
    fn about_ended(&self, pod: &Pod, node: &str, failed: bool) -> Action {
        let pod = ObjectKey::of(pod);
        if failed {
            let message = format!("Found failed daemon pod {pod} on node {node}, will try to kill it");
            Action::warning(self.view.set, "FailedDaemonPod", message)
        } else {
            let message = format!("Found succeeded daemon pod {pod} on node {node}, will try to delete it");
            Action::normal(self.view.set, "SucceededDaemonPod", message)
        }
    }

    /// Of the pods of one node that should not be there: all but the oldest of those bound, and while
    /// an update surges, of each kind.
    fn surplus<'p>(&self, mut running: Vec<&'p Arc<Pod>>) -> Vec<&'p Pod> {
        sort_by_age(&mut running);
        let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| hash_label(pod) == self.hash);
        if self.surge() == 0 {
            let all = old.into_iter().chain(new);
            return all.skip(1).map(AsRef::as_ref).collect();
        }
        // The old pod serves until the new one does. If it does not work itself, nothing is lost with it.
        let old_stays = match (old.first(), new.first()) {
            (Some(before), Some(after)) => pods::is_ready(before) && !self.is_available(after),
            _ => true,
        };
        let rest = old.into_iter().skip(usize::from(old_stays)).chain(new.into_iter().skip(1));
        rest.map(AsRef::as_ref).collect()
    }

    fn rolling(&self, select: impl Fn(&Value) -> Value) -> Option<Value> {
        let strategy = self.view.set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return None;
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        Some(select(&json!(rolling)))
    }

    fn amount(&self, field: &str, fallback: i32) -> i32 {
        let desired = count_i32(self.view.nodes.iter().filter(|node| self.suits(node).0).count());
        let value = self.rolling(|rolling| rolling[field].clone()).unwrap_or(Value::Null);
        let parsed = serde_json::from_value(value).ok();
        parsed.and_then(|value| count(&value, desired, Round::Up)).unwrap_or(fallback)
    }

    fn surge(&self) -> i32 {
        self.amount("maxSurge", 0)
    }

    /// Replaces pods of old templates as far as enough nodes stay served.
    fn update(&self) -> Vec<Action> {
        if self.rolling(Value::clone).is_none() {
            return Vec::new();
        }
        let surge = self.surge();
        let bound = if surge > 0 { surge } else { self.amount("maxUnavailable", 1) };
        let mut busy = 0;
        let mut at_once = Vec::new();
        let mut candidates = Vec::new();
        for node in &self.view.nodes {
            let active = self.pods_on(node).iter().filter(|pod| pods::is_active(pod));
            let (new, old): (Vec<_>, Vec<_>) = active.partition(|pod| hash_label(pod) == self.hash);
            match (&new[..], &old[..]) {
                // A node that takes no new pod, as while it is not ready, counts only if its update has begun.
                ([], _) if !self.suits(node).0 => {}
                ([], [pod]) => {
                    let action =
                        if surge > 0 { self.create_on(node) } else { Action::delete(pod.as_ref(), "") };
                    // A pod that does not work is replaced at once: nothing is lost.
                    if self.is_available(pod) {
                        candidates.push(action);
                    } else {
                        busy += i32::from(surge == 0);
                        at_once.push(action);
                    }
                }
                // Only a node with two pods takes part in a surge.
                ([] | [_], []) if surge > 0 => {}
                ([pod], []) if self.is_available(pod) => {}
                _ => busy += 1,
            }
        }
        let room = usize::try_from(bound - busy).unwrap_or(0);
        at_once.extend(candidates.into_iter().take(room));
        at_once
    }

    fn create_on(&self, node: &Node) -> Action {
        let set = self.view.set;
        let spec = set.spec.clone().unwrap_or_default();
        let mut pod = pods::from_template(set, &spec.template);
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
        pods::create(set, pod)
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
            // Of two pods the older one counts, so that a surge is over only when it has left.
            sort_by_age(&mut present);
            let first = present.first();
            if !self.suits(node).0 {
                status.number_misscheduled += i32::from(first.is_some());
                continue;
            }
            status.desired_number_scheduled += 1;
            let Some(pod) = first else { continue };
            status.current_number_scheduled += 1;
            status.number_ready += i32::from(pods::is_ready(pod));
            available += i32::from(self.is_available(pod));
            updated += i32::from(hash_label(pod) == self.hash);
        }
        status.updated_number_scheduled = positive(updated);
        status.number_available = positive(available);
        status.number_unavailable = positive(status.desired_number_scheduled - available);
        status
    }
}
