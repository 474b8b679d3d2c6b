//! Inter-pod affinity and anti-affinity, for both the incoming pod's terms and those of existing pods. The
//! upstream counterpart is the `InterPodAffinity` plugin.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use client::kube::ResourceExt;

use crate::plugins::node_fit::FilterFailure;
use crate::pod_info::Selectable;
use crate::snapshot::{ClusterView, NodeView};

/// Counts per topology domain, keyed by topology key and label value.
pub type Domains<'a> = BTreeMap<(&'a str, &'a str), i64>;

/// Returns a node's domain for a topology key.
pub fn domain<'a>(node: &'a NodeView, key: &'a str) -> Option<(&'a str, &'a str)> {
    node.node.labels().get(key).map(|value| (key, value.as_str()))
}

/// Returns the sum of the counts of all domains that contain `node`.
pub fn sum_for_node(node: &NodeView, domains: &Domains<'_>) -> i64 {
    if domains.is_empty() {
        return 0;
    }
    let labels = node.node.labels().iter();
    labels.filter_map(|(key, value)| domains.get(&(key.as_str(), value.as_str()))).sum()
}

/// Returns whether `selector` matches `labels`. A missing or invalid selector matches nothing.
pub fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    // Evaluated in place, because an attempt can call this for every pod in the cluster.
    let Some(selector) = selector else { return false };
    selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && selector.match_expressions.iter().flatten().all(|requirement| {
            let value = labels.get(&requirement.key);
            match (requirement.operator.as_str(), &requirement.values) {
                ("In", Some(values)) => value.is_some_and(|value| values.contains(value)),
                ("NotIn", Some(values)) => value.is_none_or(|value| !values.contains(value)),
                ("Exists", _) => value.is_some(),
                ("DoesNotExist", _) => value.is_none(),
                _ => false,
            }
        })
}

/// Returns whether a term of `owner` matches `other` by namespace and labels.
fn term_selects(term: &PodAffinityTerm, owner: &Pod, other: Selectable<'_>, view: &ClusterView) -> bool {
    let namespace = other.namespace;
    let listed = term.namespaces.as_deref().unwrap_or_default();
    let is_by_labels = || {
        term.namespace_selector.as_ref().is_some_and(|selector| {
            let labels = view.namespaces.get(namespace).map(|namespace| namespace.labels());
            selects(Some(selector), labels.unwrap_or(&BTreeMap::new()))
        })
    };
    let is_own = listed.is_empty()
        && term.namespace_selector.is_none()
        && owner.metadata.namespace.as_deref().unwrap_or_default() == namespace;
    (is_own || listed.iter().any(|name| name == namespace) || is_by_labels())
        && matches_labels(term, owner, other)
}

/// Applies the term's label selector, and its `matchLabelKeys` and `mismatchLabelKeys` (KEP-3633).
fn matches_labels(term: &PodAffinityTerm, owner: &Pod, other: Selectable<'_>) -> bool {
    let same =
        |key: &String| owner.labels().get(key).is_none_or(|value| other.labels.get(key) == Some(value));
    let differs =
        |key: &String| owner.labels().get(key).is_none_or(|value| other.labels.get(key) != Some(value));
    selects(term.label_selector.as_ref(), other.labels)
        && term.match_label_keys.iter().flatten().all(same)
        && term.mismatch_label_keys.iter().flatten().all(differs)
}

fn required_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
    affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

fn required_anti_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
    affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

/// Adds `weight` to the domain of each existing pod that matches `term`.
fn count<'a>(
    domains: &mut Domains<'a>,
    weight: i64,
    term: &'a PodAffinityTerm,
    pod: &Pod,
    nodes: &[&'a NodeView],
    view: &ClusterView,
) {
    for &node in nodes {
        let Some(domain) = domain(node, &term.topology_key) else { continue };
        let affected =
            node.pods.iter().filter(|other| term_selects(term, pod, other.selectable(), view)).count();
        if affected > 0 {
            let weight = weight.saturating_mul(i64::try_from(affected).unwrap_or(i64::MAX));
            *domains.entry(domain).or_insert(0) += weight;
        }
    }
}

/// The precomputed affinity state of one scheduling attempt (upstream's PreFilter state). For a pod without
/// terms, only existing pods with anti-affinity are examined.
pub struct Affinity<'a> {
    /// The pod's required affinity terms.
    wanted: &'a [PodAffinityTerm],
    /// The domains that contain a pod matching all of those terms.
    wanted_near: Domains<'a>,
    /// Whether no pod matches the terms yet but the incoming pod matches them itself.
    is_first: bool,
    /// The domains excluded by the pod's own anti-affinity.
    avoided: Domains<'a>,
    /// The domains excluded by the anti-affinity of existing pods.
    avoiding: Domains<'a>,
}

impl<'a> Affinity<'a> {
    /// Computes the state for `pod`.
    pub fn new(pod: &'a Pod, nodes: &[&'a NodeView], view: &ClusterView) -> Affinity<'a> {
        let wanted = required_affinity(pod);
        let matches_all =
            |other: Selectable<'_>| wanted.iter().all(|term| term_selects(term, pod, other, view));
        let mut wanted_near = Domains::new();
        if !wanted.is_empty() {
            for &node in
                nodes.iter().filter(|node| node.pods.iter().any(|other| matches_all(other.selectable())))
            {
                let domains = wanted.iter().filter_map(|term| domain(node, &term.topology_key));
                wanted_near.extend(domains.map(|domain| (domain, 1)));
            }
        }
        let is_first = wanted_near.is_empty() && matches_all(Selectable::of(pod));
        let mut avoided = Domains::new();
        for term in required_anti_affinity(pod) {
            count(&mut avoided, 1, term, pod, nodes, view);
        }
        let mut avoiding = Domains::new();
        for &node in nodes {
            for other in &node.with_affinity {
                for term in required_anti_affinity(other) {
                    if let Some(domain) = domain(node, &term.topology_key)
                        && term_selects(term, other, Selectable::of(pod), view)
                    {
                        avoiding.insert(domain, 1);
                    }
                }
            }
        }
        Affinity { wanted, wanted_near, is_first, avoided, avoiding }
    }

    /// Returns why `node` violates the affinity rules, if it does.
    pub fn failure(&self, node: &NodeView) -> Option<FilterFailure> {
        if !self.holds(node) {
            return Some(FilterFailure::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if sum_for_node(node, &self.avoided) > 0 {
            return Some(FilterFailure::resolvable("node(s) didn't match pod anti-affinity rules"));
        }
        (sum_for_node(node, &self.avoiding) > 0)
            .then(|| FilterFailure::resolvable("node(s) didn't satisfy existing pods anti-affinity rules"))
    }

    /// Returns whether each required term finds a matching pod in the node's domain. The first pod of a
    /// self-affine group may go to any node that has the topology labels.
    fn holds(&self, node: &NodeView) -> bool {
        self.wanted.iter().all(|term| {
            let domain = domain(node, &term.topology_key);
            domain.is_some_and(|domain| self.is_first || self.wanted_near.contains_key(&domain))
        })
    }
}

/// Returns the affinity score of each domain, from the pod's preferred terms and the terms of existing pods.
/// As upstream, an existing pod's required affinity has weight 1.
pub fn preferences<'a>(pod: &'a Pod, nodes: &[&'a NodeView], view: &ClusterView) -> Domains<'a> {
    let mut domains = Domains::new();
    for (weight, term) in preferred(pod) {
        count(&mut domains, weight, term, pod, nodes, view);
    }
    for &node in nodes {
        for other in &node.with_affinity {
            for (weight, term) in
                preferred(other).chain(required_affinity(other).iter().map(|term| (1, term)))
            {
                if let Some(domain) = domain(node, &term.topology_key)
                    && term_selects(term, other, Selectable::of(pod), view)
                {
                    *domains.entry(domain).or_insert(0) += weight;
                }
            }
        }
    }
    domains
}

/// Returns a pod's preferred terms and their weights, which are negative for anti-affinity.
fn preferred(pod: &Pod) -> impl Iterator<Item = (i64, &PodAffinityTerm)> {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
    let attract = affinity.and_then(|all| all.pod_affinity.as_ref());
    let attract = attract.and_then(|all| all.preferred_during_scheduling_ignored_during_execution.as_deref());
    let repel = affinity.and_then(|all| all.pod_anti_affinity.as_ref());
    let repel = repel.and_then(|all| all.preferred_during_scheduling_ignored_during_execution.as_deref());
    [(1, attract), (-1, repel)].into_iter().flat_map(|(sign, terms)| {
        terms.into_iter().flatten().map(move |term| (sign * i64::from(term.weight), &term.pod_affinity_term))
    })
}
