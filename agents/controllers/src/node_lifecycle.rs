//! Nodes that stop posting are marked, tainted, and their pods told not ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informer, Informers, ObjectKey, Workqueue};
use jiff::Timestamp;
use serde_json::json;
use tokio::time::Instant;

use crate::action::{Action, Target};
use crate::pods::{condition, is_ready, node_name};
use crate::reconcile::{Cached, Controller, Planned};

/// A node that has posted nothing for so long is unknown, unless configured otherwise; as upstream since
/// 1.32.
pub const GRACE: Duration = Duration::from_secs(50);
/// A node that has never posted gets this long.
pub const STARTUP_GRACE: Duration = Duration::from_secs(60);
const PERIOD: Duration = Duration::from_secs(5);
/// Where kubelets renew their Lease objects.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Below this size a zone that is mostly down evicts nothing.
const LARGE_ZONE: usize = 50;

/// The taint of nodes that say they are not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The taint of nodes that say nothing.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const NO_SCHEDULE: &str = "NoSchedule";
const NO_EXECUTE: &str = "NoExecute";

/// See the module.
pub struct NodeLifecycleController {
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    pods: Informer<Pod>,
    /// When each node was last heard of, as seen here: clocks of nodes do not count, nor does it when somebody sets
    /// that of this master.
    heard: Arc<Mutex<BTreeMap<String, Instant>>>,
    grace: Duration,
}

impl NodeLifecycleController {
    /// Over the shared caches; a node that has posted nothing for `grace` is unknown.
    pub fn new(informers: &Informers, grace: Duration) -> NodeLifecycleController {
        NodeLifecycleController {
            nodes: informers.of(),
            leases: informers.of(),
            pods: informers.of(),
            heard: Arc::default(),
            grace,
        }
    }
}

impl Controller for NodeLifecycleController {
    fn name(&self) -> &'static str {
        "node-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.nodes), Cached::new(&self.leases), Cached::new(&self.pods)]
    }

    fn watch(&self, queue: &Arc<Workqueue<ObjectKey>>) {
        let heard = self.heard.clone();
        self.leases.on_change(move |change| {
            let Some(lease) = &change.new else { return };
            if lease.metadata.namespace.as_deref() == Some(LEASE_NAMESPACE) {
                let name = lease.metadata.name.clone().unwrap_or_default();
                heard.lock().unwrap_or_else(PoisonError::into_inner).insert(name, Instant::now());
            }
        });
        let (queue, heard) = (queue.clone(), self.heard.clone());
        self.nodes.on_change(move |change| {
            let Some(node) = change.latest() else { return };
            let key = ObjectKey::of(node.as_ref());
            let mut heard = heard.lock().unwrap_or_else(PoisonError::into_inner);
            if change.new.is_none() {
                heard.remove(&key.name);
            } else if ready_heartbeat(change.old.as_deref()) != ready_heartbeat(change.new.as_deref()) {
                heard.insert(key.name.clone(), Instant::now());
            }
            drop(heard);
            queue.add(key);
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.nodes.list().iter().map(|node| ObjectKey::of(node.as_ref())).collect()
    }

    fn take_over(&self) {
        // A new holder gives every node the whole grace.
        let now = Instant::now();
        self.heard.lock().unwrap_or_else(PoisonError::into_inner).values_mut().for_each(|at| *at = now);
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        let Some(node) = self.nodes.get(key) else { return Planned::default() };
        let silent = {
            let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
            heard.entry(key.name.clone()).or_insert_with(Instant::now).elapsed()
        };
        let is_unknown = ready_status(&node) == "Unknown";
        let mut pods = if is_unknown { self.pods.list() } else { Vec::new() };
        pods.retain(|pod| node_name(pod) == key.name);
        let may_evict = may_evict(&node, &self.nodes.list());
        let actions = plan(&View { node: &node, silent, pods, may_evict, grace: self.grace, now });
        Planned { actions, again_after: Some(PERIOD) }
    }
}

fn conditions(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn condition_status<'a>(node: &'a Node, type_: &str) -> &'a str {
    conditions(node)
        .iter()
        .find(|condition| condition.type_ == type_)
        .map(|condition| condition.status.as_str())
        .unwrap_or_default()
}

/// `True`, `False`, `Unknown`, or empty before the node's first word.
fn ready_status(node: &Node) -> &str {
    condition_status(node, "Ready")
}

fn ready_heartbeat(node: Option<&Node>) -> Option<Time> {
    conditions(node?).iter().find(|condition| condition.type_ == "Ready")?.last_heartbeat_time.clone()
}

/// Whether a node may lose its pods, seeing how many others are down. When all nodes are down it is
/// the masters that are cut off; when most of a small zone is, waiting is wiser than moving, except
/// for nodes whose pods are on their way already.
pub fn may_evict(node: &Node, all: &[Arc<Node>]) -> bool {
    let zone = |node: &Node| -> (Option<String>, Option<String>) {
        let labels = node.metadata.labels.as_ref();
        let label = |key: &str| labels.and_then(|labels| labels.get(key)).cloned();
        (label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
    };
    if !all.iter().any(|node| ready_status(node) == "True") {
        return false;
    }
    let own = zone(node);
    let in_zone: Vec<_> = all.iter().filter(|node| zone(node) == own).collect();
    let ready = in_zone.iter().filter(|node| ready_status(node) == "True").count();
    let down = in_zone.len() - ready;
    let mostly_down = ready > 0 && down > 2 && down * 100 >= in_zone.len() * 55;
    !mostly_down || in_zone.len() > LARGE_ZONE || evicting_taint(node).is_some()
}

/// The taint by which a node that is down loses its pods.
fn evicting_taint(node: &Node) -> Option<&Taint> {
    let mut taints = node.spec.as_ref()?.taints.iter().flatten();
    taints.find(|taint| taint.effect == NO_EXECUTE && [NOT_READY, UNREACHABLE].contains(&taint.key.as_str()))
}

/// What a decision about a node is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The node.
    pub node: &'a Node,
    /// For how long nothing was heard of it.
    pub silent: Duration,
    /// Its pods.
    pub pods: Vec<Arc<Pod>>,
    /// See [`may_evict`].
    pub may_evict: bool,
    /// How long it may be silent.
    pub grace: Duration,
    /// The time.
    pub now: Timestamp,
}

/// What to do about a node: first its conditions, then its taints and its pods' conditions.
pub fn plan(view: &View<'_>) -> Vec<Action> {
    let node = view.node;
    let has_posted = !ready_status(node).is_empty();
    let grace = if has_posted { view.grace } else { STARTUP_GRACE };
    if view.silent > grace && ready_status(node) != "Unknown" {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        return vec![
            mark_unknown(node, view.now),
            Action::normal(node, "NodeNotReady", format!("Node {name} status is now: NodeNotReady")),
        ];
    }
    let mut actions: Vec<Action> = taint(view).into_iter().collect();
    // A kubelet that says it is not ready still knows best about its pods, and would only contradict.
    if ready_status(node) == "Unknown" {
        for pod in view.pods.iter().filter(|pod| is_ready(pod)) {
            actions.push(mark_not_ready(pod, view.now));
            actions.push(Action::warning(pod.as_ref(), "NodeNotReady", "Node is not ready".to_owned()));
        }
    }
    actions
}

fn mark_unknown(node: &Node, now: Timestamp) -> Action {
    let mut all = conditions(node).to_vec();
    for type_ in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match all.iter_mut().find(|condition| condition.type_ == type_) {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                "Unknown".clone_into(&mut condition.status);
                condition.reason = Some("NodeStatusUnknown".to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(Time(now));
            }
            None => all.push(NodeCondition {
                type_: type_.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(Time(now)),
            }),
        }
    }
    let mut silent = node.clone();
    silent.status.get_or_insert_default().conditions = Some(all);
    Action::Update { at: Target::of(node), subresource: "status", object: json!(silent) }
}

/// The taints that follow from conditions; `None` if the node has just these.
fn taint(view: &View<'_>) -> Option<Action> {
    let node = view.node;
    let ready = ready_status(node);
    let unschedulable = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let is_true = |type_: &str| condition_status(node, type_) == "True";
    let managed = [
        (NOT_READY, NO_SCHEDULE, ready == "False"),
        (UNREACHABLE, NO_SCHEDULE, ready == "Unknown"),
        ("node.kubernetes.io/memory-pressure", NO_SCHEDULE, is_true("MemoryPressure")),
        ("node.kubernetes.io/disk-pressure", NO_SCHEDULE, is_true("DiskPressure")),
        ("node.kubernetes.io/pid-pressure", NO_SCHEDULE, is_true("PIDPressure")),
        ("node.kubernetes.io/network-unavailable", NO_SCHEDULE, is_true("NetworkUnavailable")),
        ("node.kubernetes.io/unschedulable", NO_SCHEDULE, unschedulable),
        (NOT_READY, NO_EXECUTE, ready == "False" && view.may_evict),
        (UNREACHABLE, NO_EXECUTE, ready == "Unknown" && view.may_evict),
    ];
    // A node that has not spoken yet keeps the taints it registered with.
    if ready.is_empty() {
        return None;
    }
    let before = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let name = |taint: &Taint| (taint.key.clone(), taint.effect.clone());
    let present: BTreeSet<_> = before.iter().map(name).collect();
    let mut after: Vec<Taint> = before
        .into_iter()
        .filter(|taint| {
            !managed
                .iter()
                .any(|(key, effect, wanted)| !wanted && taint.key == *key && taint.effect == *effect)
        })
        .collect();
    for (key, effect, wanted) in managed {
        if wanted && !present.contains(&(key.to_owned(), effect.to_owned())) {
            // Pods wait no longer for a node that is down now in one way, now in the other.
            let replaced = evicting_taint(node).filter(|_| effect == NO_EXECUTE);
            after.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                value: None,
                time_added: replaced.and_then(|taint| taint.time_added.clone()).or(Some(Time(view.now))),
            });
        }
    }
    if after.iter().map(name).collect::<BTreeSet<_>>() == present {
        return None;
    }
    Some(Action::Patch {
        at: Target::of(node),
        subresource: "",
        patch: json!({
            "metadata": {"resourceVersion": node.metadata.resource_version},
            "spec": {"taints": after},
        }),
    })
}

fn mark_not_ready(pod: &Pod, now: Timestamp) -> Action {
    let mut status = pod.status.clone().unwrap_or_default();
    if let Some(ready) = condition(pod, "Ready") {
        let mut ready = ready.clone();
        "False".clone_into(&mut ready.status);
        ready.last_transition_time = Some(Time(now));
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != "Ready");
        conditions.push(ready);
    }
    let mut silent = pod.clone();
    silent.status = Some(status);
    Action::Update { at: Target::of(pod), subresource: "status", object: json!(silent) }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn node(name: &str, ready: &str, taints: Value) -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": name}, "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        }))
        .expect("a Node")
    }

    fn planned(node: &Node, silent_seconds: u64, may_evict: bool) -> Vec<Action> {
        let now = Timestamp::from_second(1000).expect("a time");
        let silent = Duration::from_secs(silent_seconds);
        plan(&View { node, silent, pods: Vec::new(), may_evict, grace: GRACE, now })
    }

    fn check_taints(ready: &str, taints: Value, may_evict: bool, expected: Option<&[(&str, &str)]>) {
        let actions = planned(&node("n", ready, taints), 1, may_evict);
        let after: Option<Vec<(String, String)>> = actions.first().map(|action| match action {
            Action::Patch { patch, .. } => {
                let taints: Vec<Taint> =
                    serde_json::from_value(patch["spec"]["taints"].clone()).expect("taints");
                taints.into_iter().map(|taint| (taint.key, taint.effect)).collect()
            }
            other => panic!("not a patch: {other:?}"),
        });
        let expected = expected.map(|taints| {
            taints.iter().map(|(key, effect)| ((*key).to_owned(), (*effect).to_owned())).collect::<Vec<_>>()
        });
        assert_eq!(after, expected);
    }

    #[test]
    fn taints_follow_conditions() {
        let both: &[_] = &[(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")];
        check_taints("Unknown", json!([]), true, Some(both));
        check_taints("Unknown", json!([]), false, Some(&both[..1]));
        let not_ready =
            json!([{"key": NOT_READY, "effect": "NoSchedule"}, {"key": "own", "effect": "NoSchedule"}]);
        check_taints("True", not_ready.clone(), true, Some(&[("own", "NoSchedule")]));
        check_taints("False", not_ready, false, None);
        check_taints("True", json!([]), true, None);
    }

    #[test]
    fn an_eviction_that_has_begun_keeps_its_time() {
        let since = json!(Timestamp::UNIX_EPOCH);
        let down =
            node("n", "Unknown", json!([{"key": NOT_READY, "effect": NO_EXECUTE, "timeAdded": since}]));
        let all =
            ["Unknown", "Unknown", "Unknown", "True"].map(|state| Arc::new(node("n", state, json!([]))));
        let actions = planned(&down, 1, may_evict(&down, &all));
        let [Action::Patch { patch, .. }] = &actions[..] else { panic!("not a patch: {actions:?}") };
        assert_eq!(
            patch["spec"]["taints"][1],
            json!({"key": UNREACHABLE, "effect": NO_EXECUTE, "timeAdded": since})
        );
    }

    #[test]
    fn silence_makes_a_node_unknown() {
        let ready = node("n", "True", json!([]));
        assert_eq!(planned(&ready, 50, true), []);
        let actions = planned(&ready, 51, true);
        let [Action::Update { object, .. }, Action::Event { reason: "NodeNotReady", .. }] = &actions[..]
        else {
            panic!("not marked: {actions:?}")
        };
        let ready = &object["status"]["conditions"][0];
        assert_eq!((&ready["status"], &ready["reason"]), (&json!("Unknown"), &json!("NodeStatusUnknown")));
    }

    #[test]
    fn only_the_pods_of_a_silent_node_are_marked_for_it() {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).expect("a Pod"));
        for (ready, marked) in [("True", 0), ("False", 0), ("Unknown", 1)] {
            let (node, pods) = (node("n", ready, json!([])), vec![pod.clone()]);
            let now = Timestamp::UNIX_EPOCH;
            let view = View { node: &node, silent: GRACE, pods, may_evict: true, grace: GRACE, now };
            let is_mark = |action: &&Action| matches!(action, Action::Update { subresource: "status", .. });
            assert_eq!(plan(&view).iter().filter(is_mark).count(), marked, "{ready}");
        }
    }

    #[test]
    fn eviction_waits_when_too_much_is_down() {
        let check = |states: &[&str], expected| {
            let nodes: Vec<Arc<Node>> =
                states.iter().map(|state| Arc::new(node("n", state, json!([])))).collect();
            assert_eq!(may_evict(&nodes[0], &nodes), expected, "{states:?}");
        };
        check(&["Unknown", "True", "True"], true);
        check(&["Unknown", "Unknown", "True"], true);
        check(&["Unknown", "Unknown"], false);
        check(&["Unknown", "Unknown", "Unknown", "True"], false);
    }
}
