//! The scheduling algorithm: filter the nodes, score them, and pick the best. The upstream counterpart is
//! `pkg/scheduler/schedule_one.go`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;

use crate::plugins::inter_pod_affinity::Affinity;
use crate::plugins::node_fit::FilterFailure;
use crate::plugins::topology_spread::Spread;
use crate::plugins::{node_fit, node_volume_limits, score, topology_spread, volume_binding};
use crate::snapshot::{ClusterView, NodeView, Resources, nominated_node, priority, requests};

/// The reasons why a pod fits no node (upstream's `FitError`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unschedulable {
    /// The filter failures, by node name.
    pub failures: BTreeMap<String, Vec<FilterFailure>>,
    /// A reason that rules out every node, such as a missing claim.
    pub unready: Option<String>,
}

impl Unschedulable {
    /// Rules out every node for one reason.
    pub(crate) fn everywhere(why: String, view: &ClusterView) -> Unschedulable {
        let unresolvable = |name: &String| (name.clone(), vec![FilterFailure::unresolvable(why.clone())]);
        Unschedulable { failures: view.nodes.keys().map(unresolvable).collect(), unready: Some(why) }
    }
}

impl fmt::Display for Unschedulable {
    /// Uses upstream's format: `0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu.`
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.failures.is_empty() {
            return f.write_str("no nodes available to schedule pods");
        }
        if let Some(why) = &self.unready {
            return write!(f, "0/{} nodes are available: {why}.", self.failures.len());
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for failure in self.failures.values().flatten() {
            *counts.entry(&failure.reason).or_insert(0) += 1;
        }
        let mut reasons: Vec<String> =
            counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        reasons.sort();
        write!(f, "0/{} nodes are available: {}.", self.failures.len(), reasons.join(", "))
    }
}

/// The filters for one pod. Cluster-wide state is computed once, not per node.
pub struct Filters<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) view: &'a ClusterView,
    requests: Resources,
    others: PreFilterState<'a>,
}

/// The cluster-wide state that the filters need.
struct PreFilterState<'a> {
    /// The pod's `ReadWriteOncePod` claims that another pod already uses.
    claims_held: Vec<String>,
    spread: Vec<Spread<'a>>,
    affinity: Affinity<'a>,
}

impl<'a> PreFilterState<'a> {
    /// Computes the state, substituting `changed` for the node with the same name.
    fn new(pod: &'a Pod, view: &'a ClusterView, changed: Option<&'a NodeView>) -> PreFilterState<'a> {
        let nodes = view.influencing(pod, changed);
        PreFilterState {
            claims_held: volume_binding::conflicting_claims(pod, &nodes, view),
            spread: topology_spread::constraints(pod, "DoNotSchedule", &nodes),
            affinity: Affinity::new(pod, &nodes, view),
        }
    }
}

impl<'a> Filters<'a> {
    /// Prepares the filters for `pod`.
    pub fn new(pod: &'a Pod, view: &'a ClusterView) -> Filters<'a> {
        Filters { pod, view, requests: requests(pod), others: PreFilterState::new(pod, view, None) }
    }

    /// Returns why the pod does not fit `node`; empty if it fits.
    ///
    /// Nominated pods of equal or higher priority count as running on the node. The pod must also fit without
    /// them, because they may end up elsewhere and so cannot satisfy its affinity.
    pub fn failures(&self, node: &NodeView) -> Vec<FilterFailure> {
        self.with_nominated(node, false)
    }

    /// Like [`Filters::failures`], but for a hypothetical state of a node.
    pub fn failures_if(&self, changed: &NodeView) -> Vec<FilterFailure> {
        self.with_nominated(changed, true)
    }

    fn with_nominated(&self, node: &NodeView, is_changed: bool) -> Vec<FilterFailure> {
        let takes_precedence = |other: &&Arc<Pod>| {
            priority(other) >= priority(self.pod) && other.metadata.uid != self.pod.metadata.uid
        };
        let first: Vec<Arc<Pod>> = node.nominated.iter().filter(takes_precedence).cloned().collect();
        if !first.is_empty() {
            let failures = self.filter(&node.with(first), true);
            if !failures.is_empty() {
                return failures;
            }
        }
        self.filter(node, is_changed)
    }

    fn filter(&self, node: &NodeView, is_changed: bool) -> Vec<FilterFailure> {
        let devices = self.view.devices.as_deref();
        let reduced = devices.map(|devices| devices.requests_on(node, self.requests.clone()));
        let alone = node_fit::failures(self.pod, reduced.as_ref().unwrap_or(&self.requests), node);
        if !alone.is_empty() {
            return alone;
        }
        let changed = is_changed.then(|| PreFilterState::new(self.pod, self.view, Some(node)));
        let others = changed.as_ref().unwrap_or(&self.others);
        volume_binding::failure(self.pod, node, self.view, &others.claims_held)
            .or_else(|| {
                node_volume_limits::failure(self.pod, node, self.view.volumes.attachments.as_deref()?)
            })
            .or_else(|| topology_spread::failure(&others.spread, node))
            .or_else(|| others.affinity.failure(node))
            .or_else(|| devices?.failure(node).map(FilterFailure::unresolvable))
            .into_iter()
            .collect()
    }
}

/// The state that gives all nodes an equal chance over successive attempts.
#[derive(Debug, Default)]
pub struct Rotation {
    /// The node at which the last search stopped early. The next one starts after it.
    last_examined: String,
    /// Picks among equal scores.
    tie_break: usize,
}

/// Returns the number of feasible nodes at which a search stops. This is upstream's default for
/// `percentageOfNodesToScore`: from half of a small cluster down to 5% of a large one, and at least 100.
fn feasible_nodes_wanted(nodes: usize) -> usize {
    (nodes * 50_usize.saturating_sub(nodes / 125).max(5) / 100).max(100)
}

/// Selects a node for `pod`: its nominated node if that fits, otherwise the highest-scoring one of a sample of
/// the feasible nodes. A pod is unschedulable only if no node at all fits.
pub fn schedule(pod: &Pod, view: &ClusterView, rotation: &mut Rotation) -> Result<String, Unschedulable> {
    if let Some(why) = view.volumes.unready(pod) {
        return Err(Unschedulable::everywhere(why, view));
    }
    let filters = Filters::new(pod, view);
    let nominated = nominated_node(pod).and_then(|name| view.nodes.get_key_value(name));
    if let Some((name, _)) = nominated.filter(|(_, node)| filters.failures(node).is_empty()) {
        return Ok(name.clone());
    }
    let (mut rejected, mut fitting) = (Vec::new(), Vec::new());
    let wanted = feasible_nodes_wanted(view.nodes.len());
    let last = rotation.last_examined.as_str();
    let ranges = [(Bound::Excluded(last), Bound::Unbounded), (Bound::Unbounded, Bound::Included(last))];
    for (name, node) in ranges.map(|range| view.nodes.range::<str, _>(range)).into_iter().flatten() {
        let failures = filters.failures(node);
        if !failures.is_empty() {
            rejected.push((name, failures));
            continue;
        }
        fitting.push((name, node.as_ref()));
        if fitting.len() == wanted {
            rotation.last_examined.clone_from(name);
            break;
        }
    }
    if let Some(why) = view.devices.as_ref().and_then(|devices| devices.selector_error()) {
        return Err(Unschedulable::everywhere(why, view));
    }
    let (names, nodes): (Vec<&String>, Vec<&NodeView>) = fitting.into_iter().unzip();
    let scores = score::scores(pod, &nodes, view);
    let Some(best) = scores.iter().max() else {
        let failures = rejected.into_iter().map(|(name, failures)| (name.clone(), failures)).collect();
        return Err(Unschedulable { failures, unready: None });
    };
    let winners: Vec<&String> =
        names.into_iter().zip(&scores).filter(|(_, score)| *score == best).map(|(name, _)| name).collect();
    let chosen = winners[rotation.tie_break % winners.len()];
    rotation.tie_break = rotation.tie_break.wrapping_add(1);
    Ok(chosen.clone())
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::core::v1::{Node, PodStatus};
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, extra: Value) -> Arc<Node> {
        let mut node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "zone": name}},
            "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}},
        });
        merge(&mut node, extra);
        Arc::new(serde_json::from_value(node).expect("a Node"))
    }

    fn pod(name: &str, on: &str, spec: Value) -> Arc<Pod> {
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]},
        });
        if !on.is_empty() {
            pod["spec"]["nodeName"] = json!(on);
        }
        merge(&mut pod, json!({ "spec": spec }));
        Arc::new(serde_json::from_value(pod).expect("a Pod"))
    }

    fn merge(into: &mut Value, from: Value) {
        match (into, from) {
            (Value::Object(into), Value::Object(from)) => {
                for (key, value) in from {
                    merge(into.entry(key).or_insert(Value::Null), value);
                }
            }
            (into, from) => *into = from,
        }
    }

    fn check(
        nodes: Vec<Arc<Node>>,
        existing_pods: Vec<Arc<Pod>>,
        spec: Value,
        expected: Result<&[&str], &str>,
    ) {
        let view = ClusterView::of(nodes, existing_pods);
        let pod = pod("incoming", "", spec);
        match (schedule(&pod, &view, &mut Rotation::default()), expected) {
            (Ok(node), Ok(allowed)) => assert!(allowed.contains(&node.as_str()), "scheduled to {node}"),
            (Err(why), Err(text)) => assert_eq!(why.to_string(), text),
            (outcome, _) => panic!("{outcome:?}"),
        }
    }

    #[test]
    fn a_large_cluster_is_sampled_in_rotation() {
        assert_eq!([10, 200, 1000, 5000, 10_000].map(feasible_nodes_wanted), [100, 100, 420, 500, 500]);
        let nodes = (0..200).map(|n| node(&format!("n{n:03}"), json!({}))).collect();
        let (view, mut rotation) = (ClusterView::of(nodes, Vec::new()), Rotation::default());
        assert!(view.influencing(&pod("p", "", json!({})), None).is_empty());
        for last_examined in ["n099", "n199", "n099"] {
            schedule(&pod("p", "", json!({})), &view, &mut rotation).expect("fits");
            assert_eq!(rotation.last_examined, last_examined);
        }
        let mut select =
            |zone| schedule(&pod("p", "", json!({"nodeSelector": {"zone": zone}})), &view, &mut rotation);
        assert_eq!(select("n099").as_deref(), Ok("n099"));
        assert_eq!(select("none").map_err(|why| why.failures.len()), Err(200));
    }

    #[test]
    fn resources_decide() {
        let busy = || (0..4).map(|i| pod(&format!("p{i}"), "a", json!({}))).collect::<Vec<_>>();
        check(vec![node("a", json!({})), node("b", json!({}))], busy(), json!({}), Ok(&["b"]));
        check(
            vec![node("a", json!({}))],
            busy(),
            json!({}),
            Err("0/1 nodes are available: 1 Insufficient cpu."),
        );
    }

    #[test]
    fn node_without_topology_key_is_avoided() {
        let mut outside = node("a", json!({}));
        Arc::make_mut(&mut outside).metadata.labels.get_or_insert_default().remove("zone");
        for when in ["DoNotSchedule", "ScheduleAnyway"] {
            let both = ["zone", "kubernetes.io/hostname"].map(|key| {
                json!({"topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": when, "labelSelector": {}})
            });
            let nodes = vec![outside.clone(), node("b", json!({}))];
            check(
                nodes,
                vec![pod("p", "b", json!({}))],
                json!({"topologySpreadConstraints": both}),
                Ok(&["b"]),
            );
        }
    }

    #[test]
    fn preferences_of_existing_pods_count() {
        let term = json!({"weight": 100, "podAffinityTerm": {"topologyKey": "zone", "labelSelector": {}}});
        let alone = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}});
        let existing_pods = vec![
            pod("p", "a", json!({"affinity": alone})),
            pod("q", "b", json!({})),
            pod("r", "b", json!({})),
        ];
        check(vec![node("a", json!({})), node("b", json!({}))], existing_pods, json!({}), Ok(&["b"]));
    }

    #[test]
    fn failure_message_names_taints_and_cordons() {
        let tainted =
            node("a", json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}}));
        let cordoned = node("b", json!({"spec": {"unschedulable": true}}));
        let text =
            "0/2 nodes are available: 1 node(s) had untolerated taint {k: v}, 1 node(s) were unschedulable.";
        check(vec![tainted.clone(), cordoned], vec![], json!({}), Err(text));
        let toleration = json!({"tolerations": [{"key": "k", "operator": "Exists"}]});
        check(vec![tainted], vec![], toleration, Ok(&["a"]));
    }

    #[test]
    fn selectors_and_affinity_choose_nodes() {
        let nodes =
            || vec![node("a", json!({})), node("b", json!({"metadata": {"labels": {"disk": "ssd"}}}))];
        check(nodes(), vec![], json!({"nodeSelector": {"disk": "ssd"}}), Ok(&["b"]));
        check(
            nodes(),
            vec![],
            json!({"nodeSelector": {"disk": "tape"}}),
            Err("0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector."),
        );
        let not_b = json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchExpressions": [{"key": "disk", "operator": "DoesNotExist"}]}]}}}});
        check(nodes(), vec![], not_b, Ok(&["a"]));
    }

    #[test]
    fn required_affinity_and_anti_affinity() {
        let nodes = || vec![node("a", json!({})), node("b", json!({}))];
        let term = json!({"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"});
        let near =
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let anti_affinity_spec = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        check(nodes(), vec![pod("p", "b", json!({}))], near.clone(), Ok(&["b"]));
        check(nodes(), vec![], near, Ok(&["a", "b"]));
        // One pod must match all terms; one pod per term is not enough.
        let other = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
        let both = json!({"affinity": {"podAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": [term, other]}}});
        let mut db = Pod::clone(&pod("q", "b", json!({})));
        db.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
        let rejected = "0/2 nodes are available: 2 node(s) didn't match pod affinity rules.";
        check(nodes(), vec![pod("p", "b", json!({})), Arc::new(db)], both, Err(rejected));
        check(nodes(), vec![pod("p", "b", json!({}))], anti_affinity_spec.clone(), Ok(&["a"]));
        // Test the incoming pod's anti-affinity and that of existing pods separately.
        let rejected = "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.";
        check(
            nodes(),
            vec![pod("p", "a", json!({})), pod("q", "b", json!({}))],
            anti_affinity_spec.clone(),
            Err(rejected),
        );
        let rejected = "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules.";
        check(
            nodes(),
            vec![pod("p", "a", anti_affinity_spec.clone()), pod("q", "b", anti_affinity_spec)],
            json!({}),
            Err(rejected),
        );
    }

    #[test]
    fn hard_spread_constraint_respects_max_skew() {
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        let existing_pods =
            vec![pod("p", "a", json!({})), pod("q", "b", json!({})), pod("r", "b", json!({}))];
        let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        check(nodes, existing_pods, spread, Ok(&["a"]));
    }

    #[test]
    fn host_ports_conflict_only_on_the_same_node() {
        let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        check(nodes, vec![pod("p", "a", port.clone())], port.clone(), Ok(&["b"]));
        let text = "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
        check(vec![node("a", json!({}))], vec![pod("p", "a", port.clone())], port, Err(text));
    }

    /// Returns a pod nominated to node `a`.
    fn nominated(priority: i32) -> Arc<Pod> {
        let mut pod = Pod::clone(&pod("next", "", json!({ "priority": priority })));
        pod.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
        pod.status = Some(PodStatus { nominated_node_name: Some("a".to_owned()), ..PodStatus::default() });
        Arc::new(pod)
    }

    #[test]
    fn nominated_pods_reserve_resources() {
        let nodes = || vec![node("a", json!({}))];
        let existing_pods = || {
            let busy = (0..3).map(|i| pod(&format!("p{i}"), "a", json!({})));
            busy.chain([nominated(5)]).collect::<Vec<_>>()
        };
        let rejected = Err("0/1 nodes are available: 1 Insufficient cpu.");
        check(nodes(), existing_pods(), json!({"priority": 5}), rejected);
        check(nodes(), existing_pods(), json!({"priority": 6}), Ok(&["a"]));
        // A nominated pod does not satisfy affinity.
        let term = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
        let near =
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let rejected = Err("0/1 nodes are available: 1 node(s) didn't match pod affinity rules.");
        check(nodes(), vec![nominated(5)], near, rejected);
    }

    #[test]
    fn nominated_node_is_preferred() {
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        let view = ClusterView::of(nodes, vec![pod("p", "a", json!({}))]);
        assert_eq!(schedule(&nominated(5), &view, &mut Rotation::default()).as_deref(), Ok("a"));
    }

    #[test]
    fn empty_cluster_is_reported() {
        check(vec![], vec![], json!({}), Err("no nodes available to schedule pods"));
    }
}
