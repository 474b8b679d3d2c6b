//! Tests of the node authorizer.

use auth::{Authorizer, UserInfo};
use serde_json::{Value, json};

use crate::{check, cluster};

fn kubelet(node: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{node}"), ["system:nodes", "system:authenticated"])
}

fn pod(name: &str, node: &str, secret: &str) -> Value {
    json!({
        "metadata": {"namespace": "dev", "name": name},
        "spec": {
            "nodeName": node,
            "serviceAccountName": "bot",
            "imagePullSecrets": [{"name": "pull"}],
            "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": secret}}}]}],
            "volumes": [
                {"projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "disk"}},
            ],
        },
    })
}

fn with_pod() -> Authorizer {
    let volume = json!({
        "metadata": {"name": "pv"},
        "spec": {
            "claimRef": {"namespace": "dev", "name": "disk"},
            "csi": {"nodePublishSecretRef": {"namespace": "csi", "name": "key"}},
        },
    });
    cluster(&[("", "pods", pod("web", "n1", "password")), ("", "persistentvolumes", volume)])
}

#[test]
fn kubelet_can_read_objects_referenced_by_its_pods() {
    let authorizer = with_pod();
    for (node, request, allowed) in [
        ("n1", "get core/secrets dev/password", true),
        ("n1", "watch core/secrets dev/password", true),
        ("n1", "get core/secrets dev/pull", true),
        ("n1", "get core/secrets dev/other", false),
        ("n1", "get core/secrets prod/password", false),
        ("n1", "list core/secrets dev/", false),
        ("n1", "update core/secrets dev/password", false),
        ("n2", "get core/secrets dev/password", false),
        ("n1", "get core/configmaps dev/kube-root-ca.crt", true),
        ("n1", "get core/persistentvolumeclaims dev/disk", true),
        ("n1", "get core/persistentvolumes pv", true),
        ("n2", "get core/persistentvolumes pv", false),
        ("n1", "get core/secrets csi/key", true),
        ("n2", "get core/secrets csi/key", false),
        ("n1", "create core/serviceaccounts/token dev/bot", true),
        ("n2", "create core/serviceaccounts/token dev/bot", false),
    ] {
        check(&authorizer, &kubelet(node), request, allowed);
    }
}

#[test]
fn kubelet_can_write_its_own_objects() {
    let authorizer = with_pod();
    for (request, allowed) in [
        ("create core/nodes", true),
        ("get core/nodes n1", true),
        ("patch core/nodes/status n1", true),
        // The node's Service proxy routes to other nodes.
        ("list core/nodes", true),
        ("watch discovery.k8s.io/endpointslices", true),
        // NodeRestriction admission rejects this, not the authorizer.
        ("patch core/nodes/status n2", true),
        ("delete core/nodes n1", false),
        ("update coordination.k8s.io/leases kube-node-lease/n1", true),
        ("update coordination.k8s.io/leases kube-node-lease/n2", false),
        ("update coordination.k8s.io/leases kube-system/n1", false),
        ("get core/pods dev/web", true),
        ("get core/pods dev/other", false),
        ("list core/pods ?spec.nodeName=n1", true),
        ("list core/pods ?spec.nodeName=n2", false),
        ("list core/pods", false),
        ("patch core/pods/status dev/web", true),
        ("create certificates.k8s.io/certificatesigningrequests", true),
        ("create core/events dev/", true),
        ("list core/services", true),
        ("create apps/deployments dev/", false),
    ] {
        check(&authorizer, &kubelet("n1"), request, allowed);
    }
    let outsider = UserInfo::new("system:node:n1", ["system:authenticated"]);
    check(&authorizer, &outsider, "get core/secrets dev/password", false);
}

#[test]
fn pod_status_updates_do_not_affect_decisions() {
    let with = |status: Value, node: &str| {
        let mut pod = pod("web", node, "password");
        pod["status"] = status;
        pod.to_string()
    };
    let before = with(json!({"phase": "Pending"}), "n1");
    let check = |after: &str, expected: bool| {
        assert_eq!(
            Authorizer::concerns("", "pods", before.as_bytes(), after.as_bytes()),
            expected,
            "{after}"
        );
    };
    check(&with(json!({"phase": "Running"}), "n1"), false);
    check(&with(json!({"phase": "Pending"}), "n2"), true);
    check(&with(json!({"resourceClaimStatuses": [{"resourceClaimName": "gpu"}]}), "n1"), true);
    check("damaged", true);
    assert!(Authorizer::concerns("", "persistentvolumes", b"{}", b"{}"));
}

#[test]
fn custom_resource_named_pods_grants_no_access() {
    let mut authorizer = with_pod();
    authorizer.upsert("example.com", "pods", &pod("api", "n2", "password"));
    check(&authorizer, &kubelet("n2"), "get core/secrets dev/password", false);
    authorizer.remove("example.com", "pods", "dev", "web");
    check(&authorizer, &kubelet("n1"), "get core/secrets dev/password", true);
    check(&authorizer, &kubelet("n1"), "get example.com/pods dev/web", false);
}

#[test]
fn access_ends_with_the_last_pod() {
    let mut authorizer = with_pod();
    authorizer.upsert("", "pods", &pod("api", "n1", "password"));
    authorizer.remove("", "pods", "dev", "web");
    check(&authorizer, &kubelet("n1"), "get core/secrets dev/password", true);
    authorizer.upsert("", "pods", &pod("api", "n2", "password"));
    check(&authorizer, &kubelet("n1"), "get core/secrets dev/password", false);
    check(&authorizer, &kubelet("n2"), "get core/secrets dev/password", true);
}

#[test]
fn collections_of_resource_slices_need_the_node_selector() {
    let authorizer = cluster(&[]);
    for verb in ["list", "watch", "deletecollection"] {
        for (selector, allowed) in [(" ?spec.nodeName=n1", true), (" ?spec.nodeName=n2", false), ("", false)]
        {
            check(
                &authorizer,
                &kubelet("n1"),
                &format!("{verb} resource.k8s.io/resourceslices{selector}"),
                allowed,
            );
        }
    }
}
