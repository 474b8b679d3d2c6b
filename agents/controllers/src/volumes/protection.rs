//! Volumes that are bound, and claims that pods use, stay until they are not.

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use client::kube::Resource;
use client::volume_claims::{claim_name, claim_names, is_owned_by_pod};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use super::{patch, volume_phase};
use crate::action::Action;
use crate::pods::node_name;
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Queue, keys_of, queue_changed};

/// The finalizer of a volume that is bound.
pub const VOLUME: &str = "kubernetes.io/pv-protection";
/// The finalizer of a claim that is used.
pub const CLAIM: &str = "kubernetes.io/pvc-protection";

/// Lets volumes go that are not bound.
pub struct VolumeProtection {
    volumes: Informer<PersistentVolume>,
}

impl VolumeProtection {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> VolumeProtection {
        VolumeProtection { volumes: informers.of() }
    }
}

impl Controller for VolumeProtection {
    fn name(&self) -> &'static str {
        "pv-protection-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.volumes)]
    }

    fn watch(&self, queue: &Queue) {
        queue_changed(&self.volumes, queue);
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.volumes)
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Planned {
        let volume = self.volumes.get(key);
        let release =
            volume.and_then(|volume| protect(volume.as_ref(), VOLUME, volume_phase(&volume) == "Bound"));
        release.into_iter().collect::<Vec<_>>().into()
    }
}

/// Lets claims go that no pod uses.
pub struct ClaimProtection {
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<Pod>,
}

impl ClaimProtection {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> ClaimProtection {
        ClaimProtection { claims: informers.of(), pods: informers.of() }
    }
}

impl Controller for ClaimProtection {
    fn name(&self) -> &'static str {
        "pvc-protection-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.claims), Cached::new(&self.pods)]
    }

    fn watch(&self, queue: &Queue) {
        queue_changed(&self.claims, queue);
        let queue = queue.clone();
        self.pods.on_change(move |change| {
            let is_over = change.new.as_ref().is_none_or(|pod| is_shut_down(pod));
            if let Some(pod) = change.latest().filter(|_| is_over) {
                let namespace = pod.metadata.namespace.clone().unwrap_or_default();
                claim_names(pod).into_iter().for_each(|name| queue.add(ObjectKey::new(&namespace, name)));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.claims)
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Planned {
        let Some(claim) = self.claims.get(key).filter(|claim| claim.metadata.deletion_timestamp.is_some())
        else {
            return Planned::default();
        };
        let is_used = is_used(&claim, &self.pods.list_in(&key.namespace));
        protect(claim.as_ref(), CLAIM, is_used).into_iter().collect::<Vec<_>>().into()
    }
}

/// Whether a pod uses a claim. One without a node does not yet: its kubelet would refuse a claim that
/// is being deleted.
pub fn is_used(claim: &PersistentVolumeClaim, in_namespace: &[Arc<Pod>]) -> bool {
    let mut bound = in_namespace.iter().filter(|pod| !node_name(pod).is_empty());
    bound.any(|pod| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| {
            // A pod that is over may itself wait for the claims that were made for it to go.
            let is_its_own = || is_owned_by_pod(claim, pod) && !is_shut_down(pod);
            claim_name(pod, volume) == claim.metadata.name && (volume.ephemeral.is_none() || is_its_own())
        })
    })
}

/// Whether a pod runs nothing any more, and only finalizers keep its object.
fn is_shut_down(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Takes the finalizer off an object that is being deleted and not used.
pub fn protect<K: Resource<DynamicType = ()>>(object: &K, finalizer: &str, is_used: bool) -> Option<Action> {
    let finalizers = object.meta().finalizers.clone().unwrap_or_default();
    let is_held = finalizers.iter().any(|held| held == finalizer);
    if object.meta().deletion_timestamp.is_none() || !is_held || is_used {
        return None;
    }
    let rest: Vec<&String> = finalizers.iter().filter(|held| *held != finalizer).collect();
    Some(patch(object, json!({"metadata": {"finalizers": rest}})))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn what_is_used_stays() {
        let check = |deleted: bool, used: bool, released: bool| {
            let mut volume: PersistentVolume =
                serde_json::from_value(json!({"metadata": {"name": "v", "finalizers": ["own", VOLUME]}}))
                    .expect("a volume");
            if deleted {
                volume.metadata.deletion_timestamp =
                    Some(client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::UNIX_EPOCH));
            }
            let left = protect(&volume, VOLUME, used).map(|action| match action {
                Action::Patch { patch, .. } => patch["metadata"]["finalizers"].clone(),
                other => panic!("not a patch: {other:?}"),
            });
            assert_eq!(left, released.then(|| json!(["own"])));
        };
        check(true, false, true);
        check(true, true, false);
        check(false, false, false);
    }

    #[test]
    fn a_pod_on_a_node_uses_its_claims() {
        let check = |claim: &str, node: &str, more: Value, expected: bool| {
            let volumes = json!([
                {"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "ephemeral": {}},
            ]);
            let mut pod = json!({"metadata": {"name": "p", "uid": "p"},
                "spec": {"nodeName": node, "containers": [], "volumes": volumes}});
            for (key, value) in more.as_object().into_iter().flatten() {
                pod["metadata"][key] = value.clone();
            }
            let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).expect("a Pod"));
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true});
            let claim = json!({"metadata": {"name": claim, "ownerReferences": [owner]}});
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).expect("a claim");
            assert_eq!(is_used(&claim, &[pod]), expected, "{node} {more}");
        };
        check("data", "n", json!({}), true);
        check("data", "", json!({}), false);
        check("other", "n", json!({}), false);
        check("p-b", "n", json!({}), true);
        // An earlier pod of the name had it.
        check("p-b", "n", json!({"uid": "new"}), false);
        let over = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 0});
        check("p-b", "n", over.clone(), false);
        check("data", "n", over, true);
    }
}
