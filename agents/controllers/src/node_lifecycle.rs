//! Node lifecycle controller: monitors node heartbeats, taints nodes by condition, and marks the pods of
//! unreachable nodes as not ready. The upstream counterpart is `pkg/controller/nodelifecycle`.
//!
//! The cache of Leases lags when the master is overloaded. A node that seems silent is therefore marked only after its
//! Lease has been read from the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informer, Informers, ObjectKey};
use cluster_probes::Mutant;
use fencing::LEASE_NAMESPACE;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use crate::framework::action::{Action, ActionResult, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::lookup;
use crate::util::pod::{condition, is_ready, node_name};

/// The default node monitor grace period: the time without a heartbeat after which a node becomes `Unknown`.
/// Matches upstream since 1.32.
pub const GRACE: Duration = Duration::from_secs(50);
/// The grace period for a node that has never posted its status.
pub const STARTUP_GRACE: Duration = Duration::from_secs(60);
const MONITOR_PERIOD: Duration = Duration::from_secs(5);
/// The zone size up to which evictions stop while the zone is partially disrupted.
const LARGE_ZONE: usize = 50;

/// The taint for nodes whose `Ready` condition is `False`.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The taint for nodes whose `Ready` condition is `Unknown`.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const NO_SCHEDULE: &str = "NoSchedule";
const NO_EXECUTE: &str = "NoExecute";

/// The last heartbeat of a node. A local monotonic clock makes its times independent of clock skew and wall-clock changes.
struct Heartbeat {
    observed_at: Instant,
    /// The newest resourceVersion of the node's Lease that has been observed.
    lease_version: u64,
    /// When the last read of the Lease was planned.
    read_at: Instant,
    /// The time up to which a read has shown that there was no further renewal.
    silent_until: Instant,
}

impl Heartbeat {
    fn now() -> Heartbeat {
        let now = heartbeat_clock();
        Heartbeat { observed_at: now, lease_version: 0, read_at: now, silent_until: now }
    }

    /// Counts each renewal once, although both a read and the cache may report it.
    fn observe_lease(&mut self, resource_version: Option<&str>) {
        let version = resource_version.and_then(|version| version.parse().ok()).unwrap_or(0);
        if version > self.lease_version {
            self.lease_version = version;
            self.observed_at = heartbeat_clock();
        }
    }
}

struct NodeLifecycleController {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    last_heartbeat: Arc<Mutex<BTreeMap<String, Heartbeat>>>,
    zones: Arc<Mutex<Zones>>,
    grace: Duration,
}

/// Creates a controller that marks a node `Unknown` after `grace` without a heartbeat.
pub fn controller(informers: &Informers, grace: Duration) -> Runnable {
    let mut builder = Builder::new("node-controller", informers).queue_name("node_lifecycle_controller");
    let nodes = builder.cache::<Node>();
    let leases = builder.cache::<Lease>();
    let pods = builder.cache::<Pod>();
    let controller =
        NodeLifecycleController { nodes, pods, last_heartbeat: Arc::default(), zones: Arc::default(), grace };
    builder.start_with(&controller.nodes, Informer::keys);
    let last_heartbeat = controller.last_heartbeat.clone();
    leases.on_change(move |change| {
        let Some(lease) = &change.new else { return };
        if lease.metadata.namespace.as_deref() == Some(LEASE_NAMESPACE) {
            let name = lease.metadata.name.clone().unwrap_or_default();
            let version = lease.metadata.resource_version.as_deref();
            last_heartbeat.lock().entry(name).or_insert_with(Heartbeat::now).observe_lease(version);
        }
    });
    let (last_heartbeat, zones) = (controller.last_heartbeat.clone(), controller.zones.clone());
    builder.on_change(&controller.nodes, move |change, queue| {
        let Some(node) = change.latest() else { return };
        let key = ObjectKey::of(node.as_ref());
        zones.lock().set(&key.name, change.new.as_deref());
        let mut last_heartbeat = last_heartbeat.lock();
        if change.new.is_none() {
            last_heartbeat.remove(&key.name);
        } else if ready_heartbeat(change.old.as_deref()) != ready_heartbeat(change.new.as_deref()) {
            last_heartbeat.entry(key.name.clone()).or_insert_with(Heartbeat::now).observed_at =
                heartbeat_clock();
        }
        drop(last_heartbeat);
        queue.add(key);
    });
    builder.build(controller)
}

impl Controller for NodeLifecycleController {
    fn reset(&self) {
        // After a leader change, give every node a full grace period.
        let now = heartbeat_clock();
        self.last_heartbeat.lock().values_mut().for_each(|heartbeat| heartbeat.observed_at = now);
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let Some(node) = self.nodes.get(key) else { return Plan::default() };
        let mut last_heartbeat = self.last_heartbeat.lock();
        let heartbeat = last_heartbeat.entry(key.name.clone()).or_insert_with(Heartbeat::now);
        let since_heartbeat = heartbeat.silent_until - heartbeat.observed_at;
        let seems_lost = is_newly_lost(&node, heartbeat_clock() - heartbeat.observed_at, self.grace);
        if seems_lost && !is_newly_lost(&node, since_heartbeat, self.grace) {
            heartbeat.read_at = heartbeat_clock();
            let target = Target::new("coordination.k8s.io/v1", "leases", LEASE_NAMESPACE, &key.name);
            return Plan { actions: vec![Action::Get { target }], requeue_after: Some(Duration::ZERO) };
        }
        drop(last_heartbeat);
        let is_unknown = ready_status(&node) == "Unknown";
        let mut pods = if is_unknown { lookup::pods_on_node(&self.pods, &key.name) } else { Vec::new() };
        pods.retain(|pod| node_name(pod) == key.name);
        let may_evict = self.zones.lock().may_evict(&node);
        let actions = plan(&View { node: &node, since_heartbeat, pods, may_evict, grace: self.grace, now });
        Plan { actions, requeue_after: Some(MONITOR_PERIOD) }
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        if let (Action::Get { .. }, Ok(response)) = (action, result)
            && let Some(heartbeat) = self.last_heartbeat.lock().get_mut(&key.name)
        {
            heartbeat.silent_until = heartbeat.read_at;
            if let Response::Object(lease) = response {
                heartbeat.observe_lease(lease["metadata"]["resourceVersion"].as_str());
            }
        }
        None
    }
}

/// Returns whether a node that has sent no heartbeat for `silence` has yet to be marked `Unknown`.
fn is_newly_lost(node: &Node, silence: Duration, grace: Duration) -> bool {
    match ready_status(node) {
        "Unknown" => false,
        "" => silence > STARTUP_GRACE,
        _ => silence > grace,
    }
}

/// Reads the clock that times heartbeats.
fn heartbeat_clock() -> Instant {
    if Mutant::HeartbeatsByWallClock.is_active() {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        return *ORIGIN + component_base::env::now().as_duration().unsigned_abs();
    }
    Instant::now()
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

/// Returns the status of the `Ready` condition, or an empty string if the node has never posted it.
fn ready_status(node: &Node) -> &str {
    condition_status(node, "Ready")
}

fn ready_heartbeat(node: Option<&Node>) -> Option<Time> {
    conditions(node?).iter().find(|condition| condition.type_ == "Ready")?.last_heartbeat_time.clone()
}

/// The region and zone labels of a node.
type Zone = [Option<String>; 2];

fn zone_of(node: &Node) -> Zone {
    ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"]
        .map(|key| node.metadata.labels.as_ref()?.get(key).cloned())
}

/// The numbers of ready and other nodes in each zone, updated with each node event.
#[derive(Debug, Default)]
pub struct Zones {
    /// The zone of each node, and whether the node is ready.
    nodes: BTreeMap<String, (Zone, bool)>,
    counts: BTreeMap<(Zone, bool), usize>,
    ready: usize,
}

impl Zones {
    /// Records the state of a node, or its deletion.
    fn set(&mut self, name: &str, node: Option<&Node>) {
        if let Some(before) = self.nodes.remove(name) {
            self.ready -= usize::from(before.1);
            if let Some(count @ 2..) = self.counts.remove(&before) {
                self.counts.insert(before, count - 1);
            }
        }
        if let Some(node) = node {
            let state = (zone_of(node), ready_status(node) == "True");
            self.ready += usize::from(state.1);
            *self.counts.entry(state.clone()).or_default() += 1;
            self.nodes.insert(name.to_owned(), state);
        }
    }

    /// Returns whether pods may be evicted from `node`.
    ///
    /// If all nodes are down, the masters are probably partitioned, so nothing is evicted. If most of a small
    /// zone is down, only evictions that have already started continue.
    pub fn may_evict(&self, node: &Node) -> bool {
        let [ready, down] =
            [true, false].map(|is_ready| self.counts.get(&(zone_of(node), is_ready)).copied().unwrap_or(0));
        let mostly_down = ready > 0 && down > 2 && down * 100 >= (ready + down) * 55;
        self.ready > 0 && (!mostly_down || ready + down > LARGE_ZONE || evicting_taint(node).is_some())
    }
}

/// Returns the node's not-ready or unreachable `NoExecute` taint.
fn evicting_taint(node: &Node) -> Option<&Taint> {
    let mut taints = node.spec.as_ref()?.taints.iter().flatten();
    taints.find(|taint| taint.effect == NO_EXECUTE && [NOT_READY, UNREACHABLE].contains(&taint.key.as_str()))
}

/// The inputs for syncing a node.
#[derive(Debug)]
pub struct View<'a> {
    /// The node.
    pub node: &'a Node,
    /// The time for which the node is known to have sent no heartbeat.
    pub since_heartbeat: Duration,
    /// The pods bound to it.
    pub pods: Vec<Arc<Pod>>,
    /// The result of [`Zones::may_evict`].
    pub may_evict: bool,
    /// The node monitor grace period.
    pub grace: Duration,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a node: its conditions first, then its taints and its pods' readiness.
pub fn plan(view: &View<'_>) -> Vec<Action> {
    let node = view.node;
    if is_newly_lost(node, view.since_heartbeat, view.grace) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        return vec![
            mark_unknown(node, view.now),
            Action::normal(node, "NodeNotReady", format!("Node {name} status is now: NodeNotReady")),
        ];
    }
    let mut actions: Vec<Action> = taint(view).into_iter().collect();
    // A kubelet that reports `Ready=False` still owns its pods' status and would overwrite the change.
    if ready_status(node) == "Unknown" {
        actions.extend(Action::per_object(view.pods.iter().filter(|pod| is_ready(pod)).map(|pod| {
            let event = Action::warning(pod.as_ref(), "NodeNotReady", "Node is not ready".to_owned());
            vec![mark_not_ready(pod, view.now), event]
        })));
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
    let mut updated = node.clone();
    updated.status.get_or_insert_default().conditions = Some(all);
    Action::Update { target: Target::of(node), subresource: "status", object: json!(updated) }
}

/// Returns a patch that syncs the condition-based taints, or `None` if they are up to date.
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
    // A node that has not posted its status keeps the taints it registered with.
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
            // Keep `timeAdded` when switching between not-ready and unreachable, so that tolerations do not
            // restart.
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
    Some(Action::patch_version(node, "", json!({"spec": {"taints": after}})))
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
    Action::status(pod, json!(status))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::{at, flatten, patch_of, typed};

    fn node(name: &str, ready: &str, taints: Value) -> Node {
        typed(json!({
            "metadata": {"name": name}, "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        }))
    }

    fn may_evict(node: &Node, all: &[Arc<Node>]) -> bool {
        let mut zones = Zones::default();
        // Earlier states of a node, and deleted nodes, must leave no trace.
        (0..=all.len()).for_each(|name| zones.set(&name.to_string(), all.last().map(Arc::as_ref)));
        (0..=all.len()).for_each(|name| zones.set(&name.to_string(), all.get(name).map(Arc::as_ref)));
        zones.may_evict(node)
    }

    fn planned(node: &Node, seconds_since_heartbeat: u64, may_evict: bool) -> Vec<Action> {
        let now = at(1000);
        let since_heartbeat = Duration::from_secs(seconds_since_heartbeat);
        plan(&View { node, since_heartbeat, pods: Vec::new(), may_evict, grace: GRACE, now })
    }

    fn check_taints(ready: &str, taints: Value, may_evict: bool, expected: Option<&[(&str, &str)]>) {
        let actions = planned(&node("n", ready, taints), 1, may_evict);
        let after: Option<Vec<(String, String)>> = actions.first().map(|action| {
            let taints: Vec<Taint> = typed(patch_of(action)["spec"]["taints"].clone());
            taints.into_iter().map(|taint| (taint.key, taint.effect)).collect()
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
    fn replacing_no_execute_taint_keeps_time_added() {
        let since = json!(Timestamp::UNIX_EPOCH);
        let down =
            node("n", "Unknown", json!([{"key": NOT_READY, "effect": NO_EXECUTE, "timeAdded": since}]));
        let all =
            ["Unknown", "Unknown", "Unknown", "True"].map(|state| Arc::new(node("n", state, json!([]))));
        let actions = planned(&down, 1, may_evict(&down, &all));
        let [Action::Patch { patch, .. }] = &actions[..] else { panic!("expected a patch, got {actions:?}") };
        assert_eq!(
            patch["spec"]["taints"][1],
            json!({"key": UNREACHABLE, "effect": NO_EXECUTE, "timeAdded": since})
        );
    }

    #[test]
    fn missed_heartbeats_mark_node_unknown() {
        let ready = node("n", "True", json!([]));
        assert_eq!(planned(&ready, 50, true), []);
        let actions = planned(&ready, 51, true);
        let [Action::Update { object, .. }, Action::Event { reason: "NodeNotReady", .. }] = &actions[..]
        else {
            panic!("expected a status update and an event, got {actions:?}")
        };
        let ready = &object["status"]["conditions"][0];
        assert_eq!((&ready["status"], &ready["reason"]), (&json!("Unknown"), &json!("NodeStatusUnknown")));
    }

    #[test]
    fn pods_are_marked_not_ready_only_on_unknown_nodes() {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        let pod: Arc<Pod> = typed(pod);
        for (ready, marked) in [("True", 0), ("False", 0), ("Unknown", 1)] {
            let (node, pods) = (node("n", ready, json!([])), vec![pod.clone()]);
            let now = Timestamp::UNIX_EPOCH;
            let view = View { node: &node, since_heartbeat: GRACE, pods, may_evict: true, grace: GRACE, now };
            let is_mark = |action: &&Action| matches!(action, Action::Update { subresource: "status", .. });
            assert_eq!(flatten(plan(&view)).iter().filter(is_mark).count(), marked, "{ready}");
        }
    }

    #[test]
    fn eviction_stops_when_most_nodes_are_down() {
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
