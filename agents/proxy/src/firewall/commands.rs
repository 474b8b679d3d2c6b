//! The commands with which an administrator admits what a firewall drops.

use super::firewalld;
use super::iptables::{self, Backend};
use super::trace::Hook;
use super::traffic::{Bridge, Config, Exception, Traffic};

/// The program that manages a set of rules.
#[derive(Clone, Debug)]
pub(super) enum Owner {
    Ufw,
    Iptables(Backend),
    Firewalld {
        /// The zone of the host's uplink, unless it falls back to the default one.
        zone: Option<String>,
    },
    Nftables {
        /// `FAMILY TABLE CHAIN`
        chain: String,
    },
}

/// Returns a sentence with the `dropped` traffic and one command line for it, or `None` if there is none.
pub(super) fn describe(owner: &Owner, dropped: &[&Traffic], config: &Config) -> Option<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in dropped.iter().flat_map(|traffic| commands(owner, traffic, config)) {
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    if lines.is_empty() {
        return None;
    }
    let (name, afterwards) = match owner {
        Owner::Ufw => ("ufw".to_owned(), ""),
        Owner::Iptables(backend) => (backend.program().to_owned(), " and save the rules"),
        Owner::Firewalld { .. } => {
            lines.push("firewall-cmd --reload".to_owned());
            ("firewalld".to_owned(), "")
        }
        Owner::Nftables { chain } => {
            (format!("nftables chain {chain}"), " and add the rules to its configuration file")
        }
    };
    let names: Vec<&str> = dropped.iter().map(|traffic| traffic.name.as_str()).collect();
    Some(format!(
        "the host's firewall ({name}) drops {}; run `{}`{afterwards}",
        names.join(" and "),
        lines.join(" && ")
    ))
}

fn commands(owner: &Owner, traffic: &Traffic, config: &Config) -> Vec<String> {
    match (traffic.exception, &config.bridge) {
        (Exception::Port(protocol, port), _) => vec![match owner {
            Owner::Ufw => format!("ufw prepend allow {port}/{protocol}"),
            Owner::Iptables(backend) => {
                format!("{} -I INPUT -p {protocol} --dport {port} -j ACCEPT", backend.program())
            }
            Owner::Firewalld { zone } => in_zone(zone.as_deref(), &format!("--add-port={port}/{protocol}")),
            Owner::Nftables { chain } => format!("nft insert rule {chain} {protocol} dport {port} accept"),
        }],
        (Exception::Bridge, Some(bridge)) => bridge_commands(owner, bridge, traffic.packet.hook, config),
        (Exception::Bridge, None) => Vec::new(),
    }
}

fn bridge_commands(owner: &Owner, bridge: &Bridge, hook: Hook, config: &Config) -> Vec<String> {
    let (name, cidr) = (bridge.name(), config.cidr);
    match owner {
        Owner::Ufw => match (bridge, hook) {
            (_, Hook::Input) => vec![format!("ufw prepend allow in on {name}")],
            (Bridge::Hosts(_), Hook::Forward) => vec![format!("ufw route prepend allow in on {name}")],
            (Bridge::Pods(_), Hook::Forward) => {
                vec![
                    format!("ufw route prepend allow in on {name}"),
                    format!("ufw route prepend allow to {cidr}"),
                ]
            }
        },
        Owner::Iptables(backend) => {
            let (program, chain) = (backend.program(), iptables::built_in(hook));
            let rules = iptables::accepted(bridge, cidr, chain);
            rules.iter().map(|matches| format!("{program} -I {chain} {matches} -j ACCEPT")).collect()
        }
        Owner::Firewalld { zone } => {
            let bindings = firewalld::bindings(bridge, cidr, zone.as_deref());
            let mut lines: Vec<String> =
                bindings.iter().map(|binding| in_zone(None, &binding.args("add").join(" "))).collect();
            if matches!(bridge, Bridge::Pods(_)) {
                lines.push(in_zone(zone.as_deref(), "--add-forward"));
            }
            lines
        }
        Owner::Nftables { chain } => {
            let mut rules = vec![format!("iifname {name}")];
            match (bridge, hook) {
                (_, Hook::Input) => {}
                (Bridge::Pods(_), Hook::Forward) => rules.push(format!("ip daddr {cidr}")),
                (Bridge::Hosts(_), Hook::Forward) => {
                    rules.push(format!("oifname {name} ct state established,related"))
                }
            }
            rules.iter().map(|matches| format!("nft insert rule {chain} {matches} accept")).collect()
        }
    }
}

fn in_zone(zone: Option<&str>, args: &str) -> String {
    let zone = zone.map(|zone| format!(" --zone={zone}")).unwrap_or_default();
    format!("firewall-cmd --permanent{zone} {args}")
}
