//! Quota usage of one object, keyed by the resource names that a ResourceQuota uses.

use crate::list::ResourceList;
use crate::pod;
use crate::quantity::{Quantity, QuantityFormat};
use crate::quota::devices;
use crate::view::{ClaimView, PodSpecView, PodView, RequirementsView, Section, ServiceView};

const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
const COMPUTE_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Core resources whose object count is also tracked without the `count/` prefix.
const LEGACY_COUNTS: [&str; 4] = ["configmaps", "resourcequotas", "replicationcontrollers", "secrets"];
/// Quota resources that every container must set if a quota limits them, in sorted order.
const REQUIRED: [(&str, Section, &str); 6] = [
    ("cpu", Section::Requests, "cpu"),
    ("limits.cpu", Section::Limits, "cpu"),
    ("limits.memory", Section::Limits, "memory"),
    ("memory", Section::Requests, "memory"),
    ("requests.cpu", Section::Requests, "cpu"),
    ("requests.memory", Section::Requests, "memory"),
];

/// Returns the object-count usage of `objects` objects of any kind. `resource` is `plural.group`, or just
/// `plural` in the core group.
pub fn of_objects(resource: &str, objects: usize) -> ResourceList {
    let mut usage = ResourceList::from([(format!("count/{resource}"), count(objects))]);
    if LEGACY_COUNTS.contains(&resource) {
        usage.insert(resource.to_owned(), count(objects));
    }
    usage
}

/// Returns the usage of a pod at `now` (Unix seconds). A pod that has terminated, or has outlived its deletion
/// grace period, only counts toward `count/pods`.
pub fn of_pod<S: PodSpecView>(pod: &PodView<'_, S>, now: i64) -> ResourceList {
    let mut usage = of_objects("pods", 1);
    let deletion = pod.deletion_timestamp.zip(pod.deletion_grace_period_seconds);
    let is_overdue = deletion.is_some_and(|(deleted, grace)| now > deleted.saturating_add(grace));
    if is_overdue || matches!(pod.phase, "Failed" | "Succeeded") {
        return usage;
    }
    usage.insert("pods".to_owned(), count(1));
    for (name, amount) in pod::total(&pod.spec, Section::Requests) {
        if has_bare_name(&name) {
            usage.insert(format!("requests.{name}"), amount);
            usage.insert(name, amount);
        } else if is_extended(&name) {
            usage.insert(format!("requests.{name}"), amount);
        }
    }
    for (name, amount) in pod::total(&pod.spec, Section::Limits) {
        if COMPUTE_RESOURCES.contains(&name.as_str()) {
            usage.insert(format!("limits.{name}"), amount);
        }
    }
    usage
}

/// Returns the usage of a Service, including node ports that are yet to be allocated.
pub fn of_service(service: &ServiceView<'_>) -> ResourceList {
    let (node_ports, load_balancers) = match (service.service_type, service.allocate_load_balancer_node_ports)
    {
        ("NodePort", _) => (service.ports, 0),
        ("LoadBalancer", Some(false)) => (service.explicit_node_ports, 1),
        ("LoadBalancer", _) => (service.ports, 1),
        _ => (0, 0),
    };
    let mut usage = of_objects("services", 1);
    usage.insert("services".to_owned(), count(1));
    usage.insert("services.nodeports".to_owned(), count(node_ports));
    usage.insert("services.loadbalancers".to_owned(), count(load_balancers));
    usage
}

/// Returns the usage of a PVC. Its storage is the larger of the requested and the allocated size.
pub fn of_claim(claim: &ClaimView<'_>) -> ResourceList {
    let mut usage = of_objects("persistentvolumeclaims", 1);
    let mut add = |name: &str, amount: Quantity| {
        if !claim.storage_class.is_empty() {
            usage.insert(format!("{}{STORAGE_CLASS_INFIX}{name}", claim.storage_class), amount);
        }
        usage.insert(name.to_owned(), amount);
    };
    add("persistentvolumeclaims", count(1));
    if let Some(requested) = claim.requested {
        let storage = claim.allocated.map_or(requested, |allocated| allocated.max(requested));
        // Storage is charged in whole bytes.
        let rounded = Quantity::from_i64(storage.value(), storage.format());
        add("requests.storage", if storage.is_integer() { storage } else { rounded });
    }
    usage
}

/// Returns whether objects of `resource` (as in [`of_objects`]) contribute to the quota resource `name`.
pub fn tracks(resource: &str, name: &str) -> bool {
    if name.strip_prefix("count/") == Some(resource) {
        return true;
    }
    match resource {
        "pods" => match name.split_once('.') {
            Some(("requests", name)) => has_bare_name(name) || is_extended(name),
            Some(("limits", name)) => COMPUTE_RESOURCES.contains(&name),
            _ => name == "pods" || has_bare_name(name),
        },
        "services" => matches!(name, "services" | "services.nodeports" | "services.loadbalancers"),
        "persistentvolumeclaims" => {
            let name = name.split_once(STORAGE_CLASS_INFIX).map_or(name, |(_, name)| name);
            matches!(name, "persistentvolumeclaims" | "requests.storage")
        }
        devices::CLAIMS => {
            name.ends_with(devices::CLASS_SUFFIX) || name.strip_prefix("requests.").is_some_and(is_extended)
        }
        _ => name == resource && LEGACY_COUNTS.contains(&name),
    }
}

/// Returns the quota resources in `limited` that the pod must set but does not, each with the sorted names of
/// the containers that omit it. A pod-level value satisfies the requirement for all containers.
pub fn missing_requirements<'a, S: PodSpecView>(
    spec: &'a S,
    limited: &[&str],
) -> Vec<(&'static str, Vec<&'a str>)> {
    let mut missing = Vec::new();
    for (quota_name, section, name) in REQUIRED {
        if !limited.contains(&quota_name) || spec.resources().get(section, name).is_some() {
            continue;
        }
        let mut containers: Vec<&str> = spec
            .containers()
            .chain(spec.init_containers())
            .filter(|container| container.resources.get(section, name).is_none())
            .map(|container| container.name)
            .collect();
        containers.sort_unstable();
        containers.dedup();
        if !containers.is_empty() {
            missing.push((quota_name, containers));
        }
    }
    missing
}

/// Returns whether requests for a resource are also tracked without the `requests.` prefix.
fn has_bare_name(name: &str) -> bool {
    COMPUTE_RESOURCES.contains(&name) || name.starts_with("hugepages-")
}

/// Returns whether a resource is an extended resource: one with a domain outside `kubernetes.io`, or that of a
/// DeviceClass.
fn is_extended(name: &str) -> bool {
    name.starts_with(devices::CLASS_RESOURCE_PREFIX)
        || (name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests."))
}

fn count(number: usize) -> Quantity {
    Quantity::from_i64(i64::try_from(number).unwrap_or(i64::MAX), QuantityFormat::DecimalSi)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::JsonPodSpec;

    #[test]
    fn every_name_in_a_pods_usage_is_tracked() {
        let amounts =
            json!({"cpu": "1", "hugepages-2Mi": "4Mi", "example.com/gpu": "1", "kubernetes.io/x": "1"});
        let spec = json!({"containers": [{"resources": {"requests": amounts, "limits": amounts}}]});
        let mut pod = PodView {
            spec: JsonPodSpec(&spec),
            phase: "Running",
            qos_class: "",
            deletion_timestamp: Some(100),
            deletion_grace_period_seconds: Some(30),
        };
        let names: Vec<String> = of_pod(&pod, 130).into_keys().collect();
        assert_eq!(
            names.join(" "),
            "count/pods cpu hugepages-2Mi limits.cpu pods requests.cpu requests.example.com/gpu \
             requests.hugepages-2Mi"
        );
        assert!(names.iter().all(|name| tracks("pods", name)));
        assert_eq!(of_pod(&pod, 131), of_objects("pods", 1));
        pod.phase = "Succeeded";
        assert_eq!(of_pod(&pod, 0), of_objects("pods", 1));
    }

    #[test]
    fn custom_resource_is_tracked_only_by_its_qualified_count() {
        for name in ["pods", "secrets", "services"] {
            let resource = format!("{name}.example.com");
            assert!(tracks(&resource, &format!("count/{resource}")));
            assert!(!tracks(&resource, name) && !tracks(&resource, &format!("count/{name}")));
            assert_eq!(of_objects(&resource, 1).len(), 1);
        }
    }
}
