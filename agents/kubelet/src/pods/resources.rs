//! Quantities, quality of service, and what they mean for cgroups.

use client::k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
pub(crate) use client::pod_resources::{peak, qos_class};
use client::quantity;
use k8s_cri::v1 as cri;

use super::plan::is_sidecar;

pub(crate) const PERIOD_MICROS: i64 = 100_000;
pub(crate) const SHARES_MIN: i64 = 2;
const SHARES_MAX: i64 = 262_144;

/// Parses a quantity such as `250m` or `1Gi` into milli-units, rounded up.
pub(crate) fn milli_value(text: &str) -> Option<i128> {
    quantity::parse(text).map(|quantity| quantity.millis().into())
}

/// Parses a quantity into whole units, rounded up.
pub(crate) fn value(text: &str) -> Option<i128> {
    quantity::parse(text).map(|quantity| quantity.value().into())
}

/// Formats a byte count as a binary quantity, such as `50Mi`.
pub(crate) fn binary(bytes: u64) -> String {
    quantity::format_bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}

/// Whether a pod may not use as much of the node's disk as it likes.
pub(crate) fn wants_storage_limit(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers
        .filter_map(|container| container.resources.as_ref()?.limits.as_ref())
        .any(|limits| limits.contains_key("ephemeral-storage"))
}

/// An amount that is asked for, or the limit: of CPU in thousandths of a core, of the rest in units.
pub(crate) fn amount(resources: Option<&ResourceRequirements>, limits: bool, name: &str) -> Option<i128> {
    let resources = resources?;
    let list = if limits { resources.limits.as_ref() } else { resources.requests.as_ref() }?;
    let text = &list.get(name)?.0;
    if name == "cpu" { milli_value(text) } else { value(text) }
}

/// A container's share of the node. What it does not limit is limited by its pod.
pub(crate) fn linux(
    pod: &PodSpec,
    container: &Container,
    node_memory_bytes: i128,
) -> cri::LinuxContainerResources {
    let own = |limits: bool, name: &str| amount(container.resources.as_ref(), limits, name);
    let limit = |name: &str| {
        own(true, name).filter(|own| *own > 0).or_else(|| amount(pod.resources.as_ref(), true, name))
    };
    // A limit without a request is the request, too.
    let request = own(false, "cpu").or(limit("cpu")).unwrap_or(0);
    // A sidecar is killed no earlier than those whom it serves.
    let served = pod.containers.iter().map(memory_request).min().filter(|_| is_sidecar(container));
    let memory_request = memory_request(container).max(served.unwrap_or(0)) + unassigned_memory(pod);
    cri::LinuxContainerResources {
        cpu_period: if limit("cpu").is_some() { PERIOD_MICROS } else { 0 },
        cpu_quota: limit("cpu").map_or(0, quota),
        cpu_shares: shares(request),
        memory_limit_in_bytes: limit("memory").map_or(0, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        oom_score_adj: oom_score_adj(pod, memory_request, node_memory_bytes),
        ..Default::default()
    }
}

fn memory_request(container: &Container) -> i128 {
    let own = |limits: bool| amount(container.resources.as_ref(), limits, "memory");
    own(false).or(own(true)).unwrap_or(0)
}

/// A container's part of the memory that its pod asks for beyond what the containers do.
fn unassigned_memory(pod: &PodSpec) -> i128 {
    let Some(whole) = amount(pod.resources.as_ref(), false, "memory") else { return 0 };
    let of = |container: &Container| Some(amount(container.resources.as_ref(), false, "memory").unwrap_or(0));
    let assigned = peak(pod, of).unwrap_or(0);
    let containers = pod.containers.len() + pod.init_containers.as_ref().map_or(0, Vec::len);
    (whole - assigned).max(0) / i128::try_from(containers.max(1)).unwrap_or(1)
}

pub(crate) fn shares(milli_cpu: i128) -> i64 {
    i64::try_from(milli_cpu * 1024 / 1000).unwrap_or(SHARES_MAX).clamp(SHARES_MIN, SHARES_MAX)
}

pub(crate) fn quota(milli_cpu: i128) -> i64 {
    // The kernel refuses less than a millisecond.
    i64::try_from(milli_cpu * i128::from(PERIOD_MICROS) / 1000).unwrap_or(i64::MAX).max(1000)
}

/// What is killed first when memory runs short: as upstream.
fn oom_score_adj(pod: &PodSpec, memory_request: i128, node_memory_bytes: i128) -> i64 {
    match qos_class(pod) {
        _ if pod.priority_class_name.as_deref() == Some("system-node-critical") => -997,
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            let used = if node_memory_bytes > 0 { 1000 * memory_request / node_memory_bytes } else { 0 };
            i64::try_from(1000 - used).unwrap_or(0).clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_their_upstream_values() {
        for (text, milli) in [
            ("250m", 250),
            ("1", 1000),
            ("0.5", 500),
            ("1Ki", 1_024_000),
            ("2e3", 2_000_000),
            ("1.5Gi", 1_610_612_736_000),
            ("100n", 1),
            ("-1", -1000),
        ] {
            assert_eq!(milli_value(text), Some(milli), "{text}");
        }
        assert_eq!(milli_value("x"), None);
        assert_eq!(milli_value("1Q"), None);
        assert_eq!(value("100m"), Some(1));
        assert_eq!([0, 1536, 52_428_800].map(binary), ["0", "1536", "50Mi"]);
        assert_eq!(binary(3 << 30), "3Gi");
    }

    #[test]
    fn sidecars_and_what_the_node_needs_are_not_killed_first() {
        let check = |class: &str, expected: [i64; 2]| {
            let spec = serde_json::json!({
                "priorityClassName": class,
                "initContainers": [{ "name": "s", "restartPolicy": "Always" }],
                "containers": [{ "name": "a", "resources": { "requests": { "memory": "200" } } }],
            });
            let spec: PodSpec = serde_json::from_value(spec).expect("a spec");
            let all = spec.init_containers.iter().flatten().chain(&spec.containers);
            let found: Vec<i64> = all.map(|container| linux(&spec, container, 1000).oom_score_adj).collect();
            assert_eq!(found, expected, "{class}");
        };
        check("", [800, 800]);
        check("system-node-critical", [-997, -997]);
    }

    #[test]
    fn what_a_pod_says_for_itself_counts_for_its_class_and_its_containers() {
        let check = |resources: serde_json::Value, class: &str, cpu_quota: i64, memory: i64, oom: i64| {
            let containers = serde_json::json!([
                { "name": "a", "resources": { "requests": { "memory": "100" }, "limits": { "memory": "200" } } },
                { "name": "b" },
            ]);
            let spec = serde_json::json!({ "resources": resources, "containers": containers });
            let spec: PodSpec = serde_json::from_value(spec).expect("a spec");
            let second = linux(&spec, &spec.containers[1], 1000);
            let found = (second.cpu_quota, second.memory_limit_in_bytes, second.oom_score_adj);
            assert_eq!((qos_class(&spec), found), (class, (cpu_quota, memory, oom)), "{resources}");
            assert_eq!(linux(&spec, &spec.containers[0], 1000).memory_limit_in_bytes, 200);
        };
        let both = serde_json::json!({ "cpu": "1", "memory": "500" });
        check(serde_json::json!({}), "Burstable", 0, 0, 999);
        check(serde_json::json!({ "limits": both }), "Guaranteed", 100_000, 500, -997);
        check(serde_json::json!({ "requests": both }), "Burstable", 0, 0, 800);
    }
}
