//! Tests that invalid objects are rejected with upstream's messages.

mod jobs;
mod pods;
mod statuses;
mod storage;

use kinds::Kind;
use serde_json::{Value, json};

use crate::support::{check, check_update, kind, pod, with_metadata};

#[test]
fn metadata_is_checked_for_every_kind() {
    let config_map = kind("", "v1", "ConfigMap");
    check(config_map, json!({}), &[]);
    check(
        config_map,
        json!({"metadata": {"name": "A"}}),
        &[
            r#"metadata.name: Invalid value: "A": a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"#,
        ],
    );
    check(
        config_map,
        json!({"metadata": {"labels": {"a": "b c"}, "annotations": {"big": "x".repeat(300_000)}}}),
        &[
            r#"metadata.labels: Invalid value: "b c": a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')"#,
            "metadata.annotations: Too long: may not be more than 262144 bytes",
        ],
    );
    check(
        kind("rbac.authorization.k8s.io", "v1", "ClusterRole"),
        json!({"metadata": {"name": "system:a"}}),
        &[],
    );
    check_update(
        config_map,
        json!({}),
        |new| new["metadata"]["uid"] = json!("other"),
        &["metadata.uid: Invalid value: \"other\": field is immutable"],
    );
}

#[test]
fn config_map_and_secret_data_is_validated() {
    let config_map = kind("", "v1", "ConfigMap");
    check(
        config_map,
        json!({"data": {"a/b": "c"}}),
        &[
            "data[a/b]: Invalid value: \"a/b\": a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')",
        ],
    );
    check(
        config_map,
        json!({"data": {"a": "x".repeat(1024 * 1024 + 1)}}),
        &["[]: Too long: may not be more than 1048576 bytes"],
    );
    check_update(
        config_map,
        json!({"data": {"a": "b"}, "immutable": true}),
        |new| new["data"]["a"] = json!("c"),
        &["data: Forbidden: field is immutable when `immutable` is set"],
    );
    let secret = kind("", "v1", "Secret");
    check(
        secret,
        json!({"type": "kubernetes.io/tls", "data": {"tls.crt": ""}}),
        &["data[tls.key]: Required value"],
    );
    check_update(
        secret,
        json!({}),
        |new| new["type"] = json!("other"),
        &["type: Invalid value: \"other\": field is immutable"],
    );
}

#[test]
fn pod_spec_is_validated() {
    let kind = kind("", "v1", "Pod");
    check(kind, pod(), &[]);
    check(kind, json!({"spec": {}}), &["spec.containers: Required value"]);
    check(
        kind,
        json!({"spec": {"restartPolicy": "Sometimes", "containers": [
            {"name": "a", "ports": [{"containerPort": 70000}]},
            {"name": "a", "image": "b", "volumeMounts": [{"name": "v", "mountPath": "/v"}],
             "env": [{"name": "A", "valueFrom": {}}], "livenessProbe": {}},
        ]}}),
        &[
            "spec.containers[0].image: Required value",
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
            "spec.containers[1].env[0].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
            "spec.containers[1].volumeMounts[0].name: Not found: \"v\"",
            "spec.containers[1].livenessProbe: Required value: must specify a handler type",
            "spec.containers[1].name: Duplicate value: \"a\"",
            "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
        ],
    );
}

#[test]
fn pod_update_allows_only_mutable_fields() {
    let kind = kind("", "v1", "Pod");
    check_update(kind, pod(), |new| new["spec"]["containers"][0]["image"] = json!("b:2"), &[]);
    check_update(kind, pod(), |new| new["spec"]["activeDeadlineSeconds"] = json!(5), &[]);
    check_update(kind, pod(), |new| new["spec"]["tolerations"] = json!([{"operator": "Exists"}]), &[]);
    check_update(
        kind,
        pod(),
        |new| new["spec"]["nodeName"] = json!("n"),
        &[
            "spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),",
        ],
    );
    check_update(
        kind,
        pod(),
        |new| new["spec"]["containers"] = json!([]),
        &[
            "spec.containers: Required value",
            "spec.containers: Forbidden: pod updates may not add or remove containers",
        ],
    );
}

#[test]
fn service_spec_is_validated() {
    let kind = kind("", "v1", "Service");
    check(kind, json!({"spec": {"ports": [{"port": 80}]}}), &[]);
    check(kind, json!({"spec": {}}), &["spec.ports: Required value"]);
    check(kind, json!({"spec": {"clusterIP": "None"}}), &[]);
    check(
        kind,
        json!({"spec": {"type": "Other", "ports": [{"port": 80}, {"port": 0, "name": "b"}], "trafficDistribution": "Far"}}),
        &[
            "spec.ports[0].name: Required value",
            "spec.ports[1].port: Invalid value: 0: must be between 1 and 65535, inclusive",
            "spec.ports[1].targetPort: Invalid value: 0: must be between 1 and 65535, inclusive",
            "spec.type: Unsupported value: \"Other\": supported values: \"ClusterIP\", \"ExternalName\", \"LoadBalancer\", \"NodePort\"",
            "spec.trafficDistribution: Unsupported value: \"Far\": supported values: \"PreferClose\", \"PreferSameZone\", \"PreferSameNode\"",
        ],
    );
    check(
        kind,
        json!({"spec": {"ports": [{"port": 80}], "externalIPs": ["169.254.169.254"],
            "loadBalancerSourceRanges": ["10.0.0.0/33"], "healthCheckNodePort": 30000}}),
        &[
            "spec.externalIPs[0]: Invalid value: \"169.254.169.254\": may not be in the link-local range (169.254.0.0/16, fe80::/10)",
            "spec.LoadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'",
            "spec.LoadBalancerSourceRanges[0]: Invalid value: \"10.0.0.0/33\": must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
            "spec.healthCheckNodePort: Invalid value: 30000: may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'",
        ],
    );
    check_update(
        kind,
        json!({"spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 80}]}}),
        |new| new["spec"]["clusterIP"] = json!("10.0.0.2"),
        &["spec.clusterIPs[0]: Invalid value: [\"10.0.0.2\"]: may not change once set"],
    );
    // The defaulted `externalTrafficPolicy` is dropped together with the external IPs.
    check_update(
        kind,
        json!({"spec": {"clusterIP": "10.0.0.1", "externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]}}),
        |new| new["spec"]["externalIPs"] = json!([]),
        &[],
    );
}

#[test]
fn load_balancer_ingress_is_validated() {
    let check = |kind: &Kind, spec: Value, entry: Value, expected: &[&str]| {
        let old = with_metadata(kind, json!({"spec": spec}));
        let mut new = old.clone();
        new["status"]["loadBalancer"]["ingress"] = json!([entry]);
        let errors = kind.validate_status_update(&new, &old);
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors, expected, "{}", kind.gvk);
    };
    let service = kind("", "v1", "Service");
    let ingress = kind("networking.k8s.io", "v1", "Ingress");
    let balancer = || json!({"type": "LoadBalancer"});
    check(service, balancer(), json!({"ip": "192.0.2.1", "ipMode": "VIP"}), &[]);
    check(ingress, json!({}), json!({"ip": "192.0.2.1"}), &[]);
    check(
        service,
        json!({"type": "ClusterIP"}),
        json!({"ip": "192.0.2.1"}),
        &["status.loadBalancer.ingress: Forbidden: may only be used when `spec.type` is 'LoadBalancer'"],
    );
    check(
        service,
        balancer(),
        json!({"ip": "here"}),
        &[
            "status.loadBalancer.ingress[0].ip: Invalid value: \"here\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ],
    );
    check(
        ingress,
        json!({}),
        json!({"hostname": "192.0.2.1"}),
        &[
            "status.loadBalancer.ingress[0].hostname: Invalid value: \"192.0.2.1\": must be a DNS name, not an IP address",
        ],
    );
}

#[test]
fn workload_selectors_and_templates_are_validated() {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod()["spec"]});
    let deployment = kind("apps", "v1", "Deployment");
    let good = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    check(deployment, good.clone(), &[]);
    check(
        deployment,
        json!({"spec": {"selector": {"matchLabels": {"a": "c"}}, "template": template, "replicas": -1}}),
        &[
            "spec.template.metadata.labels: Invalid value: {\"a\":\"b\"}: `selector` does not match template `labels`",
            "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ],
    );
    check(
        deployment,
        json!({"spec": {"template": template}}),
        &[
            "spec.selector: Required value",
            "spec.template.metadata.labels: Invalid value: {\"a\":\"b\"}: `selector` does not match template `labels`",
        ],
    );
    for name in ["Deployment", "ReplicaSet", "DaemonSet"] {
        check_update(
            kind("apps", "v1", name),
            good.clone(),
            |new| {
                new["spec"]["selector"]["matchLabels"] = json!({"c": "d"});
                new["spec"]["template"]["metadata"]["labels"] = json!({"c": "d"});
            },
            &["spec.selector: Invalid value: {\"matchLabels\":{\"c\":\"d\"}}: field is immutable"],
        );
    }
    check_update(
        kind("apps", "v1", "StatefulSet"),
        good,
        |new| new["spec"]["serviceName"] = json!("other"),
        &[r#"spec.serviceName: Invalid value: "other": field is immutable"#],
    );
    let job = kind("batch", "v1", "Job");
    check(
        job,
        json!({"spec": {"template": template}}),
        &["spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\""],
    );
    let mut once = template.clone();
    once["spec"]["restartPolicy"] = json!("Never");
    check(job, json!({"spec": {"template": once}}), &[]);
    check(
        kind("batch", "v1", "CronJob"),
        json!({"spec": {"schedule": "*/5 * * * *", "jobTemplate": {"spec": {"template": once}}}}),
        &[],
    );
}
