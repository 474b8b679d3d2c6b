//! The API's extension points in a running cluster: custom resources, webhooks, CEL, aggregation, identity providers,
//! and the protocols of clients other than kubectl.

pub(crate) mod backend;
mod http_proxy;
mod identity;
mod metrics_adapter;

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use e2e::binary::xebec;
use e2e::{Cluster, Kubectl, Output, Scenario, eventually};
use http::request::Parts;
use serde_json::{Value, json};
use testbed::process::ChildGuard;
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message};

use self::backend::Backend;
use crate::fixtures::{
    TIMEOUT, create_namespace, expect_rejection, get, manifests, object, pod, shared, wait_for_value,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "extensions::controllers_handle_custom_objects",
        run: controllers_handle_custom_objects,
    },
    Scenario {
        name: "extensions::every_master_calls_webhooks_in_pods",
        run: every_master_calls_webhooks_in_pods,
    },
    Scenario { name: "extensions::cel_rules_and_policies", run: cel_rules_and_policies },
    Scenario {
        name: "extensions::every_master_proxies_an_api_service",
        run: every_master_proxies_an_api_service,
    },
    Scenario { name: "extensions::metrics_adapter", run: metrics_adapter::scales_a_deployment },
    Scenario { name: "extensions::identity_providers", run: identity::providers_decide_and_are_reloaded },
    Scenario { name: "extensions::http_proxy", run: http_proxy::only_outside_addresses_are_proxied },
    Scenario { name: "extensions::client_protocols", run: client_protocols },
];

/// Creates a namespace, and the kind `Pool` in a group that is named after it.
fn with_pools(cluster: &Cluster, name: &str) -> Result<(Kubectl, String)> {
    let (kubectl, group) = (create_namespace(&cluster.kubectl()?, name)?, format!("{name}.example.com"));
    kubectl.apply(&manifests("extensions/crd.yaml", &[("GROUP", &group)])?)?;
    Ok((kubectl, group))
}

fn pool(group: &str, name: &str, spec: Value) -> String {
    object(&format!("{group}/v1"), "Pool", name, spec)
}

/// Serves `respond` behind the Service `backend` of a namespace.
fn with_backend(cluster: &Cluster, namespace: &str, respond: fn(&Parts, &Value) -> Value) -> Result<Backend> {
    let (kubectl, image) = (cluster.kubectl()?.within(namespace), cluster.registry()?);
    // Pods reach the host at the registry's address.
    let host = image.split(':').next().unwrap_or_default();
    let backend = Backend::start(host, &format!("backend.{namespace}.svc"), respond)?;
    let variables = [("IMAGE", &*image), ("HOST", host), ("PORT", &backend.port.to_string())];
    kubectl.apply(&manifests("extensions/backend.yaml", &variables)?)?;
    wait_for_value(&kubectl, &["endpointslices"], ".items[*].endpoints[*].conditions.ready", "true")?;
    Ok(backend)
}

/// Sends a GET with one header, and returns the status code and the body.
fn curl(url: &str, header: &str) -> Result<(u16, String)> {
    let curl = Command::new("curl")
        .args(["-sSk", "--max-time", "60", "-w", "\n%{http_code}", "-H", header, url])
        .output()?;
    let output = Output::from(curl).ok()?;
    let (body, code) = output.rsplit_once('\n').context("no status code")?;
    Ok((code.parse()?, body.to_owned()))
}

fn controllers_handle_custom_objects() -> Result<()> {
    let cluster = shared()?;
    let (kubectl, group) = with_pools(&cluster, "custom")?;
    let pools = format!("pools.{group}");
    // No retries: every master serves a CRD that is established.
    for master in cluster.masters()? {
        kubectl.at(&master).apply(&pool(&group, &master, json!({})))?;
    }
    kubectl.ok(&["create", "quota", "pools", &format!("--hard=count/{pools}=3")])?;
    let target = json!({"apiVersion": format!("{group}/v1"), "kind": "Pool", "name": "master-1"});
    let autoscaler = json!({"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 3});
    kubectl.apply(&object("autoscaling/v2", "HorizontalPodAutoscaler", "pool", autoscaler))?;
    wait_for_value(&kubectl, &["quota", "pools"], ".status.used.*", "3")?;
    expect_rejection(&kubectl, &pool(&group, "fourth", json!({})), "exceeded quota")?;
    wait_for_value(&kubectl, &[&pools, "master-1"], ".spec.size", "2")?;

    // Each owns the next: a custom object, a ConfigMap, another custom object.
    kubectl.create_config_map("link")?;
    for [owner, dependent] in
        [[[&*pools, "master-2"], ["configmap", "link"]], [["configmap", "link"], [&pools, "master-3"]]]
    {
        let found = kubectl.json(&["get", owner[0], owner[1]])?;
        let reference = json!({
            "apiVersion": found["apiVersion"], "kind": found["kind"], "name": owner[1], "uid": found["metadata"]["uid"],
        });
        let patch = json!({"metadata": {"ownerReferences": [reference]}}).to_string();
        kubectl.ok(&["patch", dependent[0], dependent[1], "--type=merge", "-p", &patch])?;
    }
    kubectl.ok(&["delete", &pools, "master-2"])?;
    wait_for_value(&kubectl, &[&pools], ".items[*].metadata.name", "master-1")?;
    wait_for_value(&kubectl, &["quota", "pools"], ".status.used.*", "1")?;

    let kubeconfig = cluster.dir().join("admin.kubeconfig").display().to_string();
    let history =
        xebec(&["history", &pools, "master-1", "-n", "custom", "-o", "json", "--kubeconfig", &kubeconfig])?;
    let history: Value = serde_json::from_str(&history.ok()?)?;
    let scaled_by = history["changes"][1]["user"].as_str().unwrap_or_default();
    ensure!(history["changes"][0]["verb"] == "create" && scaled_by.starts_with("system:"), "{history}");

    kubectl.ok(&["delete", "namespace", "custom", "--timeout=120s"])?;
    ensure!(get(&kubectl, &[&pools, "--all-namespaces"], ".items[*].metadata.name")?.is_empty());
    kubectl.ok(&["delete", "crd", &pools, "--timeout=120s"]).map(drop)
}

fn every_master_calls_webhooks_in_pods() -> Result<()> {
    let cluster = shared()?;
    let (kubectl, group) = with_pools(&cluster, "webhooks")?;
    let backend = with_backend(&cluster, "webhooks", |request, review| {
        let patch = json!([{"op": "add", "path": "/spec/zone", "value": "north"}]).to_string();
        let mut response = match request.uri.path() {
            "/mutate" => {
                json!({"allowed": true, "patchType": "JSONPatch", "patch": BASE64_STANDARD.encode(patch)})
            }
            _ => json!({"allowed": false, "status": {"message": "too large"}}),
        };
        response["uid"] = review["request"]["uid"].clone();
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
    })?;
    let webhooks = manifests("extensions/webhooks.yaml", &[("GROUP", &group), ("CA", &backend.ca_bundle())])?;
    kubectl.apply(&webhooks)?;
    admits_on_every_master(&cluster, &kubectl, &group)?;
    kubectl.ok(&["delete", "service", "backend"])?;
    expect_rejection(&kubectl, &pool(&group, "late", json!({})), "failed calling webhook")?;
    remove(&kubectl, "webhooks", &webhooks)
}

/// Checks that admission sets a pool's zone and rejects a large pool.
fn admits_on_every_master(cluster: &Cluster, kubectl: &Kubectl, group: &str) -> Result<()> {
    for master in cluster.masters()? {
        let kubectl = kubectl.at(&master);
        kubectl.apply(&pool(group, &master, json!({})))?;
        let zone = get(&kubectl, &[&format!("pools.{group}"), &master], ".spec.zone")?;
        ensure!(zone == "north", "{master} did not mutate the object: {zone:?}");
        expect_rejection(&kubectl, &pool(group, "large", json!({"size": 6})), "too large")?;
    }
    Ok(())
}

/// Deletes `manifests` and what [`with_pools`] created.
fn remove(kubectl: &Kubectl, name: &str, manifests: &str) -> Result<()> {
    kubectl.run_with_input(&["delete", "-f", "-"], manifests)?.ok()?;
    let (crd, namespace) = (format!("crd/pools.{name}.example.com"), format!("namespace/{name}"));
    kubectl.ok(&["delete", &crd, &namespace, "--wait=false"]).map(drop)
}

fn cel_rules_and_policies() -> Result<()> {
    let cluster = shared()?;
    let (kubectl, group) = with_pools(&cluster, "cel")?;
    let policies = manifests("extensions/policies.yaml", &[("GROUP", &group)])?;
    kubectl.apply(&policies)?;
    admits_on_every_master(&cluster, &kubectl, &group)?;
    expect_rejection(&kubectl, &pool(&group, "master-1", json!({"zone": "south"})), "zone is immutable")?;
    remove(&kubectl, "cel", &policies)
}

fn every_master_proxies_an_api_service() -> Result<()> {
    const NAME: &str = "v1.aggregated.example.com";
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "aggregated")?;
    let backend = with_backend(&cluster, "aggregated", |request, _| {
        let user = request.headers.get("x-remote-user").and_then(|user| user.to_str().ok());
        match request.uri.path() {
            "/apis/aggregated.example.com/v1" => json!({
                "apiVersion": "v1", "kind": "APIResourceList", "groupVersion": "aggregated.example.com/v1",
                "resources": [{"name": "callers", "kind": "Caller", "namespaced": false, "verbs": ["get"]}],
            }),
            _ => {
                json!({"apiVersion": "aggregated.example.com/v1", "kind": "Caller", "metadata": {"name": user}})
            }
        }
    })?;
    let spec = json!({
        "group": "aggregated.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": {"namespace": "aggregated", "name": "backend"}, "caBundle": backend.ca_bundle(),
    });
    kubectl.apply(&object("apiregistration.k8s.io/v1", "APIService", NAME, spec))?;
    wait_for_value(&kubectl, &["apiservice", NAME], ".status.conditions[0].reason", "Passed")?;
    for master in cluster.masters()? {
        wait_for_value(&kubectl.at(&master), &["caller", "me"], ".metadata.name", "kubernetes-admin")?;
    }
    kubectl.ok(&["delete", &format!("apiservice/{NAME}"), "namespace/aggregated", "--wait=false"]).map(drop)
}

fn client_protocols() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "protocols")?;
    let echo = ["nc", "-ll", "-p", "7", "-e", "cat"];
    kubectl.apply(&pod("echo", &cluster.registry()?, &echo, &json!({})))?;
    let mut proxy = ChildGuard(kubectl.command(&["proxy", "--port=0"]).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(proxy.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    let address = line.trim().rsplit(' ').next().unwrap_or_default();
    let path = "/api/v1/namespaces/protocols/pods/echo";
    for (path, accept, expected) in [
        (path, "application/vnd.kubernetes.protobuf", "k8s\0"),
        (path, "application/json;as=Table;v=v1beta1;g=meta.k8s.io", "meta.k8s.io/v1beta1"),
        ("/readyz/etcd", "*/*", "ok"),
    ] {
        let (code, body) = curl(&format!("http://{address}{path}"), &format!("Accept: {accept}"))?;
        ensure!(code == 200 && body.contains(expected), "{path} as {accept}: {code} {body}");
    }

    watch_over_websocket(&kubectl, address)?;

    wait_for_value(&kubectl, &["pod", "echo"], ".status.phase", "Running")?;
    for (protocol, message) in [
        ("v4.channel.k8s.io", Message::binary(&b"\0a"[..])),
        ("v4.base64.channel.k8s.io", Message::text("0YQ==")),
    ] {
        eventually(&format!("a port is forwarded with {protocol}"), TIMEOUT, || {
            let request =
                ClientRequestBuilder::new(format!("ws://{address}{path}/portforward?ports=7").parse()?);
            let stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let connected = tungstenite::client(request.with_sub_protocol(protocol), stream);
            let (mut socket, _) = connected.map_err(|error| anyhow!("{error}"))?;
            socket.send(message.clone())?;
            // Both channels start with the port number.
            let received = [socket.read()?, socket.read()?, socket.read()?];
            ensure!(received[2] == message, "{received:?}");
            Ok(())
        })?;
    }

    let metrics = format!("https://{}:10250/metrics", get(&kubectl, &["pod", "echo"], ".status.hostIP")?);
    let scrapes = |account: &str, expected: u16| {
        kubectl.ok(&["create", "serviceaccount", account])?;
        let header = format!("Authorization: Bearer {}", kubectl.ok(&["create", "token", account])?.trim());
        eventually(&format!("the kubelet responds to {account} with {expected}"), TIMEOUT, || {
            let (code, body) = curl(&metrics, &header)?;
            ensure!(code == expected, "{code} {body}");
            Ok(())
        })
    };
    let role = ["--clusterrole=system:kubelet-api-admin", "--serviceaccount=protocols:prometheus"];
    kubectl.ok(&[&["create", "clusterrolebinding", "scraper"], &role[..]].concat())?;
    scrapes("other", 403)?;
    scrapes("prometheus", 200)?;
    kubectl.ok(&["delete", "clusterrolebinding/scraper", "namespace/protocols", "--wait=false"]).map(drop)
}

/// Each event is one message, even if several are ready at once, and the end of the watch is a normal close.
fn watch_over_websocket(kubectl: &Kubectl, proxy: &str) -> Result<()> {
    ["a", "b"].into_iter().try_for_each(|name| kubectl.create_config_map(name))?;
    let query = "watch=true&timeoutSeconds=1&fieldSelector=metadata.name!%3Dkube-root-ca.crt";
    let url = format!("ws://{proxy}/api/v1/namespaces/protocols/configmaps?{query}");
    for accept in ["application/json", "application/vnd.kubernetes.protobuf"] {
        let stream = TcpStream::connect(proxy)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let request = ClientRequestBuilder::new(url.parse()?).with_header("Accept", accept);
        let (mut socket, _) = tungstenite::client(request, stream).map_err(|error| anyhow!("{error}"))?;
        for name in ["a", "b"] {
            match socket.read()? {
                Message::Text(text) => {
                    let event: Value = serde_json::from_str(&text)?;
                    ensure!(
                        event["type"] == "ADDED" && event["object"]["metadata"]["name"] == name,
                        "{event}"
                    );
                }
                other => {
                    ensure!(other.into_data().starts_with(b"\n\x05ADDED") && accept.ends_with("protobuf"))
                }
            }
        }
        let end = socket.read()?;
        ensure!(matches!(&end, Message::Close(Some(frame)) if u16::from(frame.code) == 1000), "{end:?}");
    }
    Ok(())
}
