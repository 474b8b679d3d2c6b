//! Creates the ResourceClaims of a pod from their templates, and reserves allocated claims for pods that bypass the
//! scheduler. The upstream counterpart is `syncPod` in `pkg/controller/resourceclaim`.

use std::sync::Arc;

use client::informer::{Index, IndexValue, Kind};
use client::k8s_openapi::api::core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus};
use client::k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use client::kube::ResourceExt;
use client::resource_claims::{
    CONSUMERS_MAX, allocation, claims_of, consumers, entries, is_owned_by_pod, is_reserved_for, name_prefix,
    owner_reference, reserve_patch, resolve,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use super::claims_held_by;
use crate::framework::action::{Action, ActionError, ActionResult};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::pod::{is_active, node_name};

/// The annotation that names the entry of `spec.resourceClaims` for which a claim was generated.
const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
const FAILED: &str = "FailedResourceClaimCreation";
/// What the names of the pod and the entry may take of 63 characters, beside two hyphens and the random suffix.
const NAMES_LENGTH_MAX: usize = 56;

/// Pods by the claims and templates that they name. All of them are also listed under the empty name.
const BY_SOURCE: Index<Pod> = Index {
    name: "resource-claim",
    values: |pod| {
        let names =
            entries(pod).iter().flat_map(|it| [&it.resource_claim_name, &it.resource_claim_template_name]);
        let mut values: Vec<_> = names.flatten().map(IndexValue::of).collect();
        if !values.is_empty() {
            values.push(IndexValue::of(""));
        }
        values
    },
};

struct PodClaimsController {
    pods: Informer<Pod>,
    claims: Informer<ResourceClaim>,
    templates: Informer<ResourceClaimTemplate>,
}

/// Creates the controller. Keys identify pods.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("resource_claim", informers);
    let pods = builder.cache::<Pod>();
    let claims = builder.cache::<ResourceClaim>();
    let templates = builder.cache::<ResourceClaimTemplate>();
    builder.start_with(&pods, |pods| pods.find_keys(&BY_SOURCE, IndexValue::of("")));
    pods.add_index(&BY_SOURCE);
    builder.enqueue_owner::<Pod, _>(&claims);
    enqueue_users(&builder, pods.clone(), &claims);
    enqueue_users(&builder, pods.clone(), &templates);
    builder.enqueue_if(&pods, |pod| !entries(pod).is_empty());
    builder.build(PodClaimsController { pods, claims, templates })
}

/// Enqueues the pods whose spec names a claim or a template that has changed.
fn enqueue_users<K: Kind>(builder: &Builder<'_>, pods: Informer<Pod>, sources: &Informer<K>) {
    builder.on_change(sources, move |change, queue| {
        let Some(ObjectKey { namespace, name }) = change.new.as_deref().map(ObjectKey::of) else {
            return;
        };
        for pod in pods.find(&BY_SOURCE, Some(&namespace), &[IndexValue::of(name)]) {
            queue.add(ObjectKey::of(pod.as_ref()));
        }
    });
}

impl Controller for PodClaimsController {
    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let Some(pod) = self.pods.get(key).filter(|pod| is_active(pod)) else { return Plan::default() };
        let sibling = |name: &str| ObjectKey::new(&key.namespace, name);
        let mut owned = claims_held_by(&self.claims, &pod);
        owned.retain(|claim| is_owned_by_pod(claim.as_ref(), &pod));
        let mut actions = generate(&pod, &owned, &|name| self.templates.get(&sibling(name)));
        if !node_name(&pod).is_empty() {
            actions.extend(reserve(&pod, &|name| self.claims.get(&sibling(name))));
        }
        actions.into()
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let (Action::CreateNew { .. }, Err(ActionError::Failed { message, .. })) = (action, result) else {
            return None;
        };
        Some(Action::warning(self.pods.get(key)?.as_ref(), FAILED, message.clone()))
    }
}

/// Creates the missing claims, and records in the pod's status those that an earlier sync has created.
fn generate(
    pod: &Pod,
    owned: &[Arc<ResourceClaim>],
    template: &dyn Fn(&str) -> Option<Arc<ResourceClaimTemplate>>,
) -> Vec<Action> {
    let recorded =
        pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let mut statuses = recorded.to_vec();
    let mut actions = Vec::new();
    for entry in entries(pod) {
        let Some(source) = &entry.resource_claim_template_name else { continue };
        match resolve(pod, entry) {
            Ok(None) => continue,
            Ok(Some(known)) if owned.iter().any(|claim| claim.name_any() == known.name) => continue,
            _ => {}
        }
        if let Some(claim) = owned.iter().find(|claim| claim.annotations().get(ENTRY) == Some(&entry.name)) {
            statuses.retain(|status| status.name != entry.name);
            statuses.push(PodResourceClaimStatus {
                name: entry.name.clone(),
                resource_claim_name: Some(claim.name_any()),
            });
        } else if let Some(template) = template(source) {
            actions.push(create(pod, entry, &template));
        } else {
            let message =
                format!("PodResourceClaim {}: resource claim template {source:?} not found", entry.name);
            actions.push(Action::warning(pod, FAILED, message));
        }
    }
    if statuses != recorded {
        let patch = json!({"status": {"resourceClaimStatuses": statuses}});
        actions.push(Action::patch_version(pod, "status", patch));
    }
    actions
}

fn create(pod: &Pod, entry: &PodResourceClaim, template: &ResourceClaimTemplate) -> Action {
    let template = template.spec.clone().unwrap_or_default();
    let metadata = template.metadata.unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(ENTRY.to_owned(), entry.name.clone());
    let second = name_prefix(&entry.name, NAMES_LENGTH_MAX / 2);
    let prefix = format!("{}-{second}-", name_prefix(&pod.name_any(), NAMES_LENGTH_MAX - second.len()));
    let object = json!({
        "metadata": {
            "generateName": prefix, "labels": metadata.labels, "annotations": annotations,
            "ownerReferences": [owner_reference(pod)],
        },
        "spec": template.spec,
    });
    Action::create_new::<ResourceClaim>(&pod.namespace().unwrap_or_default(), object)
}

fn reserve(pod: &Pod, find: &dyn Fn(&str) -> Option<Arc<ResourceClaim>>) -> Vec<Action> {
    let mut actions = Vec::new();
    for reference in claims_of(pod).into_iter().flatten() {
        if let Some(claim) = find(reference.name).as_deref()
            && reference.check(pod, claim).is_ok()
            && allocation(claim).is_some()
            && claim.metadata.deletion_timestamp.is_none()
            && consumers(claim).len() < CONSUMERS_MAX
            && !is_reserved_for(claim, pod)
        {
            actions.push(Action::patch(claim, "status", reserve_patch(claim, pod)));
        }
    }
    actions
}
