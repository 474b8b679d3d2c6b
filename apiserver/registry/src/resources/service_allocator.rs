//! ClusterIP and NodePort allocation for Services. The upstream counterparts are `ipallocator` and
//! `portallocator` in `pkg/registry/core/service`.
//!
//! Each allocated IP or port is a separate key, created in the Service's transaction on the condition that it
//! does not exist, so two Services can never receive the same one. Each allocated IP also gets an IPAddress
//! object (KEP-1880). An IPAddress created by a user reserves that address.
//!
//! IPs come from the configured range until it is full, and then from the other ServiceCIDRs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use apimachinery::json::{items, items_mut};
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, GroupResource, Path, object, time};
use bytes::Bytes;
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use store_api::{KeyRange, Op, Range, Revision};

use crate::environment::Environment;
use crate::hooks::{HookContext, SideOps, StorageHook};
use crate::{codec, keys, store_errors};

const ADDRESSES: &str = "serviceips";
const PORTS: &str = "servicenodeports";
/// Offset of the cluster DNS address in the Service CIDR. kubeadm uses the same convention.
pub const DNS_ADDRESS_NUMBER: u32 = 10;

/// The ranges from which cluster IPs and node ports are allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRanges {
    /// Service CIDR. The prefix length must be at most 30.
    pub cidr: Ipv4Net,
    /// NodePort range.
    pub node_ports: RangeInclusive<u16>,
    /// The ports of the hosts themselves, which are never allocated even if the range has them.
    pub reserved_ports: Vec<u16>,
}

impl ServiceRanges {
    /// Returns the number of addresses in the CIDR, including the first and last, which are never allocated.
    fn size(&self) -> u32 {
        1_u32.checked_shl(32 - u32::from(self.cidr.prefix_len().clamp(1, 32))).unwrap_or(0)
    }

    /// Returns the address at `offset` from the network address.
    pub fn address(&self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.cidr.network()).wrapping_add(offset))
    }

    /// Returns the cluster IP of the `kubernetes` Service.
    pub fn first_address(&self) -> Ipv4Addr {
        self.address(1)
    }

    /// Returns the cluster DNS address, or `None` if the CIDR is too small to contain it.
    pub(crate) fn dns_address(&self) -> Option<Ipv4Addr> {
        Some(self.address(DNS_ADDRESS_NUMBER)).filter(|address| self.contains(*address))
    }

    fn contains(&self, address: Ipv4Addr) -> bool {
        self.cidr.network() < address && address < self.cidr.broadcast()
    }

    /// Returns the offset at which dynamic allocation starts. The lower band is kept for statically assigned
    /// IPs, such as cluster DNS, until the upper band is exhausted (KEP-3070).
    fn dynamic_offset(&self) -> u32 {
        (self.size() / 16).clamp(16, 256).min(self.size().saturating_sub(2)).max(1)
    }
}

/// Allocates and releases the cluster IP and node ports of a Service.
pub(crate) struct ServiceAllocator(pub(crate) ServiceRanges);

impl StorageHook for ServiceAllocator {
    fn before_commit(
        &self,
        context: &HookContext<'_>,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError> {
        let held = old.map(Allocations::of).unwrap_or_default();

        let mut side = SideOps::default();
        let mut wanted = Allocations::default();
        if let Some(new) = new {
            let allocator = Allocator {
                context,
                ranges: &self.0,
                held: &held,
                name: object::name(new).to_owned(),
                is_new: old.is_none(),
            };
            allocator.check_external_ips(new, old)?;
            allocator.allocate(new)?;
            wanted = Allocations::of(new);
            for key in wanted.keys().difference(&held.keys()) {
                let owner = format!("{}/{}", object::namespace(new), object::name(new));
                side.put_if(key.clone(), Revision(0), owner.into());
            }
            for address in wanted.addresses.difference(&held.addresses) {
                let value = codec::encode(&ip_address(context.environment, *address, new));
                side.put_if(ip_address_key(&address.to_string()), Revision(0), value);
            }
        }
        let released = held.addresses.difference(&wanted.addresses);
        let objects = released.map(|address| ip_address_key(&address.to_string()));
        for key in held.keys().difference(&wanted.keys()).cloned().chain(objects) {
            side.success.push(Op::Delete { range: KeyRange::key(key) });
        }
        Ok(side)
    }
}

/// Returns the allocation keys and IPAddress objects of an existing Service.
pub(super) fn claims(service: &Value, environment: &dyn Environment) -> Vec<(String, Bytes)> {
    let held = Allocations::of(service);
    let owner = Bytes::from(format!("{}/{}", object::namespace(service), object::name(service)));
    let objects = held.addresses.iter().map(|address| {
        (ip_address_key(&address.to_string()), codec::encode(&ip_address(environment, *address, service)))
    });
    held.keys().into_iter().map(|key| (key, owner.clone())).chain(objects).collect()
}

/// Returns the IPAddress object that records `service` as the owner of `address`.
fn ip_address(environment: &dyn Environment, address: Ipv4Addr, service: &Value) -> Value {
    json!({
        "metadata": {
            "name": address, "uid": environment.new_uid(),
            "creationTimestamp": time::format_time(environment.now().as_second()),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": "IPv4",
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        },
        "spec": {"parentRef": {
            "resource": "services", "namespace": object::namespace(service), "name": object::name(service),
        }},
    })
}

fn ip_address_key(address: &str) -> String {
    keys::object_key(&GroupResource::new("networking.k8s.io", "ipaddresses"), "", address)
}

/// The IPs and ports allocated to a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Allocations {
    addresses: BTreeSet<Ipv4Addr>,
    ports: BTreeSet<u16>,
}

impl Allocations {
    fn of(service: &Value) -> Allocations {
        let spec = &service["spec"];
        let mut grants = Allocations::default();
        if needs_address(spec) {
            let listed = spec["clusterIPs"].as_array().into_iter().flatten();
            let texts = listed.chain(std::iter::once(&spec["clusterIP"])).filter_map(Value::as_str);
            grants.addresses.extend(texts.filter_map(|text| text.parse::<Ipv4Addr>().ok()));
        }
        if has_node_ports(spec) {
            let ports = spec["ports"].as_array().into_iter().flatten().map(|port| &port["nodePort"]);
            grants
                .ports
                .extend(ports.chain(std::iter::once(&spec["healthCheckNodePort"])).filter_map(number));
        }
        grants
    }

    fn keys(&self) -> BTreeSet<String> {
        let addresses =
            self.addresses.iter().map(|address| keys::allocation_key(ADDRESSES, &address.to_string()));
        let ports = self.ports.iter().map(|port| keys::allocation_key(PORTS, &port.to_string()));
        addresses.chain(ports).collect()
    }
}

fn number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

fn service_type(spec: &Value) -> &str {
    spec["type"].as_str().unwrap_or("ClusterIP")
}

/// Returns whether the Service needs a cluster IP. ExternalName and headless Services do not.
fn needs_address(spec: &Value) -> bool {
    service_type(spec) != "ExternalName" && spec["clusterIP"].as_str() != Some("None")
}

/// Returns whether the Service type allows node ports, including the health check node port.
fn has_node_ports(spec: &Value) -> bool {
    matches!(service_type(spec), "NodePort" | "LoadBalancer")
}

/// Allocation state for one write of a Service.
struct Allocator<'a> {
    context: &'a HookContext<'a>,
    ranges: &'a ServiceRanges,
    held: &'a Allocations,

    name: String,
    /// Whether the Service is being created.
    is_new: bool,
}

impl Allocator<'_> {
    /// Rejects external IPs in the Service CIDR, which would capture the traffic of a present or future
    /// Service. Those that `old` already has are kept, so that it can still be updated; the proxy ignores them.
    fn check_external_ips(&self, service: &Value, old: Option<&Value>) -> Result<(), ApiError> {
        fn external_ips(service: &Value) -> impl Iterator<Item = &str> {
            service["spec"]["externalIPs"].as_array().into_iter().flatten().filter_map(Value::as_str)
        }
        let cidr = self.ranges.cidr;
        let kept: BTreeSet<&str> = old.into_iter().flat_map(external_ips).collect();
        for (index, text) in external_ips(service).enumerate().filter(|(_, text)| !kept.contains(text)) {
            if let Ok(IpAddr::V4(address)) = text.parse().map(|address: IpAddr| address.to_canonical())
                && cidr.contains(&address)
            {
                let path = Path::new("spec").child("externalIPs").index(index);
                let reason = format!("may not be in the range of cluster IPs ({cidr})");
                return Err(self.invalid(FieldError::invalid(&path, text, reason)));
            }
        }
        Ok(())
    }

    fn allocate(&self, service: &mut Value) -> Result<(), ApiError> {
        if !service["spec"].is_object() {
            return Ok(());
        }
        self.allocate_address(service)?;
        self.allocate_ports(service)
    }

    fn allocate_address(&self, service: &mut Value) -> Result<(), ApiError> {
        let spec = &mut service["spec"];
        if service_type(spec) == "ExternalName" {
            return Ok(());
        }
        self.choose_families(spec)?;
        if !needs_address(spec) {
            spec["clusterIPs"] = json!(["None"]);
            return Ok(());
        }
        let wanted = spec["clusterIP"]
            .as_str()
            .filter(|text| !text.is_empty())
            .or_else(|| spec["clusterIPs"][0].as_str())
            .unwrap_or_default()
            .to_owned();
        let address = if wanted.is_empty() { self.free_address()? } else { self.requested_address(&wanted)? };
        spec["clusterIP"] = json!(address);
        spec["clusterIPs"] = json!([address]);
        Ok(())
    }

    /// Defaults and validates `ipFamilies` and `ipFamilyPolicy`. The cluster is IPv4-only, but a headless
    /// Service without a selector may name any family because its endpoints are managed externally.
    fn choose_families(&self, spec: &mut Value) -> Result<(), ApiError> {
        let selects = spec["selector"].as_object().is_some_and(|labels| !labels.is_empty());
        let is_external = spec["clusterIP"] == "None" && !selects;
        if spec["ipFamilyPolicy"].is_null() {
            spec["ipFamilyPolicy"] = json!(if is_external { "RequireDualStack" } else { "SingleStack" });
        }
        let mut families = spec["ipFamilies"].as_array().cloned().unwrap_or_default();
        if is_external {
            if families.is_empty() {
                families.push(json!("IPv4"));
            }
            if families.len() < 2 && spec["ipFamilyPolicy"] != "SingleStack" {
                let other = if families[0] == "IPv4" { "IPv6" } else { "IPv4" };
                families.push(json!(other));
            }
            spec["ipFamilies"] = json!(families);
            return Ok(());
        }
        let mut errors = FieldErrors::new();
        let path = Path::new("spec");
        if spec["ipFamilyPolicy"] == "RequireDualStack" {
            let reason = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), "RequireDualStack", reason));
        }
        for (index, family) in families.iter().enumerate().filter(|(_, family)| **family != "IPv4") {
            let path = path.child("ipFamilies").index(index);
            errors.push(FieldError::invalid(&path, family.clone(), "not configured on this cluster"));
        }
        errors.aggregate(&GroupKind::new("", "Service"), &self.name)?;
        spec["ipFamilies"] = json!(["IPv4"]);
        Ok(())
    }

    fn requested_address(&self, text: &str) -> Result<String, ApiError> {
        let ranges = self.ranges;
        let reject = |reason: String| {
            let path = Path::new("spec").child("clusterIPs");
            let reason = format!("failed to allocate IP {text}: {reason}");
            self.invalid(FieldError::invalid(&path, json!([text]), reason))
        };
        let Ok(address) = text.parse::<Ipv4Addr>() else {
            return Err(reject("only IPv4 addresses are supported".into()));
        };
        if self.held.addresses.contains(&address) {
            return Ok(text.to_owned());
        }
        if !ranges.contains(address) && !self.additional_ranges()?.iter().any(|more| more.contains(address)) {
            return Err(reject(format!(
                "the provided IP ({text}) is not in the valid range. The range of valid IPs is {}",
                ranges.cidr
            )));
        }
        if self.is_allocated(ADDRESSES, text)? {
            return Err(reject("provided IP is already allocated".into()));
        }
        Ok(text.to_owned())
    }

    /// Returns the IPv4 ranges of the ServiceCIDRs that are not being deleted.
    fn additional_ranges(&self) -> Result<Vec<ServiceRanges>, ApiError> {
        let all =
            Range::now(keys::collection_range(&GroupResource::new("networking.k8s.io", "servicecidrs"), ""));
        let stored =
            self.context.store.range_local(&all).map_err(|error| store_errors::read_error(&error))?;
        let mut cidrs = BTreeSet::<Ipv4Net>::new();
        for entry in &stored.kvs {
            let object =
                codec::decode(&entry.value).map_err(|error| ApiError::internal(error.to_string()))?;
            if object["metadata"]["deletionTimestamp"].is_null() {
                cidrs.extend(
                    items(&object["spec"]["cidrs"])
                        .iter()
                        .find_map(|cidr| cidr.as_str()?.parse::<Ipv4Net>().ok()),
                );
            }
        }
        cidrs.remove(&self.ranges.cidr);
        Ok(cidrs.into_iter().map(|cidr| ServiceRanges { cidr, ..self.ranges.clone() }).collect())
    }

    fn free_address(&self) -> Result<String, ApiError> {
        if let Some(address) = self.free_address_in(self.ranges)? {
            return Ok(address);
        }
        for ranges in self.additional_ranges()? {
            if let Some(address) = self.free_address_in(&ranges)? {
                return Ok(address);
            }
        }
        Err(ApiError::internal(
            "failed to allocate a serviceIP: range is full; create a ServiceCIDR to add one",
        ))
    }

    fn free_address_in(&self, ranges: &ServiceRanges) -> Result<Option<String>, ApiError> {
        let (dynamic, end) = (ranges.dynamic_offset(), ranges.size().saturating_sub(1));
        for (from, to) in [(dynamic, end), (1, dynamic)] {
            let count = u64::from(to.saturating_sub(from));
            if let Some(offset) = self.probe(count, ADDRESSES, |index| {
                ranges.address(from + u32::try_from(index).unwrap_or_default()).to_string()
            })? {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    fn allocate_ports(&self, service: &mut Value) -> Result<(), ApiError> {
        let spec = &mut service["spec"];
        let wants_health_check =
            service_type(spec) == "LoadBalancer" && spec["externalTrafficPolicy"].as_str() == Some("Local");
        if !has_node_ports(spec) {
            return Ok(());
        }
        let allocate = service_type(spec) == "NodePort"
            || spec["allocateLoadBalancerNodePorts"].as_bool() != Some(false);
        let mut chosen: BTreeSet<u16> = BTreeSet::new();
        let health_check = number(&spec["healthCheckNodePort"]);
        let ports = spec["ports"].as_array().cloned().unwrap_or_default();
        for (index, port) in ports.iter().enumerate() {
            if let Some(wanted) = number(&port["nodePort"]) {
                let path = Path::new("spec").child("ports").index(index).child("nodePort");
                self.check_port(wanted, &path)?;
                chosen.insert(wanted);
            }
        }
        if let Some(wanted) = health_check {
            self.check_port(wanted, &Path::new("spec").child("healthCheckNodePort"))?;
            chosen.insert(wanted);
        }
        let mut allocated: Vec<Option<u16>> = ports.iter().map(|port| number(&port["nodePort"])).collect();
        let explicit = ports.iter().zip(&allocated).rev();
        let mut by_port: BTreeMap<Option<i64>, u16> =
            explicit.filter_map(|(port, number)| Some((port["port"].as_i64(), (*number)?))).collect();
        for (index, port) in ports.iter().enumerate() {
            if allocated[index].is_some() || !allocate {
                continue;
            }
            // In a new Service, entries with the same port and different protocols (such as DNS) share one
            // node port.
            let shared_port = by_port.get(&port["port"].as_i64()).copied();
            let node_port = match shared_port.filter(|_| self.is_new) {
                Some(shared) => shared,
                None => self.free_port(&chosen)?,
            };
            chosen.insert(node_port);
            by_port.entry(port["port"].as_i64()).or_insert(node_port);
            allocated[index] = Some(node_port);
        }
        for (port, number) in items_mut(spec, &["ports"]).iter_mut().zip(allocated) {
            if let Some(number) = number {
                port["nodePort"] = json!(number);
            }
        }
        if wants_health_check && health_check.is_none() {
            spec["healthCheckNodePort"] = json!(self.free_port(&chosen)?);
        }
        Ok(())
    }

    fn check_port(&self, port: u16, path: &Path) -> Result<(), ApiError> {
        let range = &self.ranges.node_ports;
        if self.held.ports.contains(&port) {
            return Ok(());
        }
        if !range.contains(&port) {
            let reason = format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            );
            return Err(self.invalid(FieldError::invalid(path, port, reason)));
        }
        if self.ranges.reserved_ports.contains(&port) {
            return Err(self.invalid(FieldError::invalid(
                path,
                port,
                "provided port is reserved for the nodes",
            )));
        }
        if self.is_allocated(PORTS, &port.to_string())? {
            return Err(self.invalid(FieldError::invalid(path, port, "provided port is already allocated")));
        }
        Ok(())
    }

    fn free_port(&self, chosen: &BTreeSet<u16>) -> Result<u16, ApiError> {
        let range = self.ranges.node_ports.clone();
        let count = u64::from(*range.end()).saturating_sub(u64::from(*range.start())) + 1;
        let start = u64::from(*range.start());
        let found = self.probe(count, PORTS, |index| {
            let port = start + index;
            // A port already chosen for this Service has no allocation key yet.
            if u16::try_from(port)
                .is_ok_and(|port| chosen.contains(&port) || self.ranges.reserved_ports.contains(&port))
            {
                String::new()
            } else {
                port.to_string()
            }
        })?;
        found
            .and_then(|port| port.parse().ok())
            .ok_or_else(|| ApiError::internal("failed to allocate a nodePort: range is full"))
    }

    /// Returns the first free item, probing linearly from a random index and visiting each item at most once.
    /// Items with an empty name are skipped.
    fn probe(
        &self,
        count: u64,
        range: &str,
        name: impl Fn(u64) -> String,
    ) -> Result<Option<String>, ApiError> {
        if count == 0 {
            return Ok(None);
        }
        let start = self.context.environment.random() % count;
        for step in 0..count {
            let name = name((start + step) % count);
            if !name.is_empty() && !self.is_allocated(range, &name)? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    fn is_allocated(&self, range: &str, item: &str) -> Result<bool, ApiError> {
        let exists = |key: String| -> Result<bool, ApiError> { Ok(self.context.read_local(&key)?.is_some()) };
        if range == ADDRESSES && exists(ip_address_key(item))? {
            return Ok(true);
        }
        exists(keys::allocation_key(range, item))
    }

    fn invalid(&self, error: FieldError) -> ApiError {
        let mut errors = FieldErrors::new();
        errors.push(error);
        ApiError::invalid(&GroupKind::new("", "Service"), &self.name, &errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(prefix_length: u8) -> ServiceRanges {
        ServiceRanges {
            cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), prefix_length),
            node_ports: 30000..=32767,
            reserved_ports: Vec::new(),
        }
    }

    #[test]
    fn range_excludes_its_ends_and_reserves_a_static_band() {
        let range = ranges(16);
        assert_eq!(range.first_address(), Ipv4Addr::new(10, 96, 0, 1));
        assert!(!range.contains(Ipv4Addr::new(10, 96, 0, 0)));
        assert!(range.contains(Ipv4Addr::new(10, 96, 0, 10)));
        assert!(!range.contains(Ipv4Addr::new(10, 96, 255, 255)));
        assert!(!range.contains(Ipv4Addr::new(10, 97, 0, 1)));
        assert_eq!(range.dynamic_offset(), 256);
        assert_eq!(ranges(28).dynamic_offset(), 14);
        assert_eq!(ranges(28).dns_address(), Some(Ipv4Addr::new(10, 96, 0, 10)));
        assert_eq!(ranges(29).dns_address(), None);
    }
}
