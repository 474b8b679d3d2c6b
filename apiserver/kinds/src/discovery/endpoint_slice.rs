//! EndpointSlice: defaults, validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/discovery/endpointslice`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::core::address::{PROTOCOLS, validate_endpoint_ip};
use crate::field_ref::FieldRef;
use crate::json::{Fields, at, int, list, set_if_absent, text};
use crate::strategy::Strategy;
use crate::table::format::first_of;
use crate::table::{Printer, Row};

const ENDPOINTS_MAX: usize = 1000;

const ADDRESSES_MAX: usize = 100;

const HINTS_MAX: usize = 8;
const PORTS_MAX: usize = 20_000;

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<EndpointSlice>(|kind| kind.generation(true).strategy(EndpointSliceStrategy));

struct EndpointSliceStrategy;

impl Strategy for EndpointSliceStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "EndpointPort" {
            set_if_absent(fields, "protocol", "TCP");
            set_if_absent(fields, "name", "");
        }
    }

    fn generation_metadata(&self) -> &[&str] {
        &["labels"]
    }

    fn validate(&self, object: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let family = object.get("addressType");
        family.require_one_of(errors, &["FQDN", "IPv4", "IPv6"]);
        let ports = object.get("ports");
        ports.at_most(errors, PORTS_MAX);
        let mut seen = BTreeSet::new();
        for port in ports.items() {
            let name = port.get("name");
            name.check_name(errors, names::dns1123_label);
            name.require_unique(errors, &mut seen);
            port.get("protocol").given_one_of(errors, PROTOCOLS);
            port.get("appProtocol").check_given_name(errors, names::qualified_name);
        }
        let endpoints = object.get("endpoints");
        if old.is_some_and(|old| old.get("endpoints").value == endpoints.value) {
            return;
        }
        if endpoints.len() > ENDPOINTS_MAX {
            errors.push(FieldError::too_many(&endpoints.path, endpoints.len(), ENDPOINTS_MAX));
            return;
        }
        for endpoint in endpoints.items() {
            let addresses = endpoint.get("addresses");
            if addresses.is_empty() {
                addresses.required(errors, "must contain at least 1 address");
            } else if addresses.len() > ADDRESSES_MAX {
                errors.push(FieldError::too_many(&addresses.path, addresses.len(), ADDRESSES_MAX));
            }
            for address in addresses.items() {
                validate_endpoint_address(family.text(), &addresses, &address, errors);
            }
            validate_hints(&endpoint.get2("hints", "forZones"), names::label_value, errors);
            validate_hints(&endpoint.get2("hints", "forNodes"), names::dns1123_subdomain, errors);
            endpoint.get("nodeName").check_given_name(errors, names::dns1123_subdomain);
            endpoint.get("hostname").check_given_name(errors, names::dns1123_label);
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        new.get("addressType").require_unchanged(&old.get("addressType"), errors);
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let is_deprecated = old.is_none() && new["addressType"] == "FQDN";
        Vec::from_iter(is_deprecated.then(|| "spec.addressType: FQDN endpoints are deprecated".to_owned()))
    }

    fn print(&self, row: &Row<'_>, table: &mut Printer) {
        table.name(row);
        table.string("AddressType", row.text(&["addressType"]));
        let (ports, addresses) =
            (format_ports(row.list(&["ports"])), all_addresses(row.list(&["endpoints"])));
        table.string("Ports", first_of(&ports, ports.len(), "<unset>"));
        table.string("Endpoints", first_of(&addresses, addresses.len(), "<unset>"));
        table.age(row);
    }
}

fn validate_hints(hints: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    hints.at_most(errors, HINTS_MAX);
    let mut seen = BTreeSet::new();
    for name in hints.items().iter().map(|hint| hint.get("name")) {
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        name.check_given_name(errors, rule);
    }
}

fn validate_endpoint_address(
    family: &str,
    list: &FieldRef<'_>,
    address: &FieldRef<'_>,
    errors: &mut FieldErrors,
) {
    match family {
        "IPv4" | "IPv6" => {}
        "FQDN" => return address.require_name(errors, fully_qualified_domain),
        _ => return,
    }
    let Some(ip) = address.ip(errors) else { return };
    if family == "IPv6" && ip.to_string() != address.text() {
        return address.invalid(errors, &format!("must be in canonical form (\"{ip}\")"));
    }
    if (family == "IPv4") != ip.is_ipv4() {
        let detail = format!("must be an {family} address");
        errors.push(FieldError::invalid(&list.path, address.text(), detail));
    }
    validate_endpoint_ip(address, ip, errors);
}

fn fully_qualified_domain(name: &str) -> Vec<String> {
    let name = name.strip_suffix('.').unwrap_or(name);
    let reasons = names::dns1123_subdomain(name);
    if !reasons.is_empty() {
        reasons
    } else if name.contains('.') {
        name.split('.').flat_map(names::dns1123_label).collect()
    } else {
        vec!["should be a domain with at least two segments separated by dots".to_owned()]
    }
}

fn format_ports(ports: &[Value]) -> Vec<String> {
    let one = |port: &Value| match int(port, &["port"]) {
        Some(number) => number.to_string(),
        None if at(port, &["name"]).is_null() => "*".to_owned(),
        None => text(port, &["name"]).to_owned(),
    };
    ports.iter().map(one).collect()
}

fn all_addresses(endpoints: &[Value]) -> Vec<String> {
    let all = endpoints.iter().flat_map(|endpoint| list(endpoint, &["addresses"]));
    all.filter_map(Value::as_str).map(str::to_owned).collect()
}
