//! Ingresses, IngressClasses, NetworkPolicies and EndpointSlices.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, Path, names};
use serde_json::Value;

use super::addresses::{ip_address, ip_block, reachable, service_cidr};
use crate::Kind;
use crate::field_ref::FieldRef;

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const CONTROLLER_BYTES_MAX: usize = 250;
/// What said the class of an Ingress before there was a field for it.
const CLASS: &str = "kubernetes.io/ingress.class";

pub(super) fn rules(
    kind: &Kind,
    object: &FieldRef<'_>,
    old: Option<&FieldRef<'_>>,
    errors: &mut FieldErrors,
) {
    match kind.gvk.kind.as_str() {
        "Ingress" => {
            ingress(&object.get("spec"), errors);
            let annotated = object.get("metadata").get2("annotations", CLASS);
            let class = object.get2("spec", "ingressClassName");
            if old.is_none() && !annotated.is_absent() && !class.is_absent() && annotated.value != class.value
            {
                let annotated = annotated.blamed_on(Path::new("annotations").child(CLASS));
                annotated.invalid(errors, "must match `ingressClassName` when both are specified");
            }
        }
        "IngressClass" => ingress_class(&object.get("spec"), errors),
        "NetworkPolicy" => network_policy(&object.get("spec"), old, errors),
        "EndpointSlice" => endpoint_slice(object, errors),
        "IPAddress" => ip_address(&object.get("spec"), errors),
        "ServiceCIDR" => service_cidr(&object.get("spec"), errors),
        _ => {}
    }
}

fn ingress(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if spec.get("rules").len() == 0 && spec.get("defaultBackend").is_absent() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid(&spec.path, Value::Null, detail));
    }
    if !spec.get("defaultBackend").is_absent() {
        backend(&spec.get("defaultBackend"), errors);
    }
    for rule in spec.get("rules").items() {
        let host = rule.get("host");
        if host.text().parse::<std::net::IpAddr>().is_ok() {
            host.invalid(errors, "must be a DNS name, not an IP address");
        } else {
            host_name(&host, errors);
        }
        let http = rule.get("http");
        if !http.is_absent() && http.get("paths").len() == 0 {
            http.get("paths").missing(errors, "");
        }
        for path in http.get("paths").items() {
            ingress_path(&path, errors);
        }
    }
    for tls in spec.get("tls").items() {
        tls.get("hosts").items().iter().for_each(|host| host_name(host, errors));
        tls.get("secretName").named(errors, names::dns1123_subdomain);
    }
    spec.get("ingressClassName").named(errors, names::dns1123_subdomain);
}

/// The name of a host, or of all hosts below a domain.
fn host_name(host: &FieldRef<'_>, errors: &mut FieldErrors) {
    if host.text().contains('*') {
        host.named(errors, names::wildcard_dns1123_subdomain);
    } else {
        host.named(errors, names::dns1123_subdomain);
    }
}

fn ingress_class(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (controller, parameters) = (spec.get("controller"), spec.get("parameters"));
    if controller.len() > CONTROLLER_BYTES_MAX {
        errors.push(FieldError::too_long(&controller.path, CONTROLLER_BYTES_MAX));
    }
    controller.require_named(errors, names::domain_prefixed_path);
    if parameters.is_absent() {
        return;
    }
    parameters.get("apiGroup").named(errors, names::dns1123_subdomain);
    for name in ["kind", "name"] {
        parameters.get(name).require_named(errors, names::path_segment_name);
    }
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    scope.one_of(errors, &["Cluster", "Namespace"]);
    match (scope.text(), namespace.is_absent()) {
        ("Namespace", true) => namespace.missing(errors, "`parameters.scope` is set to 'Namespace'"),
        ("Namespace", false) => namespace.named(errors, names::dns1123_label),
        ("Cluster", false) => namespace.forbidden(errors, "`parameters.scope` is set to 'Cluster'"),
        _ => {}
    }
}

fn ingress_path(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (kind, path) = (item.get("pathType"), item.get("path"));
    if kind.is_zero() {
        kind.missing(errors, "pathType must be specified");
        return;
    }
    match kind.text() {
        "Exact" | "Prefix" => {
            if !path.text().starts_with('/') {
                errors.push(FieldError::invalid(&path.path, path.text(), "must be an absolute path"));
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if path.text().contains(part) {
                    path.invalid(errors, &format!("must not contain '{part}'"));
                }
            }
            for end in ["/..", "/."] {
                if path.text().ends_with(end) {
                    path.invalid(errors, &format!("cannot end with '{end}'"));
                }
            }
        }
        "ImplementationSpecific" => {
            if !path.is_zero() && !path.text().starts_with('/') {
                path.invalid(errors, "must be an absolute path");
            }
        }
        _ => kind.one_of(errors, &["Exact", "ImplementationSpecific", "Prefix"]),
    }
    backend(&item.get("backend"), errors);
}

fn backend(backend: &FieldRef<'_>, errors: &mut FieldErrors) {
    let say =
        |errors: &mut FieldErrors, detail: &str| errors.push(FieldError::invalid(&backend.path, "", detail));
    let (service, resource) = (backend.get("service"), backend.get("resource"));
    match (!service.is_absent(), !resource.is_absent()) {
        (true, true) => say(errors, "cannot set both resource and service backends"),
        (false, true) => {}
        (false, false) => say(errors, "resource or service backend is required"),
        (true, false) => {
            service.get("name").require_named(errors, names::dns1123_label);
            let (name, number) = (service.get2("port", "name"), service.get2("port", "number"));
            match (!name.is_zero(), !number.is_zero()) {
                (true, true) => say(errors, "cannot set both port name & port number"),
                (true, false) => name.named(errors, names::port_name),
                (false, true) => number.port_number(errors),
                (false, false) => backend.missing(errors, "port name or number is required"),
            }
        }
    }
}

fn network_policy(spec: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    spec.get("podSelector").selector(errors);
    for (list, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(list).items() {
            rule.get("ports").items().iter().for_each(|port| policy_port(port, errors));
            rule.get(peers).items().iter().for_each(|peer| policy_peer(peer, old, errors));
        }
    }
    let types = spec.get("policyTypes");
    if types.len() > 2 {
        types.invalid(errors, "may not specify more than two policyTypes");
        return;
    }
    types.items().iter().for_each(|item| item.one_of(errors, &["Ingress", "Egress"]));
}

fn policy_port(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    item.get("protocol").one_of(errors, &["TCP", "UDP", "SCTP"]);
    let (port, end) = (item.get("port"), item.get("endPort"));
    if port.is_absent() {
        if !end.is_absent() {
            end.invalid(errors, "may not be specified when `port` is not specified");
        }
        return;
    }
    port.port(errors);
    match (port.int(), end.int()) {
        (None, Some(_)) => end.invalid(errors, "may not be specified when `port` is non-numeric"),
        (Some(first), Some(last)) => {
            if last < first {
                errors.push(FieldError::invalid(&end.path, first, "must be greater than or equal to `port`"));
            }
            end.port_number(errors);
        }
        _ => {}
    }
}

fn policy_peer(peer: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let block = peer.get("ipBlock");
    let selectors = [peer.get("podSelector"), peer.get("namespaceSelector")];
    selectors.iter().for_each(|selector| {
        selector.selector(errors);
    });
    let selects = selectors.iter().any(|selector| !selector.is_absent());
    if block.is_absent() && !selects {
        peer.missing(errors, "must specify a peer");
    } else if !block.is_absent() && selects {
        peer.forbidden(errors, "may not specify both ipBlock and another peer");
    }
    if !block.is_absent() {
        ip_block(&block, old, errors);
    }
}

fn endpoint_slice(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let family = object.get("addressType");
    family.require_one_of(errors, &["FQDN", "IPv4", "IPv6"]);
    let ports = object.get("ports");
    if ports.len() > PORTS_MAX {
        errors.push(FieldError::too_many(&ports.path, ports.len(), PORTS_MAX));
    }
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        name.named(errors, names::dns1123_label);
        if !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        }
        port.get("protocol").require_one_of(errors, PROTOCOLS);
        port.get("appProtocol").named(errors, names::qualified_name);
    }
    let endpoints = object.get("endpoints");
    if endpoints.len() > ENDPOINTS_MAX {
        errors.push(FieldError::too_many(&endpoints.path, endpoints.len(), ENDPOINTS_MAX));
        return;
    }
    for endpoint in endpoints.items() {
        let addresses = endpoint.get("addresses");
        if addresses.len() == 0 {
            addresses.missing(errors, "must contain at least 1 address");
        } else if addresses.len() > ADDRESSES_MAX {
            errors.push(FieldError::too_many(&addresses.path, addresses.len(), ADDRESSES_MAX));
        }
        for address in addresses.items() {
            endpoint_address(family.text(), &addresses, &address, errors);
        }
        endpoint.get("nodeName").named(errors, names::dns1123_subdomain);
        endpoint.get("hostname").named(errors, names::dns1123_label);
    }
}

fn endpoint_address(family: &str, list: &FieldRef<'_>, address: &FieldRef<'_>, errors: &mut FieldErrors) {
    match family {
        "IPv4" | "IPv6" => {}
        "FQDN" => return address.named(errors, names::dns1123_subdomain),
        _ => return,
    }
    let Some(ip) = address.ip(errors) else { return };
    if (family == "IPv4") != ip.is_ipv4() {
        let detail = format!("must be an {family} address");
        errors.push(FieldError::invalid(&list.path, address.text(), detail));
    }
    reachable(address, ip, errors);
}
