//! Tests of the validation of Pod subresources, lifecycle hooks and security contexts.

use serde_json::{Value, json};

use crate::support::{check, kind, pod, with_metadata};

/// Updates a stored Pod through a subresource and compares all errors.
#[track_caller]
fn check_subresource(subresource: &str, old: &Value, change: impl Fn(&mut Value), expected: &[&str]) {
    let kind = kind("", "v1", "Pod");
    let old = with_metadata(kind, old.clone());
    let mut new = old.clone();
    change(&mut new);
    kind.apply_defaults(&mut new);
    kind.prepare_for_subresource_update(subresource, &mut new, &old);
    let errors = kind.validate_subresource_update(subresource, &new, &old);
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(errors, expected);
}

#[test]
fn gated_pod_gets_a_scheduling_gated_condition() {
    let reason = |gates: Value| {
        let mut pod = pod();
        pod["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["spec"]["schedulingGates"] = gates;
        kind("", "v1", "Pod").prepare_for_create(&mut pod);
        let condition = &pod["status"]["conditions"][0];
        json!([condition["type"], condition["reason"], condition["lastTransitionTime"]])
    };
    let gated = json!(["PodScheduled", "SchedulingGated", "2026-01-01T00:00:00Z"]);
    assert_eq!(reason(json!([{"name": "example.com/wait"}])), gated);
    assert_eq!(reason(json!([])), json!([null, null, null]));
}

#[test]
fn ephemeral_containers_can_only_be_added() {
    let debugger = |name: &str| json!({"name": name, "image": "busybox:1"});
    let mut debugged = pod();
    debugged["spec"]["ephemeralContainers"] = json!([debugger("d")]);
    let check = |change: &dyn Fn(&mut Value), expected: &[&str]| {
        check_subresource("ephemeralcontainers", &debugged, |new| change(&mut new["spec"]), expected);
    };
    check(&|spec| spec["ephemeralContainers"] = json!([debugger("e"), debugger("d")]), &[]);
    // Other changes in the request body are ignored.
    check(&|spec| spec["containers"][0]["image"] = json!("other:1"), &[]);
    check(
        &|spec| spec["ephemeralContainers"] = json!([debugger("e")]),
        &["spec.ephemeralContainers: Forbidden: existing ephemeral containers \"d\" may not be removed\n"],
    );
    check(
        &|spec| spec["ephemeralContainers"][0]["image"] = json!("busybox:2"),
        &["spec.ephemeralContainers: Forbidden: existing ephemeral containers \"d\" may not be changed\n"],
    );
    check(
        &|spec| spec["ephemeralContainers"] = json!([debugger("d"), debugger("a"), debugger("B_")]),
        &[
            "spec.ephemeralContainers[1].name: Duplicate value: \"a\"",
            "spec.ephemeralContainers[2].name: Invalid value: \"B_\": a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')",
        ],
    );
    let invalid = json!({
        "name": "e", "image": "busybox:1", "targetContainerName": "x",
        "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}},
        "livenessProbe": {"exec": {"command": ["true"]}}, "lifecycle": {"preStop": {"exec": {"command": ["true"]}}},
    });
    check(
        &|spec| spec["ephemeralContainers"] = json!([debugger("d"), invalid]),
        &[
            "spec.ephemeralContainers[1].lifecycle: Forbidden: cannot be set for an Ephemeral Container",
            "spec.ephemeralContainers[1].livenessProbe: Forbidden: cannot be set for an Ephemeral Container",
            "spec.ephemeralContainers[1].ports: Forbidden: cannot be set for an Ephemeral Container",
            "spec.ephemeralContainers[1].resources: Forbidden: cannot be set for an Ephemeral Container",
            "spec.ephemeralContainers[1].targetContainerName: Not found: \"x\"",
        ],
    );
    let mut mirror = pod();
    mirror["metadata"] = json!({"annotations": {"kubernetes.io/config.mirror": "x"}});
    check_subresource(
        "ephemeralcontainers",
        &mirror,
        |new| new["spec"]["ephemeralContainers"] = json!([debugger("d")]),
        &[": Forbidden: static pods do not support ephemeral containers"],
    );
}

#[test]
fn resize_allows_only_cpu_and_memory_changes() {
    let amounts = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": memory}});
    let old = json!({"spec": {
        "initContainers": [{"name": "i", "image": "a:1", "resources": amounts("1", "1Gi")}],
        "containers": [{"name": "a", "image": "a:1", "resources": amounts("1", "1Gi")}, {"name": "b", "image": "a:1"}],
    }});
    let check = |change: &dyn Fn(&mut Value), expected: &[&str]| {
        check_subresource("resize", &old, |new| change(&mut new["spec"]), expected);
    };
    check(&|spec| spec["containers"][0]["resources"] = amounts("2", "2Gi"), &[]);
    check(&|spec| spec["containers"][0]["resources"]["limits"] = json!({"cpu": "2"}), &[]);
    check(&|spec| spec["containers"][1]["resources"] = amounts("2", "2Gi"), &[]);
    check(&|spec| spec["containers"][0]["image"] = json!("other:1"), &[]);
    check(
        &|spec| spec["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}}),
        &["spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed"],
    );
    check(
        &|spec| spec["containers"][0]["resources"]["requests"]["ephemeral-storage"] = json!("1Gi"),
        &["spec: Forbidden: only cpu and memory resources are mutable"],
    );
    check(&|spec| spec["initContainers"][0]["resources"] = amounts("2", "1Gi"), &[]);
    check(
        &|spec| spec["containers"].as_array_mut().expect("containers").reverse(),
        &[
            "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize",
            "spec.containers[1].name: Forbidden: containers may not be renamed or reordered on resize",
        ],
    );
    let class = "Pod QOS Class may not change as a result of resizing";
    check_subresource(
        "resize",
        &pod(),
        |new| new["spec"]["containers"][0]["resources"] = amounts("1", "1Gi"),
        &[&format!("spec: Invalid value: \"BestEffort\": {class}")],
    );
    let mut running = old.clone();
    running["status"] = json!({"containerStatuses": [{"name": "a", "state": {"running": {}}}]});
    check_subresource(
        "resize",
        &running,
        |new| new["spec"]["containers"][0]["resources"] = amounts("2", "2Gi"),
        &["spec: Forbidden: Pod running on node without support for resize"],
    );
}

#[test]
fn resize_policy_must_agree_with_restart_policy() {
    let with = |restarts: &str, policies: Value| {
        let mut pod = pod();
        pod["spec"]["restartPolicy"] = json!(restarts);
        pod["spec"]["containers"][0]["resizePolicy"] = policies;
        pod
    };
    let policy =
        |resource: &str, restarts: &str| json!({"resourceName": resource, "restartPolicy": restarts});
    let all = json!([policy("cpu", "NotRequired"), policy("memory", "RestartContainer")]);
    let check = |pod: Value, expected: &[&str]| check(kind("", "v1", "Pod"), pod, expected);
    check(with("Always", all.clone()), &[]);
    check(
        with("Never", all),
        &[
            "spec.containers[0].resizePolicy: Invalid value: \"RestartContainer\": must be 'NotRequired' when pod `restartPolicy` is 'Never'",
        ],
    );
    check(
        with("Always", json!([policy("disk", "Sometimes"), policy("disk", "NotRequired")])),
        &[
            "spec.containers[0].resizePolicy: Unsupported value: \"disk\": supported values: \"cpu\", \"memory\"",
            "spec.containers[0].resizePolicy: Unsupported value: \"Sometimes\": supported values: \"NotRequired\", \"RestartContainer\"",
            "spec.containers[0].resizePolicy[1]: Duplicate value: \"disk\"",
            "spec.containers[0].resizePolicy: Unsupported value: \"disk\": supported values: \"cpu\", \"memory\"",
        ],
    );
}

#[test]
fn sleep_hook_cannot_exceed_the_grace_period() {
    let check = |seconds: i64, expected: &[&str]| {
        let mut pod = pod();
        pod["spec"]["terminationGracePeriodSeconds"] = json!(5);
        pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": seconds}}});
        check(kind("", "v1", "Pod"), pod, expected);
    };
    let path = "spec.containers[0].lifecycle.preStop.sleep";
    let detail = "must be non-negative and less than terminationGracePeriodSeconds (5)";
    check(0, &[]);
    check(5, &[]);
    check(6, &[&format!("{path}: Invalid value: 6: {detail}")]);
    check(-1, &[&format!("{path}: Invalid value: -1: {detail}")]);
}

#[test]
fn security_contexts_are_validated() {
    let kind = kind("", "v1", "Pod");
    let with = |pod_context: Value, container_context: Value| {
        let mut pod = pod();
        pod["spec"]["securityContext"] = pod_context;
        pod["spec"]["containers"][0]["securityContext"] = container_context;
        pod
    };
    check(
        kind,
        with(
            json!({
                "runAsUser": 1000, "fsGroup": 0, "seccompProfile": {"type": "RuntimeDefault"},
                "sysctls": [{"name": "net/ipv4/tcp_syncookies", "value": "1"}, {"name": "kernel.shm_rmid_forced", "value": "1"}],
            }),
            json!({
                "seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"},
                "appArmorProfile": {"type": "Unconfined"},
            }),
        ),
        &[],
    );
    check(
        kind,
        with(
            json!({
                "runAsUser": -1, "supplementalGroups": [1, -2], "seccompProfile": {"type": "Odd"},
                "sysctls": [{"name": "Kernel.x", "value": "1"}, {"name": "a.b", "value": "1"}, {"name": "a.b", "value": "2"}],
            }),
            json!({
                "seccompProfile": {"type": "Localhost"},
                "appArmorProfile": {"type": "RuntimeDefault", "localhostProfile": "p"},
            }),
        ),
        &[
            "spec.containers[0].securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost",
            "spec.containers[0].securityContext.appArmorProfile.localhostProfile: Invalid value: \"p\": can only be set when AppArmor type is Localhost",
            "spec.securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive",
            "spec.securityContext.supplementalGroups[1]: Invalid value: -2: must be between 0 and 2147483647, inclusive",
            r#"spec.securityContext.sysctls[0].name: Invalid value: "Kernel.x": must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$"#,
            "spec.securityContext.sysctls[2].name: Duplicate value: \"a.b\"",
            "spec.securityContext.seccompProfile.type: Unsupported value: \"Odd\": supported values: \"Localhost\", \"RuntimeDefault\", \"Unconfined\"",
        ],
    );
}

#[test]
fn size_of_pods_and_templates_is_limited() {
    let named = |count: usize| (0..count).map(|n| json!({"name": format!("a{n}")})).collect::<Value>();
    let containers: Value = (0..4097).map(|n| json!({"name": format!("a{n}"), "image": "a:1"})).collect();
    let sources = vec![json!({"secret": {"name": "a"}}); 1025];
    for (field, value, expected) in [
        ("volumes", named(1025), "spec.volumes: Too many: 1025: must have at most 1024 items"),
        ("containers", containers, "spec.containers: Too many: 4097: must have at most 4096 items"),
        (
            "volumes",
            json!([{"name": "a", "projected": {"sources": sources}}]),
            "spec.volumes: Forbidden: may not have more than 1024 projected sources in all",
        ),
        (
            "topologySpreadConstraints",
            json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {},
                "matchLabelKeys": vec!["a"; 4096]}]),
            "spec: Forbidden: may not have more than 4096 values in podAffinity, podAntiAffinity and \
             topologySpreadConstraints together",
        ),
        (
            "imagePullSecrets",
            named(32_768),
            "spec: Forbidden: may not contain more than 32768 objects, such as variables and mounts",
        ),
    ] {
        let mut pod = pod();
        pod["spec"][field] = value;
        check(kind("", "v1", "PodTemplate"), json!({"template": pod}), &[&format!("template.{expected}")]);
        check(kind("", "v1", "Pod"), pod, &[expected]);
    }
}

#[test]
fn label_keys_cannot_multiply_a_pod_before_it_is_validated() {
    let merged_requirements = |value_bytes: usize, keys: usize| {
        let mut pod = pod();
        pod["metadata"]["labels"] = json!({"a": "x".repeat(value_bytes)});
        pod["spec"]["topologySpreadConstraints"] =
            json!([{"labelSelector": {}, "matchLabelKeys": vec!["a"; keys]}]);
        kind("", "v1", "Pod").prepare_for_create(&mut pod);
        let selector = &pod["spec"]["topologySpreadConstraints"][0]["labelSelector"];
        selector["matchExpressions"].as_array().map_or(0, Vec::len)
    };
    assert_eq!(merged_requirements(63, 100), 100);
    assert_eq!(merged_requirements(64, 100), 0);
    assert_eq!(merged_requirements(1, 5000), 0);
}
