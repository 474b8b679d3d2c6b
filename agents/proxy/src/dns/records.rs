//! Derives the DNS records of a Service from the Service and its EndpointSlices.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use client::k8s_openapi::api::core::v1::{Service, ServiceSpec};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::{Deserialize, Serialize};

use crate::service_rules::cluster_ip;

/// The number of ports of a headless Service that get SRV records, of which there is one for each endpoint.
const HEADLESS_PORTS_MAX: usize = 256;
/// The number of SRV records of a headless Service, which would otherwise be the product of its ports and its endpoints.
pub(super) const SRV_RECORDS_MAX: usize = 16_384;

/// The target of an SRV record: an endpoint hostname, or `None` for the Service itself, and a port.
pub(super) type PortTarget = (Option<String>, u16);

/// The DNS records of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceRecords {
    /// The records of the Service name itself.
    pub(super) own: Own,
    /// A records for `<hostname>.<service>`, keyed by hostname or dashed IP address.
    pub(super) hosts: BTreeMap<String, Vec<Ipv4Addr>>,
    /// SRV records for `_<port>._<protocol>.<service>`.
    pub(super) ports: BTreeMap<(String, String), Vec<PortTarget>>,
    /// PTR records: an address and its endpoint hostname, or `None` for the Service itself.
    pub(super) reverse: Vec<(Ipv4Addr, Option<String>)>,
}

/// The A records or the CNAME of a Service name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Own {
    Addresses(Vec<Ipv4Addr>),
    Alias(String),
}

impl Default for Own {
    fn default() -> Self {
        Own::Addresses(Vec::new())
    }
}

/// Returns the records of `service`. Only ready endpoints are included; with `publishNotReadyAddresses`, the
/// EndpointSlices already mark all endpoints as ready.
pub(crate) fn service_records(service: &Service, slices: &[&EndpointSlice]) -> ServiceRecords {
    let mut records = ServiceRecords::default();
    let Some(spec) = &service.spec else { return records };
    if spec.type_.as_deref() == Some("ExternalName") {
        records.own = Own::Alias(spec.external_name.clone().unwrap_or_default());
        return records;
    }
    let cluster_ip = cluster_ip(spec);
    add_endpoints(&mut records, slices, cluster_ip.is_none());
    match cluster_ip {
        Some(address) => {
            records.own = Own::Addresses(vec![address]);
            records.reverse.insert(0, (address, None));
            add_service_ports(&mut records, spec);
        }
        None => {
            let mut all: Vec<Ipv4Addr> = records.hosts.values().flatten().copied().collect();
            deduplicate(&mut all);
            records.own = Own::Addresses(all);
        }
    }
    records
}

fn add_service_ports(records: &mut ServiceRecords, spec: &ServiceSpec) {
    for port in spec.ports.iter().flatten() {
        if let Ok(number) = u16::try_from(port.port) {
            let name = port.name.as_deref().unwrap_or_default();
            let protocol = port.protocol.as_deref().unwrap_or("TCP").to_lowercase();
            records.ports.insert((name.to_lowercase(), protocol), vec![(None, number)]);
        }
    }
}

fn add_endpoints(records: &mut ServiceRecords, slices: &[&EndpointSlice], with_ports: bool) {
    let mut srv_records_left = if with_ports { SRV_RECORDS_MAX } else { 0 };
    for slice in slices.iter().filter(|slice| slice.address_type == "IPv4") {
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true);
            let addresses = endpoint.addresses.iter().filter_map(|text| text.parse::<Ipv4Addr>().ok());
            for address in addresses.filter(|_| ready) {
                let host = match endpoint.hostname.as_deref() {
                    Some(name) if !name.is_empty() => name.to_lowercase(),
                    _ => address.to_string().replace('.', "-"),
                };
                records.hosts.entry(host.clone()).or_default().push(address);
                records.reverse.push((address, Some(host.clone())));
                for port in slice.ports.iter().flatten().take(HEADLESS_PORTS_MAX.min(srv_records_left)) {
                    srv_records_left -= 1;
                    if let Some(number) = port.port.and_then(|port| u16::try_from(port).ok()) {
                        let name = port.name.as_deref().unwrap_or_default();
                        let protocol = port.protocol.as_deref().unwrap_or("TCP").to_lowercase();
                        let targets = records.ports.entry((name.to_lowercase(), protocol)).or_default();
                        targets.push((Some(host.clone()), number));
                    }
                }
            }
        }
    }
    // An endpoint can be in several slices.
    records.hosts.values_mut().for_each(deduplicate);
    records.ports.values_mut().for_each(deduplicate);
    deduplicate(&mut records.reverse);
}

fn deduplicate<T: Ord>(items: &mut Vec<T>) {
    items.sort_unstable();
    items.dedup();
}
