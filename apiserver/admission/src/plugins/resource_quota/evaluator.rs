//! Selects the quota rules of [`resources::quota`] that apply to an API resource.

use apimachinery::{ApiError, GroupResource, object, time};
use resources::ResourceList;
use resources::json::{self, JsonPodSpec, text};
use resources::quota::{devices, usage};
use resources::view::PodView;
use serde_json::Value;

use crate::request::AdmissionRequest;
use crate::view::View;

/// The rules by which a resource's objects consume quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evaluator {
    Pod,
    Service,
    Claim,
    ResourceClaim,
    /// Any other resource, including custom resources, is only counted.
    ObjectCount,
}

impl Evaluator {
    pub(super) fn of(resource: &GroupResource) -> Evaluator {
        match (resource.group.as_str(), resource.resource.as_str()) {
            ("", "pods") => Evaluator::Pod,
            ("", "services") => Evaluator::Service,
            ("", "persistentvolumeclaims") => Evaluator::Claim,
            ("resource.k8s.io", "resourceclaims") => Evaluator::ResourceClaim,
            _ => Evaluator::ObjectCount,
        }
    }
}

/// Returns the usage of an object at the time of `request`.
pub(super) async fn usage(
    resource: &GroupResource,
    object: &Value,
    request: &AdmissionRequest,
    view: &dyn View,
) -> Result<ResourceList, ApiError> {
    Ok(match Evaluator::of(resource) {
        Evaluator::Pod => usage::of_pod(&pod(object), request.now.as_second()),
        Evaluator::ResourceClaim => resource_claim_usage(object, request, view).await?,
        Evaluator::Service => usage::of_service(&json::service(object)),
        Evaluator::Claim => usage::of_claim(&json::claim(object)),
        Evaluator::ObjectCount => usage::of_objects(&resource.to_string(), 1),
    })
}

async fn resource_claim_usage(
    claim: &Value,
    request: &AdmissionRequest,
    view: &dyn View,
) -> Result<ResourceList, ApiError> {
    let mut pod_usage = ResourceList::new();
    if let Some(owner) = object::controller_of(claim)
        && let Some(owner) = view.get("", "pods", &request.namespace, owner.name).await?
    {
        // A tenant can forge the claim's owner, but not the pod's status. kube-scheduler writes that afterwards.
        let recorded = &owner["status"]["extendedResourceClaimStatus"]["resourceClaimName"];
        if recorded == object::name(claim) || request.user.name == auth::SCHEDULER {
            pod_usage = usage::of_pod(&pod(&owner), request.now.as_second());
        }
    }
    let classes = view.list("resource.k8s.io", "deviceclasses", "").await?;
    let extended_name = |name: &str| {
        let class = classes.iter().find(|class| object::name(class) == name)?;
        class["spec"]["extendedResourceName"].as_str().map(str::to_owned)
    };
    let mut usage = usage::of_objects(devices::CLAIMS, 1);
    usage.extend(devices::usage(claim, extended_name, &pod_usage));
    Ok(usage)
}

/// Returns whether an object matches all scopes of a quota.
pub(super) fn matches_scopes(quota: &Value, resource: &GroupResource, object: &Value) -> bool {
    json::scopes(quota).iter().all(|scope| match Evaluator::of(resource) {
        Evaluator::Pod => scope.matches_pod(&pod(object)),
        Evaluator::Claim => scope.matches_claim(&json::claim(object)),
        Evaluator::Service | Evaluator::ResourceClaim | Evaluator::ObjectCount => false,
    })
}

fn pod(pod: &Value) -> PodView<'_, JsonPodSpec<'_>> {
    PodView {
        spec: JsonPodSpec(&pod["spec"]),
        phase: text(&pod["status"]["phase"]),
        qos_class: text(&pod["status"]["qosClass"]),
        deletion_timestamp: object::deletion_timestamp(pod).and_then(time::parse_time),
        deletion_grace_period_seconds: object::deletion_grace_period_seconds(pod),
    }
}
