//! The desired contents of the policy table, updated incrementally and without I/O.
//!
//! A change to a policy or a local pod replans one namespace, and only the chains that differ are sent. A change to
//! any other pod adds or deletes set members and touches no rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::networking::v1::NetworkPolicy;

use super::peers::{Labels, PeerSet, Peers, PodPeer};
use super::plan::{self, Limit, LocalPod, MEMBERS_MAX, Plan};
use crate::config::ProxyConfig;
use crate::ruleset::{ChainName, Change, Ruleset, diff};

/// What the rules of a namespace are planned from.
#[derive(Clone, Default)]
pub(super) struct Inputs {
    pub(super) policies: Vec<Arc<NetworkPolicy>>,
    pub(super) pods: Vec<LocalPod>,
}

/// The changes since the last sync. `None` stands for a deleted object.
#[derive(Default)]
pub(super) struct Update {
    /// By namespace.
    pub(super) inputs: BTreeMap<String, Inputs>,
    pub(super) peers: Vec<(ObjectKey, Option<Arc<PodPeer>>)>,
    pub(super) namespace_labels: Vec<(String, Option<Labels>)>,
    /// Whether peers are no longer watched, because no policy is left.
    pub(super) forgets_peers: bool,
    /// Whether to replan the namespaces that exceed a limit.
    pub(super) retries_limits: bool,
}

type Sets = BTreeMap<ChainName, PeerSet>;

/// The rules of a namespace that has isolated pods on this node.
#[derive(Default)]
struct NamespaceRules {
    inputs: Inputs,
    ruleset: Ruleset,
    sets: Sets,
    exceeded: Option<Limit>,
}

pub(super) struct State {
    config: ProxyConfig,
    bridge: Arc<str>,
    peers: Peers,
    namespaces: BTreeMap<String, NamespaceRules>,
    newly_exceeded: Vec<(String, Limit)>,
}

impl State {
    pub(super) fn new(config: ProxyConfig, bridge: Arc<str>) -> State {
        let peers = Peers::new(config.dns_listen);
        State { config, bridge, peers, namespaces: BTreeMap::new(), newly_exceeded: Vec::new() }
    }

    pub(super) fn has_isolated_pods(&self) -> bool {
        !self.namespaces.is_empty()
    }

    /// Returns the namespaces that have come to exceed a limit since the last call.
    pub(super) fn take_exceeded(&mut self) -> Vec<(String, Limit)> {
        std::mem::take(&mut self.newly_exceeded)
    }

    /// Applies an update and returns the changes to the table.
    pub(super) fn update(&mut self, mut update: Update) -> Vec<Change> {
        if update.forgets_peers {
            self.peers = Peers::new(self.config.dns_listen);
        }
        let mut sets: Vec<&mut PeerSet> =
            self.namespaces.values_mut().flat_map(|rules| rules.sets.values_mut()).collect();
        for (name, labels) in update.namespace_labels {
            self.peers.set_namespace(&name, labels, &mut sets);
        }
        for (key, pod) in update.peers {
            self.peers.set_pod(key, pod, &mut sets);
        }
        for (name, rules) in &self.namespaces {
            let has_outgrown = rules.sets.values().map(PeerSet::size).sum::<usize>() > MEMBERS_MAX;
            if has_outgrown || (update.retries_limits && rules.exceeded == Some(Limit::Members)) {
                update.inputs.entry(name.clone()).or_insert_with(|| rules.inputs.clone());
            }
        }
        // One diff for all, because an address may move from one namespace to another.
        let (mut before, mut after) = (Ruleset::default(), Ruleset::default());
        for (name, inputs) in update.inputs {
            let old = self.namespaces.remove(&name).unwrap_or_default();
            merge(&mut before, &old.ruleset);
            let new = self.replan(&name, inputs, old.sets);
            if let Some(limit) = new.exceeded.filter(|_| new.exceeded != old.exceeded) {
                self.newly_exceeded.push((name.clone(), limit));
            }
            if !new.ruleset.elements.is_empty() {
                merge(&mut after, &new.ruleset);
                self.namespaces.insert(name, new);
            }
        }
        let mut changes = diff(&before, &after);
        for (name, set) in self.namespaces.values_mut().flat_map(|rules| &mut rules.sets) {
            set.take_changes(name, &mut changes);
        }
        changes
    }

    /// Returns the changes that fill an empty table.
    pub(super) fn all(&self) -> Vec<Change> {
        let mut ruleset = plan::base(&self.config, &self.bridge);
        self.namespaces.values().for_each(|rules| merge(&mut ruleset, &rules.ruleset));
        let mut changes = diff(&Ruleset::default(), &ruleset);
        let sets = self.namespaces.values().flat_map(|rules| &rules.sets).filter(|(_, set)| set.size() > 0);
        changes.extend(sets.map(|(name, set)| Change::AddMembers(name.clone(), set.members())));
        changes
    }

    pub(super) fn ipv6_rules(&self) -> Ruleset {
        plan::ipv6(&self.bridge)
    }

    fn replan(&self, namespace: &str, inputs: Inputs, old_sets: Sets) -> NamespaceRules {
        let planned = plan::plan(&self.config, namespace, &inputs.policies, &inputs.pods);
        match planned.and_then(|plan| self.fill(plan, old_sets)) {
            Ok((ruleset, sets)) => NamespaceRules { inputs, ruleset, sets, exceeded: None },
            Err(limit) => {
                let ruleset = plan::deny_all(namespace, &inputs.policies, &inputs.pods);
                NamespaceRules { inputs, ruleset, sets: Sets::new(), exceeded: Some(limit) }
            }
        }
    }

    /// Provides the sets of a plan, reusing those that exist.
    fn fill(&self, plan: Plan, mut old: Sets) -> Result<(Ruleset, Sets), Limit> {
        let (mut sets, mut members) = (Sets::new(), 0);
        for (name, selection) in plan.selections {
            let set = old.remove(&name).unwrap_or_else(|| self.peers.select(selection));
            members += set.size();
            if members > MEMBERS_MAX {
                return Err(Limit::Members);
            }
            sets.insert(name, set);
        }
        Ok((plan.ruleset, sets))
    }
}

fn merge(into: &mut Ruleset, from: &Ruleset) {
    into.chains.extend(from.chains.clone());
    into.peer_sets.extend(from.peer_sets.clone());
    into.elements.extend(from.elements.clone());
}
