//! The layouts of Services, Endpoints, Ingresses and NetworkPolicies.

use apimachinery::json::{go_text, items, strings, text};
use serde_json::Value;

use super::page::{Page, commas, joined, or_none};
use crate::selection::selector_text;

/// The label that ties an EndpointSlice to its Service.
pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// As many as kubectl lists for a port.
const ENDPOINTS_SHOWN: usize = 3;

pub(super) fn service(page: &mut Page, object: &Value, slices: &[Value]) {
    let spec = &object["spec"];
    page.metadata(object);
    page.field(0, "Selector", or_none(selector_text(&spec["selector"])));
    page.optional(0, "Type", &spec["type"]);
    page.optional(0, "IP Family Policy", &spec["ipFamilyPolicy"]);
    page.field(0, "IP Families", commas(&spec["ipFamilies"]));
    page.field(0, "IP", text(&spec["clusterIP"]));
    page.field(0, "IPs", commas(&spec["clusterIPs"]));
    if spec["externalIPs"].is_array() {
        page.field(0, "External IPs", commas(&spec["externalIPs"]));
    }
    page.optional(0, "External Name", &spec["externalName"]);
    for ingress in items(&object["status"]["loadBalancer"]["ingress"]) {
        page.field(0, "LoadBalancer Ingress", ingress["ip"].as_str().unwrap_or(text(&ingress["hostname"])));
    }
    for port in items(&spec["ports"]) {
        let (name, protocol) = (port["name"].as_str().unwrap_or("<unset>"), text(&port["protocol"]));
        page.field(0, "Port", format_args!("{name}\t{}/{protocol}", port["port"]));
        page.field(0, "TargetPort", format_args!("{}/{protocol}", go_text(&port["targetPort"])));
        if !port["nodePort"].is_null() {
            page.field(0, "NodePort", format_args!("{name}\t{}/{protocol}", port["nodePort"]));
        }
        page.field(0, "Endpoints", ready_endpoints(object, port, slices));
    }
    page.optional(0, "Session Affinity", &spec["sessionAffinity"]);
    page.optional(0, "External Traffic Policy", &spec["externalTrafficPolicy"]);
    page.optional(0, "Internal Traffic Policy", &spec["internalTrafficPolicy"]);
}

/// Lists the ready endpoints of a port of a Service.
fn ready_endpoints(service: &Value, port: &Value, slices: &[Value]) -> String {
    let slices = Vec::from_iter(
        slices.iter().filter(|it| it["metadata"]["labels"][SERVICE_NAME] == service["metadata"]["name"]),
    );
    if slices.is_empty() {
        return "<none>".to_owned();
    }
    let mut endpoints = Vec::new();
    for slice in slices {
        for served in items(&slice["ports"]).iter().filter(|it| text(&it["name"]) == text(&port["name"])) {
            let ready = items(&slice["endpoints"]).iter().filter(|it| it["conditions"]["ready"] != false);
            endpoints.extend(ready.map(|it| format!("{}:{}", text(&it["addresses"][0]), served["port"])));
        }
    }
    match endpoints.split_at_checked(ENDPOINTS_SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{} + {} more...", shown.join(","), rest.len()),
        _ => endpoints.join(","),
    }
}

pub(super) fn endpoints(page: &mut Page, object: &Value) {
    page.metadata(object);
    page.line(0, "Subsets:");
    for subset in items(&object["subsets"]) {
        for (label, field) in [("Addresses", "addresses"), ("NotReadyAddresses", "notReadyAddresses")] {
            page.field(1, label, joined(items(&subset[field]).iter().map(|it| go_text(&it["ip"])), ","));
        }
        if subset["ports"].is_array() {
            page.line(1, "Ports:");
            page.columns(2, &["Name", "Port", "Protocol"]);
        }
        for port in items(&subset["ports"]) {
            let name = port["name"].as_str().unwrap_or("<unset>");
            page.line(2, format_args!("{name}\t{}\t{}", port["port"], text(&port["protocol"])));
        }
        page.line(0, "");
    }
}

pub(super) fn ingress(page: &mut Page, object: &Value, services: &[Value], slices: &[Value]) {
    let (metadata, spec) = (&object["metadata"], &object["spec"]);
    page.optional(0, "Name", &metadata["name"]);
    page.labels(0, "Labels", &metadata["labels"]);
    page.optional(0, "Namespace", &metadata["namespace"]);
    let addresses = items(&object["status"]["loadBalancer"]["ingress"]).iter();
    let addresses: Vec<&str> =
        addresses.map(|it| it["ip"].as_str().unwrap_or(text(&it["hostname"]))).collect();
    page.field(0, "Address", addresses.join(","));
    page.field_or(0, "Ingress Class", &spec["ingressClassName"], "<none>");
    let default =
        spec.get("defaultBackend").map_or_else(|| "<default>".to_owned(), |it| backend(it, services, slices));
    page.field(0, "Default backend", &default);
    if spec["tls"].is_array() {
        page.line(0, "TLS:");
    }
    for tls in items(&spec["tls"]) {
        match tls["secretName"].as_str() {
            Some(secret) => page.line(1, format_args!("{secret} terminates {}", commas(&tls["hosts"]))),
            None => page.line(1, format_args!("SNI routes {}", commas(&tls["hosts"]))),
        }
    }
    page.line(0, "Rules:");
    page.columns(1, &["Host", "Path", "Backends"]);
    for rule in items(&spec["rules"]) {
        page.line(1, format_args!("{}\t", rule["host"].as_str().unwrap_or("*")));
        for path in items(&rule["http"]["paths"]) {
            page.line(
                2,
                format_args!("\t{} \t{}", text(&path["path"]), backend(&path["backend"], services, slices)),
            );
        }
    }
    if spec["rules"].is_null() {
        page.line(1, format_args!("*\t*\t{default}"));
    }
    page.annotations(0, metadata);
}

fn backend(backend: &Value, services: &[Value], slices: &[Value]) -> String {
    let Some(name) = backend["service"]["name"].as_str() else { return go_text(&backend["resource"]) };
    let wanted = backend["service"]["port"].get("number").unwrap_or(&backend["service"]["port"]["name"]);
    let endpoints = match services.iter().find(|service| service["metadata"]["name"] == name) {
        Some(service) => {
            let port = items(&service["spec"]["ports"])
                .iter()
                .find(|it| it["port"] == *wanted || it["name"] == *wanted);
            port.map(|port| ready_endpoints(service, port, slices)).unwrap_or_default()
        }
        None => format!("<error: services {name:?} not found>"),
    };
    format!("{name}:{} ({endpoints})", go_text(wanted))
}

pub(super) fn policy(page: &mut Page, object: &Value) {
    let (metadata, spec) = (&object["metadata"], &object["spec"]);
    page.heading(metadata);
    if let Ok(created) = text(&metadata["creationTimestamp"]).parse::<jiff::Timestamp>() {
        page.field(0, "Created on", created.to_zoned(jiff::tz::TimeZone::system()).strftime("%F %T %z %Z"));
    }
    page.labels_and_annotations(metadata);
    page.line(0, "Spec:");
    match selector_text(&spec["podSelector"]).as_str() {
        "" => page
            .line(1, "PodSelector:     <none> (Allowing the specific traffic to all pods in this namespace)"),
        selector => page.line(1, format_args!("PodSelector:     {selector}")),
    }
    let types: Vec<&str> = strings(&spec["policyTypes"]).collect();
    for (direction, peer, end) in [("ingress", "From", "source"), ("egress", "To", "destination")] {
        if !types.iter().any(|it| it.eq_ignore_ascii_case(direction)) {
            page.line(1, format_args!("Not affecting {direction} traffic"));
            continue;
        }
        page.line(1, format_args!("Allowing {direction} traffic:"));
        if spec[direction].is_null() {
            page.line(2, format_args!("<none> (Selected pods are isolated for {direction} connectivity)"));
        }
        for (at, rule) in items(&spec[direction]).iter().enumerate() {
            if at > 0 {
                page.line(2, "----------");
            }
            policy_rule(page, rule, peer, end);
        }
    }
    page.line(1, format_args!("Policy Types: {}", types.join(", ")));
}

fn policy_rule(page: &mut Page, rule: &Value, label: &str, end: &str) {
    if rule["ports"].is_null() {
        page.line(2, "To Port: <any> (traffic allowed to all ports)");
    }
    for port in items(&rule["ports"]) {
        let (first, protocol) = (go_text(&port["port"]), text(&port["protocol"]));
        match port.get("endPort") {
            Some(last) => page.line(2, format_args!("To Port Range: {first}-{last}/{protocol}")),
            None => page.line(2, format_args!("To Port: {first}/{protocol}")),
        }
    }
    let peers = items(&rule[label.to_lowercase()]);
    if peers.is_empty() {
        page.line(2, format_args!("{label}: <any> (traffic not restricted by {end})"));
    }
    for peer in peers {
        page.line(2, format_args!("{label}:"));
        for (label, field) in [("NamespaceSelector", "namespaceSelector"), ("PodSelector", "podSelector")] {
            if let Some(selector) = peer.get(field) {
                page.line(3, format_args!("{label}: {}", or_none(selector_text(selector))));
            }
        }
        if let Some(block) = peer.get("ipBlock") {
            page.line(3, "IPBlock:");
            page.line(4, format_args!("CIDR: {}", text(&block["cidr"])));
            page.line(
                4,
                format_args!("Except: {}", strings(&block["except"]).collect::<Vec<_>>().join(", ")),
            );
        }
    }
}
