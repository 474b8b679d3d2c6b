//! Names the host's firewalls that can drop pod traffic, and the commands that admit it. Rules are not evaluated, so
//! the result explains a failed probe but does not prove a failure.

use network::{Subnet, overlay};

use crate::finding::Finding;
use crate::program;

/// The number of other programs' nftables tables that are read.
const TABLES_MAX: usize = 16;

/// A firewall that drops some forwarded or incoming packets.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Firewall {
    /// ufw is enabled.
    #[display("ufw")]
    Ufw,
    /// firewalld is running.
    #[display("firewalld")]
    Firewalld,
    /// A built-in chain of iptables, such as the FORWARD chain that Docker closes.
    #[display("the {chain} chain of {program}")]
    Iptables {
        /// `iptables` or `iptables-legacy`.
        program: &'static str,
        /// `FORWARD` or `INPUT`.
        chain: &'static str,
    },
    /// A base chain of nftables, as `FAMILY TABLE CHAIN`.
    #[display("the nftables chain {_0}")]
    Nftables(String),
}

impl Firewall {
    /// Returns a command line that admits everyone to the `tcp` ports and to the overlay's port, or `None` if this
    /// firewall does not filter the host's own traffic.
    pub fn port_commands(&self, tcp: &[u16]) -> Option<String> {
        let ports = tcp.iter().map(|port| ("tcp", *port)).chain([("udp", overlay::PORT)]);
        let mut commands = Vec::new();
        for (protocol, port) in ports {
            commands.push(match self {
                Firewall::Ufw => format!("ufw allow {port}/{protocol}"),
                Firewall::Firewalld => format!("firewall-cmd --permanent --add-port={port}/{protocol}"),
                Firewall::Iptables { chain: "FORWARD", .. } => return None,
                Firewall::Iptables { program, chain } => {
                    format!("{program} -I {chain} -p {protocol} --dport {port} -j ACCEPT")
                }
                Firewall::Nftables(chain) => {
                    format!("nft insert rule {chain} {protocol} dport {port} accept")
                }
            });
        }
        if *self == Firewall::Firewalld {
            commands.push("firewall-cmd --reload".to_owned());
        }
        Some(commands.join(" && "))
    }

    /// Returns a command line that admits the traffic of the pods in `pods`, and that of the overlay.
    pub fn commands(&self, pods: Subnet) -> String {
        let port = overlay::PORT;
        match self {
            Firewall::Ufw => format!(
                "ufw allow from {pods} && ufw route allow from {pods} && ufw route allow to {pods} && \
                 ufw allow {port}/udp"
            ),
            Firewall::Firewalld => format!(
                "firewall-cmd --permanent --zone=trusted --add-source={pods} && \
                 firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload"
            ),
            Firewall::Iptables { program, chain: "FORWARD" } => {
                format!(
                    "{program} -I FORWARD -s {pods} -j ACCEPT && {program} -I FORWARD -d {pods} -j ACCEPT"
                )
            }
            Firewall::Iptables { program, chain } => format!(
                "{program} -I {chain} -s {pods} -j ACCEPT && {program} -I {chain} -p udp --dport {port} -j ACCEPT"
            ),
            Firewall::Nftables(chain) => {
                let matches =
                    [format!("ip saddr {pods}"), format!("ip daddr {pods}"), format!("udp dport {port}")];
                matches.map(|matched| format!("nft insert rule {chain} {matched} accept")).join(" && ")
            }
        }
    }
}

/// Lists the firewalls of the calling thread's network namespace. It runs `iptables` and `nft`, if they are installed.
pub async fn inspect() -> Vec<Firewall> {
    let rules = program::output("iptables", &["-S"]).await.unwrap_or_default();
    let mut found = parse_iptables("iptables", &rules);
    // Listing a legacy table that does not exist would create it.
    if std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").is_ok_and(|it| it.contains("filter"))
        && let Some(legacy) = program::output("iptables-legacy", &["-S"]).await
        && legacy != rules
    {
        found.extend(parse_iptables("iptables-legacy", &legacy));
    }
    let tables = program::output("nft", &["list", "tables"]).await.unwrap_or_default();
    let tables = tables.lines().filter_map(|line| line.strip_prefix("table ")?.split_once(' '));
    let is_foreign = |(family, name): &(&str, &str)| {
        matches!(*family, "ip" | "inet" | "bridge") && !name.starts_with("xebec")
    };
    let foreign: Vec<(&str, &str)> = tables.filter(is_foreign).take(TABLES_MAX).collect();
    for (family, name) in foreign {
        let text = program::output("nft", &["--terse", "list", "table", family, name]).await;
        found.extend(parse_nftables(family, name, &text.unwrap_or_default()));
    }
    found
}

/// Adds the host's firewalls and their commands to the remedy of the first finding that they can have caused.
pub async fn explain(findings: Vec<&mut Finding>, pods: Subnet) {
    let Some(finding) = findings.into_iter().find(|finding| finding.may_be_filtered) else { return };
    for firewall in inspect().await {
        finding.remedy += &format!("; to admit pods in {firewall}, run `{}`", firewall.commands(pods));
    }
}

/// Parses the output of `iptables -S`.
fn parse_iptables(program: &'static str, rules: &str) -> Vec<Firewall> {
    let drops = |chain: &&str| {
        let (policy, rule) = (format!("-P {chain} DROP"), format!("-A {chain} "));
        rules.lines().any(|line| {
            line == policy
                || (line.starts_with(&rule) && (line.contains("-j DROP") || line.contains("-j REJECT")))
        })
    };
    let chains: Vec<&str> = ["FORWARD", "INPUT"].into_iter().filter(drops).collect();
    // A disabled ufw leaves its chains behind, but empty.
    if !chains.is_empty() && rules.contains("-A ufw-before-input ") {
        return vec![Firewall::Ufw];
    }
    chains.into_iter().map(|chain| Firewall::Iptables { program, chain }).collect()
}

/// Parses the output of `nft list table`.
fn parse_nftables(family: &str, table: &str, text: &str) -> Vec<Firewall> {
    if table == "firewalld" {
        return vec![Firewall::Firewalld];
    }
    let mut found = Vec::new();
    for chain in text.split("\tchain ").skip(1) {
        let mut words = chain.split([' ', '\n', '\t', ';']);
        let name = words.next().unwrap_or_default();
        let is_hooked = chain.contains("hook forward") || chain.contains("hook input");
        // A rule that nft adds to these can make iptables refuse the table.
        let is_of_iptables = table == "filter" && family == "ip" && matches!(name, "FORWARD" | "INPUT");
        if is_hooked && !is_of_iptables && words.any(|word| matches!(word, "drop" | "reject")) {
            found.push(Firewall::Nftables(format!("{family} {table} {name}")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iptables_chains_that_drop_are_named() {
        let parse = |rules| parse_iptables("iptables", rules);
        let chain = |chain| vec![Firewall::Iptables { program: "iptables", chain }];
        assert_eq!(parse("-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-N ufw-before-input\n-A OUTPUT -j DROP\n"), []);
        assert_eq!(parse("-P INPUT ACCEPT\n-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n"), chain("FORWARD"));
        assert_eq!(parse("-A INPUT -j REJECT --reject-with icmp-host-prohibited\n"), chain("INPUT"));
        assert_eq!(parse("-P INPUT DROP\n-A ufw-before-input -i lo -j ACCEPT\n"), [Firewall::Ufw]);
    }

    #[test]
    fn nftables_base_chains_that_drop_are_named() {
        let text = "table inet host {\n\tchain in {\n\t\ttype filter hook input priority filter; policy accept;\n\t}\n\n\
                    \tchain through {\n\t\ttype filter hook forward priority filter; policy drop;\n\t}\n\n\
                    \tchain unused {\n\t\tdrop\n\t}\n}\n";
        assert_eq!(
            parse_nftables("inet", "host", text),
            [Firewall::Nftables("inet host through".to_owned())]
        );
        assert_eq!(parse_nftables("inet", "firewalld", ""), [Firewall::Firewalld]);
    }
}
