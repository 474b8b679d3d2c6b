//! The ownership graph, and the garbage collection decisions derived from it. The upstream counterparts are
//! `GraphBuilder` and `attemptToDeleteItem` in `pkg/controller/garbagecollector`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use client::discovery::ApiResource;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};

use crate::framework::action::{Action, Target};
use crate::framework::controller_ref::api_group;

/// The finalizer for foreground deletion: the owner is removed after its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer for orphan deletion: the dependents are kept.
pub const ORPHAN: &str = "orphan";

/// The maximum number of entries in `Graph::orphaning_owners`.
const ORPHANING_OWNERS_MAX: usize = 4096;

/// The identifier of a kind in a [`Graph`]. Identifiers are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KindId(u64);

/// The ownership metadata of one object.
#[derive(Clone, Debug)]
pub struct Node {
    kind: KindId,
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    owners: Vec<OwnerReference>,
    finalizers: Vec<String>,
    is_terminating: bool,
}

impl Node {
    /// Creates a node from an object's metadata.
    pub fn new(kind: KindId, meta: &ObjectMeta) -> Node {
        Node {
            kind,
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            resource_version: meta.resource_version.clone().unwrap_or_default(),
            owners: meta.owner_references.clone().unwrap_or_default(),
            finalizers: meta.finalizers.clone().unwrap_or_default(),
            is_terminating: meta.deletion_timestamp.is_some(),
        }
    }

    fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|own| own == finalizer)
    }

    fn waits_for_dependents(&self) -> bool {
        self.is_terminating && self.has_finalizer(FOREGROUND)
    }

    fn is_orphaning(&self) -> bool {
        self.is_terminating && self.has_finalizer(ORPHAN)
    }
}

/// All monitored objects and their owner references.
#[derive(Debug, Default)]
pub struct Graph {
    kinds: BTreeMap<KindId, ApiResource>,
    last_kind: KindId,
    nodes: BTreeMap<String, Node>,
    /// Dependent UIDs by owner UID, including owners that are not in the graph.
    dependents: BTreeMap<String, BTreeSet<String>>,
    /// The UIDs of owners that were orphan-deleted while the graph was incomplete, oldest first.
    orphaning_owners: VecDeque<String>,
}

/// The classification of an owner reference.
enum Owner {
    /// The owner exists or cannot be checked, so the dependent is kept.
    Solid,
    /// The owner is in foreground deletion.
    Waiting,
    /// The owner is not cached; its absence must be verified with the API server.
    Absent(Target),
}

impl Graph {
    /// Registers a kind and returns its identifier.
    pub fn add_kind(&mut self, resource: ApiResource) -> KindId {
        self.last_kind.0 += 1;
        self.kinds.insert(self.last_kind, resource);
        self.last_kind
    }

    /// Removes a kind and its objects, and returns the UIDs to enqueue. References to the kind become
    /// unresolvable, so dependents of its objects are kept.
    pub fn remove_kind(&mut self, kind: KindId) -> Vec<String> {
        self.kinds.remove(&kind);
        let nodes = self.nodes.values().filter(|node| node.kind == kind);
        let uids: Vec<String> = nodes.map(|node| node.uid.clone()).collect();
        uids.iter().flat_map(|uid| self.remove(uid)).collect()
    }

    /// Looks up a kind by group and name. Versions are irrelevant to ownership.
    pub fn kind_id(&self, group: &str, kind: &str) -> Option<KindId> {
        self.kinds.iter().find(|(_, known)| known.kind == kind && known.group == group).map(|(id, _)| *id)
    }

    fn owner_kind(&self, owner: &OwnerReference) -> Option<KindId> {
        self.kind_id(api_group(&owner.api_version), &owner.kind)
    }

    /// Returns the UIDs of the objects that have an owner of this kind.
    pub fn dependents_of_kind(&self, kind: KindId) -> Vec<String> {
        let Some(resource) = self.kinds.get(&kind) else { return Vec::new() };
        let is_match = |owner: &OwnerReference| {
            owner.kind == resource.kind && api_group(&owner.api_version) == resource.group
        };
        self.nodes
            .values()
            .filter(|node| node.owners.iter().any(is_match))
            .map(|node| node.uid.clone())
            .collect()
    }

    /// Returns the kinds whose caches must be current to process an object: its own and, unless it is already
    /// terminating, those of its owners.
    pub fn kinds_involved(&self, uid: &str) -> Vec<KindId> {
        let Some(node) = self.nodes.get(uid) else { return Vec::new() };
        let owners = node.owners.iter().filter(|_| !node.is_terminating);
        owners.filter_map(|owner| self.owner_kind(owner)).chain([node.kind]).collect()
    }

    /// Returns the namespace of an object, which is empty if it is cluster-scoped or unknown.
    pub fn namespace_of(&self, uid: &str) -> &str {
        self.nodes.get(uid).map_or("", |node| &node.namespace)
    }

    /// Returns whether an object is terminating with the `orphan` or `foregroundDeletion` finalizer.
    pub fn is_finalizing(&self, uid: &str) -> bool {
        self.nodes.get(uid).is_some_and(|node| node.is_orphaning() || node.waits_for_dependents())
    }

    /// Records that an owner is being orphan-deleted while some of its dependents may be missing from the
    /// graph. Dependents that appear later lose their reference to it instead of being deleted.
    pub fn remember_if_orphaning(&mut self, uid: &str) {
        let is_known = self.orphaning_owners.iter().any(|known| known == uid);
        if !is_known && self.nodes.get(uid).is_some_and(Node::is_orphaning) {
            if self.orphaning_owners.len() >= ORPHANING_OWNERS_MAX {
                self.orphaning_owners.pop_front();
            }
            self.orphaning_owners.push_back(uid.to_owned());
        }
    }

    /// Inserts or updates an object, and returns the UIDs to enqueue.
    pub fn put(&mut self, node: Node) -> Vec<String> {
        let uid = node.uid.clone();
        let mut affected = self.unlink(&uid);
        affected.retain(|owner| self.nodes.get(owner).is_some_and(Node::waits_for_dependents));
        for owner in &node.owners {
            self.dependents.entry(owner.uid.clone()).or_default().insert(uid.clone());
        }
        if node.waits_for_dependents() {
            affected.extend(self.dependents.get(&uid).into_iter().flatten().cloned());
        }
        let needs_check =
            node.owners.iter().any(|owner| self.nodes.get(&owner.uid).is_none_or(Node::waits_for_dependents));
        if needs_check || node.waits_for_dependents() || node.is_orphaning() {
            affected.push(uid.clone());
        }
        self.nodes.insert(uid, node);
        affected
    }

    /// Removes a deleted object, and returns the UIDs to enqueue.
    pub fn remove(&mut self, uid: &str) -> Vec<String> {
        let mut affected = self.unlink(uid);
        self.nodes.remove(uid);
        affected.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        affected
    }

    /// Removes a node's edges to its owners, and returns the owners' UIDs.
    fn unlink(&mut self, uid: &str) -> Vec<String> {
        let owners: Vec<String> = self
            .nodes
            .get(uid)
            .into_iter()
            .flat_map(|node| &node.owners)
            .map(|owner| owner.uid.clone())
            .collect();
        for owner in &owners {
            if let Some(dependents) = self.dependents.get_mut(owner) {
                dependents.remove(uid);
                if dependents.is_empty() {
                    self.dependents.remove(owner);
                }
            }
        }
        owners
    }

    /// Returns the UIDs of all objects that are terminating or have owners.
    pub fn candidates(&self) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|(_, node)| node.is_terminating || !node.owners.is_empty());
        nodes.map(|(uid, _)| uid.clone()).collect()
    }

    /// Returns whether an orphaning owner is newer than `synced_version`. If so, some of its dependents may
    /// not be cached yet, and they would be deleted once the owner is gone.
    pub fn is_ahead(&self, uid: &str, synced_version: u64) -> bool {
        self.nodes
            .get(uid)
            .filter(|node| node.is_orphaning())
            .and_then(|node| node.resource_version.parse::<u64>().ok())
            .is_some_and(|version| version > synced_version)
    }

    /// Returns the actions for an object. `is_known_alive` identifies uncached owners that the API server has
    /// confirmed to exist.
    pub fn plan(&self, uid: &str, is_known_alive: &dyn Fn(&str) -> bool) -> Vec<Action> {
        let Some(node) = self.nodes.get(uid) else { return Vec::new() };
        if node.is_orphaning() {
            return self.orphan_dependents(node);
        }
        if node.waits_for_dependents() {
            return self.finish_foreground(node);
        }
        if node.is_terminating || node.owners.is_empty() {
            return Vec::new();
        }
        let is_orphaning = |owner: &OwnerReference| self.orphaning_owners.contains(&owner.uid);
        if node.owners.iter().any(is_orphaning) {
            let rest: Vec<_> = node.owners.iter().filter(|owner| !is_orphaning(owner)).collect();
            return vec![self.patch(node, json!({"ownerReferences": rest}))];
        }
        let owners: Vec<(&OwnerReference, Owner)> =
            node.owners.iter().map(|owner| (owner, self.owner_of(node, owner, is_known_alive))).collect();
        let solid: Vec<&OwnerReference> =
            owners.iter().filter(|(_, owner)| matches!(owner, Owner::Solid)).map(|(r, _)| *r).collect();
        if solid.len() == owners.len() {
            return Vec::new();
        }
        let mut actions = Vec::new();
        for (reference, owner) in &owners {
            if let Owner::Absent(target) = owner {
                actions.push(Action::VerifyAbsent { target: target.clone(), uid: reference.uid.clone() });
            }
        }
        if !solid.is_empty() {
            actions.push(self.patch(node, json!({"ownerReferences": solid})));
            return actions;
        }
        let is_awaited = owners.iter().any(|(_, owner)| matches!(owner, Owner::Waiting));
        let propagation = if is_awaited && self.has_dependents(node) {
            "Foreground"
        } else if node.has_finalizer(ORPHAN) {
            "Orphan"
        } else if node.has_finalizer(FOREGROUND) {
            "Foreground"
        } else {
            "Background"
        };
        actions.push(Action::Delete {
            target: self.target(node),
            uid: node.uid.clone(),
            resource_version: node.resource_version.clone(),
            propagation,
            grace_seconds: None,
        });
        actions
    }

    fn owner_of(&self, node: &Node, owner: &OwnerReference, is_known_alive: &dyn Fn(&str) -> bool) -> Owner {
        // An owner of an unknown kind cannot be looked up, so assume that it exists.
        let Some(kind_id) = self.owner_kind(owner) else { return Owner::Solid };
        let kind = &self.kinds[&kind_id];
        // A cluster-scoped object cannot have a namespaced owner. The reference is invalid, but that is no
        // reason to delete the object.
        if kind.is_namespaced && node.namespace.is_empty() {
            return Owner::Solid;
        }
        let namespace = if kind.is_namespaced { node.namespace.as_str() } else { "" };
        match self.nodes.get(&owner.uid) {
            Some(found)
                if found.kind == kind_id && found.name == owner.name && found.namespace == namespace =>
            {
                if found.waits_for_dependents() {
                    Owner::Waiting
                } else {
                    Owner::Solid
                }
            }
            _ if is_known_alive(&owner.uid) => Owner::Solid,
            _ => Owner::Absent(Target::discovered(kind, namespace, &owner.name)),
        }
    }

    fn dependents_of<'a>(&'a self, node: &Node) -> impl Iterator<Item = &'a Node> {
        let uids = self.dependents.get(&node.uid).into_iter().flatten();
        uids.filter_map(|uid| self.nodes.get(uid))
    }

    fn has_dependents(&self, node: &Node) -> bool {
        self.dependents_of(node).next().is_some()
    }

    fn finish_foreground(&self, node: &Node) -> Vec<Action> {
        let blocks = |dependent: &Node| {
            let mut owners = dependent.owners.iter();
            owners.any(|owner| owner.uid == node.uid && owner.block_owner_deletion == Some(true))
        };
        if !self.dependents_of(node).any(blocks) {
            return vec![self.without_finalizer(node, FOREGROUND)];
        }
        // An ownership cycle would deadlock foreground deletion. Break it by clearing `blockOwnerDeletion`.
        if !self.waits_for_itself(node) {
            return Vec::new();
        }
        let mut owners = node.owners.clone();
        for owner in &mut owners {
            owner.block_owner_deletion = Some(false);
        }
        vec![self.patch(node, json!({"ownerReferences": owners}))]
    }

    /// Returns whether the node is part of a cycle of blocking references among objects in foreground
    /// deletion.
    fn waits_for_itself(&self, node: &Node) -> bool {
        let mut seen = BTreeSet::new();
        let mut stack = vec![node];
        while let Some(dependent) = stack.pop() {
            let blocked = dependent.owners.iter().filter(|owner| owner.block_owner_deletion == Some(true));
            for owner in blocked.filter_map(|owner| self.nodes.get(&owner.uid)) {
                if owner.waits_for_dependents() && seen.insert(&owner.uid) {
                    stack.push(owner);
                }
            }
        }
        seen.contains(&node.uid)
    }

    fn orphan_dependents(&self, node: &Node) -> Vec<Action> {
        let released = self.dependents_of(node).map(|dependent| {
            let rest: Vec<_> = dependent.owners.iter().filter(|owner| owner.uid != node.uid).collect();
            self.patch(dependent, json!({"ownerReferences": rest}))
        });
        vec![Action::Batch(released.collect()), self.without_finalizer(node, ORPHAN)]
    }

    fn without_finalizer(&self, node: &Node, finalizer: &str) -> Action {
        let rest: Vec<&String> = node.finalizers.iter().filter(|own| *own != finalizer).collect();
        self.patch(node, json!({"finalizers": rest}))
    }

    /// Returns a metadata patch with UID and resourceVersion preconditions.
    fn patch(&self, node: &Node, mut meta: Value) -> Action {
        meta["uid"] = json!(node.uid);
        meta["resourceVersion"] = json!(node.resource_version);
        Action::Patch { target: self.target(node), subresource: "", patch: json!({"metadata": meta}) }
    }

    fn target(&self, node: &Node) -> Target {
        Target::discovered(&self.kinds[&node.kind], &node.namespace, &node.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn resource(group: &str, kind: &str) -> ApiResource {
        ApiResource {
            group: group.to_owned(),
            version: "v1".to_owned(),
            kind: kind.to_owned(),
            plural: format!("{}s", kind.to_lowercase()),
            is_namespaced: true,
            verbs: Vec::new(),
        }
    }

    /// Builds a graph with a pod `p` that has the given owners and, optionally, a ReplicaSet `rs`.
    fn graph(set: Option<Value>, pod_owners: &[&str]) -> Graph {
        let mut graph = Graph::default();
        let sets = graph.add_kind(resource("apps", "ReplicaSet"));
        let pods = graph.add_kind(resource("", "Pod"));
        let owners: Vec<Value> = pod_owners
            .iter()
            .map(|owner| {
                let kind = if *owner == "custom" { "Custom" } else { "ReplicaSet" };
                json!({"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner,
                    "blockOwnerDeletion": true})
            })
            .collect();
        let meta = |value: Value| typed::<ObjectMeta>(value);
        graph.put(Node::new(
            pods,
            &meta(json!({"name": "p", "namespace": "ns", "uid": "p", "ownerReferences": owners})),
        ));
        if let Some(mut set) = set {
            set["name"] = json!("rs");
            set["namespace"] = json!("ns");
            set["uid"] = json!("rs");
            graph.put(Node::new(sets, &meta(set)));
        }
        graph
    }

    fn check(graph: &Graph, uid: &str, expected: &[&str]) {
        let describe = |action: &Action| match action {
            Action::VerifyAbsent { target, .. } => format!("verify {}", target.name),
            Action::Delete { target, propagation, .. } => format!("delete {} {propagation}", target.name),
            Action::Patch { target, patch, .. } => {
                let meta = &patch["metadata"];
                let names = |list: &Value, field: &str| {
                    let list = list.as_array().cloned().unwrap_or_default();
                    list.iter().map(|item| item[field].as_str().unwrap_or("").to_owned()).collect::<Vec<_>>()
                };
                match meta.get("finalizers") {
                    Some(finalizers) => format!("finalizers of {} {finalizers}", target.name),
                    None => {
                        format!("owners of {} {:?}", target.name, names(&meta["ownerReferences"], "name"))
                    }
                }
            }
            Action::Batch(actions) => format!("{} batched", actions.len()),
            other => format!("{other:?}"),
        };
        let planned: Vec<String> = graph.plan(uid, &|uid| uid == "hidden").iter().map(describe).collect();
        assert_eq!(planned, expected);
    }

    const DELETED_AT: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn dependent_with_a_live_owner_is_kept() {
        check(&graph(Some(json!({})), &["rs"]), "p", &[]);
        check(&graph(None, &["custom"]), "p", &[]);
        check(&graph(None, &["hidden"]), "p", &[]);
        check(&graph(None, &[]), "p", &[]);
    }

    #[test]
    fn dependent_is_deleted_after_verifying_its_owners_are_absent() {
        check(&graph(None, &["rs"]), "p", &["verify rs", "delete p Background"]);
        check(&graph(None, &["rs", "x"]), "p", &["verify rs", "verify x", "delete p Background"]);
        check(&graph(Some(json!({})), &["rs", "x"]), "p", &["verify x", r#"owners of p ["rs"]"#]);
    }

    #[test]
    fn foreground_deletion_waits_for_dependents() {
        let waiting = || Some(json!({"deletionTimestamp": DELETED_AT, "finalizers": [FOREGROUND, "own"]}));
        check(&graph(waiting(), &["rs"]), "rs", &[]);
        check(&graph(waiting(), &["rs"]), "p", &["delete p Background"]);
        let mut without = graph(waiting(), &["rs"]);
        assert_eq!(without.remove("p"), ["rs"], "the owner must be enqueued");
        check(&without, "rs", &[r#"finalizers of rs ["own"]"#]);
    }

    #[test]
    fn ownership_cycle_is_unblocked() {
        let cycle = |names: &[&str], blocks: bool| {
            let mut graph = Graph::default();
            let pods = graph.add_kind(resource("", "Pod"));
            for (name, owner) in names.iter().zip(names.iter().cycle().skip(1)) {
                let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": owner, "uid": owner,
                    "blockOwnerDeletion": blocks || *name != "a"});
                let meta = json!({"name": name, "namespace": "ns", "uid": name, "ownerReferences": [owner],
                    "deletionTimestamp": DELETED_AT, "finalizers": [FOREGROUND]});
                graph.put(Node::new(pods, &typed(meta)));
            }
            graph
        };
        check(&cycle(&["a", "b"], true), "a", &[r#"owners of a ["b"]"#]);
        check(&cycle(&["a", "b", "c"], true), "a", &[r#"owners of a ["b"]"#]);
        check(&cycle(&["a", "b", "c"], false), "a", &[]);
        check(&cycle(&["a", "b", "c"], false), "b", &["finalizers of b []"]);
    }

    #[test]
    fn orphan_deletion_releases_dependents() {
        let orphaning = Some(json!({"deletionTimestamp": DELETED_AT, "finalizers": [ORPHAN]}));
        check(&graph(orphaning, &["rs"]), "rs", &["1 batched", "finalizers of rs []"]);
    }

    #[test]
    fn orphaning_waits_for_caches_to_reach_the_owner() {
        let check = |finalizer: &str, synced_version: u64, expected: bool| {
            let orphaning =
                json!({"deletionTimestamp": DELETED_AT, "finalizers": [finalizer], "resourceVersion": "7"});
            assert_eq!(
                graph(Some(orphaning), &[]).is_ahead("rs", synced_version),
                expected,
                "{finalizer} {synced_version}"
            );
        };
        check(ORPHAN, 6, true);
        check(ORPHAN, 7, false);
        check(FOREGROUND, 6, false);
    }

    #[test]
    fn deleting_an_owner_enqueues_its_dependents() {
        assert_eq!(graph(Some(json!({})), &["rs"]).remove("rs"), ["p"]);
    }

    #[test]
    fn owner_kind_is_matched_by_group() {
        let mut graph = graph(None, &["custom"]);
        let other_group = graph.add_kind(resource("example.com", "Custom"));
        assert_eq!(graph.dependents_of_kind(other_group), [""; 0]);
        check(&graph, "p", &[]);
        let same_group = graph.add_kind(resource("apps", "Custom"));
        assert_eq!(graph.dependents_of_kind(same_group), ["p"]);
        check(&graph, "p", &["verify custom", "delete p Background"]);
    }

    #[test]
    fn removing_a_kind_keeps_its_dependents() {
        let mut graph = graph(Some(json!({})), &["rs"]);
        graph.remove_kind(graph.kind_id("apps", "ReplicaSet").expect("kind is registered"));
        check(&graph, "p", &[]);
    }
}
