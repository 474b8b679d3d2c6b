//! What a Pod asks for in all, and what it may use.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::quantity;

/// Amounts by resource: CPU in thousandths of a core, the rest in units.
pub type Resources = BTreeMap<String, i64>;

/// Which amounts of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// What it is promised.
    Requests,
    /// What it may not exceed.
    Limits,
}

/// The amounts of one container.
pub fn container_amounts(container: &Container, which: Section) -> Resources {
    chosen(container.resources.as_ref(), which)
}

/// What a Pod says for itself as a whole, over the heads of its containers.
pub fn pod_level_amounts(spec: &PodSpec, which: Section) -> Resources {
    let mut own = chosen(spec.resources.as_ref(), which);
    own.retain(|name, _| matches!(name.as_str(), "cpu" | "memory") || name.starts_with("hugepages-"));
    own
}

fn chosen(resources: Option<&ResourceRequirements>, which: Section) -> Resources {
    let chosen = resources.and_then(|resources| match which {
        Section::Requests => resources.requests.as_ref(),
        Section::Limits => resources.limits.as_ref(),
    });
    chosen.map(amounts).unwrap_or_default()
}

/// Quantities as numbers.
pub fn amounts(quantities: &BTreeMap<String, Quantity>) -> Resources {
    let amount = |name: &str, quantity| match name {
        "cpu" | "requests.cpu" | "limits.cpu" => quantity::milli(quantity),
        _ => quantity::units(quantity),
    };
    // The API server has validated quantities; one too large to count fits nowhere.
    quantities.iter().map(|(name, q)| (name.clone(), amount(name, q).unwrap_or(i64::MAX))).collect()
}

/// Adds amounts up.
pub fn add(total: &mut Resources, more: &Resources) {
    for (name, amount) in more {
        let entry = total.entry(name.clone()).or_insert(0);
        *entry = entry.saturating_add(*amount);
    }
}

/// Takes off what was added. A resource of which nothing is left is no longer in the total.
pub fn subtract(total: &mut Resources, less: &Resources) {
    for (name, amount) in less {
        let entry = total.entry(name.clone()).or_insert(0);
        *entry = entry.saturating_sub(*amount);
    }
    total.retain(|_, amount| *amount != 0);
}

fn max(total: &mut Resources, other: &Resources) {
    for (name, amount) in other {
        let entry = total.entry(name.clone()).or_insert(0);
        *entry = (*entry).max(*amount);
    }
}

/// The amounts of a Pod: its containers and sidecars together, or its largest init container if that
/// is more, or what it says for itself; and its overhead. As upstream's `PodRequests` and `PodLimits`.
///
/// Example: containers of 100m and 200m and an init container of 500m ask for 500m.
pub fn total(pod: &Pod, which: Section) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::new() };
    total_of(spec, which, pod_level_amounts(spec, which), |container| container_amounts(container, which))
}

/// The total of a Pod that says `own` for itself, and whose containers count as `of` says.
fn total_of(
    spec: &PodSpec,
    which: Section,
    own: Resources,
    of: impl Fn(&Container) -> Resources,
) -> Resources {
    let mut total = Resources::new();
    for container in &spec.containers {
        add(&mut total, &of(container));
    }
    let mut sidecars = Resources::new();
    let mut init_peak = Resources::new();
    for container in spec.init_containers.iter().flatten() {
        let own = of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            add(&mut sidecars, &own);
            add(&mut total, &own);
            max(&mut init_peak, &sidecars);
        } else {
            let mut at_once = sidecars.clone();
            add(&mut at_once, &own);
            max(&mut init_peak, &at_once);
        }
    }
    max(&mut total, &init_peak);
    total.extend(own);
    if let Some(overhead) = &spec.overhead {
        match which {
            Section::Requests => add(&mut total, &amounts(overhead)),
            // Where nothing is limited, the overhead does not limit it either.
            Section::Limits => {
                let mut limited = amounts(overhead);
                limited.retain(|name, _| total.contains_key(name));
                add(&mut total, &limited);
            }
        }
    }
    total
}

/// What a Pod asks for, and its place on a node (`pods`).
pub fn requests(pod: &Pod) -> Resources {
    let mut total = total(pod, Section::Requests);
    total.insert("pods".to_owned(), 1);
    total
}

/// What a Pod takes of the node that it is on. While its resources change, that is the most of what it asks for,
/// what the node has allocated to it and what its containers have; what the node can never give does not count.
pub fn effective_requests(pod: &Pod) -> Resources {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return requests(pod) };
    let conditions = status.conditions.iter().flatten();
    let resizes = conditions.filter(|condition| condition.type_.starts_with("PodResize"));
    let reasons: Vec<_> = resizes.map(|condition| condition.reason.as_deref()).collect();
    if reasons.is_empty() && status.observed_generation == pod.metadata.generation {
        return requests(pod);
    }
    let is_infeasible = reasons.contains(&Some("Infeasible"));
    let most = |asked: Resources, actual: Option<&ResourceRequirements>, allocated: Option<Resources>| {
        if actual.is_none() {
            return asked;
        }
        let mut most = if is_infeasible { Resources::new() } else { asked };
        max(&mut most, &chosen(actual, Section::Requests));
        max(&mut most, &allocated.unwrap_or_default());
        most
    };
    let own = match pod_level_amounts(spec, Section::Requests) {
        own if own.is_empty() => own,
        own => most(own, status.resources.as_ref(), status.allocated_resources.as_ref().map(amounts)),
    };
    let mut total = total_of(spec, Section::Requests, own, |container| {
        let asked = container_amounts(container, Section::Requests);
        let mut told = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        match told.find(|told| told.name == container.name) {
            Some(told) => {
                most(asked, told.resources.as_ref(), told.allocated_resources.as_ref().map(amounts))
            }
            None => asked,
        }
    });
    total.insert("pods".to_owned(), 1);
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_asks_for_what_it_needs_at_its_peak() {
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
    fn what_a_pod_says_for_itself_counts_before_its_containers() {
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
    fn a_pod_that_is_resized_takes_the_most_of_what_it_has_and_asks_for() {
        let check = |asked: &str, condition: serde_json::Value, expected: i64| {
            let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"generation": 2},
                "spec": {"containers": [{"name": "c", "resources": cpu(asked)}]},
                "status": {"observedGeneration": 2, "conditions": condition, "containerStatuses": [{
                    "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                    "resources": cpu("2"), "allocatedResources": {"cpu": "3"},
                }]},
            }))
            .expect("a Pod");
            assert_eq!(effective_requests(&pod)["cpu"], expected, "{asked} {condition}");
        };
        let resize = |kind: &str, reason: &str| json!([{"type": kind, "status": "True", "reason": reason}]);
        check("1", json!([]), 1000);
        check("1", resize("PodResizeInProgress", ""), 3000);
        check("4", resize("PodResizePending", "Deferred"), 4000);
        check("4", resize("PodResizePending", "Infeasible"), 3000);
    }
}
