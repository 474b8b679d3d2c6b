//! What one object uses of a quota.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, PodAffinityTerm, ResourceQuotaSpec, ScopedResourceSelectorRequirement,
    Service,
};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::pod_resources::{Resources, Section, amounts, container_amounts, total};
use jiff::Timestamp;

use crate::pods::is_finished;

/// Whether a pod still uses anything: one that should be gone by now does not.
fn is_alive(pod: &Pod, now: Timestamp) -> bool {
    let meta = &pod.metadata;
    let overdue = meta.deletion_timestamp.as_ref().is_some_and(|Time(at)| {
        meta.deletion_grace_period_seconds.is_some_and(|grace| at.as_second() + grace < now.as_second())
    });
    !is_finished(pod) && !overdue
}

fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// What a pod uses, under all names that a quota may have for it.
pub fn pod_usage(pod: &Pod, now: Timestamp) -> Resources {
    let mut usage = Resources::new();
    if !is_alive(pod, now) {
        return usage;
    }
    usage.insert("pods".to_owned(), 1);
    for (name, amount) in total(pod, Section::Requests) {
        let counted = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        if counted || name.starts_with("hugepages-") {
            usage.insert(name.clone(), amount);
        }
        if counted || name.starts_with("hugepages-") || !is_native(&name) {
            usage.insert(format!("requests.{name}"), amount);
        }
    }
    for (name, amount) in total(pod, Section::Limits) {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") {
            usage.insert(format!("limits.{name}"), amount);
        }
    }
    usage
}

/// What a Service uses.
pub fn service_usage(service: &Service) -> Resources {
    let mut usage = Resources::from([("services".to_owned(), 1)]);
    let Some(spec) = &service.spec else { return usage };
    let ports = i64::try_from(spec.ports.as_ref().map_or(0, Vec::len)).unwrap_or(i64::MAX);
    match spec.type_.as_deref() {
        Some("NodePort") => {
            usage.insert("services.nodeports".to_owned(), ports);
        }
        Some("LoadBalancer") => {
            let own = spec.ports.iter().flatten().filter(|port| port.node_port.unwrap_or(0) != 0).count();
            let allocates = spec.allocate_load_balancer_node_ports != Some(false);
            let node_ports = if allocates { ports } else { i64::try_from(own).unwrap_or(i64::MAX) };
            usage.insert("services.nodeports".to_owned(), node_ports);
            usage.insert("services.loadbalancers".to_owned(), 1);
        }
        _ => {}
    }
    usage
}

/// What a claim uses: as much as it asks for, or was given if that is more.
pub fn claim_usage(claim: &PersistentVolumeClaim) -> Resources {
    let mut usage = Resources::from([("persistentvolumeclaims".to_owned(), 1)]);
    let spec = claim.spec.clone().unwrap_or_default();
    let asked = spec.resources.and_then(|resources| resources.requests).map(|all| amounts(&all));
    let storage = asked.and_then(|all| all.get("storage").copied()).unwrap_or(0);
    let status = claim.status.as_ref();
    let given = status.and_then(|status| status.allocated_resources.as_ref()).map(amounts);
    let storage = storage.max(given.and_then(|all| all.get("storage").copied()).unwrap_or(0));
    usage.insert("requests.storage".to_owned(), storage);
    let class = client::volume_claims::class_of(claim);
    if !class.is_empty() {
        usage.insert(format!("{class}.storageclass.storage.k8s.io/persistentvolumeclaims"), 1);
        usage.insert(format!("{class}.storageclass.storage.k8s.io/requests.storage"), storage);
    }
    usage
}

/// Whether a quota with these scopes is about a pod.
pub fn is_in_scopes(quota: &ResourceQuotaSpec, pod: &Pod) -> bool {
    let named = quota.scopes.iter().flatten().map(|name| ScopedResourceSelectorRequirement {
        scope_name: name.clone(),
        operator: "Exists".to_owned(),
        values: None,
    });
    let selected = quota.scope_selector.iter().flat_map(|selector| selector.match_expressions.clone());
    named.chain(selected.flatten()).all(|scope| is_in_scope(&scope, pod))
}

fn is_in_scope(scope: &ScopedResourceSelectorRequirement, pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    let is_terminating = || spec.and_then(|spec| spec.active_deadline_seconds).is_some_and(|left| left >= 0);
    match scope.scope_name.as_str() {
        "Terminating" => is_terminating(),
        "NotTerminating" => !is_terminating(),
        "BestEffort" => is_best_effort(pod),
        "NotBestEffort" => !is_best_effort(pod),
        "PriorityClass" => {
            let class =
                spec.and_then(|spec| spec.priority_class_name.clone()).filter(|name| !name.is_empty());
            let is_listed =
                class.as_ref().is_some_and(|class| scope.values.iter().flatten().any(|value| value == class));
            match scope.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => class.is_some(),
                _ => class.is_none(),
            }
        }
        "CrossNamespacePodAffinity" => crosses_namespaces(pod),
        _ => false,
    }
}

fn is_best_effort(pod: &Pod) -> bool {
    if let Some(class) = pod.status.as_ref().and_then(|status| status.qos_class.as_ref()) {
        return class == "BestEffort";
    }
    let spec = pod.spec.as_ref();
    let all =
        spec.into_iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut all = all.flat_map(|container| {
        [Section::Requests, Section::Limits].map(|which| container_amounts(container, which))
    });
    all.all(|amounts| {
        amounts.iter().all(|(name, amount)| !matches!(name.as_str(), "cpu" | "memory") || *amount == 0)
    })
}

fn crosses_namespaces(pod: &Pod) -> bool {
    let crosses = |term: &PodAffinityTerm| {
        term.namespaces.as_ref().is_some_and(|names| !names.is_empty()) || term.namespace_selector.is_some()
    };
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.clone()).unwrap_or_default();
    let near = affinity.pod_affinity.unwrap_or_default();
    let far = affinity.pod_anti_affinity.unwrap_or_default();
    let required = near
        .required_during_scheduling_ignored_during_execution
        .into_iter()
        .chain(far.required_during_scheduling_ignored_during_execution)
        .flatten();
    let preferred = near
        .preferred_during_scheduling_ignored_during_execution
        .into_iter()
        .chain(far.preferred_during_scheduling_ignored_during_execution)
        .flatten()
        .map(|weighted| weighted.pod_affinity_term);
    required.chain(preferred).any(|term| crosses(&term))
}

fn is_cpu(name: &str) -> bool {
    matches!(name, "cpu" | "requests.cpu" | "limits.cpu")
}

/// An amount as a quantity: CPU in cores or thousandths, bytes with the largest fitting unit.
///
/// Example: 500 of `requests.cpu` is `500m`, 134217728 of `requests.memory` is `128Mi`.
pub fn written(name: &str, amount: i64) -> Quantity {
    if is_cpu(name) {
        let text = if amount % 1000 == 0 { (amount / 1000).to_string() } else { format!("{amount}m") };
        return Quantity(text);
    }
    let in_bytes = ["memory", "storage"].iter().any(|end| name.ends_with(end)) || name.contains("hugepages-");
    let mut rest = amount;
    let mut unit = "";
    for next in ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"] {
        if !in_bytes || rest == 0 || rest % 1024 != 0 {
            break;
        }
        (rest, unit) = (rest / 1024, next);
    }
    Quantity(format!("{rest}{unit}"))
}

/// Whether two lists of quantities mean the same.
pub fn same_amounts(a: &BTreeMap<String, Quantity>, b: &BTreeMap<String, Quantity>) -> bool {
    amounts(a) == amounts(b)
}
