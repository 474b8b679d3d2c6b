//! Decides whether a firewall drops a kind of packet. What a rule or a packet leaves open counts in the packet's
//! favor, so a drop is certain.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use network::Subnet;

use crate::ruleset::Protocol;

/// The deepest nesting of chains that is followed, which is the limit of nftables.
const DEPTH_MAX: usize = 16;

/// Where a packet is filtered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Input,
    Forward,
}

/// The addresses that a packet may have.
#[derive(Clone, Copy, Debug)]
pub(super) enum Addresses {
    Within(Subnet),
    /// Any other that is not a loopback address.
    Outside(Subnet),
}

/// The first packet of an IPv4 connection. `None` stands for any value.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) hook: Hook,
    pub(super) input: Option<String>,
    pub(super) output: Option<String>,
    pub(super) source: Addresses,
    pub(super) destination: Addresses,
    pub(super) protocol: Protocol,
    /// The destination port.
    pub(super) port: Option<u16>,
    pub(super) is_dnatted: bool,
}

/// Whether a condition holds. `min` is the conjunction and `max` the disjunction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holds {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Holds {
    fn from(holds: bool) -> Holds {
        if holds { Holds::Yes } else { Holds::No }
    }
}

impl std::ops::Not for Holds {
    type Output = Holds;

    fn not(self) -> Holds {
        match self {
            Holds::No => Holds::Yes,
            Holds::Maybe => Holds::Maybe,
            Holds::Yes => Holds::No,
        }
    }
}

impl Addresses {
    /// Tests for a CIDR or a single address.
    pub(super) fn are_in(self, text: &str) -> Holds {
        let cidr = if text.contains('/') { text.parse() } else { format!("{text}/32").parse() };
        let Ok::<Subnet, _>(cidr) = cidr else { return Holds::Maybe };
        match self {
            _ if cidr.prefix() == 0 => Holds::Yes,
            Addresses::Within(own) if cidr.covers(own) => Holds::Yes,
            Addresses::Within(own) if !own.covers(cidr) => Holds::No,
            Addresses::Outside(other) if other.covers(cidr) || cidr.network().is_loopback() => Holds::No,
            Addresses::Within(_) | Addresses::Outside(_) => Holds::Maybe,
        }
    }
}

/// Tests the name of an interface for a pattern, which may end in `wildcard`.
pub(super) fn is_link(name: Option<&str>, pattern: &str, wildcard: char) -> Holds {
    let Some(name) = name else { return if pattern == "lo" { Holds::No } else { Holds::Maybe } };
    pattern.strip_suffix(wildcard).map_or(name == pattern, |prefix| name.starts_with(prefix)).into()
}

impl Packet {
    /// Tests for a protocol, by name or number.
    pub(super) fn has_protocol(&self, text: &str) -> Holds {
        (text == self.protocol.to_string() || text.parse() == Ok(self.protocol.number())).into()
    }

    pub(super) fn has_port(&self, range: RangeInclusive<u64>) -> Holds {
        self.port.map_or(Holds::Maybe, |port| range.contains(&port.into()).into())
    }

    /// Tests for a state or status of conntrack, in either case.
    pub(super) fn has_state(&self, state: &str) -> Holds {
        match state.to_ascii_lowercase().as_str() {
            "new" => Holds::Yes,
            "dnat" => self.is_dnatted.into(),
            "established" | "related" | "invalid" => Holds::No,
            _ => Holds::Maybe,
        }
    }
}

/// What a rule does with a packet that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    Accept,
    Drop,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

/// The rules that have a verdict, by chain, and whether each matches the packet.
pub(super) type Chains<'a> = BTreeMap<&'a str, Vec<(Holds, Verdict<'a>)>>;

/// The ways, other than being dropped, in which the packet can leave a chain.
#[derive(Clone, Copy, Default)]
struct Exits {
    is_accepted: bool,
    returns: bool,
}

/// Returns whether the base chain `name` drops the packet for which `chains` were evaluated.
pub(super) fn drops<'a>(chains: &Chains<'a>, name: &'a str, is_policy_drop: bool) -> bool {
    let exits = exits(chains, name, 0, &mut BTreeMap::new());
    !exits.is_accepted && (is_policy_drop || !exits.returns)
}

fn exits<'a>(
    chains: &Chains<'a>,
    name: &'a str,
    depth: usize,
    known: &mut BTreeMap<&'a str, Exits>,
) -> Exits {
    if depth > DEPTH_MAX {
        return Exits { is_accepted: true, returns: true };
    }
    if let Some(found) = known.get(name) {
        return *found;
    }
    let mut found = Exits::default();
    let mut reaches_end = true;
    for &(holds, verdict) in chains.get(name).into_iter().flatten().filter(|(holds, _)| *holds != Holds::No) {
        let mut continues = false;
        match verdict {
            Verdict::Accept => found.is_accepted = true,
            Verdict::Drop => {}
            Verdict::Return => found.returns = true,
            Verdict::Jump(chain) => {
                let inner = exits(chains, chain, depth + 1, known);
                found.is_accepted |= inner.is_accepted;
                continues = inner.returns;
            }
            Verdict::Goto(chain) => {
                let inner = exits(chains, chain, depth + 1, known);
                found.is_accepted |= inner.is_accepted;
                found.returns |= inner.returns;
            }
        }
        if holds == Holds::Yes && !continues {
            reaches_end = false;
            break;
        }
    }
    found.returns |= reaches_end;
    known.insert(name, found);
    found
}
