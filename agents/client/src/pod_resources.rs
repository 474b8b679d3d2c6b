//! Requests, limits and the QoS class of typed pods, as integers for the scheduler and the kubelet. The rules
//! are in [`resources::pod`] and [`resources::qos`].

use std::cell::Cell;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
pub use resources::Section;
use resources::list::Amount;
use resources::view::RequirementsView;
use resources::{QosClass, ResourceList};

use crate::resource_views::{TypedPodSpec, TypedRequirements, resource_list};

/// Amounts by resource name: CPU in millicores, everything else in whole units.
pub type Resources = BTreeMap<String, i64>;

/// Returns whether a pod is in a terminal phase, `Succeeded` or `Failed`, and so uses no resources.
pub fn is_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Converts exact quantities to integers. An amount that overflows saturates, so it fits on no node.
pub(crate) fn to_integers(list: ResourceList) -> Resources {
    list.into_iter()
        .map(|(name, quantity)| {
            let is_cpu = matches!(name.as_str(), "cpu" | "requests.cpu" | "limits.cpu");
            (name, if is_cpu { quantity.millis() } else { quantity.value() })
        })
        .collect()
}

/// Converts a map of quantities to integers.
pub fn amounts(quantities: &BTreeMap<String, Quantity>) -> Resources {
    to_integers(resource_list(Some(quantities)))
}

/// Returns the requests or limits of one container.
pub fn container_amounts(container: &Container, section: Section) -> Resources {
    to_integers(TypedRequirements(container.resources.as_ref()).list(section))
}

/// Returns the pod-level requests or limits.
pub fn pod_level_amounts(spec: &PodSpec, section: Section) -> Resources {
    to_integers(resources::pod::pod_level(&TypedPodSpec(spec), section))
}

/// Adds `other` to `total`.
pub fn add(total: &mut Resources, other: &Resources) {
    for (name, amount) in other {
        let entry = total.entry(name.clone()).or_insert(0);
        *entry = entry.saturating_add(*amount);
    }
}

/// Subtracts `other` from `total` and removes the resources that reach zero.
pub fn subtract(total: &mut Resources, other: &Resources) {
    for (name, amount) in other {
        let entry = total.entry(name.clone()).or_insert(0);
        *entry = entry.saturating_sub(*amount);
    }
    total.retain(|_, amount| *amount != 0);
}

/// Returns the name of the pod's QoS class: `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(spec: &PodSpec) -> &'static str {
    QosClass::of(&TypedPodSpec(spec)).as_str()
}

/// Returns the [`resources::pod::peak`] of `amount` over the pod's containers, or `None` if `amount` is `None`
/// for any of them.
pub fn peak(spec: &PodSpec, amount: impl Fn(&Container) -> Option<i128>) -> Option<i128> {
    let is_complete = Cell::new(true);
    let peak = resources::pod::peak(&TypedPodSpec(spec), |container| {
        amount(container.source).unwrap_or_else(|| {
            is_complete.set(false);
            0
        })
    });
    is_complete.get().then_some(peak)
}

/// Returns the pod's total requests or limits; see [`resources::pod::total`].
pub fn total(pod: &Pod, section: Section) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::new() };
    to_integers(resources::pod::total(&TypedPodSpec(spec), section))
}

/// Returns the same as quantities, in the form in which the API server stores them.
pub fn total_quantities(spec: &PodSpec, section: Section) -> BTreeMap<String, Quantity> {
    let totals = resources::pod::total(&TypedPodSpec(spec), section).into_iter().map(|(name, total)| {
        // A binary sum that has no suffix is read back as a decimal one, which may have.
        let stored = crate::quantity::parse(&total.to_string()).unwrap_or(total);
        (name, Quantity(stored.to_string()))
    });
    totals.collect()
}

/// Returns the pod's total requests, plus one of the node's `pods`.
pub fn requests(pod: &Pod) -> Resources {
    let mut total = total(pod, Section::Requests);
    total.insert("pods".to_owned(), 1);
    total
}

/// Returns the resources that a pod occupies on its node. During an in-place resize (KEP-1287) this is the
/// maximum of the desired, allocated and actual requests. The desired requests are ignored if the resize is
/// infeasible.
pub fn effective_requests(pod: &Pod) -> Resources {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return requests(pod) };
    let conditions = status.conditions.iter().flatten();
    let resizes = conditions.filter(|condition| condition.type_.starts_with("PodResize"));
    let reasons: Vec<_> = resizes.map(|condition| condition.reason.as_deref()).collect();
    if reasons.is_empty() && status.observed_generation == pod.metadata.generation {
        return requests(pod);
    }
    let is_infeasible = reasons.contains(&Some("Infeasible"));
    let effective = |desired: ResourceList, actual: Option<&ResourceRequirements>, allocated| {
        if actual.is_none() {
            return desired;
        }
        let mut effective = if is_infeasible { ResourceList::new() } else { desired };
        effective.raise_to(&TypedRequirements(actual).list(Section::Requests));
        effective.raise_to(&resource_list(allocated));
        effective
    };
    let spec = TypedPodSpec(spec);
    let mut pod_level = resources::pod::pod_level(&spec, Section::Requests);
    if !pod_level.is_empty() {
        pod_level = effective(pod_level, status.resources.as_ref(), status.allocated_resources.as_ref());
    }
    let containers = resources::pod::peak(&spec, |container| {
        let desired = container.resources.list(Section::Requests);
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        match statuses.find(|status| status.name == container.name) {
            Some(status) => {
                effective(desired, status.resources.as_ref(), status.allocated_resources.as_ref())
            }
            None => desired,
        }
    });
    let mut total =
        to_integers(resources::pod::with_pod_level(&spec, Section::Requests, containers, pod_level));
    total.insert("pods".to_owned(), 1);
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_requests_are_the_peak_of_its_containers() {
        let with = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = with("50m");
        sidecar["restartPolicy"] = json!("Always");
        let check = |init: serde_json::Value, expected| {
            let pod: Pod = serde_json::from_value(json!({"spec": {
                "initContainers": init, "containers": [with("100m"), with("200m")],
                "overhead": {"cpu": "1m"},
            }}))
            .expect("a Pod");
            assert_eq!(total(&pod, Section::Requests), Resources::from([("cpu".to_owned(), expected)]));
            assert_eq!(total(&pod, Section::Limits), Resources::new());
        };
        check(json!([]), 301);
        check(json!([with("500m")]), 501);
        check(json!([sidecar, with("100m")]), 351);
        check(json!([sidecar, with("500m")]), 551);
    }

    #[test]
    fn pod_level_resources_override_containers() {
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "resources": {"requests": {"cpu": "1", "example.com/gpu": "1"}, "limits": {"memory": "1Ki"}},
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "100m", "memory": "5"}}}],
            "overhead": {"memory": "1"},
        }}))
        .expect("a Pod");
        let amounts = |list: &[(&str, i64)]| -> Resources {
            list.iter().map(|(name, amount)| ((*name).to_owned(), *amount)).collect()
        };
        assert_eq!(total(&pod, Section::Requests), amounts(&[("cpu", 1000), ("memory", 6)]));
        assert_eq!(total(&pod, Section::Limits), amounts(&[("memory", 1025)]));
    }

    #[test]
    fn resizing_pod_uses_the_maximum_of_desired_and_actual() {
        let check = |desired: &str, condition: serde_json::Value, expected: i64| {
            let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"generation": 2},
                "spec": {"containers": [{"name": "c", "resources": cpu(desired)}]},
                "status": {"observedGeneration": 2, "conditions": condition, "containerStatuses": [{
                    "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                    "resources": cpu("2"), "allocatedResources": {"cpu": "3"},
                }]},
            }))
            .expect("a Pod");
            assert_eq!(effective_requests(&pod)["cpu"], expected, "{desired} {condition}");
        };
        let resize = |kind: &str, reason: &str| json!([{"type": kind, "status": "True", "reason": reason}]);
        check("1", json!([]), 1000);
        check("1", resize("PodResizeInProgress", ""), 3000);
        check("4", resize("PodResizePending", "Deferred"), 4000);
        check("4", resize("PodResizePending", "Infeasible"), 3000);
    }
}
