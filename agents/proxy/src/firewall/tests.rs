//! Tests of the decisions. The scenarios in `host_network` run the firewalls themselves.

use serde_json::{Value, json};

use super::iptables::Filter;
use super::nftables::Listing;
use super::{Bridge, Config, Port, firewalld, traffic};

fn config() -> Config {
    Config {
        bridge: Some(Bridge::Pods("cni0".to_owned())),
        cidr: "10.244.0.0/16".parse().expect("a valid CIDR"),
        address: [10, 0, 0, 2].into(),
        ports: vec![Port { number: 10250, listener: "the kubelet", is_needed: true }],
        adds_rules: true,
    }
}

/// Returns the commands that change the built-in chains of a table with these lines.
fn jumps(lines: &str) -> String {
    let filter = Filter::parse(&lines.replace("; ", "\n"));
    let mut script = filter.admit(&Bridge::Pods("cni0".to_owned()), config().cidr, true);
    script.retain(|line| line.starts_with("-I") || line.starts_with("-D"));
    script.join("; ").replace("XEBEC-cni0-", "")
}

#[test]
fn the_jump_precedes_only_the_final_drop() {
    for (lines, expected) in [
        (":FORWARD ACCEPT; -A FORWARD -s 192.0.2.1/32 -j DROP", ""),
        (":FORWARD DROP", "-I FORWARD 1 -j FWD"),
        (":FORWARD DROP; :DOCKER-USER -; -A FORWARD -j DOCKER-USER", "-I FORWARD 2 -j FWD"),
        (
            ":INPUT ACCEPT; -A INPUT -i lo -j ACCEPT; -A INPUT -m comment --comment \"-i -j x\" -j REJECT",
            "-I INPUT 2 -j IN",
        ),
        (":INPUT ACCEPT; :own -; -A INPUT -j own; -A own -j DROP", "-I INPUT 1 -j IN"),
        (":FORWARD DROP; :XEBEC-cni0-FWD -; -A FORWARD -j XEBEC-cni0-FWD; -A FORWARD -i a -j ACCEPT", ""),
        // Two clusters must not take turns in moving their jumps.
        (
            ":FORWARD DROP; :XEBEC-cni0-FWD -; :XEBEC-b-FWD -; -A FORWARD -j XEBEC-cni0-FWD; -A FORWARD -j XEBEC-b-FWD",
            "",
        ),
        (
            ":FORWARD DROP; :XEBEC-cni0-FWD -; :ufw-before-forward -; :ufw-after-forward -; -A FORWARD -j XEBEC-cni0-FWD; \
             -A FORWARD -j ufw-before-forward; -A FORWARD -j ufw-after-forward",
            "-D FORWARD -j FWD; -I FORWARD 2 -j FWD",
        ),
        (":FORWARD ACCEPT; :XEBEC-cni0-FWD -; -A FORWARD -j XEBEC-cni0-FWD", "-D FORWARD -j FWD"),
    ] {
        assert_eq!(jumps(lines), expected, "{lines}");
    }
}

#[test]
fn iptables_drop_a_port_only_if_no_host_can_reach_it() {
    let kubelet = traffic::list(&config(), Some("eth0"), false).remove(0).packet;
    for (rules, expected) in [
        (
            "-i lo -j ACCEPT; -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; -p tcp --dport 22 -j ACCEPT",
            true,
        ),
        (
            "-s 10.244.0.0/16 -j ACCEPT; -p udp -j ACCEPT; ! -i eth+ -j ACCEPT; -d 224.0.0.251/32 -j ACCEPT",
            true,
        ),
        ("-p tcp -j DROP; -j ACCEPT", true),
        ("-p tcp -m multiport --dports 22,10000:11000 -j ACCEPT", false),
        ("-s 10.0.0.1/32 -j ACCEPT", false),
        ("-m set --match-set nodes src -j ACCEPT", false),
        ("-s 192.0.2.0/24 -j DROP; -i eth0 -j ACCEPT", false),
        ("-j open", false),
    ] {
        let text = format!(
            ":INPUT DROP\n:open -\n-A open -j ACCEPT\n-A INPUT {}",
            rules.replace("; ", "\n-A INPUT ")
        );
        assert_eq!(Filter::parse(&text).drops(&kubelet), expected, "{rules}");
    }
}

#[test]
fn nftables_drop_a_port_only_if_no_host_can_reach_it() {
    let kubelet = traffic::list(&config(), Some("eth0"), false).remove(0).packet;
    let accept_if = |left: Value, right: Value| json!([{"match": {"op": "==", "left": left, "right": right}}, {"accept": null}]);
    let port = |protocol: &str| json!({"payload": {"protocol": protocol, "field": "dport"}});
    let by_state = |state: &str| json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [[state, {"accept": null}]]}}}]);
    for (statements, expected) in [
        (accept_if(port("tcp"), json!(22)), true),
        (accept_if(port("udp"), json!(10250)), true),
        (by_state("established"), true),
        (by_state("new"), false),
        (accept_if(port("tcp"), json!({"set": [22, {"range": [10000, 11000]}]})), false),
        (accept_if(port("tcp"), json!("@ports")), false),
        (accept_if(json!({"meta": {"key": "iifname"}}), json!("eth*")), false),
        (json!([{"vmap": {"key": port("tcp"), "data": "@verdicts"}}]), false),
    ] {
        let chain = json!({"chain": {"name": "in", "hook": "input", "policy": "drop"}});
        let text = json!({"nftables": [chain, {"rule": {"chain": "in", "expr": statements}}]}).to_string();
        assert_eq!(Listing::parse(&text).expect("a listing").drops("in", &kubelet), expected, "{statements}");
    }
}

#[test]
fn zones_of_firewalld_are_found() {
    let active = "public (default)\n  interfaces: eth0 eth1\ntrusted\n  sources: 10.244.0.0/16\n";
    let found = ["eth1", "10.244.0.0/16", "cni0"].map(|wanted| firewalld::zone_of(active, wanted));
    assert_eq!(found, [Some("public"), Some("trusted"), None]);
}
