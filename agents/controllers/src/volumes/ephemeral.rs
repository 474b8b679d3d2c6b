//! Ephemeral volume controller: creates the pod-owned claims of generic ephemeral volumes. The upstream
//! counterpart is `pkg/controller/volume/ephemeral`.

use std::sync::Arc;

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use client::volume_claims::claim_names;
use client::{Informers, ObjectKey};
use cluster_probes::Mutant;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::framework::controller_ref::{controller_reference, is_controlled_by};
use crate::util::lookup;
use crate::util::pod::{is_finished, is_terminating};

const WITH_EPHEMERAL: Index<Pod> =
    Index { name: "ephemeral", values: |pod| IndexValue::match_if(has_ephemeral(pod)) };

/// Creates the ephemeral volume controller. Keys identify pods.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("ephemeral_volume", informers);
    let pods = builder.cache::<Pod>();
    let claims = builder.cache::<PersistentVolumeClaim>();
    builder.start_with(&pods, |pods| pods.find_keys(&WITH_EPHEMERAL, IndexValue::MATCH));
    pods.add_index(&WITH_EPHEMERAL);
    let cached_pods = pods.clone();
    builder.on_change(&claims, move |change, queue| {
        // A pod may be waiting for the claim of a previous pod with the same name to be deleted.
        if let (Some(deleted), None) = (&change.old, &change.new)
            && !Mutant::EphemeralClaimNotRecreated.is_active()
        {
            let key = ObjectKey::of(deleted.as_ref());
            for pod in
                waiting_for(&key.name, &lookup::pods_with_claim(&cached_pods, &key.namespace, &key.name))
            {
                queue.add(pod);
            }
        }
    });
    builder.on_change(&pods, move |change, queue| {
        if let Some(pod) = change.new.as_ref().filter(|pod| has_ephemeral(pod))
            && change.old.as_ref().is_none_or(|old| old.metadata.uid != pod.metadata.uid)
        {
            queue.add(ObjectKey::of(pod.as_ref()));
        }
    });
    builder.plan_with(move |key, _| {
        let Some(pod) = pods.get(key) else { return Plan::default() };
        let find = |name: &str| claims.get(&ObjectKey::new(&key.namespace, name)).as_deref().cloned();
        plan(&pod, &find).into()
    })
}

fn has_ephemeral(pod: &Pod) -> bool {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| volume.ephemeral.is_some())
}

/// Returns the pods that have an ephemeral volume and use a claim with this name.
fn waiting_for(claim: &str, in_namespace: &[Arc<Pod>]) -> Vec<ObjectKey> {
    let wants = |pod: &&Arc<Pod>| has_ephemeral(pod) && claim_names(pod).iter().any(|name| name == claim);
    in_namespace.iter().filter(wants).map(|pod| ObjectKey::of(pod.as_ref())).collect()
}

/// Creates a pod's missing ephemeral claims.
pub fn plan(pod: &Pod, claim: &dyn Fn(&str) -> Option<PersistentVolumeClaim>) -> Vec<Action> {
    if is_terminating(pod) || is_finished(pod) {
        return Vec::new();
    }
    let meta = &pod.metadata;
    let (namespace, uid) =
        (meta.namespace.clone().unwrap_or_default(), meta.uid.as_deref().unwrap_or_default());
    let mut actions = Vec::new();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let Some(template) = volume.ephemeral.as_ref().and_then(|e| e.volume_claim_template.clone()) else {
            continue;
        };
        let name = format!("{}-{}", meta.name.as_deref().unwrap_or_default(), volume.name);
        match claim(&name) {
            Some(existing) if is_controlled_by(&existing, uid) => {}
            Some(_) => {
                let message = format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{}: pod is not owner",
                    meta.name.as_deref().unwrap_or_default()
                );
                actions.push(Action::warning(pod, "EphemeralBindingFailed", message));
            }
            None => {
                let labels = template.metadata.clone().unwrap_or_default();
                let object = json!({
                    "metadata": {
                        "name": name, "namespace": namespace,
                        "labels": labels.labels, "annotations": labels.annotations,
                        "ownerReferences": [controller_reference(pod)],
                    },
                    "spec": template.spec,
                });
                actions.push(Action::create::<PersistentVolumeClaim>(&namespace, object));
            }
        }
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    #[test]
    fn ephemeral_claim_is_created_once() {
        let template =
            json!({"metadata": {"labels": {"l": "1"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let pod: Pod = typed(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "p"},
            "spec": {"containers": [], "volumes": [
                {"name": "v", "ephemeral": {"volumeClaimTemplate": template}}, {"name": "e", "emptyDir": {}}]},
        }));
        let actions = plan(&pod, &|_| None);
        let [Action::Create { object, .. }] = &actions[..] else {
            panic!("expected one claim, got {actions:?}")
        };
        assert_eq!(
            (&object["metadata"]["name"], &object["metadata"]["labels"]),
            (&json!("p-v"), &json!({"l": "1"}))
        );
        let created: PersistentVolumeClaim = typed(object.clone());
        assert_eq!(plan(&pod, &|_| Some(created.clone())), []);
        let foreign = plan(&pod, &|_| Some(PersistentVolumeClaim::default()));
        assert!(
            matches!(foreign[..], [Action::Event { reason: "EphemeralBindingFailed", .. }]),
            "{foreign:?}"
        );
        let pods = [Arc::new(pod)];
        assert_eq!(waiting_for("p-v", &pods), [ObjectKey::new("ns", "p")]);
        assert_eq!(waiting_for("p-e", &pods), []);
    }
}
