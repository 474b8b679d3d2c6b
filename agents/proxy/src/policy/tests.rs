//! The cost and the limits of updates. What the rules do to packets is tested in `tests/live.rs`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use client::ObjectKey;
use serde_json::{Value, json};

use super::plan::{Limit, LocalPod, RULES_MAX};
use super::state::{Inputs, State, Update};
use crate::config::ProxyConfig;
use crate::ruleset::{Change, Match, Member};

fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).expect("a valid object"))
}

fn state() -> State {
    let config = ProxyConfig {
        node_name: "node".to_owned(),
        node_ip: Ipv4Addr::new(10, 0, 0, 1),
        pod_cidr: "10.244.0.0/16".parse().expect("a valid CIDR"),
        service_cidr: "10.96.0.0/16".parse().expect("a valid CIDR"),
        cluster_domain: "cluster.local".to_owned(),
        cluster_dns: Ipv4Addr::new(10, 96, 0, 10),
        dns_listen: Ipv4Addr::new(169, 254, 20, 10),
        dns_overrides: Default::default(),
        upstream_dns: Vec::new(),
        resolv_conf: None,
        api_servers: Vec::new(),
        replaced: Default::default(),
    };
    State::new(config, "cni0".into())
}

/// Returns an update that gives a namespace one local pod, and one policy for each ingress rule.
fn policies(namespace: &str, pod: u8, rules: &[Value]) -> Update {
    let policy = |(index, rule): (usize, &Value)| {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [rule]});
        parse(json!({"metadata": {"name": format!("p{index}")}, "spec": spec}))
    };
    let pods = vec![LocalPod { address: Ipv4Addr::new(10, 244, 0, pod), pod: Arc::default() }];
    let inputs = Inputs { policies: rules.iter().enumerate().map(policy).collect(), pods };
    Update { inputs: [(namespace.to_owned(), inputs)].into(), ..Update::default() }
}

fn peer(name: &str, app: &str, ip: Option<Ipv4Addr>) -> Update {
    let pod = parse(json!({"metadata": {"labels": {"app": app}}, "ip": ip}));
    Update { peers: vec![(ObjectKey::new("a", name), Some(pod))], ..Update::default() }
}

fn from_app(app: impl ToString) -> Value {
    json!({"from": [{"podSelector": {"matchLabels": {"app": app.to_string()}}}]})
}

#[test]
fn an_update_costs_in_proportion_to_the_change() {
    let mut state = state();
    let mut rules: Vec<Value> = (0..100).map(from_app).collect();
    state.update(policies("a", 2, &rules));
    let ip = Ipv4Addr::new(10, 244, 1, 2);
    let changes = state.update(peer("x", "7", Some(ip)));
    assert!(
        matches!(&changes[..], [Change::AddMembers(_, added)] if *added == [Member::Address(ip)]),
        "{changes:?}"
    );
    assert_eq!(state.update(peer("x", "7", Some(ip))), []);

    // The address stays while another selected pod has it.
    assert_eq!(state.update(peer("y", "7", Some(ip))), []);
    assert_eq!(state.update(peer("x", "7", None)), []);
    assert!(matches!(state.update(peer("y", "other", Some(ip)))[..], [Change::DeleteMembers(..)]));

    rules[3]["ports"] = json!([{"port": 80}]);
    assert_eq!(state.update(policies("a", 2, &rules)).len(), 4);
}

#[test]
fn a_namespace_beyond_a_limit_is_isolated_and_affects_no_other() {
    let ports: Vec<Value> = (1..=RULES_MAX).map(|port| json!({"port": port})).collect();
    let labels: Value = (0..3000).map(|key| (format!("k{key}"), json!(""))).collect();
    for (rules, limit) in [
        (vec![json!({"ports": ports})], Limit::Rules),
        ((0..501).map(from_app).collect(), Limit::Sets),
        (vec![json!({"from": [{"podSelector": {"matchLabels": labels}}]})], Limit::Requirements),
    ] {
        let mut state = state();
        state.update(policies("other", 3, &[from_app("web")]));
        let changes = state.update(policies("a", 2, &rules));
        assert_eq!(state.take_exceeded(), [("a".to_owned(), limit)]);
        // The pod's chain, its two rules, and the element that leads to it.
        assert_eq!(changes.len(), 4, "{changes:?}");
        assert!(!format!("{changes:?}").contains("other"));
        state.update(policies("a", 2, &[from_app("web")]));
        assert_eq!(state.take_exceeded(), []);
    }
}

#[test]
fn ports_of_one_name_in_another_namespace_do_not_exceed_the_limit() {
    let mut state = state();
    let mut update = policies("victim", 2, &[]);
    let spec =
        json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": [{"port": "dns"}]}]});
    let policy = parse(json!({"metadata": {"name": "p"}, "spec": spec}));
    update.inputs.get_mut("victim").expect("the namespace has inputs").policies.push(policy);
    update.namespace_labels.push(("attacker".to_owned(), Some(Default::default())));
    state.update(update);
    let ports: Value = (1..=256).map(|port| json!({"name": "dns", "port": port})).collect();
    let peer = |number: u32| {
        let pod = parse(json!({"metadata": {}, "ip": Ipv4Addr::from(0x0af4_0100 + number), "ports": ports}));
        (ObjectKey::new("attacker", number.to_string()), Some(pod))
    };
    let changes = state.update(Update { peers: (0..800).map(peer).collect(), ..Update::default() });
    assert_eq!(state.take_exceeded(), []);
    assert!(matches!(&changes[..], [Change::AddMembers(_, added)] if added.len() == 3200));
}

#[test]
fn exceptions_are_cut_out_of_an_ip_block() {
    let check = |cidr: &str, except: &[&str], expected: &[&str]| {
        let rule = json!({"from": [{"ipBlock": {"cidr": cidr, "except": except}}]});
        let changes = state().update(policies("a", 2, &[rule]));
        let ranges = changes.iter().filter_map(|change| match change {
            Change::AddRule(chain, rule) if chain.starts_with("policy/") => match &rule.matches[..] {
                [Match::InRange(_, range)] => Some(format!("{}-{}", range.start(), range.end())),
                other => Some(format!("{other:?}")),
            },
            _ => None,
        });
        assert_eq!(ranges.collect::<Vec<_>>(), expected, "{cidr} except {except:?}");
    };
    check("0.0.0.0/0", &[], &["0.0.0.0-255.255.255.255"]);
    check("0.0.0.0/0", &["128.0.0.0/1", "0.0.0.0/8"], &["1.0.0.0-127.255.255.255"]);
    check("10.0.0.9/24", &["10.0.0.16/28", "10.0.0.20/32"], &["10.0.0.0-10.0.0.15", "10.0.0.32-10.0.0.255"]);
    check("10.0.0.0/31", &["10.0.0.0/32", "10.0.0.1/32"], &[]);
    check("::/0", &[], &[]);
}
