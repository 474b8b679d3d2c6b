//! ResourceQuota usage and scopes of typed objects, for the quota controller. The rules are in
//! [`resources::quota`], which admission uses too.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodSpec, ResourceQuotaSpec, Service};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use resources::quota::scope::Scope;
use resources::quota::{devices, usage};
use resources::view::{ClaimView, PodView, ServiceView};

use crate::pod_resources::{Resources, to_integers};
use crate::resource_views::{TypedPodSpec, resource_list};
use crate::{resource_claims, volume_claims};

/// Returns the object-count usage of `objects` objects of `resource` (`plural.group`).
pub fn object_count_usage(resource: &str, objects: usize) -> Resources {
    to_integers(usage::of_objects(resource, objects))
}

/// Returns the usage of a pod at `now`.
pub fn pod_usage(pod: &Pod, now: Timestamp) -> Resources {
    to_integers(usage::of_pod(&pod_view(pod, &PodSpec::default()), now.as_second()))
}

/// Returns the usage of a Service.
pub fn service_usage(service: &Service) -> Resources {
    let view = service.spec.as_ref().map(|spec| {
        let ports = spec.ports.as_deref().unwrap_or_default();
        ServiceView {
            service_type: spec.type_.as_deref().unwrap_or_default(),
            allocate_load_balancer_node_ports: spec.allocate_load_balancer_node_ports,
            ports: ports.len(),
            explicit_node_ports: ports.iter().filter(|port| port.node_port.unwrap_or(0) != 0).count(),
        }
    });
    to_integers(usage::of_service(&view.unwrap_or_default()))
}

/// Returns the usage of a PersistentVolumeClaim.
pub fn claim_usage(claim: &PersistentVolumeClaim) -> Resources {
    to_integers(usage::of_claim(&claim_view(claim)))
}

/// Returns the usage of a ResourceClaim's devices. `owner` is the pod that has the name of its controller.
pub fn device_usage(
    claim: &ResourceClaim,
    classes: &[Arc<DeviceClass>],
    owner: Option<&Pod>,
    now: Timestamp,
) -> Resources {
    let mut pod_usage = resources::ResourceList::new();
    if let Some(pod) = owner
        && resource_claims::extended_status(pod).map(|status| &status.resource_claim_name)
            == claim.metadata.name.as_ref()
    {
        pod_usage = usage::of_pod(&pod_view(pod, &PodSpec::default()), now.as_second());
    }
    let extended_name = |name: &str| {
        let class = classes.iter().find(|class| class.metadata.name.as_deref() == Some(name))?;
        class.spec.as_ref()?.extended_resource_name.clone()
    };
    to_integers(devices::usage(&serde_json::json!({"spec": claim.spec}), extended_name, &pod_usage))
}

/// Returns whether a quota has scopes, in which case only pods and PVCs can count toward it.
pub fn has_scopes(quota: &ResourceQuotaSpec) -> bool {
    scopes(quota).next().is_some()
}

/// Returns whether a pod matches all scopes of a quota.
pub fn pod_matches_scopes(quota: &ResourceQuotaSpec, pod: &Pod) -> bool {
    scopes(quota).all(|scope| scope.matches_pod(&pod_view(pod, &PodSpec::default())))
}

/// Returns whether a PersistentVolumeClaim matches all scopes of a quota.
pub fn claim_matches_scopes(quota: &ResourceQuotaSpec, claim: &PersistentVolumeClaim) -> bool {
    scopes(quota).all(|scope| scope.matches_claim(&claim_view(claim)))
}

fn scopes(quota: &ResourceQuotaSpec) -> impl Iterator<Item = Scope<'_>> {
    let named = quota.scopes.iter().flatten().map(|name| Scope::named(name));
    let selected =
        quota.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    named.chain(selected.map(|scope| Scope {
        name: &scope.scope_name,
        operator: &scope.operator,
        values: scope.values.iter().flatten().map(String::as_str).collect(),
    }))
}

fn pod_view<'a>(pod: &'a Pod, default_spec: &'a PodSpec) -> PodView<'a, TypedPodSpec<'a>> {
    let status = pod.status.as_ref();
    PodView {
        spec: TypedPodSpec(pod.spec.as_ref().unwrap_or(default_spec)),
        phase: status.and_then(|status| status.phase.as_deref()).unwrap_or_default(),
        qos_class: status.and_then(|status| status.qos_class.as_deref()).unwrap_or_default(),
        deletion_timestamp: pod.metadata.deletion_timestamp.as_ref().map(|time| time.0.as_second()),
        deletion_grace_period_seconds: pod.metadata.deletion_grace_period_seconds,
    }
}

fn claim_view(claim: &PersistentVolumeClaim) -> ClaimView<'_> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let storage = |quantities| resource_list(quantities).get("storage").copied();
    ClaimView {
        storage_class: volume_claims::class_of(claim),
        requested: storage(spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref())),
        allocated: storage(status.and_then(|status| status.allocated_resources.as_ref())),
        attributes_classes: volume_claims::attributes_classes(claim).map(Option::unwrap_or_default),
    }
}
