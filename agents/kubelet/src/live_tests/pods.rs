//! Pods for the scenarios.

use serde_json::{Value, json};

use crate::live_tests::IMAGE;
use crate::live_tests::fake_api::Api;

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";

pub(super) fn pod(name: &str, script: &str, change: impl FnOnce(&mut Value)) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name, "namespace": "default", "uid": format!("u-{name}") },
        "spec": {
            "nodeName": "worker-1",
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "c", "image": IMAGE, "imagePullPolicy": "Never",
                "command": ["/bin/busybox", "sh", "-c", script],
            }],
        },
    });
    change(&mut pod["spec"]);
    pod
}

pub(super) fn put(api: &Api, pod: Value) {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    api.put(&format!("{PODS}/{name}"), pod);
}

pub(super) fn status(api: &Api, name: &str) -> Value {
    api.get(&format!("{PODS}/{name}")).map(|pod| pod["status"].clone()).unwrap_or_default()
}
