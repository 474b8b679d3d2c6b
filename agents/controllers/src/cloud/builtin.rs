//! The built-in provider, for machines without a cloud API (ADR 15). With a pool it assigns addresses as MetalLB does;
//! without one it publishes the nodes' own, as k3s's ServiceLB does. The nodes' proxies serve them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, PortStatus, Service};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use client::kube::ResourceExt;
use client::load_balancer::{FROM_POOL, ON_NODES, ingress, is_eligible, is_local};
use client::{Informer, Informers, ObjectKey};
use parking_lot::Mutex;

use super::provider::{Instance, LoadBalancers, Outcome, Provider};
use crate::framework::expectations::CacheRef;
use crate::util::lookup::with_labels;

const NAME: &str = "xebec";
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Maximum number of node addresses in a status. Each costs every proxy an entry per port.
const NODE_ADDRESSES_MAX: usize = 32;

/// The built-in provider.
pub struct Builtin(Option<Arc<dyn LoadBalancers>>);

impl Builtin {
    /// Creates a provider whose load balancers use `pool`, or the nodes' addresses if it is empty. With `None` it has
    /// no load balancers. No Service gets one of the `reserved_ports` on the nodes' addresses.
    pub fn new(
        informers: &Informers,
        pool: Option<Vec<RangeInclusive<Ipv4Addr>>>,
        reserved_ports: Vec<RangeInclusive<u16>>,
    ) -> Builtin {
        let (nodes, slices) = (informers.of(), informers.of());
        Builtin(pool.map(|pool| {
            Arc::new(Balancers { nodes, slices, allocator: Mutex::new(Allocator::new(pool, reserved_ports)) })
                as Arc<dyn LoadBalancers>
        }))
    }
}

impl Provider for Builtin {
    fn name(&self) -> &'static str {
        NAME
    }

    /// A machine that is gone cannot be told from one that is down, so every instance exists.
    fn instance(&self, node: &Node) -> Option<Instance> {
        let labels = BTreeMap::from([("node.kubernetes.io/instance-type".to_owned(), NAME.to_owned())]);
        Some(Instance { id: node.name_any(), labels })
    }

    /// Every node routes to the others by itself.
    fn ensure_route(&self, _: &Node, _: &str) -> bool {
        true
    }

    fn load_balancers(&self) -> Option<Arc<dyn LoadBalancers>> {
        self.0.clone()
    }
}

struct Balancers {
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    allocator: Mutex<Allocator>,
}

impl Balancers {
    /// Returns the addresses of the nodes that can serve a Service.
    fn node_addresses(&self, service: &Service) -> Vec<Ipv4Addr> {
        let mut nodes = self.nodes.list();
        if is_local(service) {
            let label = BTreeMap::from([(SERVICE_NAME_LABEL.to_owned(), service.name_any())]);
            let slices = with_labels(&self.slices, &service.namespace().unwrap_or_default(), Some(&label));
            let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            let ready = endpoints
                .filter(|endpoint| endpoint.conditions.as_ref().and_then(|it| it.ready) != Some(false));
            let hosts: BTreeSet<&String> = ready.filter_map(|endpoint| endpoint.node_name.as_ref()).collect();
            nodes.retain(|node| node.metadata.name.as_ref().is_some_and(|name| hosts.contains(name)));
        }
        nodes.iter().filter_map(|node| serving_address(node)).take(NODE_ADDRESSES_MAX).collect()
    }
}

impl LoadBalancers for Balancers {
    fn caches(&self) -> Vec<CacheRef> {
        vec![CacheRef::new(&self.nodes), CacheRef::new(&self.slices)]
    }

    fn watch(&self, changed: Arc<dyn Fn(Option<ObjectKey>) + Send + Sync>) {
        if !self.allocator.lock().pool.is_empty() {
            return;
        }
        let all_changed = changed.clone();
        self.nodes.on_change(move |change| {
            if change.old.as_deref().and_then(serving_address)
                != change.new.as_deref().and_then(serving_address)
            {
                all_changed(None);
            }
        });
        self.slices.on_change(move |change| {
            if let Some(slice) = change.latest()
                && let Some(name) = slice.labels().get(SERVICE_NAME_LABEL)
            {
                changed(Some(ObjectKey::new(slice.namespace().unwrap_or_default(), name)));
            }
        });
    }

    fn reset(&self, services: &[Arc<Service>]) {
        let mut allocator = self.allocator.lock();
        allocator.owners.clear();
        allocator.held.clear();
        for service in services {
            allocator.hold(&ObjectKey::of(service.as_ref()), Some(service), []);
        }
    }

    fn ensure(&self, service: &Service) -> Outcome {
        let mut allocator = self.allocator.lock();
        if allocator.pool.is_empty() {
            return allocator.on_nodes(service, &self.node_addresses(service));
        }
        let taken = self.nodes.list().iter().filter_map(|node| internal_ip(node)).collect();
        allocator.assign(service, &taken)
    }

    fn release(&self, key: &ObjectKey, service: Option<&Service>) {
        self.allocator.lock().hold(key, service, []);
    }
}

fn internal_ip(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.iter().flatten();
    addresses.filter(|address| address.type_ == "InternalIP").find_map(|address| address.address.parse().ok())
}

/// Returns the address of a node, if it is ready for load balancer traffic.
fn serving_address(node: &Node) -> Option<Ipv4Addr> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
    internal_ip(node).filter(|_| is_ready && is_eligible(node))
}

/// Something that only one Service can have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Address(Ipv4Addr),
    /// A port and protocol on the addresses of all nodes.
    Port(i32, String),
}

/// The owners of addresses and ports. Statuses are the durable record; this adds the assignments that are not written
/// yet, so that Services can be synced concurrently.
pub(super) struct Allocator {
    pool: Vec<RangeInclusive<Ipv4Addr>>,
    reserved_ports: Vec<RangeInclusive<u16>>,
    owners: BTreeMap<Claim, ObjectKey>,
    held: BTreeMap<ObjectKey, Vec<Claim>>,
}

impl Allocator {
    pub(super) fn new(
        pool: Vec<RangeInclusive<Ipv4Addr>>,
        reserved_ports: Vec<RangeInclusive<u16>>,
    ) -> Allocator {
        Allocator { pool, reserved_ports, owners: BTreeMap::new(), held: BTreeMap::new() }
    }

    /// Replaces the claims of a Service with `wanted` and those in its status, as far as they are free.
    fn hold(&mut self, key: &ObjectKey, service: Option<&Service>, wanted: impl IntoIterator<Item = Claim>) {
        for claim in self.held.remove(key).unwrap_or_default() {
            self.owners.remove(&claim);
        }
        let published = service.into_iter().flat_map(ingress).flat_map(|ingress| {
            let ports =
                ingress.ports.iter().flatten().map(|port| Claim::Port(port.port, port.protocol.clone()));
            let address =
                ingress.ip.as_ref().filter(|_| ingress.ports.is_none()).and_then(|ip| ip.parse().ok());
            ports.chain(address.map(Claim::Address))
        });
        for claim in wanted.into_iter().chain(published) {
            if !self.owners.contains_key(&claim) {
                self.owners.insert(claim.clone(), key.clone());
                self.held.entry(key.clone()).or_default().push(claim);
            }
        }
    }

    fn is_free_for(&self, key: &ObjectKey, claim: &Claim) -> bool {
        self.owners.get(claim).is_none_or(|owner| owner == key)
    }

    /// Assigns an address from the pool that is not `taken`: the requested one, else the present one, else the lowest.
    pub(super) fn assign(&mut self, service: &Service, taken: &BTreeSet<Ipv4Addr>) -> Outcome {
        let key = ObjectKey::of(service);
        // Take over an address that is in the status but was not assigned in this term.
        self.hold(&key, Some(service), self.held.get(&key).cloned().unwrap_or_default());
        let is_usable = |address: &Ipv4Addr| {
            self.pool.iter().any(|range| range.contains(address))
                && !matches!(address.octets()[3], 0 | 255)
                && !taken.contains(address)
                && self.is_free_for(&key, &Claim::Address(*address))
        };
        let requested = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
        let chosen = match requested.filter(|text| !text.is_empty()) {
            Some(text) => text.parse().ok().filter(is_usable).ok_or_else(|| {
                let message =
                    "spec.loadBalancerIP is in use or not in --load-balancer-pool; change or remove it";
                pending("AddressUnavailable", message.to_owned())
            }),
            None => {
                let held = self.held.get(&key).into_iter().flatten().filter_map(|claim| match claim {
                    Claim::Address(address) => Some(*address),
                    Claim::Port(..) => None,
                });
                held.chain(self.pool.iter().cloned().flatten()).find(is_usable).ok_or_else(|| {
                    let message =
                        "no address is free; delete a LoadBalancer Service or extend --load-balancer-pool";
                    pending("PoolExhausted", message.to_owned())
                })
            }
        };
        self.hold(&key, Some(service), chosen.as_ref().ok().copied().map(Claim::Address));
        match chosen {
            Ok(address) => Outcome {
                ingress: vec![entry(address, None)],
                reason: FROM_POOL,
                message: "A node on the address's link announces it by ARP".to_owned(),
            },
            Err(outcome) => outcome,
        }
    }

    /// Assigns the ports of a Service on the addresses of `nodes`, all or none.
    pub(super) fn on_nodes(&mut self, service: &Service, nodes: &[Ipv4Addr]) -> Outcome {
        let key = ObjectKey::of(service);
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()).map(|port| PortStatus {
            port: port.port,
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            error: None,
        });
        let ports: Vec<PortStatus> = ports.collect();
        let claim = |port: &PortStatus| Claim::Port(port.port, port.protocol.clone());
        let is_taken = |port: &&PortStatus| {
            u16::try_from(port.port)
                .is_ok_and(|number| self.reserved_ports.iter().any(|range| range.contains(&number)))
                || !self.is_free_for(&key, &claim(port))
        };
        if let Some(PortStatus { port, protocol, .. }) = ports.iter().find(is_taken) {
            let message = format!(
                "port {port}/{protocol} of the nodes is reserved or belongs to another Service; choose another port or \
                 set --load-balancer-pool"
            );
            self.hold(&key, Some(service), []);
            return pending("PortUnavailable", message);
        }
        self.hold(&key, Some(service), ports.iter().map(claim));
        if nodes.is_empty() {
            let message =
                "no node is ready, or none has a ready endpoint as externalTrafficPolicy: Local requires";
            return pending("NoNodes", message.to_owned());
        }
        Outcome {
            ingress: nodes.iter().map(|address| entry(*address, Some(ports.clone()))).collect(),
            reason: ON_NODES,
            message: "The ports are served on the nodes' addresses".to_owned(),
        }
    }
}

fn entry(address: Ipv4Addr, ports: Option<Vec<PortStatus>>) -> LoadBalancerIngress {
    LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ports,
        hostname: None,
    }
}

fn pending(reason: &'static str, message: String) -> Outcome {
    Outcome { ingress: Vec::new(), reason, message }
}
