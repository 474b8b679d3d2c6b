//! Tests of the warnings for valid but suspicious objects.

use serde_json::{Value, json};

use crate::support::{kind, pod, with_metadata};

/// Compares all warnings from creating an object.
#[track_caller]
fn check(group: &str, name: &str, object: Value, expected: &[&str]) {
    let kind = kind(group, "v1", name);
    assert_eq!(kind.warnings(&with_metadata(kind, object), None), expected);
}

/// Compares all warnings from creating a Pod with `field` set in its spec.
#[track_caller]
fn check_pod(field: &str, value: Value, expected: &[&str]) {
    let mut pod = pod();
    pod["spec"][field] = value;
    check("", "Pod", pod, expected);
}

#[test]
fn conflicting_container_settings_produce_warnings() {
    check("", "Pod", pod(), &[]);
    let containers = json!([
        {"name": "a", "image": "a:1",
         "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}, {"name": "A", "value": "3"}],
         "ports": [{"containerPort": 80, "name": "web"}, {"containerPort": 81}]},
        {"name": "b", "image": "b:1", "resources": {"limits": {"memory": "100m"}},
         "ports": [{"containerPort": 80}, {"containerPort": 82, "name": "web"},
            {"containerPort": 81, "hostPort": 81}, {"containerPort": 80, "protocol": "UDP"}]},
    ]);
    check_pod(
        "containers",
        containers,
        &[
            "spec.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply",
            "spec.containers[1].resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer",
            "spec.containers[1].resources.requests[memory]: fractional byte value \"100m\" is invalid, must be an integer",
            "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
            "spec.containers[1].ports[1]: duplicate port name \"web\" with spec.containers[0].ports[0], services and probes that select ports by name will use spec.containers[0].ports[0]",
            "spec.containers[1].ports[2]: overlapping port definition with spec.containers[0].ports[1]",
        ],
    );
}

#[test]
fn deprecated_labels_and_null_selectors_produce_warnings() {
    check_pod(
        "nodeSelector",
        json!({"beta.kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}),
        &[
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
        ],
    );
    let zone = "failure-domain.beta.kubernetes.io/zone";
    check_pod(
        "topologySpreadConstraints",
        json!([{"topologyKey": zone, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]),
        &[
            "spec.topologySpreadConstraints[0].topologyKey: failure-domain.beta.kubernetes.io/zone is deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
            "spec.topologySpreadConstraints[0].labelSelector: a null labelSelector results in matching no pod",
        ],
    );
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let expressions = json!([{"key": zone, "operator": "Exists"}]);
    check_pod(
        "affinity",
        json!({
            "nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": expressions}]}},
            "podAntiAffinity": {required: [{"topologyKey": "a", "labelSelector": {}}, {"topologyKey": "a"}]},
        }),
        &[
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key: failure-domain.beta.kubernetes.io/zone is deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
            "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[1].labelSelector: a null labelSelector results in matching no pod",
        ],
    );
    check_pod(
        "imagePullSecrets",
        json!([{"name": "a"}, {"name": "a"}]),
        &["spec.imagePullSecrets[1].name: duplicate name \"a\""],
    );
}

#[test]
fn dotted_pod_name_and_ingress_class_annotation_produce_warnings() {
    let mut dotted = pod();
    dotted["metadata"]["name"] = json!("a.b");
    check(
        "",
        "Pod",
        dotted,
        &[
            "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [must not contain dots]",
        ],
    );
    let annotated = json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "x"}}});
    check(
        "networking.k8s.io",
        "Ingress",
        annotated,
        &[
            "annotation \"kubernetes.io/ingress.class\" is deprecated, please use 'spec.ingressClassName' instead",
        ],
    );
}

#[test]
fn metadata_update_does_not_repeat_warnings() {
    let kind = kind("apps", "v1", "Deployment");
    let mut template = pod();
    template["spec"]["nodeSelector"] = json!({"beta.kubernetes.io/os": "linux"});
    let old = with_metadata(kind, json!({"spec": {"template": template}}));
    let mut new = old.clone();
    new["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(kind.warnings(&new, Some(&old)), Vec::<String>::new());
    new["spec"]["paused"] = json!(true);
    assert_eq!(
        kind.warnings(&new, Some(&old)),
        [
            "spec.template.spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead"
        ]
    );
}

#[test]
fn selinux_labels_are_reported_as_not_enforced() {
    let warning = "spec.securityContext.seLinuxOptions: stored but not enforced by this cluster: SELinux labels are not applied";
    check_pod("securityContext", json!({"seLinuxOptions": {"level": "s0:c1"}}), &[warning]);
}

#[test]
fn only_the_unsupported_value_of_a_field_is_reported() {
    let volumes = json!([{"name": "a", "emptyDir": {"medium": "Memory"}}, {"name": "b", "emptyDir": {"medium": "HugePages-2Mi"}}]);
    let warning = "spec.volumes[1].emptyDir.medium: stored but not enforced by this cluster: workers have no huge pages";
    check_pod("volumes", volumes, &[warning]);
}

#[test]
fn overlapping_paths_in_a_volume_produce_a_warning() {
    let items = json!([{"key": "a", "path": "x"}, {"key": "b", "path": "x"}]);
    check_pod(
        "volumes",
        json!([{"name": "v", "configMap": {"name": "c", "items": items}}]),
        &[r#"volume "v" (ConfigMap "c"): overlapping paths: "x" with "x""#],
    );
}

#[test]
fn parts_of_a_service_that_the_proxy_ignores_produce_warnings() {
    let warnings = |ports: &[u16], addresses: u8| {
        let ports: Value = ports.iter().map(|port| json!({"port": port})).collect();
        let addresses: Value = (0..addresses).map(|n| format!("192.0.2.{n}")).collect();
        let kind = kind("", "v1", "Service");
        let service = with_metadata(kind, json!({"spec": {"ports": ports, "externalIPs": addresses}}));
        kind.warnings(&service, None).join("\n")
    };
    assert!(warnings(&[80, 6443], 1).contains("ignored for port 6443"));
    assert_eq!(warnings(&[80, 6443], 0), "");
    let many = Vec::from_iter(1..=1000);
    assert!(warnings(&many, 100).contains("not served") && !warnings(&many, 10).contains("not served"));
}
