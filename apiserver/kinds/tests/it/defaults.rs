//! Tests of defaulting.

use kinds::Kind;
use serde_json::{Value, json};

use crate::support::kind;

/// Defaults `object`, compares the values at the given JSON pointers, and checks that defaulting is
/// idempotent.
fn check(kind: &Kind, mut object: Value, expected: &[(&str, Value)]) {
    kind.apply_defaults(&mut object);
    for (pointer, value) in expected {
        assert_eq!(object.pointer(pointer), Some(value), "{} {pointer}: {object}", kind.gvk);
    }
    let once = object.clone();
    kind.apply_defaults(&mut object);
    assert_eq!(object, once, "{}", kind.gvk);
}

#[test]
fn empty_optional_fields_are_dropped() {
    let mut pod = json!({
        "metadata": {"name": "a", "labels": {}, "annotations": {"a": "b"}, "finalizers": []},
        "spec": {"nodeSelector": {}, "tolerations": [], "volumes": [{"name": "v", "emptyDir": {}}], "containers": []},
    });
    kind("", "v1", "Pod").apply_defaults(&mut pod);
    assert_eq!(pod["metadata"], json!({"name": "a", "annotations": {"a": "b"}}));
    for field in ["nodeSelector", "tolerations"] {
        assert_eq!(pod["spec"].get(field), None, "{field}");
    }
    assert_eq!(pod["spec"]["volumes"][0]["emptyDir"], json!({}));
    kind("", "v1", "Pod").normalize(&mut pod);
    assert_eq!(pod["spec"].get("containers"), Some(&json!(null)));
}

#[test]
fn pods_get_defaults() {
    check(
        kind("", "v1", "Pod"),
        json!({"metadata": {"name": "a"}, "spec": {
            "serviceAccountName": "robot",
            "containers": [
                {"name": "a", "image": "registry:5000/a", "ports": [{"containerPort": 80}],
                 "livenessProbe": {"httpGet": {"port": 80}},
                 "resources": {"limits": {"cpu": "1"}}},
                {"name": "b", "image": "b:1@sha256:00", "env": [{"name": "A",
                 "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]},
            ],
            "volumes": [{"name": "a"}, {"name": "b", "configMap": {"name": "b"}},
                {"name": "c", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}],
        }}),
        &[
            ("/spec/restartPolicy", json!("Always")),
            ("/spec/dnsPolicy", json!("ClusterFirst")),
            ("/spec/terminationGracePeriodSeconds", json!(30)),
            ("/spec/schedulerName", json!("default-scheduler")),
            ("/spec/securityContext", json!({})),
            ("/spec/enableServiceLinks", json!(true)),
            ("/spec/serviceAccount", json!("robot")),
            ("/spec/containers/0/imagePullPolicy", json!("Always")),
            ("/spec/containers/0/terminationMessagePath", json!("/dev/termination-log")),
            ("/spec/containers/0/terminationMessagePolicy", json!("File")),
            ("/spec/containers/0/ports/0/protocol", json!("TCP")),
            ("/spec/containers/0/resources/requests/cpu", json!("1")),
            ("/spec/containers/0/livenessProbe/httpGet/path", json!("/")),
            ("/spec/containers/0/livenessProbe/httpGet/scheme", json!("HTTP")),
            ("/spec/containers/0/livenessProbe/periodSeconds", json!(10)),
            ("/spec/containers/0/livenessProbe/failureThreshold", json!(3)),
            ("/spec/containers/1/imagePullPolicy", json!("IfNotPresent")),
            ("/spec/containers/1/resources", json!({})),
            ("/spec/containers/1/env/0/valueFrom/fieldRef/apiVersion", json!("v1")),
            ("/spec/volumes/0/emptyDir", json!({})),
            ("/spec/volumes/1/configMap/defaultMode", json!(420)),
            ("/spec/volumes/2/projected/defaultMode", json!(420)),
            ("/spec/volumes/2/projected/sources/0/serviceAccountToken/expirationSeconds", json!(3600)),
        ],
    );
}
