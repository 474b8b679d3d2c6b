//! Pods that want to be near other Pods, or far from them, in both directions: what the incoming Pod
//! asks for, and what the Pods that are there ask for.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use client::kube::ResourceExt;
use client::kube::core::{Selector, SelectorExt};

use crate::fit::Misfit;
use crate::view::{ClusterView, NodeView};

/// What was counted in each topology domain, by the key and the value of the label that its nodes have.
pub type Domains<'a> = BTreeMap<(&'a str, &'a str), i64>;

/// The domain of a node for a topology key.
pub fn domain<'a>(node: &'a NodeView, key: &'a str) -> Option<(&'a str, &'a str)> {
    node.node.labels().get(key).map(|value| (key, value.as_str()))
}

/// What was counted in all the domains of a node together.
pub fn sum_around(node: &NodeView, domains: &Domains<'_>) -> i64 {
    if domains.is_empty() {
        return 0;
    }
    let labels = node.node.labels().iter();
    labels.filter_map(|(key, value)| domains.get(&(key.as_str(), value.as_str()))).sum()
}

/// Whether labels match; no selector matches nothing, a malformed one neither.
pub fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    selector
        .and_then(|selector| Selector::try_from(selector.clone()).ok())
        .is_some_and(|selector| selector.matches(labels))
}

/// Whether a term of `owner` concerns `other`: the right namespace and matching labels.
fn concerns(term: &PodAffinityTerm, owner: &Pod, other: &Pod, view: &ClusterView) -> bool {
    let namespace = other.metadata.namespace.as_deref().unwrap_or_default();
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

/// The term's selector, and `matchLabelKeys`/`mismatchLabelKeys` (KEP-3633), which compare the two
/// Pods' own labels.
fn matches_labels(term: &PodAffinityTerm, owner: &Pod, other: &Pod) -> bool {
    let same =
        |key: &String| owner.labels().get(key).is_none_or(|value| other.labels().get(key) == Some(value));
    let differs =
        |key: &String| owner.labels().get(key).is_none_or(|value| other.labels().get(key) != Some(value));
    selects(term.label_selector.as_ref(), other.labels())
        && term.match_label_keys.iter().flatten().all(same)
        && term.mismatch_label_keys.iter().flatten().all(differs)
}

fn required_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
    affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

/// Whether a Pod wants others near, or away.
pub fn has_terms(pod: &Pod) -> bool {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
    affinity.is_some_and(|all| all.pod_affinity.is_some() || all.pod_anti_affinity.is_some())
}

fn required_anti_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
    affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

/// Adds `weight` to the domain of each Pod that a term of `pod` concerns.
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
        let concerned = node.pods.iter().filter(|other| concerns(term, pod, other, view)).count();
        if concerned > 0 {
            let weight = weight.saturating_mul(i64::try_from(concerned).unwrap_or(i64::MAX));
            *domains.entry(domain).or_insert(0) += weight;
        }
    }
}

/// How a Pod gets on with those that are there, found out once for all nodes. For a Pod without terms only those
/// are looked at that must have others kept away.
pub struct Affinity<'a> {
    /// The required terms of the Pod.
    wanted: &'a [PodAffinityTerm],
    /// Where Pods are that all of these terms concern.
    wanted_near: Domains<'a>,
    /// Whether the Pod is the first of a group that wants to be together.
    is_first: bool,
    /// Where Pods are that it must be kept away from.
    avoided: Domains<'a>,
    /// Where Pods are that must have it kept away.
    avoiding: Domains<'a>,
}

impl<'a> Affinity<'a> {
    /// Looks for whom the Pod wants to be near, or is not to be near.
    pub fn new(pod: &'a Pod, nodes: &[&'a NodeView], view: &ClusterView) -> Affinity<'a> {
        let wanted = required_affinity(pod);
        let concerns_all = |other: &Pod| wanted.iter().all(|term| concerns(term, pod, other, view));
        let mut wanted_near = Domains::new();
        if !wanted.is_empty() {
            for &node in nodes.iter().filter(|node| node.pods.iter().any(|other| concerns_all(other))) {
                let domains = wanted.iter().filter_map(|term| domain(node, &term.topology_key));
                wanted_near.extend(domains.map(|domain| (domain, 1)));
            }
        }
        let is_first = wanted_near.is_empty() && concerns_all(pod);
        let mut avoided = Domains::new();
        for term in required_anti_affinity(pod) {
            count(&mut avoided, 1, term, pod, nodes, view);
        }
        let mut avoiding = Domains::new();
        for &node in nodes {
            for other in &node.with_affinity {
                for term in required_anti_affinity(other) {
                    if let Some(domain) = domain(node, &term.topology_key)
                        && concerns(term, other, pod, view)
                    {
                        avoiding.insert(domain, 1);
                    }
                }
            }
        }
        Affinity { wanted, wanted_near, is_first, avoided, avoiding }
    }

    /// Why a node does not do, if it does not.
    pub fn misfit(&self, node: &NodeView) -> Option<Misfit> {
        if !self.holds(node) {
            return Some(Misfit::lasting("node(s) didn't match pod affinity rules"));
        }
        if sum_around(node, &self.avoided) > 0 {
            return Some(Misfit::passing("node(s) didn't match pod anti-affinity rules"));
        }
        (sum_around(node, &self.avoiding) > 0)
            .then(|| Misfit::passing("node(s) didn't satisfy existing pods anti-affinity rules"))
    }

    /// Every term must find a Pod in the node's domain, one that all terms concern. The first Pod of a group that
    /// wants to be together finds nobody: it may go to any node that has the domains.
    fn holds(&self, node: &NodeView) -> bool {
        self.wanted.iter().all(|term| {
            let domain = domain(node, &term.topology_key);
            domain.is_some_and(|domain| self.is_first || self.wanted_near.contains_key(&domain))
        })
    }
}

/// What the Pod prefers, and what those that are there would like of it, added up for each domain. As upstream, a
/// required affinity of theirs weighs 1.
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
                    && concerns(term, other, pod, view)
                {
                    *domains.entry(domain).or_insert(0) += weight;
                }
            }
        }
    }
    domains
}

/// The preferred terms of a Pod with their weights; those of anti-affinity are negative.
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
