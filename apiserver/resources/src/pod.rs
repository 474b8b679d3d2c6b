//! Total requests and limits of a pod. The upstream counterparts are `PodRequests` and `PodLimits` in
//! `k8s.io/component-helpers/resource`.

use crate::list::{Amount, ResourceList};
use crate::view::{ContainerView, PodSpecView, RequirementsView, Section};

/// Returns the pod's total requests or limits: the [`peak`] of its containers, overridden by pod-level
/// resources, plus the overhead.
pub fn total<S: PodSpecView>(spec: &S, section: Section) -> ResourceList {
    with_pod_level(spec, section, containers_total(spec, section), pod_level(spec, section))
}

/// Returns the [`peak`] requests or limits of the containers, without pod-level resources or overhead.
pub fn containers_total<S: PodSpecView>(spec: &S, section: Section) -> ResourceList {
    peak(spec, |container| container.resources.list(section))
}

/// Returns the largest amount that the containers need at one time: either the regular containers and all
/// sidecars together, or one init container and the sidecars that start before it.
///
/// Example: containers of 100m and 200m with an init container of 500m peak at 500m.
pub fn peak<S: PodSpecView, A: Amount>(spec: &S, amount: impl Fn(ContainerView<'_, S>) -> A) -> A {
    let mut running = A::default();
    let mut init_peak = A::default();
    for container in spec.init_containers() {
        if container.restart_policy == "Always" {
            running.accumulate(&amount(container));
        } else {
            // Resources that only the sidecars name peak later, because `running` never shrinks.
            init_peak.raise_to(&amount(container).on_top_of(&running));
        }
    }
    for container in spec.containers() {
        running.accumulate(&amount(container));
    }
    running.raise_to(&init_peak);
    running
}

/// Overrides the containers' total with the pod-level resources and adds the overhead.
pub fn with_pod_level<S: PodSpecView>(
    spec: &S,
    section: Section,
    mut total: ResourceList,
    pod_level: ResourceList,
) -> ResourceList {
    total.extend(pod_level);
    let mut overhead = spec.overhead();
    if section == Section::Limits {
        // Overhead raises an existing limit but does not create one.
        overhead.retain(|name, _| total.contains_key(name));
    }
    total.accumulate(&overhead);
    total
}

/// Returns the pod-level requests or limits (KEP-2837).
pub fn pod_level<S: PodSpecView>(spec: &S, section: Section) -> ResourceList {
    let mut list = spec.resources().list(section);
    list.retain(|name, _| supports_pod_level(name));
    list
}

/// Returns whether a resource can be set at the pod level.
pub fn supports_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}
