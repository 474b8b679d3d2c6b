//! Frees the devices of a ResourceClaim when its last pod is done, and deletes the claim if it was generated. The
//! upstream counterpart is `syncClaim` in `pkg/controller/resourceclaim`.

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::resource::v1::ResourceClaim;
use client::kube::ResourceExt;
use client::resource_claims::{
    allocation, consumers, deallocate_patch, is_owned_by_pod, is_protected, status_patch, unprotect_patch,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;

use super::claims_held_by;
use crate::framework::action::{Action, ActionResult, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::framework::controller_ref::controller_name;
use crate::util::pod::{is_finished, is_terminating, node_name};

struct ClaimReleaseController {
    claims: Informer<ResourceClaim>,
    pods: Informer<Pod>,
}

/// Creates the controller. Keys identify claims.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("resource_claim_release", informers);
    let claims = builder.primary::<ResourceClaim>();
    let pods = builder.cache::<Pod>();
    let cached_claims = claims.clone();
    builder.on_change(&pods, move |change, queue| {
        for pod in change.old.iter().chain(&change.new) {
            if change.new.as_ref().is_none_or(|new| is_done(new) || new.metadata.uid != pod.metadata.uid) {
                claims_held_by(&cached_claims, pod)
                    .iter()
                    .for_each(|claim| queue.add(ObjectKey::of(claim.as_ref())));
            }
        }
    });
    builder.build(ClaimReleaseController { claims, pods })
}

impl Controller for ClaimReleaseController {
    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let Some(claim) = self.claims.get(key) else { return Plan::default() };
        plan(&claim, &|name| self.pods.get(&ObjectKey::new(&key.namespace, name))).into()
    }

    /// Removes the finalizer after a deallocation. A later sync could not tell the claim from one that the scheduler
    /// is about to allocate.
    fn on_result(&self, _: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let (Action::Patch { subresource: "status", .. }, Ok(Response::Object(written))) = (action, result)
        else {
            return None;
        };
        let claim = ResourceClaim::deserialize(written).ok()?;
        allocation(&claim).is_none().then(|| unprotect(&claim))
    }
}

/// Returns whether a pod neither runs nor ever will.
fn is_done(pod: &Pod) -> bool {
    is_finished(pod) || (is_terminating(pod) && node_name(pod).is_empty())
}

fn unprotect(claim: &ResourceClaim) -> Action {
    Action::patch(claim, "", unprotect_patch(claim))
}

fn plan(claim: &ResourceClaim, find_pod: &dyn Fn(&str) -> Option<Arc<Pod>>) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut remaining = Vec::new();
    for consumer in consumers(claim) {
        if consumer.api_group.is_some() || consumer.resource != "pods" {
            remaining.push(consumer);
            continue;
        }
        match find_pod(&consumer.name).filter(|pod| pod.metadata.uid.as_ref() == Some(&consumer.uid)) {
            Some(pod) if is_done(&pod) => {}
            Some(_) => remaining.push(consumer),
            // The cache may not have the pod yet.
            None => actions.push(Action::VerifyAbsent {
                target: Target::new("v1", "pods", claim.namespace().unwrap_or_default(), &consumer.name),
                uid: consumer.uid.clone(),
            }),
        }
    }
    let patch_status = |patch| Action::patch(claim, "status", patch);
    let has_shrunk = remaining.len() < consumers(claim).len();
    let is_deleted = claim.metadata.deletion_timestamp.is_some();
    // Without the finalizer, the allocation is not the scheduler's.
    if remaining.is_empty() && is_protected(claim) && (has_shrunk || is_deleted) {
        actions.push(if allocation(claim).is_some() {
            patch_status(deallocate_patch(claim))
        } else {
            unprotect(claim)
        });
    } else if has_shrunk {
        actions.push(patch_status(status_patch(claim, json!({"reservedFor": remaining}))));
    } else if remaining.is_empty() && !is_deleted {
        // The garbage collector deletes the claims of a pod that no longer exists.
        let owner = controller_name::<Pod>(&claim.metadata).and_then(|name| find_pod(&name));
        if owner.is_some_and(|pod| is_owned_by_pod(claim, &pod) && is_done(&pod)) {
            actions.push(Action::delete(claim, ""));
        }
    }
    actions
}
