//! Volume-aware filtering: a bound volume restricts a pod to the nodes that can reach it, and a
//! `WaitForFirstConsumer` claim needs a node where a volume is available or can be provisioned. The upstream
//! counterparts are the `VolumeBinding` and `VolumeRestrictions` plugins.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use client::k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use client::kube::ResourceExt;
use client::label_selector::selects;
use client::volume_claims::{
    NO_PROVISIONER, SELECTED_NODE, annotation, best_volume, claim_name, claim_names, class_of, is_bound,
    is_owned_by_pod, is_reachable, requested, volume_name,
};
use client::{ObjectKey, quantity};

use crate::plugins::node_fit::FilterFailure;
use crate::snapshot::{ClusterView, NodeView, VolumeView};

impl VolumeView {
    fn claims_of(&self, pod: &Pod) -> Vec<(String, Option<&Arc<PersistentVolumeClaim>>)> {
        let namespace = pod.namespace().unwrap_or_default();
        let names = claim_names(pod).into_iter();
        names.map(|name| (name.clone(), self.claims.get(&ObjectKey::new(&namespace, name)))).collect()
    }

    fn waits_for_pod(&self, claim: &PersistentVolumeClaim) -> bool {
        let class = self.classes.get(class_of(claim));
        class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer")
    }

    /// Returns why the pod's claims rule out every node, if they do.
    pub fn unready(&self, pod: &Pod) -> Option<String> {
        for (name, claim) in self.claims_of(pod) {
            let is_ephemeral = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| {
                volume.ephemeral.is_some() && claim_name(pod, volume).as_deref() == Some(name.as_str())
            });
            let Some(claim) = claim else {
                return Some(if is_ephemeral {
                    format!(
                        "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
                    )
                } else {
                    format!("persistentvolumeclaim {name:?} not found")
                });
            };
            if is_ephemeral && !is_owned_by_pod(claim.as_ref(), pod) {
                let (namespace, pod) = (pod.namespace().unwrap_or_default(), pod.name_any());
                return Some(format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
                ));
            }
            if claim.metadata.deletion_timestamp.is_some() {
                return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
            }
            let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
            if phase == Some("Lost") {
                let volume = volume_name(claim);
                return Some(format!(
                    "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
                ));
            }
            if !is_bound(claim) && !self.waits_for_pod(claim) {
                return Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
            }
        }
        None
    }

    /// Returns the claims that must be bound before the pod is.
    pub fn to_bind(&self, pod: &Pod) -> Vec<Arc<PersistentVolumeClaim>> {
        let claims = self.claims_of(pod).into_iter().filter_map(|(_, claim)| claim);
        claims.filter(|claim| !is_bound(claim)).cloned().collect()
    }

    /// Returns why `claim` cannot be satisfied on `node`. `taken` holds the volumes already matched to
    /// other claims.
    fn failure_for(
        &self,
        claim: &PersistentVolumeClaim,
        node: &NodeView,
        taken: &mut Vec<Arc<PersistentVolume>>,
    ) -> Option<&'static str> {
        if is_bound(claim) {
            let name = volume_name(claim);
            let volume = self.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name));
            return match volume {
                None => Some("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)"),
                Some(volume) if !is_reachable(volume, &node.node) => {
                    Some("node(s) didn't match PersistentVolume's node affinity")
                }
                Some(_) => None,
            };
        }
        const NONE: &str = "node(s) didn't find available persistent volumes to bind";
        // Provisioning has already started on another node.
        if annotation(claim, SELECTED_NODE).is_some_and(|chosen| chosen != node.node.name_any()) {
            return Some(NONE);
        }
        let provisions = self.classes.get(class_of(claim)).is_some_and(|class| provisions_on(class, node));
        if provisions && self.has_capacity(claim, node) {
            return None;
        }
        let found = if taken.is_empty() {
            best_volume(claim, &self.volumes, Some(&node.node), false)
        } else {
            let is_left = |volume: &&Arc<PersistentVolume>| {
                !taken.iter().any(|other| other.metadata.name == volume.metadata.name)
            };
            let left: Vec<_> = self.volumes.iter().filter(is_left).cloned().collect();
            best_volume(claim, &left, Some(&node.node), false)
        };
        let Some(volume) = found else {
            return Some(if provisions { "node(s) did not have enough free storage" } else { NONE });
        };
        taken.push(volume);
        None
    }

    /// Returns whether the claim's driver can provision it on `node`, as far as it has published (KEP-1472).
    fn has_capacity(&self, claim: &PersistentVolumeClaim, node: &NodeView) -> bool {
        // Once provisioning has begun, the published capacity may already exclude this claim.
        annotation(claim, SELECTED_NODE).is_some()
            || !self.capacities.contains_key(class_of(claim))
            || self.capacity_for(claim, node).is_some()
    }

    /// Returns a published capacity that is accessible from `node` and large enough for the claim.
    fn capacity_for(
        &self,
        claim: &PersistentVolumeClaim,
        node: &NodeView,
    ) -> Option<&Arc<CSIStorageCapacity>> {
        self.capacities.get(class_of(claim))?.iter().find(|published| {
            let size = published
                .maximum_volume_size
                .as_ref()
                .or(published.capacity.as_ref())
                .and_then(quantity::units);
            size >= Some(requested(claim)) && selects(published.node_topology.as_ref(), node.node.labels())
        })
    }

    /// Returns the percentage of the published capacity of `node` that the pod's new volumes leave free, averaged over
    /// their classes (KEP-4049).
    pub fn free_capacity(&self, node: &NodeView) -> i64 {
        let mut free: BTreeMap<&str, f64> = BTreeMap::new();
        for claim in self.claims.values().filter(|claim| !is_bound(claim)) {
            let published = self.capacity_for(claim, node).and_then(|found| found.capacity.as_ref());
            if let Some(bytes) = published.and_then(quantity::units) {
                *free.entry(class_of(claim)).or_insert(100.0) -=
                    100.0 * requested(claim) as f64 / bytes as f64;
            }
        }
        (free.values().map(|percent| percent.max(0.0)).sum::<f64>() / free.len().max(1) as f64) as i64
    }
}

/// Returns whether `class` provisions dynamically and its `allowedTopologies` include `node`.
fn provisions_on(class: &StorageClass, node: &NodeView) -> bool {
    let allowed = class.allowed_topologies.as_deref().unwrap_or_default();
    let is_named = allowed.iter().filter_map(|term| term.match_label_expressions.as_ref()).any(|wanted| {
        wanted
            .iter()
            .all(|label| node.node.labels().get(&label.key).is_some_and(|value| label.values.contains(value)))
    });
    class.provisioner != NO_PROVISIONER && (allowed.is_empty() || is_named)
}

/// The number of uses by other pods of each of a pod's `ReadWriteOncePod` claims, by name.
pub type ClaimUses = BTreeMap<String, i64>;

/// Counts the uses of the pod's `ReadWriteOncePod` claims by other pods on `nodes`.
pub fn conflicting_claims(pod: &Pod, nodes: &[&NodeView], view: &ClusterView) -> ClaimUses {
    let is_exclusive = |claim: &PersistentVolumeClaim| {
        let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
        modes.iter().any(|mode| mode == "ReadWriteOncePod")
    };
    let claims = view.volumes.claims_of(pod).into_iter();
    let exclusive = claims.filter(|(_, claim)| claim.is_some_and(|claim| is_exclusive(claim)));
    let mut uses: ClaimUses = exclusive.map(|(name, _)| (name, 0)).collect();
    if uses.is_empty() {
        return uses;
    }
    for other in nodes.iter().flat_map(|node| &node.pods).filter(|other| other.has_claims) {
        if other.metadata.namespace == pod.metadata.namespace && other.metadata.uid != pod.metadata.uid {
            for name in claim_names(other) {
                uses.entry(name).and_modify(|count| *count += 1);
            }
        }
    }
    uses
}

/// Returns why the pod's volumes rule out `node`, if they do. `held` is the result of [`conflicting_claims`].
pub fn failure(pod: &Pod, node: &NodeView, view: &ClusterView, held: &ClaimUses) -> Option<FilterFailure> {
    let mut taken = Vec::new();
    // Pods that each got only some of their volumes would wait for each other for ever.
    for other in node.node.metadata.name.iter().filter_map(|name| view.volumes.promised.get(name)).flatten() {
        view.volumes.failure_for(other, node, &mut taken);
    }
    for (name, claim) in view.volumes.claims_of(pod) {
        let claim = claim?;
        if held.get(&name) > Some(&0) {
            return Some(FilterFailure::resolvable(
                "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode",
            ));
        }
        if let Some(reason) = view.volumes.failure_for(claim, node, &mut taken) {
            return Some(FilterFailure::unresolvable(reason));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::core::v1::Node;
    use serde_json::{Value, json};

    use super::*;
    use crate::algorithm::{Rotation, schedule};

    fn volume(name: &str, on: &str) -> Arc<PersistentVolume> {
        let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": [on]}]});
        let volume = json!({
            "metadata": {"name": name},
            "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "hand",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
            "status": {"phase": "Available"},
        });
        Arc::new(serde_json::from_value(volume).expect("a volume"))
    }

    /// Returns two empty nodes.
    fn cluster() -> ClusterView {
        let nodes = ["a", "b"].map(|name| {
            let node = json!({"metadata": {"name": name, "labels": {"host": name}},
                "status": {"allocatable": {"pods": "10"}}});
            Arc::new(serde_json::from_value::<Node>(node).expect("a Node"))
        });
        ClusterView::of(nodes.to_vec(), vec![])
    }

    fn check(class: &str, annotations: Value, volume_name: &str, expected: Result<&str, &str>) {
        let mut view = cluster();
        let claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "annotations": annotations},
            "spec": {"storageClassName": class, "volumeName": volume_name, "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}},
        });
        let classes = [
            ("hand", NO_PROVISIONER, "WaitForFirstConsumer"),
            ("made", "x", "WaitForFirstConsumer"),
            ("on-b", "x", "WaitForFirstConsumer"),
            ("now", "x", "Immediate"),
        ];
        let on_b = json!([{"matchLabelExpressions": [{"key": "host", "values": ["b"]}]}]);
        view.volumes = VolumeView {
            claims: BTreeMap::from([(
                ObjectKey::new("ns", "data"),
                Arc::new(serde_json::from_value(claim).expect("a claim")),
            )]),
            volumes: vec![volume("v", "b")],
            classes: classes
                .map(|(name, provisioner, mode)| {
                    let class = json!({"metadata": {"name": name}, "provisioner": provisioner,
                        "volumeBindingMode": mode, "allowedTopologies": (name == "on-b").then_some(&on_b)});
                    (name.to_owned(), Arc::new(serde_json::from_value(class).expect("a class")))
                })
                .into(),
            ..VolumeView::default()
        };
        let pod = json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "p"},
            "spec": {"containers": [], "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]},
        });
        let pod: Pod = serde_json::from_value(pod).expect("a Pod");
        let outcome = schedule(&pod, &view, &mut Rotation::default()).map_err(|why| why.to_string());
        assert_eq!(outcome, expected.map(str::to_owned).map_err(str::to_owned), "{class} {volume_name}");
    }

    #[test]
    fn volume_topology_restricts_nodes() {
        let bound = json!({"pv.kubernetes.io/bind-completed": "yes"});
        check("hand", bound.clone(), "v", Ok("b"));
        check("hand", json!({}), "", Ok("b"));
        check("made", json!({}), "", Ok("a"));
        check("on-b", json!({}), "", Ok("b"));
        check("", json!({client::volume_claims::CLASS: "hand"}), "", Ok("b"));
        check("made", json!({SELECTED_NODE: "b"}), "", Ok("b"));
        check(
            "now",
            json!({}),
            "",
            Err("0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
        );
        let gone = "0/2 nodes are available: 2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s).";
        check("hand", bound, "x", Err(gone));
        let none = "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.";
        check("hand", json!({SELECTED_NODE: "c"}), "", Err(none));
    }

    #[test]
    fn each_claim_of_a_pod_needs_a_volume_of_its_own() {
        let claims = ["x", "y"].map(|name| {
            let claim = json!({
                "metadata": {"name": name, "namespace": "ns"},
                "spec": {"storageClassName": "hand", "accessModes": ["ReadWriteOnce"],
                    "resources": {"requests": {"storage": "1Gi"}}},
            });
            (ObjectKey::new("ns", name), Arc::new(serde_json::from_value(claim).expect("a claim")))
        });
        let class = json!({"metadata": {"name": "hand"}, "provisioner": NO_PROVISIONER,
            "volumeBindingMode": "WaitForFirstConsumer"});
        let class = Arc::new(serde_json::from_value(class).expect("a class"));
        let mut view = cluster();
        view.volumes = VolumeView {
            claims: claims.into(),
            volumes: vec![volume("v", "a"), volume("w", "b"), volume("z", "b")],
            classes: BTreeMap::from([("hand".to_owned(), class)]),
            ..VolumeView::default()
        };
        let volumes =
            ["x", "y"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"},
            "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).expect("a Pod");
        assert_eq!(schedule(&pod, &view, &mut Rotation::default()).as_deref(), Ok("b"));

        // Another pod has been promised one of them.
        let other = view.volumes.claims.values().take(1).cloned().collect();
        view.volumes.promised.insert("b".to_owned(), other);
        assert!(schedule(&pod, &view, &mut Rotation::default()).is_err());

        // With a provisioner, the node with the most space left wins.
        Arc::make_mut(view.volumes.classes.get_mut("hand").expect("the class")).provisioner = "x".to_owned();
        let published = [("a", "4Gi"), ("b", "40Gi")].map(|(host, size)| {
            let capacity = json!({"storageClassName": "hand", "capacity": size, "nodeTopology": {"matchLabels": {"host": host}}});
            Arc::new(serde_json::from_value(capacity).expect("a capacity"))
        });
        view.volumes.capacities.insert("hand".to_owned(), published.into());
        assert_eq!(schedule(&pod, &view, &mut Rotation::default()).as_deref(), Ok("b"));
    }

    #[test]
    fn ephemeral_claim_of_an_earlier_pod_is_rejected() {
        let volume = json!({"name": "d", "ephemeral": {}});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "new"},
            "spec": {"containers": [], "volumes": [volume]}});
        let pod: Pod = serde_json::from_value(pod).expect("a Pod");
        let why = |owner: &str| {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
            let claim = json!({
                "metadata": {"name": "p-d", "namespace": "ns", "ownerReferences": [owner],
                    "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": "v"},
            });
            let claim = Arc::new(serde_json::from_value(claim).expect("a claim"));
            let claims = BTreeMap::from([(ObjectKey::new("ns", "p-d"), claim)]);
            VolumeView { claims, ..VolumeView::default() }.unready(&pod)
        };
        assert_eq!(why("new"), None);
        let rejected = "PVC ns/p-d was not created for pod ns/p (pod is not owner)";
        assert_eq!(why("old").as_deref(), Some(rejected));
    }
}
