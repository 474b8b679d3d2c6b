//! Computes the desired ruleset for Services, host ports and egress SNAT as a pure function of the API
//! objects.
//!
//! Each object contributes one [`Fragment`], so a change to one Service replans only that Service, and those
//! with which it shares a budget.

use std::collections::BTreeMap;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Pod, Service};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use network::overlay;

use crate::assembly::Assembly;
use crate::config::DNS_PORT;
use crate::fragment::single;
pub use crate::fragment::{Fragment, NodeContext};
use crate::host_ports::plan_pod;
use crate::ruleset::{
    Action, BALANCED_ENDPOINTS_MAX, ChainName, Element, Frontend, Hook, MARK_CHAIN, Map, Match, Protocol,
    REJECT_CHAIN, Rule, Ruleset, Verdict,
};
use crate::service_rules::{RuleBudgets, plan_service};

/// The label that associates an EndpointSlice with its Service.
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Returns the complete ruleset for the given objects.
pub fn plan<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    slices: &[&EndpointSlice],
    pods: impl IntoIterator<Item = &'a Pod>,
    context: &NodeContext,
) -> Ruleset {
    let services: BTreeMap<_, _> =
        services.into_iter().map(|service| (ObjectKey::of(service), service)).collect();
    let mut budgets = RuleBudgets::default();
    let mut assembly = Assembly::new(base(context));
    for (key, service) in services {
        let own: Vec<&EndpointSlice> =
            slices.iter().copied().filter(|slice| service_of(slice).as_ref() == Some(&key)).collect();
        assembly.set_service(key, plan_service(service, &own, context, &mut budgets));
    }
    for pod in pods {
        assembly.set_pod(ObjectKey::of(pod), plan_pod(pod, context));
    }
    assembly.settle().new
}

/// Returns the key of the Service that owns an EndpointSlice.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(slice.metadata.namespace.clone().unwrap_or_default(), name.clone()))
}

/// Adds the chains that serve every [`Verdict::Balance`], and returns the rule that leads to them.
fn add_shared_chains(fragment: &mut Fragment, context: &NodeContext) -> Rule {
    let (balance, pick): (ChainName, ChainName) = ("balance".into(), "pick-endpoint".into());
    // Only a pod that connects to a cluster IP keeps its address. Other replies would not return through this node.
    let is_internal = vec![Match::Source(context.config.pod_cidr), Match::In(Map::ClusterIps)];
    let rules = vec![
        Rule { matches: is_internal, action: Action::Goto(pick.clone()) },
        Rule { matches: Vec::new(), action: Action::Jump(MARK_CHAIN.into()) },
        Rule { matches: Vec::new(), action: Action::Goto(pick.clone()) },
    ];
    fragment.chain(&balance, rules);
    // The last of n endpoints gets 1/n of the connections, the one before it 1/(n-1) of the rest, and so on. The shares
    // are equal for any n, because the rules for the positions that a frontend lacks do nothing.
    let try_position = |position| Rule {
        matches: vec![Match::OneIn(position + 1)],
        action: Action::DnatToEndpoint(position),
    };
    fragment.chain(&pick, (0..BALANCED_ENDPOINTS_MAX).rev().map(try_position).collect());
    Rule { matches: vec![Match::In(Map::Balanced)], action: Action::Goto(balance) }
}

/// Returns the base chains and the rules for the cluster DNS address, which works without a Service.
pub(crate) fn base(context: &NodeContext) -> Fragment {
    let config = &context.config;
    let mut fragment = Fragment::default();
    let mut dispatch = vec![Rule { matches: Vec::new(), action: Action::Dispatch(Map::Services) }];
    let snat: ChainName = "source-nat".into();
    let masquerade = |matches| Rule { matches, action: Action::Goto(snat.clone()) };
    let mut leaving = vec![masquerade(vec![Match::Marked])];
    if !config.replaced.services {
        dispatch.push(add_shared_chains(&mut fragment, context));
        // A pod that reaches itself through a Service would reply without reversing the DNAT.
        leaving.push(masquerade(vec![Match::Dnatted, Match::In(Map::Hairpins)]));
    }
    fragment.hooked("nat-prerouting", Hook::NatPrerouting, dispatch.clone());
    fragment.hooked("nat-output", Hook::NatOutput, dispatch);

    if !config.replaced.pod_network {
        // External hosts have no route to pod IPs.
        let matches = vec![Match::Source(config.pod_cidr), Match::DestinationNot(config.pod_cidr)];
        leaving.push(masquerade(matches));
    }
    if let Some(own) = context.bridged_pods {
        leaving.push(masquerade(vec![Match::Dnatted, Match::Source(own), Match::Destination(own)]));
    }
    fragment.hooked("nat-postrouting", Hook::NatPostrouting, leaving);
    // UDP flows get source ports above the overlay's, because `filter-postrouting` drops a flow that gets that one.
    // Source ports below 1024 are left to the kernel, which keeps them below 1024, as NFS servers require.
    let udp = Rule {
        matches: vec![Match::SourcePorts(Protocol::Udp, 1024..=u16::MAX)],
        action: Action::Masquerade(Some(overlay::PORT + 1..=u16::MAX)),
    };
    fragment.chain(&snat, vec![udp, Rule { matches: Vec::new(), action: Action::Masquerade(None) }]);

    let reject =
        |set| Rule { matches: vec![Match::New, Match::In(set)], action: Action::Goto(REJECT_CHAIN.into()) };
    let refuse = Rule { matches: vec![Match::New], action: Action::Dispatch(Map::Refused) };
    let mut input = vec![refuse.clone(), reject(Map::NoEndpoints)];
    let mut passing = vec![refuse, reject(Map::NoEndpoints), reject(Map::ClusterIps)];
    if !config.replaced.services {
        passing.push(Rule {
            matches: vec![Match::New, Match::Destination(config.service_cidr)],
            action: Action::Drop,
        });
    }
    let mut forward = passing.clone();
    // Another pod network may have the same port, and tunnels of its own.
    if !config.replaced.pod_network {
        // A pod that could send packets to a node's overlay port could forge the address of any other pod.
        let port = [Match::Ports(Protocol::Udp, overlay::PORT..=overlay::PORT)];
        let to_overlay = |matches: &[Match], action| Rule { matches: [&port, matches].concat(), action };
        // Replies are exempt, since a client may happen to use that port.
        input.push(to_overlay(&[Match::Established], Action::Accept));
        forward.push(to_overlay(&[Match::Established], Action::Accept));
        // NAT must not make it a flow's source port, or a pod's reply to that flow could enter the overlay.
        let from_overlay = Match::SourcePorts(Protocol::Udp, overlay::PORT..=overlay::PORT);
        let translated =
            Rule { matches: vec![from_overlay, Match::New, Match::Snatted], action: Action::Drop };
        fragment.hooked("filter-postrouting", Hook::FilterPostrouting, vec![translated]);
        // A pod's packet that goes through a Service may have been masqueraded, and then has a node's address.
        for origin in [Match::Source(config.pod_cidr), Match::Dnatted] {
            forward.push(to_overlay(&[origin.clone(), Match::DestinationNot(config.pod_cidr)], Action::Drop));
            input.push(to_overlay(&[origin], Action::Drop));
        }
        // The node's bridge has an address in the pod CIDR, which the sending node cannot tell from a pod's.
        input.push(to_overlay(&[Match::Destination(config.pod_cidr)], Action::Drop));
    }
    fragment.hooked("filter-input", Hook::FilterInput, input);
    fragment.hooked("filter-forward", Hook::FilterForward, forward);
    let mut output = passing;
    // After a crash of the responder, nothing listens for DNS queries. Resolvers give up at once on a port unreachable,
    // but repeat a query that has no response.
    if !config.replaced.dns {
        let matches = vec![Match::Source(single(config.dns_listen)), Match::Icmp];
        output.push(Rule { matches, action: Action::Drop });
    }
    fragment.hooked("filter-output", Hook::FilterOutput, output);

    fragment.chain(&MARK_CHAIN.into(), vec![Rule { matches: Vec::new(), action: Action::Mark }]);
    fragment.chain(&REJECT_CHAIN.into(), vec![Rule { matches: Vec::new(), action: Action::Reject }]);

    if config.replaced.dns {
        return fragment;
    }
    let dns: ChainName = "dns".into();
    let mut rules = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        rules.push(Rule {
            matches: vec![Match::Protocol(protocol)],
            action: Action::Dnat(config.dns_listen, DNS_PORT),
        });
        let frontend = Frontend { address: config.cluster_dns, protocol, port: 53 };
        fragment.elements.push((Element::Service(frontend), Verdict::Goto(dns.clone())));
    }
    fragment.chain(&dns, rules);
    fragment.elements.push((Element::ClusterIp(config.cluster_dns), Verdict::Member));
    fragment
}
