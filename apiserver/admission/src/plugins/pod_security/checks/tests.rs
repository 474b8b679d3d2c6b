//! Tests of the Pod Security Standards checks and their messages.

use serde_json::json;

use super::*;

fn check(level: Level, version: Version, meta: Value, spec: Value, expected: &str) {
    let pod = json!({"metadata": meta, "spec": spec});
    assert_eq!(details(&violations(Standard { level, version }, &pod)), expected, "{pod}");
}

fn baseline(spec: Value, expected: &str) {
    check(Level::Baseline, Version::Latest, json!({}), spec, expected);
}

fn restricted(spec: Value, expected: &str) {
    check(Level::Restricted, Version::Latest, json!({}), spec, expected);
}

fn container(name: &str, security: Value) -> Value {
    json!({"name": name, "securityContext": security})
}

fn one(security: Value) -> Value {
    json!({"containers": [container("c", security)]})
}

/// Returns a pod spec that satisfies the restricted level, with one security context field overridden.
fn compliant(field: &str, value: Value) -> Value {
    let mut security = json!({
        "allowPrivilegeEscalation": false, "runAsNonRoot": true,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    security[field] = value;
    one(security)
}

#[test]
fn minimal_pod_passes_baseline_and_fails_restricted() {
    let plain = json!({"containers": [{"name": "nginx"}]});
    baseline(plain.clone(), "");
    check(Level::Privileged, Version::Latest, json!({}), json!({"hostPID": true}), "");
    restricted(
        plain,
        "allowPrivilegeEscalation != false (container \"nginx\" must set securityContext.allowPrivilegeEscalation=false), \
         unrestricted capabilities (container \"nginx\" must set securityContext.capabilities.drop=[\"ALL\"]), \
         runAsNonRoot != true (pod or container \"nginx\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or container \"nginx\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" \
         or \"Localhost\")",
    );
    restricted(compliant("readOnlyRootFilesystem", json!(true)), "");
}

#[test]
fn baseline_rejects_host_access() {
    baseline(
        json!({"hostNetwork": true, "hostPID": true, "containers": []}),
        "host namespaces (hostNetwork=true, hostPID=true)",
    );
    let privileged = json!({"privileged": true});
    baseline(
        json!({"containers": [container("b", privileged.clone())], "initContainers": [container("a", privileged)]}),
        "privileged (containers \"a\", \"b\" must not set securityContext.privileged=true)",
    );
    baseline(
        one(json!({"capabilities": {"add": ["NET_RAW", "CHOWN", "SYS_ADMIN"]}})),
        "non-default capabilities (container \"c\" must not include \"NET_RAW\", \"SYS_ADMIN\" in \
         securityContext.capabilities.add)",
    );
    baseline(
        json!({"containers": [], "volumes": [{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "emptyDir": {}}]}),
        "hostPath volumes (volume \"v\")",
    );
    baseline(
        json!({"containers": [{"name": "c", "ports": [{"hostPort": 80}, {"hostPort": 443}, {"containerPort": 1}]}]}),
        "hostPort (container \"c\" uses hostPorts 443, 80)",
    );
    baseline(
        one(json!({"procMount": "Unmasked"})),
        "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
    );
    baseline(
        json!({"securityContext": {"seccompProfile": {"type": "Unconfined"}}, "containers": []}),
        "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
    );
    baseline(
        one(json!({"seLinuxOptions": {"type": "spc_t", "user": "root"}})),
        "seLinuxOptions (container \"c\" set forbidden securityContext.seLinuxOptions: type \"spc_t\"; \
         user may not be set)",
    );
    baseline(
        json!({"securityContext": {"windowsOptions": {"hostProcess": true}}, "containers": []}),
        "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
    );
    baseline(
        one(json!({"appArmorProfile": {"type": "Unconfined"}})),
        "forbidden AppArmor profile (container \"c\" must not set AppArmor profile type to \"Unconfined\")",
    );
    let key = "container.apparmor.security.beta.kubernetes.io/c";
    check(
        Level::Baseline,
        Version::Latest,
        json!({"annotations": {key: "unconfined"}}),
        json!({"containers": []}),
        "forbidden AppArmor profile (annotation must not set AppArmor profile type to \
         container.apparmor.security.beta.kubernetes.io/c=\"unconfined\")",
    );
}

#[test]
fn checks_depend_on_the_policy_version() {
    let sysctl = json!({"containers": [], "securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}]}});
    baseline(sysctl.clone(), "");
    let forbidden = "forbidden sysctls (net.ipv4.tcp_rmem)";
    check(Level::Baseline, Version::Minor(31), json!({}), sysctl, forbidden);
    let probe = json!({"containers": [{"name": "c", "livenessProbe": {"httpGet": {"host": "10.0.0.1"}}}]});
    check(Level::Baseline, Version::Minor(33), json!({}), probe.clone(), "");
    baseline(probe, "probe or lifecycle host (container \"c\" uses probe or lifecycle host 10.0.0.1)");
    let windows = json!({"os": {"name": "windows"}, "securityContext": {"runAsNonRoot": true}, "containers": [{"name": "c"}]});
    restricted(windows, "");
    let keeps_capabilities = compliant("capabilities", json!({}));
    check(Level::Restricted, Version::Minor(21), json!({}), keeps_capabilities, "");
}

#[test]
fn restricted_checks_override_baseline_checks() {
    restricted(
        compliant("capabilities", json!({"drop": ["ALL"], "add": ["NET_BIND_SERVICE", "CHOWN"]})),
        "unrestricted capabilities (container \"c\" must not include \"CHOWN\" in securityContext.capabilities.add)",
    );
    let mut volumes = compliant("runAsNonRoot", json!(true));
    volumes["volumes"] =
        json!([{"name": "v", "hostPath": {}}, {"name": "w", "nfs": {}}, {"name": "x", "secret": {}}]);
    restricted(
        volumes,
        "restricted volume types (volumes \"v\", \"w\" use restricted volume types \"hostPath\", \"nfs\")",
    );
    restricted(
        compliant("runAsNonRoot", json!(false)),
        "runAsNonRoot != true (container \"c\" must not set securityContext.runAsNonRoot=false)",
    );
    restricted(compliant("runAsUser", json!(0)), "runAsUser=0 (container \"c\" must not set runAsUser=0)");
    restricted(
        compliant("seccompProfile", json!({"type": "Unconfined"})),
        "seccompProfile (container \"c\" must not set securityContext.seccompProfile.type to \"Unconfined\")",
    );
    restricted(
        compliant("allowPrivilegeEscalation", Value::Null),
        "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false)",
    );
}

#[test]
fn user_namespace_allows_root_and_at_baseline_an_unmasked_proc() {
    let isolated = |field: &str, value: Value| {
        let mut spec = compliant(field, value);
        spec["hostUsers"] = json!(false);
        spec
    };
    restricted(isolated("runAsNonRoot", json!(false)), "");
    restricted(isolated("runAsUser", json!(0)), "");
    let root = "runAsUser=0 (container \"c\" must not set runAsUser=0)";
    check(Level::Restricted, Version::Minor(34), json!({}), isolated("runAsUser", json!(0)), root);
    baseline(isolated("procMount", json!("Unmasked")), "");
    let unmasked = "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")";
    restricted(isolated("procMount", json!("Unmasked")), unmasked);
}
