//! Warnings for Services. The upstream counterpart is `pkg/api/service/warnings.go`.

use resources::service_limits::{CONTROL_PLANE_PORTS, WIDE_RULES_MAX};

use crate::core::address::non_canonical_warning;
use crate::field_ref::FieldRef;

/// Warns about deprecated fields, and about those that the type of the Service ignores.
pub(super) fn service_warnings(service: &FieldRef<'_>) -> Vec<String> {
    let spec = service.get("spec");
    let has = |name: &str| !spec.get(name).is_zero();
    let is_headless = spec.get("type").text() == "ClusterIP" && spec.get("clusterIP").text() == "None";
    let is_alias = spec.get("type").text() == "ExternalName";
    let rules = [
        (
            !service
                .get("metadata")
                .get2("annotations", "service.kubernetes.io/topology-aware-hints")
                .is_absent(),
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead",
        ),
        (is_headless && has("loadBalancerIP"), "spec.loadBalancerIP is ignored for headless services"),
        (is_headless && has("externalIPs"), "spec.externalIPs is ignored for headless services"),
        (
            is_headless && spec.get("sessionAffinity").text() == "ClientIP",
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            has("externalIPs") && !is_headless && !is_alias,
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (is_alias && has("externalIPs"), r#"spec.externalIPs is ignored when spec.type is "ExternalName""#),
        (
            !is_alias && has("externalName"),
            r#"spec.externalName is ignored when spec.type is not "ExternalName""#,
        ),
        (
            spec.get("trafficDistribution").text() == "PreferClose",
            r#"spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone""#,
        ),
    ];
    let addresses =
        ["externalIPs", "loadBalancerSourceRanges"].into_iter().flat_map(|name| spec.get(name).items());
    let addresses =
        addresses.chain([spec.get("loadBalancerIP")]).filter_map(|address| non_canonical_warning(&address));
    rules
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, warning)| warning.to_owned())
        .chain(addresses)
        .chain(if is_headless || is_alias { Vec::new() } else { proxy_warnings(&spec) })
        .collect()
}

/// Warns about the parts of a Service that the nodes' proxies ignore.
fn proxy_warnings(spec: &FieldRef<'_>) -> Vec<String> {
    let (ports, external_ips) = (spec.get("ports"), spec.get("externalIPs"));
    let mut warnings = Vec::new();
    for port in ports.items().iter().filter(|_| !external_ips.is_empty()) {
        let is_reserved = |number: &i64| CONTROL_PLANE_PORTS.map(i64::from).contains(number);
        if let Some(number) = port.get("port").int().filter(is_reserved)
            && port.get("protocol").text() == "TCP"
        {
            warnings
                .push(format!("spec.externalIPs is ignored for port {number}, which the control plane uses"));
        }
    }
    if ports.len() * (1 + external_ips.len() + spec.get("loadBalancerSourceRanges").len()) > WIDE_RULES_MAX {
        warnings.push(format!(
            "spec.ports: some ports are not served, because the Service needs more than {WIDE_RULES_MAX} proxy \
             rules; use fewer ports, externalIPs or loadBalancerSourceRanges"
        ));
    }
    warnings
}
