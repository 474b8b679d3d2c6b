//! Tests of printer columns and selectable fields.

use jiff::Timestamp;
use kinds::Kind;
use kinds::table::human_duration;
use serde_json::{Value, json};

use crate::support::{CATALOG, kind};

fn now() -> Timestamp {
    "2026-01-01T01:00:00Z".parse().expect("valid timestamp")
}

/// Compares the cells of the priority 0 columns.
fn check(kind: &Kind, mut object: Value, expected: &[&str]) {
    object["metadata"]["name"] = json!("a");
    object["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    let shown = kind.columns().into_iter().zip(kind.cells(&object, now()));
    let shown: Vec<String> = shown
        .filter(|(column, _)| column.priority == 0)
        .map(|(_, cell)| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned))
        .collect();
    assert_eq!(shown, expected, "{}", kind.gvk);
}

#[test]
fn every_kind_has_as_many_cells_as_columns() {
    for kind in CATALOG.kinds() {
        let columns = kind.columns();
        assert_eq!(columns.len(), kind.cells(&json!({}), now()).len(), "{}", kind.gvk);
        assert!(columns.iter().any(|column| column.format == "name"), "{}", kind.gvk);
    }
}

#[test]
fn pod_row_summarizes_container_statuses() {
    let pod = kind("", "v1", "Pod");
    let spec = json!({"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]});
    let ready = json!({"ready": true, "restartCount": 1, "state": {"running": {}},
        "lastState": {"terminated": {"finishedAt": "2026-01-01T00:50:00Z"}}});
    let status = json!({"phase": "Running", "containerStatuses": [ready, {"state": {"waiting":
        {"reason": "CrashLoopBackOff"}}, "restartCount": 2}],
        "initContainerStatuses": [{"name": "i", "state": {"terminated": {"exitCode": 0}}}]});
    check(
        pod,
        json!({"spec": spec, "status": status}),
        &["a", "1/2", "CrashLoopBackOff", "3 (10m ago)", "60m"],
    );
    let init =
        json!({"phase": "Pending", "initContainerStatuses": [{"name": "i", "state": {"running": {}}}]});
    check(pod, json!({"spec": spec, "status": init}), &["a", "0/2", "Init:0/1", "0", "60m"]);
    check(pod, json!({"spec": spec, "status": {"phase": "Pending"}}), &["a", "0/2", "Pending", "0", "60m"]);
    check(
        pod,
        json!({"metadata": {"deletionTimestamp": "2026-01-01T01:00:00Z"}, "spec": spec, "status": {"phase": "Running"}}),
        &["a", "0/2", "Terminating", "0", "60m"],
    );
}

#[test]
fn cells_match_upstream() {
    check(kind("", "v1", "Namespace"), json!({"status": {"phase": "Active"}}), &["a", "Active", "60m"]);
    check(kind("", "v1", "ConfigMap"), json!({"data": {"a": "1", "b": "2"}}), &["a", "2", "60m"]);
    check(
        kind("", "v1", "Secret"),
        json!({"type": "Opaque", "data": {"a": ""}}),
        &["a", "Opaque", "1", "60m"],
    );
    check(
        kind("", "v1", "Service"),
        json!({"spec": {"type": "NodePort", "clusterIPs": ["10.0.0.1"],
            "ports": [{"port": 80, "nodePort": 30000, "protocol": "TCP"}]}}),
        &["a", "NodePort", "10.0.0.1", "<none>", "80:30000/TCP", "60m"],
    );
    check(
        kind("", "v1", "Node"),
        json!({"metadata": {"labels": {"node-role.kubernetes.io/worker": ""}}, "spec": {"unschedulable": true},
            "status": {"conditions": [{"type": "Ready", "status": "True"}], "nodeInfo": {"kubeletVersion": "v1"}}}),
        &["a", "Ready,SchedulingDisabled", "worker", "60m", "v1"],
    );
    check(
        kind("", "v1", "Event"),
        json!({"type": "Normal", "reason": "Started", "message": "ok\n", "lastTimestamp": "2026-01-01T00:59:00Z",
            "involvedObject": {"kind": "Pod", "name": "p"}}),
        &["60s", "Normal", "Started", "pod/p", "ok"],
    );
    check(
        kind("apps", "v1", "Deployment"),
        json!({"spec": {"replicas": 3}, "status": {"readyReplicas": 1, "updatedReplicas": 2, "availableReplicas": 1}}),
        &["a", "1/3", "2", "1", "60m"],
    );
    check(
        kind("apps", "v1", "ReplicaSet"),
        json!({"spec": {"replicas": 3}, "status": {"replicas": 2, "readyReplicas": 1}}),
        &["a", "3", "2", "1", "60m"],
    );
    check(
        kind("", "v1", "Endpoints"),
        json!({"subsets": [{"addresses": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.2"}], "ports": vec![json!({"port": 80}); 5]},
            {"addresses": [{"ip": "1.1.1.3"}]}]}),
        &["a", "1.1.1.1:80,1.1.1.2:80,1.1.1.1:80 + 8 more...", "60m"],
    );
    check(
        kind("discovery.k8s.io", "v1", "EndpointSlice"),
        json!({"addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["1.1.1.1", "1.1.1.2"]},
            {"addresses": ["1.1.1.3", "1.1.1.4"]}]}),
        &["a", "IPv4", "80", "1.1.1.1,1.1.1.2,1.1.1.3 + 1 more...", "60m"],
    );
    check(
        kind("rbac.authorization.k8s.io", "v1", "RoleBinding"),
        json!({"roleRef": {"kind": "Role", "name": "r"}}),
        &["a", "Role/r", "60m"],
    );
    check(kind("rbac.authorization.k8s.io", "v1", "Role"), json!({}), &["a", "2026-01-01T00:00:00Z"]);
    check(
        kind("coordination.k8s.io", "v1", "Lease"),
        json!({"spec": {"holderIdentity": "h"}}),
        &["a", "h", "60m"],
    );
}

#[test]
fn long_durations_lose_precision() {
    for (seconds, text) in [
        (-5, "<invalid>"),
        (-1, "0s"),
        (119, "119s"),
        (120, "2m"),
        (150, "2m30s"),
        (600, "10m"),
        (3600 * 3, "3h"),
        (3600 * 3 + 60, "3h1m"),
        (3600 * 9, "9h"),
        (3600 * 49, "2d1h"),
        (3600 * 24 * 9, "9d"),
        (3600 * 24 * 800, "2y70d"),
        (3600 * 24 * 365 * 9, "9y"),
    ] {
        assert_eq!(human_duration(seconds), text, "{seconds}");
    }
}

#[test]
fn pods_can_be_selected_by_node_and_phase() {
    let pod = json!({"metadata": {"name": "a", "namespace": "b"}, "spec": {"nodeName": "n"}, "status": {"phase": "Running"}});
    let fields = kind("", "v1", "Pod").field_set(&pod);
    for (name, value) in [
        ("metadata.name", "a"),
        ("metadata.namespace", "b"),
        ("spec.nodeName", "n"),
        ("status.phase", "Running"),
        ("spec.hostNetwork", "false"),
        ("status.podIP", ""),
    ] {
        assert_eq!(fields.get(name).map(String::as_str), Some(value), "{name}");
    }
}
