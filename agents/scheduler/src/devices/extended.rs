//! Extended resources that a DeviceClass provides. On a node that has none of such a resource, the scheduler makes a claim
//! for the pod.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus,
};
use client::k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use client::kube::ResourceExt;
use client::pod_resources::{Section, container_amounts, requests};
use client::resource_claims::{CLASS_RESOURCE_PREFIX, DEVICES_MAX, name_prefix, owner_reference};
use serde_json::json;

/// The names of classes, by extended resource.
pub(super) type Providers = BTreeMap<String, String>;

/// Returns whether a pod requests anything that a class could provide.
pub(super) fn has_extended_resources(pod: &Pod) -> bool {
    let all = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let mut requests = all.filter_map(|container| container.resources.as_ref()?.requests.as_ref()).flatten();
    requests.any(|(name, _)| name.contains('/'))
}

/// Finds the classes for a pod's resources. The newest of several wins.
pub(super) fn providers(pod: &Pod, classes: &[Arc<DeviceClass>]) -> Providers {
    let provider = |resource: String| {
        let providing = classes.iter().filter(|class| {
            class.spec.as_ref().and_then(|spec| spec.extended_resource_name.as_ref()) == Some(&resource)
                || resource.strip_prefix(CLASS_RESOURCE_PREFIX) == class.metadata.name.as_deref()
        });
        let class = providing.min_by_key(|class| Reverse(class.creation_timestamp()))?;
        Some((resource, class.name_any()))
    };
    requests(pod)
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .filter_map(|(resource, _)| provider(resource))
        .collect()
}

/// What one container wants of one resource.
struct Need<'a> {
    container: &'a str,
    /// The name of the request, if the container gets one of its own.
    request: String,
    count: i64,
    /// Whether the container ends before the next one starts.
    is_temporary: bool,
}

fn needs<'a>(pod: &'a Pod, resource: &str) -> Vec<Need<'a>> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let need = |(index, container): (usize, &'a Container)| {
        let amounts = container_amounts(container, Section::Requests);
        let position = amounts.iter().position(|(name, count)| name == resource && *count > 0)?;
        Some(Need {
            container: &container.name,
            request: format!("container-{index}-request-{position}"),
            count: amounts[resource],
            is_temporary: index < inits.len() && container.restart_policy.as_deref() != Some("Always"),
        })
    };
    inits.iter().chain(&spec.containers).enumerate().filter_map(need).collect()
}

/// Returns the claim for some resources of a pod, and the pod's record of it.
pub(super) fn claim(pod: &Pod, providers: &Providers) -> (ResourceClaim, PodExtendedResourceClaimStatus) {
    let mut requests = Vec::new();
    let mut request_mappings = Vec::new();
    for (resource, class) in providers {
        let mut request = |need: &Need<'_>, count: i64| {
            requests
                .push(json!({"name": need.request, "exactly": {"deviceClassName": class, "count": count}}));
        };
        let mut map = |user: &Need<'_>, owner: &Need<'_>| {
            request_mappings.push(ContainerExtendedResourceRequest {
                container_name: user.container.to_owned(),
                request_name: owner.request.clone(),
                resource_name: resource.clone(),
            });
        };
        let needs = needs(pod, resource);
        let mut shortfalls = Vec::new();
        for (index, need) in needs.iter().enumerate() {
            if !need.is_temporary {
                request(need, need.count);
                map(need, need);
                continue;
            }
            // An init container borrows from those that start after it. A claim with more lenders is rejected anyway.
            let mut missing = need.count;
            let mut lenders = needs[index..].iter().filter(|later| !later.is_temporary).take(DEVICES_MAX);
            while missing > 0
                && let Some(lender) = lenders.next()
            {
                map(need, lender);
                missing -= lender.count;
            }
            if missing > 0 {
                shortfalls.push((need, missing));
            }
        }
        // One more request serves all that are still short, since they run one at a time.
        if let Some((largest, missing)) = shortfalls.iter().min_by_key(|(_, missing)| Reverse(*missing)) {
            request(largest, *missing);
            shortfalls.iter().for_each(|(need, _)| map(need, largest));
        }
    }
    // The name is the same in every attempt, so a creation whose response was lost leaves no second claim.
    let (name, uid) = (pod.name_any(), pod.uid().unwrap_or_default());
    let resource_claim_name =
        format!("{}-extended-resources-{}", name_prefix(&name, 35), name_prefix(&uid, 8));
    let claim = json!({
        "metadata": {
            "namespace": pod.metadata.namespace, "name": resource_claim_name, "ownerReferences": [owner_reference(pod)],
            "annotations": {"resource.kubernetes.io/extended-resource-claim": "true"},
        },
        "spec": {"devices": {"requests": requests}},
    });
    let claim = serde_json::from_value(claim).expect("invariant: the literal is a ResourceClaim");
    (claim, PodExtendedResourceClaimStatus { request_mappings, resource_claim_name })
}
