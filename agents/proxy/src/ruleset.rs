//! A model of the nftables table, and the diff between two versions of it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::sync::Arc;

use network::Subnet;

/// A transport protocol supported by Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Parses a protocol name from the API, defaulting to TCP.
    pub(crate) fn parse(text: Option<&str>) -> Option<Protocol> {
        match text.unwrap_or("TCP") {
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            "SCTP" => Some(Protocol::Sctp),
            _ => None,
        }
    }

    /// Returns the IP protocol number.
    pub(crate) fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }
}

/// An address, protocol and port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// A ClusterIP, an external IP or the node IP.
    pub address: Ipv4Addr,
    /// The protocol.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
}

/// A chain or set name. Names are descriptive, because administrators read them in `nft list`.
pub type ChainName = Arc<str>;

/// The chain that marks a connection for masquerading.
pub(crate) const MARK_CHAIN: &str = "mark-for-masquerade";
/// The chain that rejects a connection.
pub(crate) const REJECT_CHAIN: &str = "rejected";
/// The most endpoints of a [`Verdict::Balance`]. Each takes a map, and a rule that new connections pass.
pub(crate) const BALANCED_ENDPOINTS_MAX: u8 = 16;

/// The contents of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// All chains.
    pub chains: BTreeMap<ChainName, Chain>,
    /// Session affinity sets and their timeouts in seconds.
    pub affinity_sets: BTreeMap<ChainName, u32>,
    /// The sets of pods that NetworkPolicies select. Their members are tracked separately, because they change
    /// without any rule changing.
    pub peer_sets: BTreeMap<ChainName, SetKey>,
    /// The elements of the table's fixed maps and sets.
    pub elements: BTreeMap<Element, Verdict>,
}

impl Ruleset {
    /// Returns the elements as the kernel stores them. The common verdicts become plain data, because the kernel
    /// validates the whole table whenever it gets an element that names a chain (ADR 39).
    fn kernel_elements(&self) -> BTreeMap<Element, Verdict> {
        let mut stored = Vec::new();
        for (element, verdict) in &self.elements {
            match (*element, verdict) {
                (Element::Service(frontend), Verdict::Balance(endpoints)) => {
                    stored.push((Element::Balanced(frontend), Verdict::Member));
                    for (position, endpoint) in (0..).zip(endpoints.iter()) {
                        stored.push((Element::Endpoint(position, frontend), Verdict::Dnat(*endpoint)));
                    }
                }
                (Element::Refused(frontend), Verdict::Goto(chain)) if &**chain == REJECT_CHAIN => {
                    stored.push((Element::NoEndpoints(frontend), Verdict::Member));
                }
                _ => stored.push((*element, verdict.clone())),
            }
        }
        BTreeMap::from_iter(stored)
    }
}

/// The part of a packet that is looked up in a peer set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetKey {
    /// An address.
    Address,
    /// The destination address, protocol and port.
    Port,
}

/// A member of a peer set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Member {
    /// In a set of [`SetKey::Address`].
    Address(Ipv4Addr),
    /// In a set of [`SetKey::Port`].
    Port(Frontend),
}

/// One of the two addresses of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The source address.
    Source,
    /// The destination address.
    Destination,
}

/// A base chain or a regular chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The hook of a base chain, or `None` for a regular chain.
    pub hook: Option<Hook>,
    /// The rules, in order.
    pub rules: Arc<Vec<Rule>>,
}

/// The netfilter hook and type of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// DNAT of incoming packets.
    NatPrerouting,
    /// DNAT of locally generated packets.
    NatOutput,
    /// SNAT of outgoing packets.
    NatPostrouting,
    /// Filtering of outgoing packets after SNAT.
    FilterPostrouting,
    /// Filtering of packets addressed to the node.
    FilterInput,
    /// Filtering of forwarded packets.
    FilterForward,
    /// Filtering of locally generated packets, after DNAT.
    FilterOutput,
}

/// A rule, whose action applies if all its matches hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The conditions.
    pub matches: Vec<Match>,
    /// The action.
    pub action: Action,
}

/// A condition on a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// The source address is in a CIDR.
    Source(Subnet),
    /// The source address is not in a CIDR.
    SourceNot(Subnet),
    /// The destination address is in a CIDR.
    Destination(Subnet),
    /// The destination address is not in a CIDR.
    DestinationNot(Subnet),
    /// The packet has the masquerade mark.
    Marked,
    /// The conntrack state is `new`.
    New,
    /// The connection has been DNATed.
    Dnatted,
    /// The connection's source address or port has been translated.
    Snatted,
    /// The packet's key is in one of the table's fixed sets.
    In(Map),
    /// Holds at random, for one in this many packets.
    OneIn(u8),
    /// The source address is in a session affinity set.
    InAffinitySet(ChainName),
    /// The packet belongs or is related to a connection that has already been allowed.
    Established,
    /// An address is in a range.
    InRange(Side, RangeInclusive<Ipv4Addr>),
    /// An address is in a peer set.
    InPeerSet(Side, ChainName),
    /// The packet has this protocol. `nft` cannot load a listing with an [`Action::Dnat`] that lacks this match.
    Protocol(Protocol),
    /// The packet has this protocol, and its destination port is in a range.
    Ports(Protocol, RangeInclusive<u16>),
    /// The packet has this protocol, and its source port is in a range.
    SourcePorts(Protocol, RangeInclusive<u16>),
    /// The packet is ICMP.
    Icmp,
    /// The destination address, protocol and port are in a peer set.
    InPortSet(ChainName),
    /// The packet arrived on this interface, or on a port of this bridge.
    InputInterface(Arc<str>),
    /// The packet is a link-layer broadcast.
    Broadcast,
    /// The packet is a link-layer multicast.
    Multicast,
}

/// The action of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Evaluates a chain and returns.
    Jump(ChainName),
    /// Continues in a chain without returning.
    Goto(ChainName),
    /// Continues after the last [`Action::Jump`].
    Return,
    /// Ends the evaluation of the base chain. Other base chains still apply.
    Accept,
    /// Drops the packet.
    Drop,
    /// Rejects the packet with ICMP port unreachable.
    Reject,
    /// Sets the masquerade mark.
    Mark,
    /// Clears the mark and SNATs to the address of the outgoing interface, and to a random port, optionally in a range.
    Masquerade(Option<RangeInclusive<u16>>),
    /// DNATs to an address and port.
    Dnat(Ipv4Addr, u16),
    /// DNATs to the frontend's endpoint at this position. Continues with the next rule if it has none.
    DnatToEndpoint(u8),
    /// Looks up the verdict in a map.
    Dispatch(Map),
    /// Continues in one of the chains, chosen uniformly at random.
    Random(Vec<ChainName>),
    /// Adds the source address to a session affinity set.
    UpdateAffinitySet(ChainName),
}

/// The fixed maps and sets of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Map {
    /// Maps a frontend to the chain that DNATs it.
    Services,
    /// Contains the frontends whose endpoints are in [`Map::Endpoints`].
    Balanced,
    /// Maps a frontend to its endpoint at this position, counted from 0.
    Endpoints(u8),
    /// Contains the address of each pod in [`Map::Endpoints`], as both source and destination.
    Hairpins,
    /// Contains the frontends that are rejected because they have no endpoints.
    NoEndpoints,
    /// Maps a frontend without local endpoints to a drop verdict.
    Refused,
    /// Contains the allocated ClusterIPs, whose unused ports are rejected rather than dropped.
    ClusterIps,
    /// Maps a destination address to the chain of a pod that is isolated for ingress.
    Ingress,
    /// Maps a source address to the chain of a pod that is isolated for egress.
    Egress,
}

impl Map {
    /// Returns the map's name in nftables.
    pub(crate) fn name(self) -> String {
        let name = match self {
            Map::Endpoints(position) => return format!("endpoints-{position}"),
            Map::Balanced => "balanced",
            Map::Hairpins => "hairpins",
            Map::NoEndpoints => "no-endpoints",
            Map::Services => "services",
            Map::Refused => "refused",
            Map::ClusterIps => "cluster-ips",
            Map::Ingress => "ingress-isolated",
            Map::Egress => "egress-isolated",
        };
        name.to_owned()
    }
}

/// A key in one of the maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Element {
    /// In [`Map::Services`].
    Service(Frontend),
    /// In [`Map::Refused`].
    Refused(Frontend),
    /// In [`Map::Balanced`]. [`diff`] derives it from a [`Verdict::Balance`].
    Balanced(Frontend),
    /// In [`Map::Endpoints`]. [`diff`] derives it from a [`Verdict::Balance`].
    Endpoint(u8, Frontend),
    /// In [`Map::NoEndpoints`]. [`diff`] derives it from an [`Element::Refused`] that rejects.
    NoEndpoints(Frontend),
    /// In [`Map::Hairpins`].
    Hairpin(Ipv4Addr),
    /// In [`Map::ClusterIps`].
    ClusterIp(Ipv4Addr),
    /// In [`Map::Ingress`].
    Ingress(Ipv4Addr),
    /// In [`Map::Egress`].
    Egress(Ipv4Addr),
}

impl Element {
    /// Returns the map that contains this key.
    pub(crate) fn map(&self) -> Map {
        match self {
            Element::Service(_) => Map::Services,
            Element::Refused(_) => Map::Refused,
            Element::Balanced(_) => Map::Balanced,
            Element::Endpoint(position, _) => Map::Endpoints(*position),
            Element::NoEndpoints(_) => Map::NoEndpoints,
            Element::Hairpin(_) => Map::Hairpins,
            Element::ClusterIp(_) => Map::ClusterIps,
            Element::Ingress(_) => Map::Ingress,
            Element::Egress(_) => Map::Egress,
        }
    }
}

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Continues in a chain.
    Goto(ChainName),
    /// Drops the packet.
    Drop,
    /// DNATs the connections to an [`Element::Service`] to one of a few endpoints, chosen uniformly at random.
    Balance(Arc<[SocketAddrV4]>),
    /// The address and port of an [`Element::Endpoint`].
    Dnat(SocketAddrV4),
    /// The element is in a set, so it has no value.
    Member,
}

/// One operation in the diff between two rulesets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates an affinity set with a timeout in seconds.
    AddSet(ChainName, u32),
    /// Creates an empty chain.
    AddChain(ChainName, Option<Hook>),
    /// Deletes a map element.
    DeleteElement(Element),
    /// Deletes all rules of a chain.
    FlushChain(ChainName),
    /// Appends a rule to a chain.
    AddRule(ChainName, Rule),
    /// Adds a map element.
    AddElement(Element, Verdict),
    /// Deletes an unreferenced chain.
    DeleteChain(ChainName),
    /// Deletes an unreferenced affinity or peer set.
    DeleteSet(ChainName),
    /// Creates an empty peer set.
    AddPeerSet(ChainName, SetKey),
    /// Adds members to an affinity or peer set.
    AddMembers(ChainName, Vec<Member>),
    /// Deletes members of a peer set.
    DeleteMembers(ChainName, Vec<Member>),
}

/// Returns the changes from `old` to `new` in an order that the kernel accepts: objects are created before
/// and deleted after their references, and an element is deleted before it is added with a new verdict.
pub fn diff(old: &Ruleset, new: &Ruleset) -> Vec<Change> {
    let gone_set = |name: &ChainName, seconds: &u32| new.affinity_sets.get(name) != Some(seconds);
    let mut changes = Vec::new();
    // A set whose timeout changes must be recreated under the same name. That requires removing the rules
    // that reference it first, so their chains are treated as changed.
    let recreated: Vec<&ChainName> = old
        .affinity_sets
        .iter()
        .filter(|(name, seconds)| gone_set(name, seconds) && new.affinity_sets.contains_key(*name))
        .map(|(name, _)| name)
        .collect();
    let uses_recreated = |chain: &Chain| {
        !recreated.is_empty()
            && chain.rules.iter().any(|rule| {
                let action =
                    matches!(&rule.action, Action::UpdateAffinitySet(set) if recreated.contains(&set));
                action
                    || rule
                        .matches
                        .iter()
                        .any(|m| matches!(m, Match::InAffinitySet(s) if recreated.contains(&s)))
            })
    };
    let is_changed = |name: &ChainName, chain: &Chain| {
        new.chains.get(name).is_some_and(|after| {
            (!Arc::ptr_eq(&chain.rules, &after.rules) && chain.rules != after.rules) || uses_recreated(chain)
        })
    };
    let changed: Vec<&ChainName> =
        old.chains.iter().filter(|(name, chain)| is_changed(name, chain)).map(|(name, _)| name).collect();
    let added: Vec<&ChainName> = new.chains.keys().filter(|name| !old.chains.contains_key(*name)).collect();
    let removed: Vec<&ChainName> = old.chains.keys().filter(|name| !new.chains.contains_key(*name)).collect();
    let (old_elements, new_elements) = (old.kernel_elements(), new.kernel_elements());

    for name in &added {
        changes.push(Change::AddChain((*name).clone(), new.chains[*name].hook));
    }
    for (element, verdict) in &old_elements {
        if new_elements.get(element) != Some(verdict) {
            changes.push(Change::DeleteElement(*element));
        }
    }
    for name in changed.iter().chain(&removed) {
        changes.push(Change::FlushChain((*name).clone()));
    }
    for (name, seconds) in &old.affinity_sets {
        if gone_set(name, seconds) {
            changes.push(Change::DeleteSet(name.clone()));
        }
    }
    for (name, seconds) in &new.affinity_sets {
        if old.affinity_sets.get(name) != Some(seconds) {
            changes.push(Change::AddSet(name.clone(), *seconds));
        }
    }
    for name in old.peer_sets.keys().filter(|name| !new.peer_sets.contains_key(*name)) {
        changes.push(Change::DeleteSet(name.clone()));
    }
    for (name, key) in new.peer_sets.iter().filter(|(name, _)| !old.peer_sets.contains_key(*name)) {
        changes.push(Change::AddPeerSet(name.clone(), *key));
    }
    for name in added.iter().chain(&changed) {
        for rule in new.chains[*name].rules.iter() {
            changes.push(Change::AddRule((*name).clone(), rule.clone()));
        }
    }
    for (element, verdict) in &new_elements {
        if old_elements.get(element) != Some(verdict) {
            changes.push(Change::AddElement(*element, verdict.clone()));
        }
    }
    changes.extend(removed.into_iter().map(|name| Change::DeleteChain(name.clone())));
    changes
}
