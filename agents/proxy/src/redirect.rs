//! Redirection (DNAT) of one address, in a separate table. It implements the virtual IP of `xebec up`, whose
//! masters share a network namespace and therefore cannot each listen on it.

use std::net::SocketAddrV4;
use std::sync::Arc;

use network::Subnet;

use crate::error::ProxyError;
use crate::nft::Table;
use crate::ruleset::{Action, Chain, ChainName, Hook, Match, Protocol, Rule, Ruleset};

/// Sends new TCP connections to `from` to `to` instead. Established connections keep their destination.
pub fn install(table: &str, from: Subnet, to: SocketAddrV4) -> Result<(), ProxyError> {
    let matches = vec![Match::Destination(from), Match::Protocol(Protocol::Tcp)];
    let rule = Rule { matches, action: Action::Dnat(*to.ip(), to.port()) };
    let rules = Arc::new(vec![rule]);
    let mut ruleset = Ruleset::default();
    for (name, hook) in [("prerouting", Hook::NatPrerouting), ("output", Hook::NatOutput)] {
        ruleset.chains.insert(ChainName::from(name), Chain { hook: Some(hook), rules: rules.clone() });
    }
    Ok(Table::plain(table)?.replace(&ruleset)?)
}

/// Returns whether the table exists, which it does not after `nft flush ruleset`.
pub fn is_installed(table: &str) -> Result<bool, ProxyError> {
    Ok(Table::plain(table)?.is_present()?)
}

/// Deletes the table. Succeeds if it does not exist.
pub fn remove(table: &str) -> Result<(), ProxyError> {
    Ok(Table::plain(table)?.delete()?)
}
