//! Seeds of the API server's targets.

use serde_json::{Value, json};

use crate::wire::{bytes, message, number};

/// The collections that objects are created in. The first byte of an input selects one.
pub(crate) const COLLECTIONS: &[&str] = &[
    "/api/v1/namespaces/default/pods",
    "/apis/apps/v1/namespaces/default/deployments",
    "/apis/batch/v1/namespaces/default/cronjobs",
    "/api/v1/namespaces/default/services",
    "/api/v1/namespaces/default/configmaps",
];

pub(crate) const JSON_PATCHES: &[&str] = &[
    r#"[{"op":"test","path":"/spec/replicas","value":2},{"op":"replace","path":"/spec/replicas","value":3}]"#,
    r#"[{"op":"add","path":"/metadata/annotations","value":{"a/b":"c"}},{"op":"copy","from":"/metadata/annotations/a~1b","path":"/metadata/annotations/d"}]"#,
    r#"[{"op":"move","from":"/spec/template/spec/containers/0/env/0","path":"/spec/template/spec/containers/0/env/-"},{"op":"remove","path":"/spec/template/spec/tolerations"}]"#,
];
pub(crate) const MERGE_PATCHES: &[&str] = &[
    r#"{"metadata":{"labels":{"tier":"web"}},"spec":{"strategy":{"rollingUpdate":{"maxSurge":"50%"}},"template":{"spec":{"tolerations":null}}}}"#,
];
pub(crate) const STRATEGIC_PATCHES: &[&str] = &[
    r#"{"spec":{"strategy":{"$retainKeys":["type"],"type":"Recreate"}}}"#,
    r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a/b"]},"spec":{"template":{"spec":{"$setElementOrder/containers":[{"name":"b"},{"name":"a"}],"containers":[{"name":"b","image":"b"},{"name":"a","env":[{"name":"A","$patch":"delete"}]}]}}}}"#,
];
pub(crate) const APPLY_PATCHES: &[&str] = &[
    "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, finalizers: [a/b]}, spec: {template: {spec: \
     {containers: [{name: a, ports: [{containerPort: 81, protocol: UDP}]}]}}}}",
];

/// Returns the Deployment that the patches apply to.
pub(crate) fn deployment() -> Value {
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod_spec("Always")});
    json!({"metadata": {"name": "web", "labels": labels},
        "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}})
}

fn pod_spec(restart_policy: &str) -> Value {
    json!({
        "restartPolicy": restart_policy,
        "tolerations": [{"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}],
        "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1.5Gi"}}],
        "containers": [{
            "name": "a",
            "image": "a:1",
            "env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}}],
            "ports": [{"name": "http", "containerPort": 80}],
            "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "1e9"}},
            "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            "readinessProbe": {"httpGet": {"port": "http"}},
        }],
    })
}

/// Returns one object for each of the [`COLLECTIONS`].
pub(crate) fn json() -> Vec<Vec<u8>> {
    let job = json!({"spec": {"backoffLimit": 3, "template": {"spec": pod_spec("Never")}}});
    let objects = [
        json!({"spec": pod_spec("Always")}),
        deployment(),
        json!({"spec": {"schedule": "*/5 1-3 * JAN,FEB MON", "timeZone": "Etc/UTC", "jobTemplate": job}}),
        json!({"spec": {"type": "NodePort", "externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]}}),
        json!({"data": {"a": "\u{e9}\n"}, "binaryData": {"b": "AAE="}}),
    ];
    let encode = |(collection, mut object): (u8, Value)| {
        object["metadata"] = json!({"name": "new"});
        [&[collection], object.to_string().as_bytes()].concat()
    };
    (0..).zip(objects).map(encode).collect()
}

/// Returns the JSON seeds, which are YAML too, and one that uses YAML's own syntax.
pub(crate) fn yaml() -> Vec<Vec<u8>> {
    let config_map = "\x04---\nmetadata:\n  name: new # comment\n  labels: &labels\n    a: !!str 1\n  \
        annotations:\n    <<: *labels\ndata:\n  ? b\n  : |+\n    text\n  c: >-\n    folded\n  d: 'it''s'\nimmutable: true\n";
    [json(), vec![config_map.into()]].concat()
}

/// Returns a Pod and a ConfigMap in the envelope of `runtime.Unknown`.
pub(crate) fn protobuf() -> Vec<Vec<u8>> {
    let entry = |tag, key, value: &[u8]| message(tag, &[bytes(1, key), bytes(2, value)]);
    let metadata = message(1, &[bytes(1, "new"), message(8, &[number(1, 1)]), entry(11, "a", b"b")]);
    let resources = message(8, &[entry(1, "cpu", &bytes(1, "1"))]);
    let container = message(2, &[bytes(1, "a"), bytes(2, "a:1"), message(6, &[number(3, 80)]), resources]);
    let objects = [(0, "Pod", message(2, &[container])), (4, "ConfigMap", entry(2, "a", b"b"))];
    let encode = |(collection, kind, fields): (u8, &str, Vec<u8>)| {
        let type_meta = message(1, &[bytes(1, "v1"), bytes(2, kind)]);
        [vec![collection], b"k8s\0".to_vec(), type_meta, message(2, &[metadata.clone(), fields])].concat()
    };
    objects.into_iter().map(encode).collect()
}
