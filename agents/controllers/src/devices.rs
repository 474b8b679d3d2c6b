//! The controllers of dynamic resource allocation. The scheduler allocates claims; these create and release them.

pub mod claim_release;
pub mod pod_claims;
pub mod taint_eviction;

use std::sync::Arc;

use client::Informer;
use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::resource::v1::ResourceClaim;
use client::kube::ResourceExt;
use client::resource_claims::consumers;

/// Returns candidates for the claims that a pod owns or has reserved.
fn claims_held_by(claims: &Informer<ResourceClaim>, pod: &Pod) -> Vec<Arc<ResourceClaim>> {
    let values = |claim: &ResourceClaim| {
        let owners = claim.owner_references().iter().map(|owner| &owner.uid);
        owners.chain(consumers(claim).iter().map(|consumer| &consumer.uid)).map(IndexValue::of).collect()
    };
    let uid = IndexValue::of(pod.uid().unwrap_or_default());
    claims.find(&Index { name: "holder", values }, pod.metadata.namespace.as_deref(), &[uid])
}
