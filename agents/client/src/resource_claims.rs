//! The rules of dynamic resource allocation on which the scheduler, the controllers and the kubelet must agree. The
//! upstream counterpart is `k8s.io/dynamic-resource-allocation/resourceclaim`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration,
    ResourceClaim, ResourceClaimConsumerReference, ResourceSlice,
};
use kube::ResourceExt;
pub use resources::quota::devices::{CLASS_RESOURCE_PREFIX, DEVICES_MAX};
use serde_json::{Value, json};

pub use crate::volume_claims::is_owned_by_pod;

/// Keeps a claim from being deleted while it is allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The most pods that can share a claim.
pub const CONSUMERS_MAX: usize = 256;

/// Why a pod cannot use one of its claims.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The controller has not acted on the template of this entry of `spec.resourceClaims`.
    #[error("ResourceClaim not created yet for {0:?}")]
    NotCreated(String),
    /// The pod's status names this claim, which belongs to something else.
    #[error("ResourceClaim {0} was not created for the pod (pod is not owner)")]
    NotOwned(String),
}

/// A claim that a pod uses.
#[derive(Clone, Copy, Debug)]
pub struct ClaimRef<'a> {
    /// The name of the ResourceClaim.
    pub name: &'a str,
    /// Whether it was created for this pod alone.
    pub is_generated: bool,
}

impl ClaimRef<'_> {
    /// Checks that the claim which has the name is the one that is meant.
    pub fn check(&self, pod: &Pod, claim: &ResourceClaim) -> Result<(), ClaimError> {
        if self.is_generated && !is_owned_by_pod(claim, pod) {
            return Err(ClaimError::NotOwned(self.name.to_owned()));
        }
        Ok(())
    }
}

/// Returns the pod's `spec.resourceClaims`.
pub fn entries(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// Returns the claim of an entry, or `None` if the pod's status says that it needs none.
pub fn resolve<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<ClaimRef<'a>>, ClaimError> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(ClaimRef { name, is_generated: false }));
    }
    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let status = statuses.find(|status| status.name == entry.name);
    let status = status.ok_or_else(|| ClaimError::NotCreated(entry.name.clone()))?;
    Ok(status.resource_claim_name.as_deref().map(|name| ClaimRef { name, is_generated: true }))
}

/// Returns each claim of a pod once, including that of its extended resources.
pub fn claims_of(pod: &Pod) -> Result<Vec<ClaimRef<'_>>, ClaimError> {
    let mut claims = Vec::new();
    for entry in entries(pod) {
        claims.extend(resolve(pod, entry)?);
    }
    claims.extend(
        extended_status(pod).map(|status| ClaimRef { name: &status.resource_claim_name, is_generated: true }),
    );
    claims.sort_by_key(|claim| claim.name);
    claims.dedup_by_key(|claim| claim.name);
    Ok(claims)
}

/// Returns the scheduler's record of the claim that provides a pod's extended resources.
pub fn extended_status(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Returns whether a pod gets an extended resource through a claim, and so not from its node's capacity.
pub fn is_from_claim(pod: &Pod, resource: &str) -> bool {
    extended_status(pod)
        .is_some_and(|status| status.request_mappings.iter().any(|it| it.resource_name == resource))
}

/// Returns the owner reference of a claim that is generated for `pod`.
pub fn owner_reference(pod: &Pod) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "name": pod.metadata.name, "uid": pod.metadata.uid, "controller": true})
}

/// Returns the beginning of a name, to which a hyphen and more can be appended.
pub fn name_prefix(name: &str, length_max: usize) -> &str {
    name.get(..length_max).unwrap_or(name).trim_end_matches(['-', '.'])
}

/// Returns the claim's allocation.
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// Returns the devices of an allocation.
pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// Returns the devices of a claim; none if it is not allocated.
pub fn devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim).map(results).unwrap_or_default()
}

/// Returns the claim's `status.reservedFor`.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Returns whether `pod` may use a claim.
pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    consumers(claim).iter().any(|consumer| Some(&consumer.uid) == pod.metadata.uid.as_ref())
}

/// Returns whether a claim has the [`FINALIZER`].
pub fn is_protected(claim: &ResourceClaim) -> bool {
    claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER)
}

/// Returns a merge patch of the status that applies only to this version of the claim.
pub fn status_patch(claim: &ResourceClaim, status: Value) -> Value {
    json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status})
}

/// Returns a [`status_patch`] that adds `pod` to the consumers.
pub fn reserve_patch(claim: &ResourceClaim, pod: &Pod) -> Value {
    let own = json!({"resource": "pods", "name": pod.metadata.name, "uid": pod.metadata.uid});
    let all: Value = consumers(claim).iter().map(|consumer| json!(consumer)).chain([own]).collect();
    status_patch(claim, json!({"reservedFor": all}))
}

/// Returns a [`status_patch`] that frees the claim's devices.
pub fn deallocate_patch(claim: &ResourceClaim) -> Value {
    status_patch(claim, json!({"reservedFor": null, "allocation": null}))
}

/// Returns a merge patch that removes the [`FINALIZER`] from this version of the claim.
pub fn unprotect_patch(claim: &ResourceClaim) -> Value {
    let others: Vec<&String> =
        claim.finalizers().iter().filter(|finalizer| *finalizer != FINALIZER).collect();
    json!({"metadata": {"resourceVersion": claim.metadata.resource_version, "finalizers": others}})
}

/// Returns whether `reference` names `request`, or the request of which that is an alternative (`gpu` for `gpu/small`).
pub fn refers_to(reference: &str, request: &str) -> bool {
    request.strip_prefix(reference).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The driver, the pool and the name of a device.
pub type DeviceId<'a> = [&'a str; 3];

/// Identifies an allocated device.
pub fn device_id(result: &DeviceRequestAllocationResult) -> DeviceId<'_> {
    [&result.driver, &result.pool, &result.device]
}

/// Keeps those slices of a pool that have the highest generation.
pub fn newest_slices(mut pool: Vec<Arc<ResourceSlice>>) -> Vec<Arc<ResourceSlice>> {
    let newest = pool.iter().map(|slice| slice.spec.pool.generation).max();
    pool.retain(|slice| Some(slice.spec.pool.generation) == newest);
    pool
}

/// Returns whether a rule taints a device. One without a selector taints none.
pub fn rule_selects(rule: &DeviceTaintRule, id: DeviceId<'_>) -> bool {
    let Some(selector) = &rule.spec.device_selector else { return false };
    let wanted = [&selector.driver, &selector.pool, &selector.device];
    wanted.iter().zip(id).all(|(wanted, part)| wanted.as_deref().is_none_or(|wanted| wanted == part))
}

/// Returns whether a toleration matches a taint.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let allows =
        |wanted: &Option<String>, found: &str| wanted.as_deref().is_none_or(|wanted| wanted == found);
    allows(&toleration.effect, &taint.effect)
        && allows(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
}
