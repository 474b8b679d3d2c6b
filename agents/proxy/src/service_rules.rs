//! The nftables rules of one Service: endpoint selection, traffic policies, topology hints and affinity. The
//! upstream counterpart is `pkg/proxy/topology.go`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use client::k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use client::load_balancer::{ON_NODES, has_reason};
use client::service_limits::{CONTROL_PLANE_PORTS, NARROW_MAX, WIDE_RULES_MAX};
use network::Subnet;

use crate::fragment::{Fragment, NodeContext, single};
use crate::ruleset::{
    Action, BALANCED_ENDPOINTS_MAX, ChainName, Element, Frontend, MARK_CHAIN, Match, Protocol, REJECT_CHAIN,
    Rule, Verdict,
};

/// Services with this label are handled by another proxy.
const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// EndpointSlices with this label are for DNS only, even if their Service has a cluster IP.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const AFFINITY_SECONDS: u32 = 10_800;
/// The number of rules that an endpoint with session affinity counts for. The kernel looks up sets linearly.
const AFFINITY_RULES: usize = 8;
/// The most external frontends of a port in the shared maps, where each has its own copy of the endpoints.
const BALANCED_FRONTENDS_MAX: usize = 4;

/// The rules that the wide Services of each namespace have taken so far.
#[derive(Debug, Default)]
pub(crate) struct RuleBudgets(BTreeMap<String, usize>);

impl RuleBudgets {
    /// Takes `rules` from the budget of `namespace` if they fit.
    fn take(&mut self, namespace: &str, rules: usize) -> bool {
        let taken = self.0.entry(namespace.to_owned()).or_default();
        let fits = *taken + rules <= WIDE_RULES_MAX;
        if fits {
            *taken += rules;
        }
        fits
    }
}

/// Returns whether the rules of `service` count toward its namespace's budget.
pub(crate) fn is_wide(service: &Service) -> bool {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref()).map_or(0, Vec::len);
    ports.max(address_count(service)) > NARROW_MAX
}

/// Returns the number of external addresses and source ranges, for each of which every port needs a rule.
fn address_count(service: &Service) -> usize {
    let lists = service.spec.iter().flat_map(|spec| [&spec.external_ips, &spec.load_balancer_source_ranges]);
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.and_then(|balancer| balancer.ingress.as_ref());
    lists.flatten().map(Vec::len).sum::<usize>() + ingress.map_or(0, Vec::len)
}

/// The field from which an external frontend has its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    ExternalIp,
    LoadBalancer,
    NodePort,
}

/// One backend of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint {
    address: Ipv4Addr,
    port: u16,
    local: bool,
    ready: bool,
    serving_while_terminating: bool,
    /// Whether the endpoint's node hints include this node, or `None` if it has no node hints.
    for_node: Option<bool>,
    /// Whether the endpoint's zone hints include this node's zone, or `None` if it has no zone hints.
    for_zone: Option<bool>,
}

/// Returns the rules for `service` and its EndpointSlices. The ports that exceed `budgets` get none.
pub(crate) fn plan_service(
    service: &Service,
    slices: &[&EndpointSlice],
    context: &NodeContext,
    budgets: &mut RuleBudgets,
) -> Fragment {
    let mut fragment = Fragment::default();
    let Some(spec) = &service.spec else { return fragment };
    let elsewhere = context.config.replaced.services
        || service.metadata.labels.as_ref().is_some_and(|l| l.contains_key(OTHER_PROXY_LABEL));
    let Some(cluster_ip) = cluster_ip(spec).filter(|_| !elsewhere) else { return fragment };
    fragment.elements.push((Element::ClusterIp(cluster_ip), Verdict::Member));
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let endpoint_rules =
        if spec.session_affinity.as_deref() == Some("ClientIP") { AFFINITY_RULES } else { 1 };
    let slices = slices_by_port(slices);
    for port in spec.ports.iter().flatten() {
        let (Some(protocol), Ok(number)) =
            (Protocol::parse(port.protocol.as_deref()), u16::try_from(port.port))
        else {
            continue;
        };
        let name = format!(
            "{namespace}/{}/{protocol}/{number}",
            service.metadata.name.as_deref().unwrap_or_default(),
        );
        let serving = slices.get(&(port.name.as_deref().unwrap_or_default(), protocol));
        let endpoints = endpoints(serving.map(Vec::as_slice).unwrap_or_default(), context);
        let rules = 1 + address_count(service) + endpoints.len() * endpoint_rules;
        if is_wide(service) && !budgets.take(namespace, rules) {
            tracing::warn!(
                port = name,
                limit = WIDE_RULES_MAX,
                "namespace has too many Service rules; skipping this and later ports of the Service"
            );
            break;
        }
        ServicePortPlan { service, spec, context, cluster_ip, port, protocol, number, name: &name }
            .plan(&endpoints, &mut fragment);
    }
    fragment
}

/// Returns the IPv4 ClusterIP, or `None` for headless and ExternalName Services.
pub(crate) fn cluster_ip(spec: &ServiceSpec) -> Option<Ipv4Addr> {
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let all = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    all.filter_map(|text| text.parse().ok()).next()
}

struct ServicePortPlan<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    context: &'a NodeContext,
    cluster_ip: Ipv4Addr,
    port: &'a ServicePort,
    protocol: Protocol,
    number: u16,
    name: &'a str,
}

impl ServicePortPlan<'_> {
    fn plan(&self, endpoints: &[Endpoint], fragment: &mut Fragment) {
        let config = &self.context.config;
        let cluster = nearest(usable(endpoints, |_| true));
        let local = usable(endpoints, |endpoint| endpoint.local);
        let internal_local = self.spec.internal_traffic_policy.as_deref() == Some("Local");
        let external_local = self.spec.external_traffic_policy.as_deref() == Some("Local");
        let external = self.external_frontends();
        let exposed = !external.is_empty();
        let frontend = Frontend { address: self.cluster_ip, protocol: self.protocol, port: self.number };

        let fits_shared_maps = (1..=usize::from(BALANCED_ENDPOINTS_MAX)).contains(&cluster.len())
            && external.len() <= BALANCED_FRONTENDS_MAX;
        let needs_own_rules = internal_local
            || external_local
            || self.affinity_seconds().is_some()
            || !self.source_ranges().is_empty();
        if fits_shared_maps && !needs_own_rules {
            self.use_shared_maps(fragment, frontend, &external, &cluster);
            return;
        }

        let cluster_chain: ChainName = format!("service/{}", self.name).into();
        let local_chain: ChainName = format!("local/{}", self.name).into();
        // Even with `externalTrafficPolicy: Local`, pods that use an external address may reach any endpoint.
        let uses_cluster = !cluster.is_empty() && (!internal_local || exposed);
        let uses_local = !local.is_empty() && (internal_local || (exposed && external_local));
        let mut used: Vec<&Endpoint> = Vec::new();
        if uses_cluster {
            used.extend(&cluster);
            self.balance(fragment, &cluster_chain, &cluster);
        }
        if uses_local {
            used.extend(local.iter().filter(|endpoint| !uses_cluster || !cluster.contains(endpoint)));
            self.balance(fragment, &local_chain, &local);
        }
        for endpoint in used {
            self.endpoint(fragment, endpoint);
        }

        if cluster.is_empty() {
            fragment.elements.push((Element::Refused(frontend), Verdict::Goto(REJECT_CHAIN.into())));
        } else if !internal_local {
            fragment.elements.push((Element::Service(frontend), Verdict::Goto(cluster_chain.clone())));
        } else if uses_local {
            fragment.elements.push((Element::Service(frontend), Verdict::Goto(local_chain.clone())));
        } else {
            fragment.elements.push((Element::Refused(frontend), Verdict::Drop));
        }

        if !exposed {
            return;
        }
        if cluster.is_empty() {
            for (frontend, origin) in external {
                elements_of(fragment, origin)
                    .push((Element::Refused(frontend), Verdict::Goto(REJECT_CHAIN.into())));
            }
            return;
        }
        let outside_chain: ChainName = format!("external/{}", self.name).into();
        let mut rules = Vec::new();
        if external_local {
            let own = single(config.node_ip);
            rules.push(go(vec![Match::Source(config.pod_cidr)], &cluster_chain));
            rules.push(Rule { matches: vec![Match::Source(own)], action: Action::Jump(MARK_CHAIN.into()) });
            rules.push(go(vec![Match::Source(own)], &cluster_chain));
            if uses_local {
                rules.push(go(Vec::new(), &local_chain));
            }
        } else {
            rules.push(Rule { matches: Vec::new(), action: Action::Jump(MARK_CHAIN.into()) });
            rules.push(go(Vec::new(), &cluster_chain));
        }
        fragment.chain(&outside_chain, rules);
        let firewall_chain: ChainName = format!("firewall/{}", self.name).into();
        let ranges = self.source_ranges();
        if !ranges.is_empty() && external.iter().any(|(_, origin)| *origin == Origin::LoadBalancer) {
            // If each range led to the endpoints, a walk over the chains would visit all of them once for each range.
            let ranges_chain: ChainName = format!("ranges/{}", self.name).into();
            let admit =
                |range: &Subnet| Rule { matches: vec![Match::Source(*range)], action: Action::Return };
            let drop_others = Rule { matches: Vec::new(), action: Action::Drop };
            fragment.chain(&ranges_chain, ranges.iter().map(admit).chain([drop_others]).collect());
            let check = Rule { matches: Vec::new(), action: Action::Jump(ranges_chain) };
            fragment.chain(&firewall_chain, vec![check, go(Vec::new(), &outside_chain)]);
        }
        for (frontend, origin) in external {
            let is_filtered = origin == Origin::LoadBalancer && !ranges.is_empty();
            let chain = if is_filtered { &firewall_chain } else { &outside_chain };
            let elements = elements_of(fragment, origin);
            elements.push((Element::Service(frontend), Verdict::Goto(chain.clone())));
            if external_local && !uses_local {
                elements.push((Element::Refused(frontend), Verdict::Drop));
            }
        }
    }

    /// Serves the port without any chain of its own, so that a change of its endpoints changes no rule (ADR 39).
    fn use_shared_maps(
        &self,
        fragment: &mut Fragment,
        internal: Frontend,
        external: &[(Frontend, Origin)],
        endpoints: &[Endpoint],
    ) {
        let targets = endpoints.iter().map(|endpoint| SocketAddrV4::new(endpoint.address, endpoint.port));
        let verdict = Verdict::Balance(targets.collect());
        fragment.elements.push((Element::Service(internal), verdict.clone()));
        for (frontend, origin) in external {
            elements_of(fragment, *origin).push((Element::Service(*frontend), verdict.clone()));
        }
        for endpoint in endpoints {
            // A client outside the pod CIDR is masqueraded anyway.
            if self.context.config.pod_cidr.contains(endpoint.address) {
                fragment.elements.push((Element::Hairpin(endpoint.address), Verdict::Member));
            }
        }
    }

    /// Returns the external frontends.
    fn external_frontends(&self) -> Vec<(Frontend, Origin)> {
        let at = |address, port| Frontend { address, protocol: self.protocol, port };
        let is_reserved = self.protocol == Protocol::Tcp
            && (CONTROL_PLANE_PORTS.contains(&self.number)
                || self.context.config.api_servers.iter().any(|server| server.port() == self.number));
        let addresses = self.spec.external_ips.iter().filter(|_| !is_reserved).flatten();
        let addresses = addresses.filter_map(|text| text.parse().ok());
        let mut found: Vec<(Frontend, Origin)> =
            addresses.map(|address| (at(address, self.number), Origin::ExternalIp)).collect();
        let ingress = self
            .service
            .status
            .iter()
            .flat_map(|status| &status.load_balancer)
            .flat_map(|balancer| balancer.ingress.iter().flatten());
        for ingress in ingress {
            // With `ipMode: Proxy`, traffic must go through the load balancer and may not be short-circuited.
            let short_cut = ingress.ip_mode.as_deref() != Some("Proxy");
            // On the nodes' addresses, a port that the controller has not approved could be the kubelet's.
            let is_approved = !has_reason(self.service, ON_NODES)
                || ingress.ports.iter().flatten().any(|approved| {
                    approved.port == self.port.port
                        && Protocol::parse(Some(&approved.protocol)) == Some(self.protocol)
                });
            if let Some(address) = ingress.ip.as_deref().and_then(|text| text.parse().ok())
                && short_cut
                && is_approved
                && !found.contains(&(at(address, self.number), Origin::ExternalIp))
            {
                found.push((at(address, self.number), Origin::LoadBalancer));
            }
        }
        // Loopback and link-local addresses are those of the node's own services, such as DNS and cloud metadata.
        found.retain(|(Frontend { address, .. }, _)| {
            !(self.context.config.is_cluster_address(*address)
                || address.is_loopback()
                || address.is_link_local())
        });
        let node_port = self.port.node_port.and_then(|port| u16::try_from(port).ok());
        if let Some(port) = node_port.filter(|port| *port != 0) {
            found.push((at(self.context.config.node_ip, port), Origin::NodePort));
        }
        found.retain(|(frontend, _)| !self.context.is_cluster_port(*frontend));
        found
    }

    fn source_ranges(&self) -> Vec<Subnet> {
        let ranges = self.spec.load_balancer_source_ranges.iter().flatten();
        ranges.filter_map(|text| text.trim().parse().ok()).collect()
    }

    fn affinity_seconds(&self) -> Option<u32> {
        if self.spec.session_affinity.as_deref() != Some("ClientIP") {
            return None;
        }
        let config = self.spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
        let seconds = config.and_then(|config| config.timeout_seconds);
        Some(seconds.and_then(|seconds| u32::try_from(seconds).ok()).unwrap_or(AFFINITY_SECONDS))
    }

    fn endpoint_chain(&self, endpoint: &Endpoint) -> ChainName {
        format!("endpoint/{}/{}/{}", self.name, endpoint.address, endpoint.port).into()
    }

    fn affinity_set(&self, endpoint: &Endpoint) -> ChainName {
        format!("affinity/{}/{}/{}", self.name, endpoint.address, endpoint.port).into()
    }

    /// Adds the chain that load-balances across `endpoints`.
    fn balance(&self, fragment: &mut Fragment, chain: &ChainName, endpoints: &[Endpoint]) {
        // Masquerade clients outside the pod CIDR, so that replies return through this node.
        let mut rules = vec![Rule {
            matches: vec![
                Match::Destination(single(self.cluster_ip)),
                Match::SourceNot(self.context.config.pod_cidr),
            ],
            action: Action::Jump(MARK_CHAIN.into()),
        }];
        if self.affinity_seconds().is_some() {
            rules.extend(endpoints.iter().map(|endpoint| {
                go(vec![Match::InAffinitySet(self.affinity_set(endpoint))], &self.endpoint_chain(endpoint))
            }));
        }
        match endpoints {
            [only] => rules.push(go(Vec::new(), &self.endpoint_chain(only))),
            many => rules.push(Rule {
                matches: Vec::new(),
                action: Action::Random(many.iter().map(|endpoint| self.endpoint_chain(endpoint)).collect()),
            }),
        }
        fragment.chain(chain, rules);
    }

    fn endpoint(&self, fragment: &mut Fragment, endpoint: &Endpoint) {
        // Masquerade hairpin traffic, or the pod would reply to itself without reversing the DNAT.
        let mut rules = vec![Rule {
            matches: vec![Match::Source(single(endpoint.address))],
            action: Action::Jump(MARK_CHAIN.into()),
        }];
        if let Some(seconds) = self.affinity_seconds() {
            let set = self.affinity_set(endpoint);
            rules.push(Rule { matches: Vec::new(), action: Action::UpdateAffinitySet(set.clone()) });
            fragment.affinity_sets.push((set, seconds));
        }
        rules.push(Rule {
            matches: vec![Match::Protocol(self.protocol)],
            action: Action::Dnat(endpoint.address, endpoint.port),
        });
        fragment.chain(&self.endpoint_chain(endpoint), rules);
    }
}

fn elements_of(fragment: &mut Fragment, origin: Origin) -> &mut Vec<(Element, Verdict)> {
    if origin == Origin::ExternalIp { &mut fragment.external_ip_elements } else { &mut fragment.elements }
}

fn go(matches: Vec<Match>, chain: &ChainName) -> Rule {
    Rule { matches, action: Action::Goto(chain.clone()) }
}

/// Returns the ready endpoints that satisfy `wanted`, falling back to those that are terminating but still
/// serving (KEP-1669).
fn usable(endpoints: &[Endpoint], wanted: impl Fn(&Endpoint) -> bool) -> Vec<Endpoint> {
    let ready: Vec<Endpoint> =
        endpoints.iter().filter(|endpoint| wanted(endpoint) && endpoint.ready).copied().collect();
    if !ready.is_empty() {
        return ready;
    }
    let ending = endpoints.iter().filter(|endpoint| wanted(endpoint) && endpoint.serving_while_terminating);
    ending.copied().collect()
}

/// Applies topology hints: prefers endpoints hinted for this node, then for this zone. A kind of hint is
/// ignored if it matches no endpoint or if any endpoint lacks it.
fn nearest(endpoints: Vec<Endpoint>) -> Vec<Endpoint> {
    let hints: [fn(&Endpoint) -> Option<bool>; 2] =
        [|endpoint| endpoint.for_node, |endpoint| endpoint.for_zone];
    for hint in hints {
        let near = endpoints.iter().filter(|endpoint| hint(endpoint) == Some(true)).copied();
        let near: Vec<Endpoint> = near.collect();
        if !near.is_empty() && endpoints.iter().all(|endpoint| hint(endpoint).is_some()) {
            return near;
        }
    }
    endpoints
}

/// Slices with their number for one port.
type PortSlices<'a> = Vec<(&'a EndpointSlice, u16)>;

/// Groups the IPv4 slices by the names and protocols of their ports.
fn slices_by_port<'a>(slices: &[&'a EndpointSlice]) -> BTreeMap<(&'a str, Protocol), PortSlices<'a>> {
    let mut found: BTreeMap<_, PortSlices<'a>> = BTreeMap::new();
    for &slice in slices.iter().filter(|slice| slice.address_type == "IPv4") {
        if slice.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(HEADLESS_LABEL)) {
            continue;
        }
        for port in slice.ports.iter().flatten() {
            let number = port.port.and_then(|number| u16::try_from(number).ok());
            if let (Some(protocol), Some(number)) = (Protocol::parse(port.protocol.as_deref()), number) {
                found
                    .entry((port.name.as_deref().unwrap_or_default(), protocol))
                    .or_default()
                    .push((slice, number));
            }
        }
    }
    found
}

/// Returns the endpoints of a Service port, sorted by address and port. An endpoint that appears in several
/// slices counts once, and is ready if any of them reports it ready.
fn endpoints(slices: &[(&EndpointSlice, u16)], context: &NodeContext) -> Vec<Endpoint> {
    let node_name = context.config.node_name.as_str();
    let mut found: BTreeMap<(Ipv4Addr, u16), Endpoint> = BTreeMap::new();
    for &(slice, number) in slices {
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(address) = endpoint.addresses.first().and_then(|text| text.parse().ok()) else {
                continue;
            };
            let conditions = endpoint.conditions.as_ref();
            let ready = conditions.and_then(|c| c.ready).unwrap_or(true);
            let serving = conditions.and_then(|c| c.serving).unwrap_or(ready);
            let terminating = conditions.and_then(|c| c.terminating).unwrap_or(false);
            let hints = endpoint.hints.as_ref();
            let nodes = hints.and_then(|hints| hints.for_nodes.as_ref()).filter(|nodes| !nodes.is_empty());
            let zones = hints.and_then(|hints| hints.for_zones.as_ref()).filter(|zones| !zones.is_empty());
            let fresh = Endpoint {
                address,
                port: number,
                local: endpoint.node_name.as_deref() == Some(node_name),
                ready,
                serving_while_terminating: serving && terminating,
                for_node: nodes.map(|nodes| nodes.iter().any(|node| node.name == node_name)),
                for_zone: zones
                    .map(|zones| zones.iter().any(|zone| Some(&zone.name) == context.zone.as_ref())),
            };
            let kept = found.entry((address, number)).or_insert(fresh);
            if ready && !kept.ready {
                *kept = fresh;
            }
        }
    }
    found.into_values().collect()
}
