//! Computes the desired ruleset for Services, host ports and egress SNAT as a pure function of the API
//! objects.
//!
//! Each object contributes one [`Fragment`], so a change to one Service replans only that Service.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Pod, Service};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use network::Subnet;

use crate::config::ProxyConfig;
use crate::host_ports::plan_pod;
use crate::ruleset::{
    Action, Chain, ChainName, Element, Frontend, Hook, MARK_CHAIN, Map, Match, Protocol, REJECT_CHAIN, Rule,
    Ruleset, Verdict,
};
use crate::services::plan_service;

/// The label that associates an EndpointSlice with its Service.
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The node-specific inputs of planning.
#[derive(Clone, Debug)]
pub struct Surroundings {
    /// The proxy configuration.
    pub config: ProxyConfig,
    /// The node's pod CIDR, set only if `br_netfilter` is unavailable. Replies between two local pods would
    /// then bypass conntrack, so Service traffic between them is masqueraded to route it back through the
    /// node.
    pub bridged_pods: Option<Subnet>,
    /// The node's zone, if it has one.
    pub zone: Option<String>,
}

/// The chains, sets and map elements contributed by one object. On conflict, the fragment assembled first
/// wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub(crate) chains: Vec<(ChainName, Chain)>,
    pub(crate) affinity_sets: Vec<(ChainName, u32)>,
    pub(crate) elements: Vec<(Element, Verdict)>,
}

impl Part {
    pub(crate) fn chain(&mut self, name: &ChainName, rules: Vec<Rule>) {
        self.chains.push((name.clone(), Chain { hook: None, rules: Arc::new(rules) }));
    }

    fn hooked(&mut self, name: &str, hook: Hook, rules: Vec<Rule>) {
        self.chains.push((name.into(), Chain { hook: Some(hook), rules: Arc::new(rules) }));
    }
}

/// Returns the complete ruleset for the given objects.
pub fn plan<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    slices: &[&EndpointSlice],
    pods: impl IntoIterator<Item = &'a Pod>,
    around: &Surroundings,
) -> Ruleset {
    let services: BTreeMap<ObjectKey, Part> = services
        .into_iter()
        .map(|service| {
            let key = ObjectKey::of(service);
            let own: Vec<&EndpointSlice> =
                slices.iter().copied().filter(|slice| service_of(slice).as_ref() == Some(&key)).collect();
            let part = plan_service(service, &own, around);
            (key, part)
        })
        .collect();
    let pods: BTreeMap<ObjectKey, Part> =
        pods.into_iter().map(|pod| (ObjectKey::of(pod), plan_pod(pod, around))).collect();
    assemble(&base(around), &services, &pods)
}

/// Returns the key of the Service that owns an EndpointSlice.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(slice.metadata.namespace.clone().unwrap_or_default(), name.clone()))
}

/// Merges the fragments: the base first, then Services, then pods, each ordered by namespace and name.
pub(crate) fn assemble(
    base: &Part,
    services: &BTreeMap<ObjectKey, Part>,
    pods: &BTreeMap<ObjectKey, Part>,
) -> Ruleset {
    let mut ruleset = Ruleset::default();
    for part in std::iter::once(base).chain(services.values()).chain(pods.values()) {
        for (name, chain) in &part.chains {
            ruleset.chains.entry(name.clone()).or_insert_with(|| chain.clone());
        }
        for (name, seconds) in &part.affinity_sets {
            ruleset.affinity_sets.entry(name.clone()).or_insert(*seconds);
        }
        for (element, verdict) in &part.elements {
            // One object must not reject a frontend that another object already serves.
            let taken = match element {
                Element::Refused(frontend) => {
                    ruleset.elements.get(&Element::Service(*frontend)).is_some_and(|owner| {
                        !part.elements.iter().any(|(e, v)| *e == Element::Service(*frontend) && v == owner)
                    })
                }
                _ => false,
            };
            if !taken {
                ruleset.elements.entry(*element).or_insert_with(|| verdict.clone());
            }
        }
    }
    ruleset
}

/// Returns the base chains and the rules for the cluster DNS address, which works without a Service.
pub(crate) fn base(around: &Surroundings) -> Part {
    let config = &around.config;
    let mut part = Part::default();
    let dispatch = || vec![Rule { matches: Vec::new(), action: Action::Dispatch(Map::Services) }];
    part.hooked("nat-prerouting", Hook::NatPrerouting, dispatch());
    part.hooked("nat-output", Hook::NatOutput, dispatch());

    let mut leaving = vec![
        Rule { matches: vec![Match::Marked], action: Action::Masquerade },
        // External hosts have no route to pod IPs.
        Rule {
            matches: vec![Match::Source(config.pod_cidr), Match::DestinationNot(config.pod_cidr)],
            action: Action::Masquerade,
        },
    ];
    if let Some(own) = around.bridged_pods {
        leaving.push(Rule {
            matches: vec![Match::Rewritten, Match::Source(own), Match::Destination(own)],
            action: Action::Masquerade,
        });
    }
    part.hooked("nat-postrouting", Hook::NatPostrouting, leaving);

    let refuse = Rule { matches: vec![Match::New], action: Action::Dispatch(Map::Refused) };
    let passing = vec![
        refuse.clone(),
        Rule { matches: vec![Match::New], action: Action::Dispatch(Map::ClusterIps) },
        Rule { matches: vec![Match::New, Match::Destination(config.service_cidr)], action: Action::Drop },
    ];
    part.hooked("filter-input", Hook::FilterInput, vec![refuse]);
    part.hooked("filter-forward", Hook::FilterForward, passing.clone());
    part.hooked("filter-output", Hook::FilterOutput, passing);

    part.chain(&MARK_CHAIN.into(), vec![Rule { matches: Vec::new(), action: Action::Mark }]);
    part.chain(&REJECT_CHAIN.into(), vec![Rule { matches: Vec::new(), action: Action::Reject }]);

    let dns: ChainName = "dns".into();
    part.chain(&dns, vec![Rule { matches: Vec::new(), action: Action::Rewrite(config.dns_listen, 53) }]);
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let frontend = Frontend { address: config.cluster_dns, protocol, port: 53 };
        part.elements.push((Element::Service(frontend), Verdict::Goto(dns.clone())));
    }
    part.elements.push((Element::ClusterIp(config.cluster_dns), Verdict::Goto(REJECT_CHAIN.into())));
    part
}

/// Returns the /32 of `address`.
pub(crate) fn single(address: Ipv4Addr) -> Subnet {
    Subnet::new(address, 32).expect("invariant: 32 is a valid prefix length")
}
