//! Tests of the preparation of objects for create and update.

use serde_json::{Value, json};

use crate::support::kind;

#[test]
fn create_resets_status_and_generation() {
    let deployment = kind("apps", "v1", "Deployment");
    let mut object = json!({"metadata": {"generation": 7}, "spec": {}, "status": {"replicas": 3}});
    deployment.prepare_for_create(&mut object);
    assert_eq!(object, json!({"metadata": {"generation": 1}, "spec": {}, "status": {}}));

    let mut namespace = json!({"metadata": {"name": "a"}});
    kind("", "v1", "Namespace").prepare_for_create(&mut namespace);
    assert_eq!(namespace["spec"], json!({"finalizers": ["kubernetes"]}));
    assert_eq!(namespace["status"], json!({"phase": "Active"}));

    let mut pod =
        json!({"metadata": {}, "spec": {"containers": [{"name": "a"}]}, "status": {"podIP": "1.2.3.4"}});
    kind("", "v1", "Pod").prepare_for_create(&mut pod);
    assert_eq!(pod["status"], json!({"phase": "Pending", "qosClass": "BestEffort"}));
    pod["spec"]["schedulingGates"] = json!([{"name": "example.com/gate"}]);
    kind("", "v1", "Pod").prepare_for_create(&mut pod);
    assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");

    let mut ingress = json!({"metadata": {}, "spec": {}});
    kind("networking.k8s.io", "v1", "Ingress").prepare_for_create(&mut ingress);
    assert_eq!(ingress["status"], json!({"loadBalancer": {}}));
}

#[test]
fn update_keeps_status_and_increments_generation_on_spec_change() {
    let deployment = kind("apps", "v1", "Deployment");
    let old = json!({"metadata": {"generation": 3}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
    let check = |mut new: Value, generation: i64| {
        deployment.prepare_for_update(&mut new, &old);
        assert_eq!(new["metadata"]["generation"], generation, "{new}");
        assert_eq!(new["status"], old["status"]);
    };
    check(json!({"metadata": {"labels": {"a": "b"}}, "spec": {"replicas": 1}}), 3);
    check(json!({"metadata": {"annotations": {"a": "b"}}, "spec": {"replicas": 1}}), 4);
    check(json!({"metadata": {"generation": 9}, "spec": {"replicas": 2}}), 4);

    let mut new = json!({"metadata": {}, "spec": {"replicas": 5}, "status": {"replicas": 5}});
    deployment.prepare_for_status_update(&mut new, &old);
    assert_eq!(new["spec"], old["spec"]);
    assert_eq!(new["status"], json!({"replicas": 5}));
}

#[test]
fn service_update_preserves_allocated_values() {
    let service = kind("", "v1", "Service");
    let old = json!({"spec": {"type": "NodePort", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"],
        "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30000}]}, "status": {"loadBalancer": {}}});
    let mut same = json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP"}]}});
    service.prepare_for_update(&mut same, &old);
    assert_eq!(same["spec"], old["spec"]);

    let mut cluster_ip = old.clone();
    cluster_ip["spec"]["type"] = json!("ClusterIP");
    service.prepare_for_update(&mut cluster_ip, &old);
    assert_eq!(cluster_ip["spec"]["ports"], json!([{"port": 80, "protocol": "TCP"}]));
}

#[test]
fn node_ports_are_preserved_by_port_name() {
    let service = kind("", "v1", "Service");
    let check = |before: Value, after: Value, expected: Value| {
        let old = json!({"spec": {"type": "NodePort", "ports": before}});
        let mut new = json!({"spec": {"type": "NodePort", "ports": after}});
        service.prepare_for_update(&mut new, &old);
        assert_eq!(new["spec"]["ports"], expected);
    };
    check(
        json!([{"port": 80, "nodePort": 30000}]),
        json!([{"port": 8080}]),
        json!([{"port": 8080, "nodePort": 30000}]),
    );
    // Two protocols may share a node port.
    let both = |node_port: Value| json!([{"name": "udp", "port": 53, "nodePort": node_port}, {"name": "tcp", "port": 53, "nodePort": node_port}]);
    check(both(json!(30053)), both(json!(0)), both(json!(30053)));
    // The node port has moved to another port.
    check(
        json!([{"name": "a", "port": 80, "nodePort": 30000}]),
        json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30000}]),
        json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30000}]),
    );
}

#[test]
fn changing_type_from_load_balancer_keeps_conditions() {
    let service = kind("", "v1", "Service");
    let conditions = json!([{"type": "Seen"}]);
    let balancer = json!({"ingress": [{"ip": "192.0.2.1"}]});
    let old = json!({"spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": balancer, "conditions": conditions}});
    let mut new = json!({"spec": {"type": "ClusterIP"}});
    service.prepare_for_update(&mut new, &old);
    assert_eq!(new["status"], json!({"loadBalancer": {}, "conditions": conditions}));
}

#[test]
fn a_disabled_field_is_dropped_unless_it_is_already_stored() {
    let kind = kind("coordination.k8s.io", "v1", "Lease");
    let lease = json!({"metadata": {"name": "a"}, "spec": {"strategy": "OldestEmulationVersion"}});
    let (mut created, mut updated) = (lease.clone(), lease.clone());
    kind.prepare_for_create(&mut created);
    assert_eq!(created["spec"].get("strategy"), None);
    kind.prepare_for_update(&mut updated, &lease);
    assert_eq!(updated["spec"], lease["spec"]);
}

#[test]
fn pod_level_resources_are_completed_from_the_containers() {
    let check = |own: serde_json::Value, expected: serde_json::Value| {
        let resources = json!({"requests": {"cpu": "200m"}, "limits": {"cpu": "300m"}});
        let containers = ["a", "b"].map(|name| json!({"name": name, "resources": resources}));
        let mut pod = json!({"metadata": {}, "spec": {"resources": own, "containers": containers}});
        kind("", "v1", "Pod").prepare_for_create(&mut pod);
        assert_eq!(pod["spec"]["resources"], expected);
    };
    check(json!({}), json!({}));
    check(json!({"requests": {"cpu": "1"}}), json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}));
    check(
        json!({"limits": {"memory": "1Gi"}}),
        json!({"requests": {"cpu": "400m", "memory": "1Gi"}, "limits": {"cpu": "600m", "memory": "1Gi"}}),
    );
}
