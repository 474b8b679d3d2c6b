//! The shared cluster, and the manifests and waits that several scenarios use.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Cluster, Kubectl, eventually, is_acceptance};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Timeout for conditions that depend on controllers and container starts.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for conditions that hold almost immediately.
pub(crate) const SOON: Duration = Duration::from_secs(3);

/// The shared cluster, started on first use.
static SHARED: Mutex<Option<Arc<Cluster>>> = Mutex::new(None);

/// Returns the `xebec up` flags of the shared cluster. Two workers are enough for cross-node tests;
/// acceptance runs use three.
pub(crate) fn shared_flags() -> [&'static str; 4] {
    ["--masters", "3", "--workers", if is_acceptance() { "3" } else { "2" }]
}

/// Returns the shared cluster.
pub(crate) fn shared() -> Result<Arc<Cluster>> {
    shared_with(&shared_flags())
}

/// Returns the shared cluster of a group whose scenarios all pass the same `flags` of `xebec up`.
pub(crate) fn shared_with(flags: &[&str]) -> Result<Arc<Cluster>> {
    let mut shared = SHARED.lock();
    match &*shared {
        Some(cluster) => Ok(cluster.clone()),
        None => {
            let cluster = Arc::new(Cluster::up(flags)?);
            *shared = Some(cluster.clone());
            Ok(cluster)
        }
    }
}

/// Tears down the shared cluster, if it was started.
pub(crate) fn stop_shared() {
    SHARED.lock().take();
}

/// Creates a namespace for a scenario and waits until it accepts pods.
pub(crate) fn create_namespace(kubectl: &Kubectl, namespace: &str) -> Result<Kubectl> {
    kubectl.ok(&["create", "namespace", namespace])?;
    let kubectl = kubectl.within(namespace);
    // Admission rejects pods until the controller has created the default ServiceAccount.
    eventually("the default ServiceAccount exists", TIMEOUT, || {
        kubectl.ok(&["get", "serviceaccount", "default"])
    })?;
    Ok(kubectl)
}

/// Returns a Deployment of web servers that respond with their image tag.
pub(crate) fn server(name: &str, image: &str, replicas: u32) -> String {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "web", "image": image, "ports": [{"containerPort": 8080}],
                        "command": ["httpd", "-f", "-p", "8080", "-h", "/var/www"],
                        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1},
                    }],
                },
            },
        },
    })
    .to_string()
}

/// Returns the manifest of a single-container pod, with the fields of `spec` overriding the defaults.
pub(crate) fn pod(name: &str, image: &str, command: &[&str], spec: &Value) -> String {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": command}],
        },
    });
    for (key, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][key] = value.clone();
    }
    pod.to_string()
}

/// Returns the manifest of an object with the given spec.
pub(crate) fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> String {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string()
}

/// Returns a pod template with one container.
pub(crate) fn template(image: &str, script: &str, more: &Value) -> Value {
    let mut template = json!({
        "metadata": {"labels": {"app": "a"}},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": ["sh", "-c", script]}],
        },
    });
    for (key, value) in more.as_object().into_iter().flatten() {
        template["spec"][key] = value.clone();
    }
    template
}

/// Rejects updates of the `resources` in an API `group` if the CEL expression `when` holds, until the policy binding `no` is deleted.
pub(crate) fn deny_updates(kubectl: &Kubectl, group: &str, resources: &[&str], when: &str) -> Result<()> {
    const ADMISSION: &str = "admissionregistration.k8s.io/v1";
    let rule =
        json!({"apiGroups": [group], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": resources});
    let validation = json!({"expression": format!("!({when})"), "message": "not now"});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "no", "validationActions": ["Deny"]});
    kubectl.apply(&object(ADMISSION, "ValidatingAdmissionPolicy", "no", policy))?;
    kubectl.apply(&object(ADMISSION, "ValidatingAdmissionPolicyBinding", "no", binding)).map(drop)
}

/// Returns a base64-encoded CSR for a new key.
pub(crate) fn certificate_request(subject: &str) -> Result<String> {
    let script = "openssl req -new -newkey rsa:2048 -nodes -keyout /dev/null -subj \"$0\" | base64 -w0";
    let made = Command::new("sh").args(["-c", script, subject]).output()?;
    ensure!(!made.stdout.is_empty(), "{}", String::from_utf8_lossy(&made.stderr));
    Ok(String::from_utf8(made.stdout)?)
}

/// Returns the result of a JSONPath query.
pub(crate) fn get(kubectl: &Kubectl, what: &[&str], path: &str) -> Result<String> {
    let output = format!("jsonpath={{{path}}}");
    kubectl.ok(&[&["get"], what, &["-o", &output]].concat())
}

/// Waits until a JSONPath query returns `expected`.
pub(crate) fn wait_for_value(kubectl: &Kubectl, what: &[&str], path: &str, expected: &str) -> Result<()> {
    eventually(&format!("{} {path} is {expected:?}", what.join(" ")), TIMEOUT, || {
        let found = get(kubectl, what, path)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
}

/// Waits for an Event with `reason` about an object of `kind`.
pub(crate) fn wait_for_event(kubectl: &Kubectl, kind: &str, reason: &str) -> Result<()> {
    let selector = format!("involvedObject.kind={kind},reason={reason}");
    eventually(&format!("an event {reason} of a {kind}"), TIMEOUT, || {
        let found = kubectl.ok(&["get", "events", "--field-selector", &selector, "-o", "name"])?;
        ensure!(!found.trim().is_empty(), "none");
        Ok(())
    })
}

/// Returns the path of a file in `testdata`.
pub(crate) fn testdata(name: &str) -> String {
    format!("{}/testdata/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Returns the manifests in a file of `testdata`, with each `$NAME` replaced by its value.
pub(crate) fn manifests(name: &str, variables: &[(&str, &str)]) -> Result<String> {
    let text = std::fs::read_to_string(testdata(name))?;
    Ok(variables.iter().fold(text, |text, (name, value)| text.replace(&format!("${name}"), value)))
}

/// Applies `manifests` and expects a rejection that contains `reason`.
pub(crate) fn expect_rejection(kubectl: &Kubectl, manifests: &str, reason: &str) -> Result<()> {
    let error = kubectl.run_with_input(&["apply", "-f", "-"], manifests)?.rejected()?;
    ensure!(error.contains(reason), "expected {reason:?} in: {error}");
    Ok(())
}

/// Returns the body of an HTTP GET.
pub(crate) fn fetch(url: &str) -> Result<String> {
    let output = Command::new("curl").args(["-sS", "--max-time", "3", url]).output()?;
    ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
