//! Masquerading (SNAT) of a host-local network, in a separate table. `xebec up` uses it to give its workers
//! outbound connectivity.

use std::sync::Arc;

use network::Subnet;
use network::netlink::Seen;

use crate::error::ProxyError;
use crate::nft::{Table, Watch};
use crate::ruleset::{Action, Chain, ChainName, Hook, Match, Rule, Ruleset};

/// Masquerades traffic that leaves `source`, except to the `excluded` CIDRs, which have a route back.
pub fn install(table: &str, source: Subnet, excluded: &[Subnet]) -> Result<(), ProxyError> {
    Ok(Table::plain(table)?.replace(&ruleset(source, excluded))?)
}

/// Like [`install`], and installs the rules again whenever another program changes them.
pub async fn maintain(table: &str, source: Subnet, excluded: &[Subnet]) -> Result<!, ProxyError> {
    let table = Table::plain(table)?;
    let watch = Watch::of(&[&table])?;
    loop {
        table.replace(&ruleset(source, excluded))?;
        while watch.next().await == Seen::Overrun && table.is_intact()? {}
    }
}

/// Deletes the table. Succeeds if it does not exist.
pub fn remove(table: &str) -> Result<(), ProxyError> {
    Ok(Table::plain(table)?.delete()?)
}

fn ruleset(source: Subnet, excluded: &[Subnet]) -> Ruleset {
    let mut matches = vec![Match::Source(source), Match::DestinationNot(source)];
    matches.extend(excluded.iter().copied().map(Match::DestinationNot));
    let rules = Arc::new(vec![Rule { matches, action: Action::Masquerade(None) }]);
    let mut ruleset = Ruleset::default();
    ruleset.chains.insert(ChainName::from("leaving"), Chain { hook: Some(Hook::NatPostrouting), rules });
    ruleset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_traffic_is_masqueraded() {
        let range = |text: &str| text.parse::<Subnet>().expect("a valid CIDR");
        let (source, pods) = (range("10.89.0.0/24"), range("10.244.0.0/16"));
        let ruleset = ruleset(source, &[pods]);
        let rules = &ruleset.chains["leaving"].rules;
        let matches = vec![Match::Source(source), Match::DestinationNot(source), Match::DestinationNot(pods)];
        assert_eq!(**rules, [Rule { matches, action: Action::Masquerade(None) }]);
    }
}
