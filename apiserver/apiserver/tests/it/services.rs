//! ClusterIP and NodePort allocation.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::Api;

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str, spec: Value) -> Value {
    let mut body =
        json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], "selector": {"a": "b"}}});
    if let (Some(to), Value::Object(from)) = (body["spec"].as_object_mut(), spec) {
        to.extend(from);
    }
    body
}

#[tokio::test]
async fn kubernetes_service_has_the_first_address() {
    let api = Api::start().await;
    let kubernetes = api.get(&format!("{SERVICES}/kubernetes")).await.expect(200);
    assert_eq!(kubernetes["spec"]["clusterIP"], "10.96.0.1");
    assert_eq!(kubernetes["spec"]["clusterIPs"], json!(["10.96.0.1"]));
    let dns = api.get("/api/v1/namespaces/kube-system/services/kube-dns").await.expect(200);
    assert_eq!(dns["spec"]["clusterIP"], "10.96.0.10");
}

#[tokio::test]
async fn deleted_kubernetes_service_is_recreated() {
    let api = Api::start().await;
    let path = format!("{SERVICES}/kubernetes");
    let before = api.get(&path).await.expect(200);
    api.delete(&path).await.expect(200);
    for _ in 0..500 {
        let found = api.get(&path).await;
        if found.code == 200 {
            let found = found.json();
            assert_eq!(found["spec"], before["spec"]);
            assert_ne!(found["metadata"]["uid"], before["metadata"]["uid"]);
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the kubernetes Service was not recreated");
}

#[tokio::test]
async fn cluster_ips_are_unique_and_released_on_delete() {
    let api = Api::start().await;
    let taken = api.post(SERVICES, &service("a", json!({"clusterIP": "10.96.0.1"}))).await.expect(422);
    assert!(
        taken["message"].as_str().unwrap_or_default().contains("provided IP is already allocated"),
        "{taken}"
    );
    let outside = api.post(SERVICES, &service("a", json!({"clusterIP": "10.97.0.1"}))).await.expect(422);
    assert!(outside["message"].as_str().unwrap_or_default().contains("not in the valid range"), "{outside}");
    let names: Vec<String> = (0..12).map(|index| format!("s{index}")).collect();
    let created = futures::future::join_all(names.iter().map(|name| {
        let body = service(name, json!({}));
        let api = &api;
        async move { api.post(SERVICES, &body).await.expect(201) }
    }));
    let addresses: BTreeSet<String> = created
        .await
        .iter()
        .filter_map(|body| body["spec"]["clusterIP"].as_str().map(str::to_owned))
        .collect();
    assert_eq!(addresses.len(), 12);
    let full = api.post(SERVICES, &service("full", json!({}))).await.expect(500);
    assert!(full["message"].as_str().unwrap_or_default().contains("range is full"), "{full}");
    api.delete(&format!("{SERVICES}/s3")).await.expect(200);
    let last = api.post(SERVICES, &service("last", json!({}))).await.expect(201);
    assert!(addresses.contains(last["spec"]["clusterIP"].as_str().unwrap_or_default()));

    let cidrs = "/apis/networking.k8s.io/v1/servicecidrs";
    let more =
        json!({"metadata": {"name": "more", "finalizers": ["a.b/c"]}, "spec": {"cidrs": ["10.97.0.0/29"]}});
    api.post(cidrs, &more).await.expect(201);
    api.post(SERVICES, &service("fixed", json!({"clusterIP": "10.97.0.1"}))).await.expect(201);
    api.post(SERVICES, &service("next", json!({}))).await.expect(201);
    api.delete(&format!("{cidrs}/more")).await.expect(200);
    api.post(SERVICES, &service("late", json!({}))).await.expect(500);
}

#[tokio::test]
async fn ip_address_objects_record_owners_and_reserve_ips() {
    const GROUP: &str = "/apis/networking.k8s.io/v1";
    let api = Api::start().await;
    let range = api.get(&format!("{GROUP}/servicecidrs/kubernetes")).await.expect(200);
    assert_eq!(range["spec"]["cidrs"], json!(["10.96.0.0/28"]));
    assert_eq!(range["status"]["conditions"][0]["type"], "Ready");

    let own = api.post(SERVICES, &service("web", json!({"clusterIP": "10.96.0.5"}))).await.expect(201);
    let path = format!("{GROUP}/ipaddresses/10.96.0.5");
    let address = api.get(&path).await.expect(200);
    let parent = json!({"resource": "services", "namespace": "default", "name": "web"});
    assert_eq!(address["spec"]["parentRef"], parent);
    api.delete(&format!("{SERVICES}/web")).await.expect(200);
    api.get(&path).await.expect(404);

    let reserved = json!({"metadata": {"name": own["spec"]["clusterIP"]}, "spec": {"parentRef": parent}});
    api.post(&format!("{GROUP}/ipaddresses"), &reserved).await.expect(201);
    api.post(SERVICES, &service("web", json!({"clusterIP": "10.96.0.5"}))).await.expect(422);
}

#[tokio::test]
async fn node_ports_follow_the_service_type() {
    let api = Api::start().await;
    let fixed = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30001}]});
    let created = api.post(SERVICES, &service("a", fixed.clone())).await.expect(201);
    assert_eq!(created["spec"]["ports"][0]["nodePort"], 30001);
    let taken = api.post(SERVICES, &service("b", fixed)).await.expect(422);
    assert!(
        taken["message"].as_str().unwrap_or_default().contains("provided port is already allocated"),
        "{taken}"
    );
    let patch = json!({"spec": {"type": "ClusterIP"}});
    let changed =
        api.patch(&format!("{SERVICES}/a"), "application/merge-patch+json", &patch).await.expect(200);
    assert_eq!(changed["spec"]["ports"][0].get("nodePort"), None);
    assert_eq!(changed["spec"]["clusterIP"], created["spec"]["clusterIP"]);
    let any = api.post(SERVICES, &service("b", json!({"type": "NodePort"}))).await.expect(201);
    let port = any["spec"]["ports"][0]["nodePort"].as_u64().unwrap_or(0);
    assert!((30000..=30003).contains(&port), "{port}");
}

#[tokio::test]
async fn same_port_with_two_protocols_shares_a_node_port() {
    let api = Api::start().await;
    let port = |protocol: &str| json!({"name": protocol.to_lowercase(), "port": 53, "protocol": protocol});
    let ports = [port("UDP"), port("TCP"), json!({"name": "metrics", "port": 9153})];
    let created = api.post(SERVICES, &service("dns", json!({"type": "NodePort", "ports": ports}))).await;
    let created = created.expect(201);
    let node_port = |index: usize| created["spec"]["ports"][index]["nodePort"].as_u64();
    assert!(node_port(0).is_some() && node_port(0) == node_port(1), "{created}");
    assert!(node_port(2).is_some() && node_port(2) != node_port(0), "{created}");
}

#[tokio::test]
async fn load_balancer_without_node_ports_gets_a_health_check_port() {
    let api = Api::start().await;
    let spec = json!({
        "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "externalTrafficPolicy": "Local",
    });
    let created = api.post(SERVICES, &service("local", spec)).await.expect(201);
    assert_eq!(created["spec"]["ports"][0].get("nodePort"), None);
    assert!(created["spec"]["healthCheckNodePort"].as_u64().is_some(), "{created}");
}

#[tokio::test]
async fn a_headless_service_has_no_address() {
    let api = Api::start().await;
    let created = api.post(SERVICES, &service("h", json!({"clusterIP": "None"}))).await.expect(201);
    assert_eq!(created["spec"]["clusterIPs"], json!(["None"]));
    assert_eq!(created["spec"]["ipFamilies"], json!(["IPv4"]));
    let foreign = service("f", json!({"clusterIP": "None", "selector": {}}));
    let created = api.post(SERVICES, &foreign).await.expect(201);
    assert_eq!(created["spec"]["ipFamilyPolicy"], "RequireDualStack");
    assert_eq!(created["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
}

#[tokio::test]
async fn dual_stack_may_be_preferred_but_not_required() {
    let api = Api::start().await;
    let created = api.post(SERVICES, &service("p", json!({"ipFamilyPolicy": "PreferDualStack"}))).await;
    let created = created.expect(201);
    assert_eq!(created["spec"]["ipFamilyPolicy"], "PreferDualStack");
    assert_eq!(created["spec"]["ipFamilies"], json!(["IPv4"]));
    let rejected = api.post(SERVICES, &service("r", json!({"ipFamilyPolicy": "RequireDualStack"}))).await;
    assert_eq!(
        rejected.expect(422)["message"],
        "Service \"r\" is invalid: spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services"
    );
    let rejected = api.post(SERVICES, &service("s", json!({"ipFamilies": ["IPv6"]}))).await.expect(422);
    assert!(
        rejected["message"]
            .as_str()
            .unwrap_or_default()
            .contains("spec.ipFamilies[0]: Invalid value: \"IPv6\""),
        "{rejected}"
    );
}

#[tokio::test]
async fn two_masters_never_allocate_the_same_ip_or_port() {
    let api = Api::start().await;
    let other = api.start_peer().await;
    // 40 concurrent Services on two masters compete for 12 free IPs and 4 node ports.
    let masters = [&api, &other];
    let replies = futures::future::join_all((0..40).map(|index| {
        let spec = if index % 4 == 0 { json!({"type": "NodePort"}) } else { json!({}) };
        let body = service(&format!("s{index}"), spec);
        async move { masters[index % 2].post(SERVICES, &body).await }
    }))
    .await;
    let mut addresses = BTreeSet::new();
    let mut ports = BTreeSet::new();
    for reply in replies.into_iter().filter(|reply| reply.code == 201) {
        let created = reply.expect(201);
        let address = created["spec"]["clusterIP"].as_str().unwrap_or_default().to_owned();
        assert!(addresses.insert(address), "allocated twice: {created}");
        if let Some(port) = created["spec"]["ports"][0]["nodePort"].as_u64() {
            assert!(ports.insert(port), "allocated twice: {created}");
        }
    }
    assert!(addresses.len() >= 9, "{addresses:?}");
    assert!(ports.len() <= 4, "{ports:?}");
    // A master that starts later sees the existing allocations.
    let third = api.start_peer().await;
    for index in 0..40 {
        let reply = third.post(SERVICES, &service(&format!("t{index}"), json!({}))).await;
        if reply.code != 201 {
            break;
        }
        let created = reply.expect(201);
        let address = created["spec"]["clusterIP"].as_str().unwrap_or_default().to_owned();
        assert!(addresses.insert(address), "allocated twice: {created}");
    }
    assert_eq!(addresses.len(), 12);
}

#[tokio::test]
async fn external_ip_may_not_be_in_the_service_range() {
    let api = Api::start().await;
    let external = |address: &str| json!({"externalIPs": ["192.0.2.1", address]});
    api.post(SERVICES, &service("web", external("192.0.2.2"))).await.expect(201);
    let (path, merge) = (format!("{SERVICES}/web"), "application/merge-patch+json");
    // One address is allocated, and the other may be in the future.
    for address in ["10.96.0.1", "10.96.0.5"] {
        let rejected = api.post(SERVICES, &service("thief", external(address))).await.expect(422);
        assert_eq!(rejected["details"]["causes"][0]["field"], "spec.externalIPs[1]");
        api.patch(&path, merge, &json!({"spec": external(address)})).await.expect(422);
    }
    // An imported Service that breaks the rule can still be updated.
    let mut stored = api.get(&path).await.expect(200);
    stored["spec"]["externalIPs"] = json!(["10.96.0.1"]);
    api.write_stored("/registry/core/services/default/web", &stored).await;
    api.merge(&path, &json!({"metadata": {"labels": {"a": "b"}}})).await;
}
