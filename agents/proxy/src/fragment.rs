//! The inputs and the output of planning the rules for one object.

use std::net::Ipv4Addr;
use std::sync::Arc;

use network::Subnet;

use crate::config::ProxyConfig;
use crate::ruleset::{Chain, ChainName, Element, Hook, Rule, Verdict};

/// The node-specific inputs of planning.
#[derive(Clone, Debug)]
pub struct NodeContext {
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
pub struct Fragment {
    pub(crate) chains: Vec<(ChainName, Chain)>,
    pub(crate) affinity_sets: Vec<(ChainName, u32)>,
    pub(crate) elements: Vec<(Element, Verdict)>,
    /// The elements for `externalIPs`, which their author chooses freely. They yield to all other elements.
    pub(crate) external_ip_elements: Vec<(Element, Verdict)>,
}

impl Fragment {
    pub(crate) fn chain(&mut self, name: &ChainName, rules: Vec<Rule>) {
        self.chains.push((name.clone(), Chain { hook: None, rules: Arc::new(rules) }));
    }

    pub(crate) fn hooked(&mut self, name: &str, hook: Hook, rules: Vec<Rule>) {
        self.chains.push((name.into(), Chain { hook: Some(hook), rules: Arc::new(rules) }));
    }
}

/// Returns the /32 of `address`.
pub(crate) fn single(address: Ipv4Addr) -> Subnet {
    Subnet::new(address, 32).expect("invariant: 32 is a valid prefix length")
}
