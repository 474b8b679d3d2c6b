//! A cluster and a client on a host whose environment names a proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::{Cluster, Output, eventually};
use http::request::Parts;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::backend::Backend;
use super::with_backend;
use crate::fixtures::{TIMEOUT, create_namespace};

/// A `CONNECT` proxy, which stops on drop.
struct Proxy {
    url: String,
    state: Arc<Mutex<State>>,
    _runtime: Runtime,
}

#[derive(Default)]
struct State {
    /// The address behind each `host:port` that the proxy allows. Nothing else resolves these names.
    routes: BTreeMap<String, String>,
    requested: BTreeSet<String>,
}

impl Proxy {
    fn start() -> Result<Proxy> {
        let (runtime, state) = (Runtime::new()?, Arc::<Mutex<State>>::default());
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let (url, shared) = (format!("http://{}", listener.local_addr()?), Arc::clone(&state));
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, Arc::clone(&shared)));
            }
        });
        Ok(Proxy { url, state, _runtime: runtime })
    }

    /// Checks that exactly `expected` has been requested since the last check.
    fn expect(&self, expected: &[&str]) -> Result<()> {
        let requested = std::mem::take(&mut self.state.lock().requested);
        ensure!(requested.iter().eq(expected), "the proxy was asked for {requested:?}, not {expected:?}");
        Ok(())
    }
}

async fn relay(mut client: TcpStream, state: Arc<Mutex<State>>) -> Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await?.into());
    }
    let target = head.split(' ').nth(1).context("no target")?;
    state.lock().requested.insert(target.to_owned());
    let address = state.lock().routes.get(target).cloned().context("not allowed")?;
    let mut server = TcpStream::connect(address).await?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

fn deny(_: &Parts, review: &Value) -> Value {
    let response =
        json!({"uid": review["request"]["uid"], "allowed": false, "status": {"message": "reached"}});
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
}

pub(super) fn only_outside_addresses_are_proxied() -> Result<()> {
    let (temporary, proxy) = (tempfile::Builder::new().prefix("xebec-proxy-").tempdir()?, Proxy::start()?);
    let xebec = |variables: &[(&str, &str)], args: &[&str]| {
        let mut command = Command::new(binary()?);
        command.env_remove("NO_PROXY").env_remove("no_proxy").envs(variables.iter().copied());
        anyhow::Ok(Output::from(command.args(args).output()?))
    };
    let (dir, with_proxy) = (temporary.path().join("cluster"), [("HTTPS_PROXY", proxy.url.as_str())]);
    let cluster = Cluster::found_in(&dir)?;
    xebec(
        &with_proxy,
        &["up", "--detach", "--masters=1", "--workers=1", &format!("--dir={}", dir.display())],
    )?
    .ok()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "proxied")?;
    let calls_webhook = |client_config: Value| {
        let webhook = json!({
            "name": "deny.example.com", "clientConfig": client_config, "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}],
        });
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "deny"}, "webhooks": [webhook],
        });
        kubectl.apply(&configuration.to_string())?;
        let error = eventually("the webhook is called", TIMEOUT, || {
            let error = kubectl.run(&["create", "secret", "generic", "s", "--dry-run=server"])?.rejected()?;
            ensure!(error.contains("denied the request: reached"), "{error}");
            Ok(())
        });
        kubectl.ok(&["delete", "validatingwebhookconfiguration", "deny"])?;
        error
    };

    // The worker has joined, and the master reaches its kubelet and a Service.
    let inside = with_backend(&cluster, "proxied", deny)?;
    calls_webhook(
        json!({"service": {"namespace": "proxied", "name": "backend"}, "caBundle": inside.ca_bundle()}),
    )?;
    kubectl.ok(&["get", "--raw", "/api/v1/nodes/worker-1/proxy/healthz"])?;
    proxy.expect(&[])?;

    let outside = Backend::start("127.0.0.1", "webhook.invalid", deny)?;
    let master = cluster.url("master-1")?.replace("https://", "");
    let routes = [("webhook.invalid:443", format!("127.0.0.1:{}", outside.port)), ("kubernetes:443", master)];
    proxy.state.lock().routes = routes.map(|(name, address)| (name.to_owned(), address)).into();
    calls_webhook(json!({"url": "https://webhook.invalid/", "caBundle": outside.ca_bundle()}))?;
    proxy.expect(&["webhook.invalid:443"])?;

    // The client follows the environment, and a kubeconfig's `proxy-url` before it.
    let kubeconfig = temporary.path().join("kubeconfig");
    fs::copy(dir.join("admin.kubeconfig"), &kubeconfig)?;
    let flag = format!("--kubeconfig={}", kubeconfig.display());
    let get = ["get", "namespaces", &flag, "--context=master-1", "--server=https://kubernetes"];
    xebec(&with_proxy, &get)?.ok()?;
    proxy.expect(&["kubernetes:443"])?;
    let proxy_url = format!("--proxy-url={}", proxy.url);
    e2e::Kubectl::new("1.36", &kubeconfig)?.ok(&["config", "set-cluster", "master-1", &proxy_url])?;
    xebec(&[("NO_PROXY", "*")], &get)?.ok()?;
    proxy.expect(&["kubernetes:443"])?;

    // containerd pulls images, so it needs the variable too.
    let worker = cluster.pid("worker-1")?;
    let containerd =
        Output::from(Command::new("pgrep").args(["-P", &worker.to_string(), "containerd"]).output()?);
    let environment =
        fs::read(format!("/proc/{}/environ", containerd.ok()?.lines().next().unwrap_or_default()))?;
    let variable = format!("HTTPS_PROXY={}", proxy.url);
    ensure!(
        environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes()),
        "containerd lacks {variable}"
    );
    Ok(())
}
