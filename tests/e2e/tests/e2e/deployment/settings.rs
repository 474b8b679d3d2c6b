//! A master with the settings that users of k3s change most, and a rotation of its ServiceAccount signing key.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::registry::Registry;
use e2e::{Kubectl, eventually, is_acceptance};
use serde_json::json;
use testbed::lan::Bridge;

use super::{BRIDGE, Machine, NETWORK, NODE_CONFIG, READY};
use crate::fixtures::{TIMEOUT, object, pod};

const MOUNTED_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

pub(super) fn settings_and_token_key_rotation() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let dir = tempfile::Builder::new().prefix("xebec-deployment-").tempdir()?;
    let registry = format!("{NETWORK}.254:5000");
    let _images = Registry::start(dir.path().join("registry"), &registry)?;
    let registries = dir.path().join("registries.yaml");
    let mirror = json!({"endpoint": [format!("http://{registry}")], "rewrite": {"^team/(.*)-app": "$1"}});
    fs::write(&registries, json!({"mirrors": {"mirrored.invalid": mirror, "quay.io": null}}).to_string())?;
    let config = format!(
        "new-cluster: true\nnode: true\nnode-taint: none\nnode-ip: {NETWORK}.21\nhttps-listen-port: 7443\n\
         node-external-ip: 192.0.2.1\nmax-pods: 200\nservice-node-port-range: 80-32767\n\
         default-unreachable-toleration-seconds: 20\ndns-host: [nas.example=192.0.2.9]\nprivate-registry: {}\n{NODE_CONFIG}",
        registries.display()
    );
    let mut host = Machine::new("a", 1, &config)?;
    host.run(&format!("ip address add {NETWORK}.21/24 dev eth0"))?.ok()?;
    host.rejects("xebec worker", "has no effect on `xebec worker`")?;
    host.start("xebec master")?;
    host.rejects("xebec master --https-listen-port 6443", "cannot be changed")?;

    let kubectl = Kubectl::new("1.36", &host.path("lib/admin.kubeconfig"))?;
    let expect = |name: &str, path: &str, expected: &str| {
        eventually(&format!("{name} has {expected}"), TIMEOUT, || {
            let found = kubectl.ok(&["get", name, &format!("--output=jsonpath={path}")])?;
            ensure!(found == expected, "{found}");
            Ok(())
        })
    };
    expect(
        "node/a",
        "{.status.addresses[*].address} {.status.capacity.pods}",
        &format!("{NETWORK}.21 192.0.2.1 a 200"),
    )?;
    expect("endpoints/kubernetes", "{..ip}:{..port}", &format!("{NETWORK}.21:7443"))?;
    let service = |port: u16| {
        kubectl.apply(&object(
            "v1",
            "Service",
            "web",
            json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}),
        ))
    };
    for port in [7443, 10250] {
        ensure!(service(port).is_err_and(|error| format!("{error:#}").contains("reserved")), "{port}");
    }
    service(80)?;
    let manifest = pod("app", "mirrored.invalid/team/busybox-app:1", &["sleep", "3600"], &json!({}));
    eventually("the pod is created", READY, || kubectl.apply(&manifest))?;
    expect("pod/app", "{.status.phase} {..tolerationSeconds}", "Running 300 20")?;
    eventually("the host entry resolves", READY, || {
        let output = kubectl.run(&["exec", "app", "--", "nslookup", "nas.example."])?;
        ensure!(output.out.contains("192.0.2.9"), "{output:?}");
        Ok(())
    })?;

    rotate_token_key(&host, &kubectl)?;

    host.kill()?;
    host.start("env JOURNAL_STREAM=$(stat -c %d:%i log) xebec master --tls-san changed.example")?;
    let log = host.log();
    let has_line = |priority: &str, text: &str| {
        log.lines().any(|line| line.starts_with(priority) && line.contains(text))
    };
    ensure!(has_line("<4>", "shared settings changed") && has_line("<6>", "admin kubeconfig"), "{log}");
    Ok(())
}

fn rotate_token_key(host: &Machine, kubectl: &Kubectl) -> Result<()> {
    let anonymous = Kubectl::new("1.36", Path::new("/dev/null"))?;
    let server = format!("--server=https://{NETWORK}.21:7443");
    let is_valid = |token: &str| -> Result<bool> {
        let token = format!("--token={}", token.trim());
        let output =
            anonymous.run(&[&server, "--insecure-skip-tls-verify", &token, "get", "--raw", "/api"])?;
        ensure!(output.code == 0 || output.err.contains("logged in"), "{output:?}");
        Ok(output.code == 0)
    };
    let create = || kubectl.ok(&["create", "token", "default"]);
    let key_count =
        || anyhow::Ok(kubectl.ok(&["get", "--raw", "/openid/v1/jwks"])?.matches("\"kid\"").count());
    let wait_until_valid = |what: &str, read: &[&str]| {
        eventually(what, TIMEOUT, || is_valid(&kubectl.ok(read)?)?.then_some(()).context("it is rejected"))
    };
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": "robot", "annotations": {"kubernetes.io/service-account.name": "default"}},
    });
    kubectl.apply(&secret.to_string())?;
    let read_secret = ["get", "secret", "robot", "--output=go-template={{.data.token | base64decode}}"];
    wait_until_valid("the Secret has a token", &read_secret)?;

    let old = create()?;
    host.run("xebec certs rotate --service-account")?.ok()?;
    let new = create()?;
    ensure!(is_valid(&old)? && is_valid(&new)? && key_count()? == 2);
    ensure!(host.run("xebec certs check")?.ok()?.contains("--service-account --finish"));
    // Waiting for pods takes minutes.
    let force = if is_acceptance() { "" } else { " --force" };
    host.run(&format!("xebec certs rotate --service-account --finish{force}"))?.ok()?;
    ensure!(!is_valid(&old)? && is_valid(&new)? && key_count()? == 1);
    wait_until_valid("the Secret has a new token", &read_secret)?;
    if is_acceptance() {
        ensure!(
            is_valid(&kubectl.ok(&["exec", "app", "--", "cat", MOUNTED_TOKEN])?)?,
            "the pod has an old token"
        );
    }
    Ok(())
}
