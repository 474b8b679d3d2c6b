//! Endpoints: defaults, validation and printer columns. The upstream counterpart is
//! `pkg/registry/core/endpoint`.

use apimachinery::{FieldErrors, names};
use k8s_openapi::api::core::v1::Endpoints;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::core::address::{PROTOCOLS, non_canonical_warning, validate_endpoint_ip};
use crate::field_ref::FieldRef;
use crate::json::{Fields, int, list, set_if_zero, text};
use crate::strategy::Strategy;
use crate::table::format::{SHOWN, first_of};
use crate::table::{Printer, Row};

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<Endpoints>(|kind| kind.create_on_update(true).strategy(EndpointsStrategy));

struct EndpointsStrategy;

impl Strategy for EndpointsStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "EndpointPort" {
            set_if_zero(fields, "protocol", "TCP");
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        for subset in object.get("subsets").items() {
            let (ready, others) = (subset.get("addresses"), subset.get("notReadyAddresses"));
            if ready.is_empty() && others.is_empty() {
                subset.required(errors, "must specify `addresses` or `notReadyAddresses`");
            }
            for address in ready.items().iter().chain(&others.items()) {
                let ip = address.get("ip");
                if let Some(found) = ip.ip(errors) {
                    validate_endpoint_ip(&ip, found, errors);
                }
                address.get("hostname").check_name(errors, names::dns1123_label);
                address.get("nodeName").check_given_name(errors, names::dns1123_subdomain);
            }
            let ports = subset.get("ports");
            for port in ports.items() {
                let name = port.get("name");
                if name.is_zero() && ports.len() > 1 {
                    name.required(errors, "");
                }
                name.check_name(errors, names::dns1123_label);
                port.get("port").port_number(errors);
                port.get("protocol").require_one_of(errors, PROTOCOLS);
                port.get("appProtocol").check_given_name(errors, names::qualified_name);
            }
        }
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let subsets = FieldRef::root(new).get("subsets").items();
        let addresses =
            subsets.iter().flat_map(|subset| ["addresses", "notReadyAddresses"].map(|name| subset.get(name)));
        addresses
            .flat_map(|list| list.items())
            .filter_map(|address| non_canonical_warning(&address.get("ip")))
            .collect()
    }

    fn print(&self, row: &Row<'_>, table: &mut Printer) {
        // Every address is paired with every port, so only the pairs that are shown are formatted.
        let (mut shown, mut count) = (Vec::new(), 0);
        for subset in row.list(&["subsets"]) {
            let (addresses, ports) = (list(subset, &["addresses"]), list(subset, &["ports"]));
            count += addresses.len() * ports.len().max(1);
            let ips = || addresses.iter().take(SHOWN).map(|address| text(address, &["ip"]));
            if ports.is_empty() {
                shown.extend(ips().map(str::to_owned));
            }
            for port in ports.iter().take(SHOWN) {
                let number = int(port, &["port"]).unwrap_or(0);
                shown.extend(ips().map(|ip| {
                    if ip.contains(':') { format!("[{ip}]:{number}") } else { format!("{ip}:{number}") }
                }));
            }
        }
        table.name(row);
        table.string("Endpoints", first_of(&shown, count, "<none>"));
        table.age(row);
    }
}
