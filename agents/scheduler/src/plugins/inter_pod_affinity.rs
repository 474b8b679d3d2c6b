//! Inter-pod affinity and anti-affinity, for both the incoming pod's terms and those of existing pods. The
//! upstream counterpart is the `InterPodAffinity` plugin.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use client::kube::ResourceExt;
use client::label_selector::selects;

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

/// Returns the counts in `all` for the domains of `node`, after replacing that node's part `before` by `after`.
pub fn recount<'a>(node: &'a NodeView, [all, before, after]: [&Domains<'a>; 3]) -> Domains<'a> {
    let mut own = Domains::new();
    for (key, value) in node.node.labels() {
        let domain = (key.as_str(), value.as_str());
        for (domains, sign) in [(all, 1), (before, -1), (after, 1)] {
            if let Some(count) = domains.get(&domain) {
                *own.entry(domain).or_insert(0) += sign * count;
            }
        }
    }
    own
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
    /// The sum of the counts in `wanted_near`.
    wanted_total: i64,
    /// Whether the incoming pod matches the terms itself.
    is_self_affine: bool,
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
                for domain in wanted.iter().filter_map(|term| domain(node, &term.topology_key)) {
                    *wanted_near.entry(domain).or_insert(0) += 1;
                }
            }
        }
        let (wanted_total, is_self_affine) = (wanted_near.values().sum(), matches_all(Selectable::of(pod)));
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
                        *avoiding.entry(domain).or_insert(0) += 1;
                    }
                }
            }
        }
        Affinity { wanted, wanted_near, wanted_total, is_self_affine, avoided, avoiding }
    }

    /// Returns the state for filtering `node` alone, after replacing its part `before` by `after`.
    pub fn updated(&self, node: &'a NodeView, before: &Affinity<'a>, after: &Affinity<'a>) -> Affinity<'a> {
        let states = [self, before, after];
        Affinity {
            wanted_near: recount(node, states.map(|state| &state.wanted_near)),
            wanted_total: self.wanted_total - before.wanted_total + after.wanted_total,
            avoided: recount(node, states.map(|state| &state.avoided)),
            avoiding: recount(node, states.map(|state| &state.avoiding)),
            ..*self
        }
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
        let is_first = self.is_self_affine && self.wanted_total == 0;
        self.wanted.iter().all(|term| {
            let domain = domain(node, &term.topology_key);
            domain.is_some_and(|domain| is_first || self.wanted_near.get(&domain) > Some(&0))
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
