//! The decision: filter, score, choose.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;

use crate::affinity::Affinity;
use crate::fit::Misfit;
use crate::spread::Spread;
use crate::view::{ClusterView, NodeView, Resources, nominated_node, priority, requests};
use crate::{fit, score, spread, volumes};

/// Why no node takes the Pod: the reasons of each node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unschedulable {
    /// By node.
    pub misfits: BTreeMap<String, Vec<Misfit>>,
    /// What is the matter with the Pod itself, if no node was looked at because of it.
    pub unready: Option<String>,
}

impl fmt::Display for Unschedulable {
    /// As upstream: `0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu.`
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.misfits.is_empty() {
            return f.write_str("no nodes available to schedule pods");
        }
        if let Some(why) = &self.unready {
            return write!(f, "0/{} nodes are available: {why}.", self.misfits.len());
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for misfit in self.misfits.values().flatten() {
            *counts.entry(&misfit.reason).or_insert(0) += 1;
        }
        let mut reasons: Vec<String> =
            counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        reasons.sort();
        write!(f, "0/{} nodes are available: {}.", self.misfits.len(), reasons.join(", "))
    }
}

/// The filters for one Pod. What they ask of the whole cluster is found out once, and not for each node.
pub struct Filters<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) view: &'a ClusterView,
    requests: Resources,
    others: Others<'a>,
}

/// What the filters have to know of the Pods on all nodes.
struct Others<'a> {
    /// The Pod's claims that nobody else may have, and somebody has.
    claims_held: Vec<String>,
    spread: Vec<Spread<'a>>,
    affinity: Affinity<'a>,
}

impl<'a> Others<'a> {
    /// With `changed` in place of the node of its name.
    fn new(pod: &'a Pod, view: &'a ClusterView, changed: Option<&'a NodeView>) -> Others<'a> {
        let nodes = view.nodes_with(changed);
        Others {
            claims_held: volumes::held_alone(pod, &nodes, view),
            spread: spread::constraints(pod, "DoNotSchedule", &nodes),
            affinity: Affinity::new(pod, &nodes, view),
        }
    }
}

impl<'a> Filters<'a> {
    /// The filters for a Pod in this cluster.
    pub fn new(pod: &'a Pod, view: &'a ClusterView) -> Filters<'a> {
        Filters { pod, view, requests: requests(pod), others: Others::new(pod, view, None) }
    }

    /// Why a node of the cluster does not take the Pod; empty if it does.
    ///
    /// Others for which room was made on the node, and that matter as much or more, count as if they ran
    /// there. The Pod has to fit without them too: it may want to be near them, and they may yet go elsewhere.
    pub fn misfits(&self, node: &NodeView) -> Vec<Misfit> {
        self.with_nominated(node, false)
    }

    /// The same, if the node of that name were as `changed`.
    pub fn misfits_if(&self, changed: &NodeView) -> Vec<Misfit> {
        self.with_nominated(changed, true)
    }

    fn with_nominated(&self, node: &NodeView, is_changed: bool) -> Vec<Misfit> {
        let goes_first = |other: &&Arc<Pod>| {
            priority(other) >= priority(self.pod) && other.metadata.uid != self.pod.metadata.uid
        };
        let first: Vec<Arc<Pod>> = node.nominated.iter().filter(goes_first).cloned().collect();
        if !first.is_empty() {
            let misfits = self.filter(&node.with(first), true);
            if !misfits.is_empty() {
                return misfits;
            }
        }
        self.filter(node, is_changed)
    }

    fn filter(&self, node: &NodeView, is_changed: bool) -> Vec<Misfit> {
        let alone = fit::misfits(self.pod, &self.requests, node);
        if !alone.is_empty() {
            return alone;
        }
        let changed = is_changed.then(|| Others::new(self.pod, self.view, Some(node)));
        let others = changed.as_ref().unwrap_or(&self.others);
        volumes::misfit(self.pod, node, self.view, &others.claims_held)
            .or_else(|| spread::misfit(&others.spread, node))
            .or_else(|| others.affinity.misfit(node))
            .into_iter()
            .collect()
    }
}

/// The node for a Pod: the one on which room was made for it, or else the best. Of nodes that score
/// alike, `tie_break` chooses, so that Pods without preferences spread.
pub fn schedule(pod: &Pod, view: &ClusterView, tie_break: u64) -> Result<String, Unschedulable> {
    if let Some(why) = view.volumes.unready(pod) {
        let lasting = |name: &String| (name.clone(), vec![Misfit::lasting(why.clone())]);
        let misfits = view.nodes.keys().map(lasting).collect();
        return Err(Unschedulable { misfits, unready: Some(why) });
    }
    let filters = Filters::new(pod, view);
    let nominated = nominated_node(pod).and_then(|name| view.nodes.get_key_value(name));
    if let Some((name, _)) = nominated.filter(|(_, node)| filters.misfits(node).is_empty()) {
        return Ok(name.clone());
    }
    let mut refused = BTreeMap::new();
    let mut fitting: Vec<(String, &NodeView)> = Vec::new();
    for (name, node) in &view.nodes {
        let misfits = filters.misfits(node);
        if misfits.is_empty() {
            fitting.push((name.clone(), node.as_ref()));
        } else {
            refused.insert(name.clone(), misfits);
        }
    }
    let (names, nodes): (Vec<String>, Vec<&NodeView>) = fitting.into_iter().unzip();
    let scores = score::scores(pod, &nodes, &names, view);
    let Some(best) = scores.values().max() else {
        return Err(Unschedulable { misfits: refused, unready: None });
    };
    let winners: Vec<&String> =
        scores.iter().filter(|(_, score)| *score == best).map(|(name, _)| name).collect();
    let chosen = usize::try_from(tie_break % winners.len() as u64).unwrap_or(0);
    Ok(winners[chosen].clone())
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

    fn check(nodes: Vec<Arc<Node>>, there: Vec<Arc<Pod>>, spec: Value, expected: Result<&[&str], &str>) {
        let view = ClusterView::of(nodes, there);
        let pod = pod("incoming", "", spec);
        match (schedule(&pod, &view, 0), expected) {
            (Ok(node), Ok(allowed)) => assert!(allowed.contains(&node.as_str()), "went to {node}"),
            (Err(why), Err(text)) => assert_eq!(why.to_string(), text),
            (outcome, _) => panic!("{outcome:?}"),
        }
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
    fn a_node_in_no_zone_is_no_empty_place() {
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
    fn what_those_prefer_who_are_there_counts() {
        let term = json!({"weight": 100, "podAffinityTerm": {"topologyKey": "zone", "labelSelector": {}}});
        let alone = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}});
        let there = vec![
            pod("p", "a", json!({"affinity": alone})),
            pod("q", "b", json!({})),
            pod("r", "b", json!({})),
        ];
        check(vec![node("a", json!({})), node("b", json!({}))], there, json!({}), Ok(&["b"]));
    }

    #[test]
    fn taints_and_cordons_are_named() {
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
    fn pods_keep_near_or_away() {
        let nodes = || vec![node("a", json!({})), node("b", json!({}))];
        let term = json!({"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"});
        let near =
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let away = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        check(nodes(), vec![pod("p", "b", json!({}))], near.clone(), Ok(&["b"]));
        check(nodes(), vec![], near, Ok(&["a", "b"]));
        // Whom it wants to be near is one Pod that all terms mean, not one for each.
        let other = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
        let both = json!({"affinity": {"podAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": [term, other]}}});
        let mut db = Pod::clone(&pod("q", "b", json!({})));
        db.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
        let refused = "0/2 nodes are available: 2 node(s) didn't match pod affinity rules.";
        check(nodes(), vec![pod("p", "b", json!({})), Arc::new(db)], both, Err(refused));
        check(nodes(), vec![pod("p", "b", json!({}))], away.clone(), Ok(&["a"]));
        // Each of the two reasons alone: what the incoming Pod wants, and what a Pod there wants.
        let refused = "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.";
        check(nodes(), vec![pod("p", "a", json!({})), pod("q", "b", json!({}))], away.clone(), Err(refused));
        let refused = "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules.";
        check(nodes(), vec![pod("p", "a", away.clone()), pod("q", "b", away)], json!({}), Err(refused));
    }

    #[test]
    fn a_hard_spread_constraint_keeps_the_skew() {
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        let there = vec![pod("p", "a", json!({})), pod("q", "b", json!({})), pod("r", "b", json!({}))];
        let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
        check(nodes, there, spread, Ok(&["a"]));
    }

    #[test]
    fn ports_clash_only_on_one_node() {
        let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        check(nodes, vec![pod("p", "a", port.clone())], port.clone(), Ok(&["b"]));
        let text = "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
        check(vec![node("a", json!({}))], vec![pod("p", "a", port.clone())], port, Err(text));
    }

    /// A Pod for which room was made on node `a`.
    fn nominated(priority: i32) -> Arc<Pod> {
        let mut pod = Pod::clone(&pod("next", "", json!({ "priority": priority })));
        pod.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
        pod.status = Some(PodStatus { nominated_node_name: Some("a".to_owned()), ..PodStatus::default() });
        Arc::new(pod)
    }

    #[test]
    fn room_made_for_a_pod_is_kept_for_it() {
        let nodes = || vec![node("a", json!({}))];
        let there = || {
            let busy = (0..3).map(|i| pod(&format!("p{i}"), "a", json!({})));
            busy.chain([nominated(5)]).collect::<Vec<_>>()
        };
        let refused = Err("0/1 nodes are available: 1 Insufficient cpu.");
        check(nodes(), there(), json!({"priority": 5}), refused);
        check(nodes(), there(), json!({"priority": 6}), Ok(&["a"]));
        // It is not there yet: nobody comes for its sake.
        let term = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
        let near =
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let refused = Err("0/1 nodes are available: 1 node(s) didn't match pod affinity rules.");
        check(nodes(), vec![nominated(5)], near, refused);
    }

    #[test]
    fn a_pod_goes_where_room_was_made_for_it() {
        let nodes = vec![node("a", json!({})), node("b", json!({}))];
        let view = ClusterView::of(nodes, vec![pod("p", "a", json!({}))]);
        assert_eq!(schedule(&nominated(5), &view, 0).as_deref(), Ok("a"));
    }

    #[test]
    fn without_nodes_it_says_so() {
        check(vec![], vec![], json!({}), Err("no nodes available to schedule pods"));
    }
}
