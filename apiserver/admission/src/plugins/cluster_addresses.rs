//! ClusterAddresses: keeps Services and nodes from claiming addresses that an administrator has not given them. The
//! closest upstream counterpart is `DenyServiceExternalIPs`, which has no allowed range.
//!
//! Only addresses that a request adds are checked, so an object from before a change of the ranges can still be
//! updated and deleted.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use apimachinery::ApiError;
use apimachinery::status::quote;
use async_trait::async_trait;
use resources::json::{items, text};
use serde_json::Value;

use crate::plugin::Plugin;
use crate::request::AdmissionRequest;
use crate::view::View;

/// The ranges from which API objects may take addresses.
#[derive(Clone, Debug, Default)]
pub struct ClusterAddresses {
    /// The addresses that a Service may list in `spec.externalIPs`. If there are none, it may list none.
    pub external_ips: Vec<RangeInclusive<Ipv4Addr>>,
    /// The cluster's pod CIDR, of which a node may report only its own part for its pods. `None` if another network
    /// plugin assigns addresses, since it need not follow the Nodes' `spec.podCIDR`.
    pub pod_ips: Option<RangeInclusive<Ipv4Addr>>,
}

#[async_trait]
impl Plugin for ClusterAddresses {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.is("", "services") || (request.is_resource("", "pods") && request.subresource == "status")
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        if request.is("", "services") {
            return self.check_external_ips(request);
        }
        self.check_pod_ips(request, view).await
    }
}

impl ClusterAddresses {
    fn check_external_ips(&self, request: &AdmissionRequest) -> Result<(), ApiError> {
        let is_allowed = |address: &str| {
            ipv4(address).is_some_and(|ip| self.external_ips.iter().any(|range| range.contains(&ip)))
        };
        let Some(address) = added(request, external_ips).into_iter().find(|address| !is_allowed(address))
        else {
            return Ok(());
        };
        Err(request.forbidden(format_args!(
            "Use of external IPs is denied by admission control: {address} is not in an allowed range; use a \
             LoadBalancer Service, or ask an administrator to start the masters with --allowed-external-ips RANGE"
        )))
    }

    /// With the address of another node's pod, a node's own pod would lend its labels to that one in NetworkPolicies,
    /// and lead Services and `pods/proxy` to it.
    async fn check_pod_ips(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let (Some(cluster), Some(name)) = (&self.pod_ips, request.user.node_name()) else { return Ok(()) };
        for ip in added(request, pod_ips).into_iter().filter_map(ipv4).filter(|ip| cluster.contains(ip)) {
            let node = view.get("", "nodes", "", name).await?;
            if !node.is_some_and(|node| cidr_contains(text(&node["spec"]["podCIDR"]), ip)) {
                return Err(request.forbidden(format_args!(
                    "node {} cannot report the pod IP {ip}, which is outside its spec.podCIDR",
                    quote(name)
                )));
            }
        }
        Ok(())
    }
}

fn external_ips(service: &Value) -> BTreeSet<&str> {
    items(&service["spec"]["externalIPs"]).iter().map(text).collect()
}

fn pod_ips(pod: &Value) -> BTreeSet<&str> {
    let listed = items(&pod["status"]["podIPs"]).iter().map(|entry| text(&entry["ip"]));
    listed.chain([text(&pod["status"]["podIP"])]).collect()
}

/// Returns the `addresses` of the new object that the stored one lacks.
fn added(request: &AdmissionRequest, addresses: fn(&Value) -> BTreeSet<&str>) -> BTreeSet<&str> {
    let new = request.object.as_ref().map(addresses).unwrap_or_default();
    let old = request.old_object.as_deref().map(addresses).unwrap_or_default();
    &new - &old
}

/// Parses an IPv4 address, which may be written as an IPv4-mapped IPv6 address.
fn ipv4(address: &str) -> Option<Ipv4Addr> {
    match address.parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

fn cidr_contains(cidr: &str, ip: Ipv4Addr) -> bool {
    let Some((network, prefix)) = cidr.split_once('/') else { return false };
    let (Some(network), Ok(prefix)) = (ipv4(network), prefix.parse::<u32>()) else { return false };
    (network.to_bits() ^ ip.to_bits()).leading_zeros() >= prefix
}
