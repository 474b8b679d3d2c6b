//! Tests for ruleset planning, without a kernel.

use std::net::{Ipv4Addr, SocketAddrV4};

use client::k8s_openapi::api::core::v1::{Pod, Service};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use proxy::ProxyConfig;
use proxy::plan::{NodeContext, plan};
use proxy::ruleset::{Action, Change, Element, Frontend, Match, Protocol, Rule, Ruleset, Verdict, diff};
use serde_json::{Value, json};

const NODE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);
const MASTER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 1);

fn context() -> NodeContext {
    let range = |text: &str| text.parse().expect("a valid CIDR");
    let config = ProxyConfig {
        node_name: "n1".to_owned(),
        node_ip: NODE,
        pod_cidr: range("10.244.0.0/16"),
        service_cidr: range("10.96.0.0/16"),
        cluster_domain: "cluster.local".to_owned(),
        cluster_dns: Ipv4Addr::new(10, 96, 0, 10),
        dns_listen: Ipv4Addr::new(169, 254, 20, 10),
        upstream_dns: Vec::new(),
        dns_overrides: Default::default(),
        resolv_conf: None,
        api_servers: vec![SocketAddrV4::new(MASTER, 7443)],
        replaced: Default::default(),
    };
    NodeContext { zone: Some("z1".to_owned()), ..NodeContext::new(config) }
}

fn service(spec: Value) -> Value {
    let mut whole = json!({
        "metadata": { "namespace": "d", "name": "web" },
        "spec": {
            "clusterIP": VIP,
            "ports": [{ "name": "http", "port": 80, "protocol": "TCP" }],
        },
    });
    let into = whole["spec"].as_object_mut().expect("a map");
    into.extend(spec.as_object().cloned().expect("a map"));
    whole
}

/// Plans one Service whose endpoints are given as address, node name and conditions.
fn ruleset(service: Value, endpoints: &[(&str, &str, Value)]) -> Ruleset {
    let service: Service = serde_json::from_value(service).expect("a Service");
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(
            |(ip, node, conditions)| json!({ "addresses": [ip], "nodeName": node, "conditions": conditions }),
        )
        .collect();
    let slice: EndpointSlice = serde_json::from_value(json!({
        "metadata": { "namespace": "d", "name": "s", "labels": { "kubernetes.io/service-name": "web" } },
        "addressType": "IPv4",
        "ports": [{ "name": "http", "port": 8080 }],
        "endpoints": endpoints,
    }))
    .expect("an EndpointSlice");
    plan([&service], &[&slice], [], &context())
}

fn at(address: Ipv4Addr, port: u16) -> Frontend {
    Frontend { address, protocol: Protocol::Tcp, port }
}

/// Returns the DNAT targets of a frontend, and whether it is rejected or dropped.
fn destinations(rules: &Ruleset, frontend: Frontend) -> Vec<String> {
    let mut found = Vec::new();
    match rules.elements.get(&Element::Service(frontend)) {
        Some(Verdict::Goto(chain)) => follow(rules, chain, &mut found),
        Some(Verdict::Balance(endpoints)) => found.extend(endpoints.iter().map(ToString::to_string)),
        Some(other) => found.push(format!("{other:?}")),
        None => {}
    }
    match rules.elements.get(&Element::Refused(frontend)) {
        Some(Verdict::Goto(_)) => found.push("refused".to_owned()),
        Some(Verdict::Drop) => found.push("dropped".to_owned()),
        Some(other) => found.push(format!("{other:?}")),
        None => {}
    }
    found.sort();
    found.dedup();
    found
}

fn follow(rules: &Ruleset, chain: &str, found: &mut Vec<String>) {
    for rule in rules.chains[chain].rules.iter() {
        match &rule.action {
            Action::Goto(next) => follow(rules, next, found),
            Action::Random(next) => next.iter().for_each(|next| follow(rules, next, found)),
            Action::Dnat(address, port) => found.push(format!("{address}:{port}")),
            _ => {}
        }
    }
}

#[track_caller]
fn check(rules: &Ruleset, frontend: Frontend, wanted: &[&str]) {
    assert_eq!(destinations(rules, frontend), wanted, "{frontend:?} in {rules:#?}");
}

#[test]
fn only_usable_endpoints_receive_traffic() {
    let ready = json!({ "ready": true });
    let ending = json!({ "ready": false, "serving": true, "terminating": true });
    let failing = json!({ "ready": false, "serving": false, "terminating": false });
    for (endpoints, wanted) in [
        (
            vec![("10.244.1.2", "n1", ready.clone()), ("10.244.2.2", "n2", ready.clone())],
            vec!["10.244.1.2:8080", "10.244.2.2:8080"],
        ),
        (
            vec![("10.244.1.2", "n1", json!({})), ("10.244.2.2", "n2", ending.clone())],
            vec!["10.244.1.2:8080"],
        ),
        (vec![("10.244.1.2", "n1", failing.clone()), ("10.244.2.2", "n2", ending)], vec!["10.244.2.2:8080"]),
        (vec![("10.244.1.2", "n1", failing)], vec!["refused"]),
        (vec![], vec!["refused"]),
    ] {
        check(&ruleset(service(json!({})), &endpoints), at(VIP, 80), &wanted);
    }
}

#[test]
fn traffic_policies_keep_traffic_on_the_node() {
    let both = [("10.244.1.2", "n1", json!({})), ("10.244.2.2", "n2", json!({}))];
    let far = &both[1..];
    let port = json!([{ "name": "http", "port": 80, "nodePort": 30080 }]);
    let internal = service(json!({ "internalTrafficPolicy": "Local" }));
    check(&ruleset(internal.clone(), &both), at(VIP, 80), &["10.244.1.2:8080"]);
    check(&ruleset(internal, far), at(VIP, 80), &["dropped"]);

    let external = service(json!({ "externalTrafficPolicy": "Local", "ports": port }));
    let rules = ruleset(external.clone(), far);
    check(&rules, at(VIP, 80), &["10.244.2.2:8080"]);
    // Local pods may use the remote endpoint; external clients fall through to the drop.
    check(&rules, at(NODE, 30080), &["10.244.2.2:8080", "dropped"]);
    let outside = &rules.chains["external/d/web/tcp/80"].rules;
    assert!(outside.iter().all(|rule| !rule.matches.is_empty()), "{outside:#?}");
    let rules = ruleset(external, &both);
    let outside = &rules.chains["external/d/web/tcp/80"].rules;
    assert_eq!(
        outside.last(),
        Some(&Rule { matches: Vec::new(), action: Action::Goto("local/d/web/tcp/80".into()) })
    );
}

#[test]
fn topology_hints_apply_only_if_all_endpoints_have_them() {
    let check_hints = |hints: [Value; 3], wanted: &[&str]| {
        let endpoints = hints.iter().enumerate().map(|(index, hints)| {
            json!({ "addresses": [format!("10.244.0.{index}")], "nodeName": "n2", "hints": hints })
        });
        let slice: EndpointSlice = serde_json::from_value(json!({
            "metadata": { "namespace": "d", "name": "s", "labels": { "kubernetes.io/service-name": "web" } },
            "addressType": "IPv4",
            "ports": [{ "name": "http", "port": 80 }],
            "endpoints": endpoints.collect::<Vec<_>>(),
        }))
        .expect("an EndpointSlice");
        let service: Service = serde_json::from_value(service(json!({}))).expect("a Service");
        check(&plan([&service], &[&slice], [], &context()), at(VIP, 80), wanted);
    };
    let zone = |name: &str| json!({ "forZones": [{ "name": name }] });
    let node = |name: &str| json!({ "forNodes": [{ "name": name }], "forZones": [{ "name": "z1" }] });
    let all = ["10.244.0.0:80", "10.244.0.1:80", "10.244.0.2:80"];
    check_hints([zone("z1"), zone("z2"), zone("z1")], &[all[0], all[2]]);
    check_hints([zone("z2"), zone("z2"), zone("z3")], &all);
    check_hints([zone("z1"), zone("z2"), Value::Null], &all);
    check_hints([node("n1"), node("n2"), node("n3")], &all[..1]);
    check_hints([node("n2"), node("n2"), zone("z2")], &all[..2]);
}

#[test]
fn external_addresses_are_served_like_the_cluster_ip() {
    let balanced = Ipv4Addr::new(192, 0, 2, 7);
    let mut object = service(json!({
        "externalIPs": ["198.51.100.1"],
        "loadBalancerSourceRanges": ["203.0.113.0/24"],
    }));
    object["status"] = json!({ "loadBalancer": { "ingress": [
        { "ip": balanced, "ipMode": "VIP" }, { "ip": "192.0.2.8", "ipMode": "Proxy" },
    ] } });
    let rules = ruleset(object, &[("10.244.1.2", "n1", json!({}))]);
    check(&rules, at(Ipv4Addr::new(198, 51, 100, 1), 80), &["10.244.1.2:8080"]);
    check(&rules, at(balanced, 80), &["10.244.1.2:8080"]);
    check(&rules, at(Ipv4Addr::new(192, 0, 2, 8), 80), &[]);
    let ranges = &rules.chains["ranges/d/web/tcp/80"].rules;
    assert!(matches!(ranges[0].matches[..], [Match::Source(_)]));
    assert_eq!(ranges.last().map(|rule| &rule.action), Some(&Action::Drop));
}

/// The kernel validates every path through the chains, and the proxy follows them to find stale UDP flows.
#[test]
fn source_ranges_add_no_paths_to_the_endpoints() {
    let mut object = service(json!({ "loadBalancerSourceRanges": vec!["203.0.113.0/24"; 1000] }));
    object["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.7" }] } });
    let rules = ruleset(object, &[("10.244.1.2", "n1", json!({}))]);
    let mut paths = Vec::new();
    follow(&rules, "firewall/d/web/tcp/80", &mut paths);
    assert_eq!(paths.len(), 1);
}

#[test]
fn headless_and_foreign_services_have_no_rules() {
    let endpoints = [("10.244.1.2", "n1", json!({}))];
    let mut foreign = service(json!({}));
    foreign["metadata"]["labels"] = json!({ "service.kubernetes.io/service-proxy-name": "other" });
    let base = plan([], &[], [], &context());
    for object in
        [service(json!({ "clusterIP": "None" })), service(json!({ "type": "ExternalName" })), foreign]
    {
        assert_eq!(ruleset(object, &endpoints), base);
    }
}

#[test]
fn an_endpoint_slice_labelled_headless_receives_no_traffic() {
    let service: Service = serde_json::from_value(service(json!({}))).expect("a Service");
    let labels = json!({ "kubernetes.io/service-name": "web", "service.kubernetes.io/headless": "" });
    let slice: EndpointSlice = serde_json::from_value(json!({
        "metadata": { "namespace": "d", "name": "s", "labels": labels },
        "addressType": "IPv4",
        "ports": [{ "name": "http", "port": 8080 }],
        "endpoints": [{ "addresses": ["10.244.1.2"] }],
    }))
    .expect("an EndpointSlice");
    check(&plan([&service], &[&slice], [], &context()), at(VIP, 80), &["refused"]);
}

#[test]
fn host_ports_belong_to_running_pods_of_this_node() {
    let pod = |node: &str, phase: &str, host_network: bool| -> Ruleset {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "namespace": "d", "name": "p" },
            "spec": {
                "nodeName": node, "hostNetwork": host_network,
                "containers": [{ "name": "c", "ports": [
                    { "containerPort": 8080, "hostPort": 9000 },
                    { "containerPort": 8081, "hostPort": 9000, "hostIP": "127.0.0.1" },
                ] }],
            },
            "status": { "phase": phase, "podIP": "10.244.1.9" },
        }))
        .expect("a Pod");
        plan([], &[], [&pod], &context())
    };
    let rules = pod("n1", "Running", false);
    check(&rules, at(NODE, 9000), &["10.244.1.9:8080"]);
    check(&rules, at(Ipv4Addr::LOCALHOST, 9000), &["10.244.1.9:8081"]);
    let loopback = &rules.chains["host-port/127.0.0.1/tcp/9000"].rules;
    assert!(loopback.iter().all(|rule| !rule.matches.is_empty()), "{loopback:#?}");
    check(&pod("n2", "Running", false), at(NODE, 9000), &[]);
    check(&pod("n1", "Succeeded", false), at(NODE, 9000), &[]);
    check(&pod("n1", "Running", true), at(NODE, 9000), &[]);
}

#[test]
fn service_cannot_take_over_the_dns_address() {
    let mut object = service(json!({ "clusterIP": "10.96.0.10" }));
    object["spec"]["ports"] = json!([{ "name": "http", "port": 53 }]);
    let rules = ruleset(object, &[]);
    check(&rules, at(Ipv4Addr::new(10, 96, 0, 10), 53), &["169.254.20.10:253"]);
}

#[test]
fn endpoints_of_an_ordinary_service_change_nothing_that_the_kernel_validates() {
    let addresses: Vec<String> = (10..27).map(|last| format!("10.244.1.{last}")).collect();
    let endpoints: Vec<_> = addresses.iter().map(|address| (address.as_str(), "n1", json!({}))).collect();
    let ports = json!([{ "name": "http", "port": 80, "nodePort": 30080 }]);
    let with = |count: usize| ruleset(service(json!({ "ports": ports })), &endpoints[..count]);
    let is_data = |change: &Change| {
        matches!(change, Change::AddElement(_, Verdict::Member | Verdict::Dnat(_)) | Change::DeleteElement(_))
    };
    let states = [plan([], &[], [], &context()), with(0), with(1), with(2), with(16)];
    for old in &states {
        for new in &states {
            assert!(diff(old, new).iter().all(is_data), "{:#?}", diff(old, new));
        }
    }
    // An endpoint has one element for each of the two frontends, and one for its hairpin traffic.
    assert_eq!(diff(&with(15), &with(16)).len(), 3);
    assert_eq!(destinations(&with(17), at(NODE, 30080)).len(), 17);
}

#[test]
fn endpoint_change_of_a_service_with_chains_produces_a_minimal_diff() {
    let (first, second) = (("10.244.1.2", "n1", json!({})), ("10.244.2.2", "n1", json!({})));
    let local = service(json!({ "internalTrafficPolicy": "Local" }));
    let old = ruleset(local.clone(), &[first]);
    let new = ruleset(local, &[second]);
    assert_eq!(diff(&old, &old), []);
    let kinds: Vec<&str> = diff(&old, &new)
        .iter()
        .map(|change| match change {
            Change::AddChain(name, None) if &**name == "endpoint/d/web/tcp/80/10.244.2.2/8080" => "add",
            Change::FlushChain(name) if &**name == "local/d/web/tcp/80" => "flush service",
            Change::FlushChain(name) if &**name == "endpoint/d/web/tcp/80/10.244.1.2/8080" => {
                "flush endpoint"
            }
            Change::AddRule(..) => "rule",
            Change::DeleteChain(name) if &**name == "endpoint/d/web/tcp/80/10.244.1.2/8080" => "delete",
            _ => "unexpected",
        })
        .collect();
    let wanted = ["add", "flush service", "flush endpoint", "rule", "rule", "rule", "rule", "delete"];
    assert_eq!(kinds, wanted);

    // An element is deleted before it is added with a new verdict.
    let none = ruleset(service(json!({})), &[]);
    let changes = diff(&none, &new);
    let frontend = at(VIP, 80);
    let deleted = changes.iter().position(|c| *c == Change::DeleteElement(Element::NoEndpoints(frontend)));
    let added = changes
        .iter()
        .position(|c| matches!(c, Change::AddElement(Element::Service(at), _) if *at == frontend));
    assert!(deleted < added && deleted.is_some(), "{changes:#?}");
}

#[test]
fn affinity_set_is_recreated_when_its_timeout_changes() {
    let sticky = |seconds: u32| {
        let config = json!({ "clientIP": { "timeoutSeconds": seconds } });
        let spec = json!({ "sessionAffinity": "ClientIP", "sessionAffinityConfig": config });
        ruleset(service(spec), &[("10.244.1.2", "n1", json!({}))])
    };
    let changes = diff(&sticky(10), &sticky(20));
    let set = "affinity/d/web/tcp/80/10.244.1.2/8080".into();
    let delete = changes.iter().position(|change| *change == Change::DeleteSet(std::sync::Arc::clone(&set)));
    let add = changes.iter().position(|change| *change == Change::AddSet(std::sync::Arc::clone(&set), 20));
    let flushed = changes.iter().filter(|change| matches!(change, Change::FlushChain(_))).count();
    assert!(delete.is_some() && delete < add, "{changes:#?}");
    assert_eq!(flushed, 2, "{changes:#?}");
}

#[test]
fn external_addresses_cannot_capture_cluster_ips_or_pod_ips() {
    for victim in [Ipv4Addr::new(10, 96, 2, 2), Ipv4Addr::new(10, 244, 2, 2)] {
        let mut balanced = service(json!({ "type": "LoadBalancer" }));
        balanced["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": victim }] } });
        for thief in [service(json!({ "externalIPs": [victim] })), balanced] {
            check(&ruleset(thief.clone(), &[("10.244.1.2", "n1", json!({}))]), at(victim, 80), &[]);
            // Without endpoints, the Service would reject the victim's traffic.
            check(&ruleset(thief, &[]), at(victim, 80), &[]);
        }
        let port = json!({ "containerPort": 8080, "hostPort": 80, "hostIP": victim });
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "namespace": "d", "name": "p" },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": [port] }] },
            "status": { "phase": "Running", "podIP": "10.244.1.9" },
        }))
        .expect("a Pod");
        check(&plan([], &[], [&pod], &context()), at(victim, 80), &[]);
    }
}

#[test]
fn external_ips_cannot_capture_the_control_plane() {
    let master = Ipv4Addr::new(10, 77, 0, 2);
    for (port, wanted) in
        [(2380, &[][..]), (6443, &[]), (7443, &[]), (10250, &[]), (443, &["10.244.1.2:8080"])]
    {
        let thief = service(json!({ "externalIPs": [master], "ports": [{ "name": "http", "port": port }] }));
        let rules = ruleset(thief, &[("10.244.1.2", "n1", json!({}))]);
        check(&rules, at(master, port), wanted);
        check(&rules, at(VIP, port), &["10.244.1.2:8080"]);
    }
}

#[test]
fn no_load_balancer_or_host_port_captures_a_port_of_the_cluster() {
    let other = Ipv4Addr::new(10, 77, 0, 200);
    for (address, port, is_balanced, is_host_port) in [
        (MASTER, 7443, false, false),
        (MASTER, 2380, false, false),
        (NODE, 10250, false, false),
        (NODE, 10256, false, false),
        (Ipv4Addr::new(169, 254, 169, 254), 80, false, false),
        (other, 7443, true, false),
        (NODE, 7443, true, true),
    ] {
        let mut balanced =
            service(json!({ "type": "LoadBalancer", "ports": [{ "name": "http", "port": port }] }));
        balanced["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": address }] } });
        let rules = ruleset(balanced, &[("10.244.1.2", "n1", json!({}))]);
        assert_eq!(!destinations(&rules, at(address, port)).is_empty(), is_balanced, "{address}:{port}");

        let ports = json!([{ "containerPort": 8080, "hostPort": port, "hostIP": address }]);
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "namespace": "d", "name": "p" },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": ports }] },
            "status": { "phase": "Running", "podIP": "10.244.1.9" },
        }))
        .expect("a Pod");
        let rules = plan([], &[], [&pod], &context());
        assert_eq!(!destinations(&rules, at(address, port)).is_empty(), is_host_port, "{address}:{port}");
    }
}

#[test]
fn host_port_on_a_master_does_not_capture_the_virtual_ip() {
    let shared = Ipv4Addr::new(10, 77, 0, 200);
    let mut context = context();
    context.host_addresses.insert(shared);
    context.api_servers.insert(SocketAddrV4::new(NODE, 7443));
    let cases = [(7443, false), (2380, false), (443, true)];
    // A port without a `hostIP` applies to every address of the host.
    for (host, (port, is_mapped)) in cases.into_iter().flat_map(|case| [(Some(shared), case), (None, case)]) {
        let ports = json!([{ "containerPort": 8080, "hostPort": port, "hostIP": host }]);
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "namespace": "d", "name": "p" },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c", "ports": ports }] },
            "status": { "phase": "Running", "podIP": "10.244.1.9" },
        }))
        .expect("a Pod");
        let rules = plan([], &[], [&pod], &context);
        assert_eq!(!destinations(&rules, at(shared, port)).is_empty(), is_mapped, "{port}");
    }
}

fn named(namespace: &str, name: &str, spec: Value) -> Service {
    let object = json!({ "metadata": { "namespace": namespace, "name": name }, "spec": spec });
    serde_json::from_value(object).expect("a Service")
}

#[test]
fn external_ips_yield_to_node_ports() {
    let slices = [("a", "10.244.1.2"), ("b", "10.244.1.3")].map(|(namespace, address)| {
        let metadata = json!({ "namespace": namespace, "labels": { "kubernetes.io/service-name": "s" } });
        let slice = json!({
            "metadata": metadata, "addressType": "IPv4",
            "ports": [{ "port": 80 }], "endpoints": [{ "addresses": [address] }],
        });
        serde_json::from_value::<EndpointSlice>(slice).expect("an EndpointSlice")
    });
    let thief = json!({ "clusterIP": VIP, "externalIPs": [NODE], "ports": [{ "port": 30080 }] });
    let victim = json!({ "clusterIP": "10.96.1.2", "ports": [{ "port": 80, "nodePort": 30080 }] });
    let rules = plan(&[named("a", "s", thief), named("b", "s", victim)], &slices.each_ref(), [], &context());
    check(&rules, at(NODE, 30080), &["10.244.1.3:80"]);
}

#[test]
fn wide_services_of_a_namespace_share_a_rule_budget() {
    let spec = |number: u8, ports: u16, addresses: u8| {
        let ports: Value = (1..=ports).map(|port| json!({ "port": port })).collect();
        let addresses: Value = (0..addresses).map(|n| format!("198.18.{number}.{n}")).collect();
        json!({ "clusterIP": format!("10.96.1.{number}"), "ports": ports, "externalIPs": addresses })
    };
    let services = [
        named("a", "first", spec(1, 1000, 250)),
        named("a", "second", spec(2, 1000, 250)),
        named("a", "small", spec(3, 16, 16)),
        named("b", "wide", spec(4, 100, 20)),
    ];
    let rules = plan(&services, &[], [], &context());
    assert!(rules.elements.len() < 70_000, "{}", rules.elements.len());
    for (number, port, is_served) in
        [(1, 1, true), (1, 1000, false), (2, 1, false), (3, 16, true), (4, 100, true)]
    {
        let frontend = at(Ipv4Addr::new(10, 96, 1, number), port);
        assert_eq!(!destinations(&rules, frontend).is_empty(), is_served, "{frontend:?}");
    }
}
