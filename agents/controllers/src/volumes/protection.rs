//! Storage object in use protection: removes the protection finalizers from volumes, claims and
//! VolumeAttributesClasses that are no longer in use. The upstream counterparts are `pvprotection`, `pvcprotection`
//! and `vacprotection` in `pkg/controller/volume`.

use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use client::k8s_openapi::api::storage::v1::VolumeAttributesClass;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::volume_claims::{attributes_classes, claim_name, claim_names, is_owned_by_pod};
use client::{Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{claim_phase, patch, volume_phase};
use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::lookup;
use crate::util::pod::{is_finished, node_name};

/// The finalizer that protects a bound volume.
pub const VOLUME: &str = "kubernetes.io/pv-protection";
/// The finalizer that protects a claim in use.
pub const CLAIM: &str = "kubernetes.io/pvc-protection";
/// The finalizer that protects a VolumeAttributesClass in use.
pub const ATTRIBUTES_CLASS: &str = "kubernetes.io/vac-protection";
/// The delay while the cache of pods is older than a deleted claim. A bookmark advances an idle cache within 100 ms.
const POD_CACHE_WAIT: Duration = Duration::from_millis(300);

/// Creates the controller that removes the finalizer from deleted volumes that are not bound.
pub fn volume_controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("pv-protection-controller", informers).queue_name("pvprotection");
    let volumes = builder.primary::<PersistentVolume>();
    builder.plan_with(move |key, _| {
        let volume = volumes.get(key);
        let release =
            volume.and_then(|volume| protect(volume.as_ref(), VOLUME, volume_phase(&volume) == "Bound"));
        release.into_iter().collect::<Vec<_>>().into()
    })
}

/// Creates the controller that removes the finalizer from deleted claims that no pod uses, and maintains the `Unused`
/// condition of the others.
pub fn claim_controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("pvc-protection-controller", informers).queue_name("pvcprotection");
    let claims = builder.primary::<PersistentVolumeClaim>();
    let pods = builder.cache::<Pod>();
    builder.on_change(&pods, move |change, queue| {
        let state = |pod: &Arc<Pod>| (pod.metadata.uid.clone(), is_shut_down(pod), is_finished(pod));
        if change.old.as_ref().map(state) == change.new.as_ref().map(state) {
            return;
        }
        for pod in change.old.iter().chain(&change.new) {
            let namespace = pod.metadata.namespace.clone().unwrap_or_default();
            claim_names(pod).into_iter().for_each(|name| queue.add(ObjectKey::new(&namespace, name)));
        }
    });
    builder.plan_with(move |key, now| {
        let Some(claim) = claims.get(key) else { return Plan::default() };
        // The cache may lack a pod that began to use the claim before its deletion.
        let version = claim.metadata.resource_version.as_deref().and_then(|version| version.parse().ok());
        if claim.metadata.deletion_timestamp.is_some() && version > Some(pods.synced_version()) {
            return Plan { actions: Vec::new(), requeue_after: Some(POD_CACHE_WAIT) };
        }
        let pods = lookup::pods_with_claim(&pods, &key.namespace, &key.name);
        let action = match claim.metadata.deletion_timestamp {
            Some(_) => protect(claim.as_ref(), CLAIM, is_used(&claim, &pods)),
            None => update_unused(&claim, &pods, now),
        };
        Vec::from_iter(action).into()
    })
}

/// Creates the controller that removes the finalizer from deleted VolumeAttributesClasses that nothing refers to.
pub fn attributes_class_controller(informers: &Informers) -> Runnable {
    let mut builder =
        Builder::new("volumeattributesclass-protection-controller", informers).queue_name("vacprotection");
    let classes = builder.primary::<VolumeAttributesClass>();
    let claims = builder.cache::<PersistentVolumeClaim>();
    let volumes = builder.cache::<PersistentVolume>();
    builder.on_change(&claims, move |change, queue| {
        for name in change.old.as_deref().into_iter().flat_map(attributes_classes).flatten() {
            queue.add(ObjectKey::new("", name));
        }
    });
    builder.on_change(&volumes, move |change, queue| {
        if let Some(name) = change.old.as_deref().and_then(class_of_volume) {
            queue.add(ObjectKey::new("", name));
        }
    });
    builder.plan_with(move |key, _| {
        let Some(class) = classes.get(key).filter(|class| class.metadata.deletion_timestamp.is_some()) else {
            return Plan::default();
        };
        let is_used = volumes.list().iter().any(|volume| class_of_volume(volume) == Some(&key.name))
            || claims.list().iter().any(|claim| attributes_classes(claim).contains(&Some(key.name.as_str())));
        Vec::from_iter(protect(class.as_ref(), ATTRIBUTES_CLASS, is_used)).into()
    })
}

fn class_of_volume(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.volume_attributes_class_name.as_deref()
}

/// Records since when a bound claim has had, or has not had, an unfinished pod (KEP-5541).
fn update_unused(claim: &PersistentVolumeClaim, pods: &[Arc<Pod>], now: Timestamp) -> Option<Action> {
    let is_wanted = pods.iter().filter(|pod| !is_finished(pod)).any(|pod| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| {
            claim_name(pod, volume) == claim.metadata.name
                && (volume.ephemeral.is_none() || is_owned_by_pod(claim, pod))
        })
    });
    let (status, reason, message) = if is_wanted {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let before = claim.status.as_ref()?.conditions.as_deref().unwrap_or_default();
    if claim_phase(claim) != "Bound" || before.iter().any(|old| old.type_ == "Unused" && old.status == status)
    {
        return None;
    }
    let mut conditions: Vec<Value> =
        before.iter().filter(|old| old.type_ != "Unused").map(|old| json!(old)).collect();
    conditions.push(json!({
        "type": "Unused", "status": status, "reason": reason, "message": message, "lastTransitionTime": Time(now),
    }));
    // The resizer and the kubelet write to the same list.
    Some(Action::patch_version(claim, "status", json!({"status": {"conditions": conditions}})))
}

/// Returns whether any pod uses a claim. Unscheduled pods do not count, because a kubelet would reject a
/// claim that is being deleted.
pub fn is_used(claim: &PersistentVolumeClaim, in_namespace: &[Arc<Pod>]) -> bool {
    let mut bound = in_namespace.iter().filter(|pod| !node_name(pod).is_empty());
    bound.any(|pod| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| {
            // A shut-down pod may itself be waiting for its ephemeral claims to be deleted.
            let is_owned_and_running = || is_owned_by_pod(claim, pod) && !is_shut_down(pod);
            claim_name(pod, volume) == claim.metadata.name
                && (volume.ephemeral.is_none() || is_owned_and_running())
        })
    })
}

/// Returns whether a pod has stopped and is kept only by finalizers.
fn is_shut_down(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Removes the finalizer from an object that is being deleted and is not in use.
pub fn protect<K: Kind>(object: &K, finalizer: &str, is_used: bool) -> Option<Action> {
    let finalizers = object.meta().finalizers.clone().unwrap_or_default();
    let has_finalizer = finalizers.iter().any(|present| present == finalizer);
    if object.meta().deletion_timestamp.is_none() || !has_finalizer || is_used {
        return None;
    }
    let rest: Vec<&String> = finalizers.iter().filter(|present| *present != finalizer).collect();
    Some(patch(object, json!({"metadata": {"finalizers": rest}})))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{patch_of, typed};

    #[test]
    fn finalizer_is_kept_while_in_use() {
        let check = |deleted: bool, used: bool, released: bool| {
            let mut volume: PersistentVolume =
                typed(json!({"metadata": {"name": "v", "finalizers": ["own", VOLUME]}}));
            if deleted {
                volume.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
            }
            let left = protect(&volume, VOLUME, used)
                .map(|action| patch_of(&action)["metadata"]["finalizers"].clone());
            assert_eq!(left, released.then(|| json!(["own"])));
        };
        check(true, false, true);
        check(true, true, false);
        check(false, false, false);
    }

    #[test]
    fn only_scheduled_pods_use_their_claims() {
        let check = |claim: &str, node: &str, more: Value, expected: bool| {
            let volumes = json!([
                {"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "ephemeral": {}},
            ]);
            let mut pod = json!({"metadata": {"name": "p", "uid": "p"},
                "spec": {"nodeName": node, "containers": [], "volumes": volumes}});
            for (key, value) in more.as_object().into_iter().flatten() {
                pod["metadata"][key] = value.clone();
            }
            let pod: Arc<Pod> = typed(pod);
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true});
            let claim: PersistentVolumeClaim =
                typed(json!({"metadata": {"name": claim, "ownerReferences": [owner]}}));
            assert_eq!(is_used(&claim, &[pod]), expected, "{node} {more}");
        };
        check("data", "n", json!({}), true);
        check("data", "", json!({}), false);
        check("other", "n", json!({}), false);
        check("p-b", "n", json!({}), true);
        // The claim belongs to a previous pod with the same name.
        check("p-b", "n", json!({"uid": "new"}), false);
        let over = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 0});
        check("p-b", "n", over.clone(), false);
        check("data", "n", over, true);
    }
}
