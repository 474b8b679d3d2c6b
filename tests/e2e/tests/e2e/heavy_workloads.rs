//! Heavy but legitimate use of the API gets no error. Ordinary service accounts send every request once, and the same
//! workloads run against kube-apiserver as a control.

mod client;
mod custom_resources;
mod traffic;
mod webhook;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ::client::tls::{ClientTls, Trust};
use anyhow::{Context, Result, anyhow, ensure};
use e2e::etcd::Etcd;
use e2e::upstream::{self, KubeApiServer};
use e2e::{Cluster, Scenario, check_interrupt, eventually, note, rounds};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use serde_json::json;
use tokio::runtime::Runtime;

use self::client::Client;
use crate::extensions::backend::Backend;
use crate::fixtures::TIMEOUT;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "heavy_workloads::on_xebec", run: on_xebec }];

/// These build kube-apiserver and etcd.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "heavy_workloads::control_on_kube_apiserver", run: control_on_kube_apiserver }];

const NAMESPACE: &str = "heavy";
const CONFIG_MAPS: &str = "/api/v1/namespaces/heavy/configmaps";
const SECRETS: &str = "/api/v1/namespaces/heavy/secrets";
/// A workload that takes longer has stalled. A server gives up on a single request after one minute.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(240);

fn on_xebec() -> Result<()> {
    let cluster = Cluster::up(&["--masters", &rounds(1, 3).to_string(), "--workers", "0"])?;
    Suite::prepare(&cluster.url("master-1")?, &cluster.admin_tls()?)?.run()
}

fn control_on_kube_apiserver() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = dir.path().join("pki");
    upstream::write_kubeadm_pki(&pki)?;
    let etcd = Etcd::start_program(&upstream::program("etcd")?, &dir.path().join("etcd"), "")?;
    let server = KubeApiServer::start(&pki, etcd.endpoint(), &[])?;
    let read = |name: &str| std::fs::read_to_string(pki.join(name));
    let identity = Some((read("admin.crt")?, read("admin.key")?));
    Suite::prepare(&server.api.url, &ClientTls { trust: Trust::Ca(read("ca.crt")?), identity })?.run()
}

/// A namespace with the accounts and objects that the workloads need.
pub(crate) struct Suite {
    /// Only installs CRDs.
    admin: Client,
    /// The account that carries the load.
    operator: Client,
    /// Other accounts of the same namespace.
    neighbors: Vec<Client>,
    _webhook: Backend,
    runtime: Runtime,
}

impl Suite {
    pub(crate) fn prepare(url: &str, admin_tls: &ClientTls) -> Result<Suite> {
        let address: SocketAddr = url.trim_start_matches("https://").trim_end_matches('/').parse()?;
        let (runtime, admin) = (Runtime::new()?, Client::new(address, admin_tls, None)?);
        let names = ["operator", "neighbor-1", "neighbor-2", "neighbor-3"];
        let mut accounts = Vec::new();
        for token in runtime.block_on(create_accounts(&admin, &names))? {
            let tls = ClientTls { identity: None, ..admin_tls.clone() };
            accounts.push(Client::new(address, &tls, Some(token))?);
        }
        let operator = accounts.remove(0);
        runtime.block_on(traffic::prepare(&admin))?;
        let backend = webhook::start(operator.clone())?;
        runtime.block_on(webhook::register(&admin, &backend))?;
        eventually("the role and the webhooks are in force", TIMEOUT, || {
            runtime.block_on(webhook::expect_in_force(&operator))
        })?;
        Ok(Suite { admin, operator, neighbors: accounts, _webhook: backend, runtime })
    }

    /// Runs each workload once, and reports all that fail. That adds up to 125 MiB to the store's history.
    pub(crate) fn run(&self) -> Result<()> {
        let operator = &self.operator;
        self.run_each(vec![
            ("small requests", traffic::small_requests(operator).boxed_local()),
            ("large lists", traffic::large_lists(operator).boxed_local()),
            ("large writes", traffic::large_writes(operator).boxed_local()),
            ("Helm releases", traffic::helm_releases(operator).boxed_local()),
            ("chunked bodies", traffic::chunked_bodies(operator).boxed_local()),
            ("watches", traffic::watches(operator).boxed_local()),
            ("a slow account", traffic::slow_account(operator, &self.neighbors).boxed_local()),
            ("webhooks that call back", webhook::updates(operator).boxed_local()),
            ("public patterns", custom_resources::public_patterns(&self.admin, operator).boxed_local()),
        ])
    }

    /// Runs only the workloads that add almost nothing to the store's history.
    pub(crate) fn run_without_large_writes(&self) -> Result<()> {
        let operator = &self.operator;
        self.run_each(vec![
            ("small requests", traffic::small_requests(operator).boxed_local()),
            ("large lists", traffic::large_lists(operator).boxed_local()),
            ("chunked bodies", traffic::chunked_bodies(operator).boxed_local()),
            ("watches", traffic::watches(operator).boxed_local()),
            ("public patterns", custom_resources::public_patterns(&self.admin, operator).boxed_local()),
        ])
    }

    fn run_each(&self, workloads: Vec<(&str, LocalBoxFuture<'_, Result<()>>)>) -> Result<()> {
        let (mut durations, mut failures) = (Vec::new(), Vec::new());
        for (name, workload) in workloads {
            check_interrupt()?;
            let started = Instant::now();
            let outcome =
                self.runtime.block_on(async { tokio::time::timeout(WORKLOAD_TIMEOUT, workload).await });
            durations.push(format!("{name} {:.1} s", started.elapsed().as_secs_f64()));
            if let Err(error) = outcome.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
                failures.push(format!("{name}: {error:#}"));
            }
        }
        note(durations.join(", "));
        ensure!(failures.is_empty(), "{} workloads failed:\n{}", failures.len(), failures.join("\n"));
        Ok(())
    }
}

/// Creates service accounts that share a role in [`NAMESPACE`], and returns their tokens.
async fn create_accounts(admin: &Client, names: &[&str]) -> Result<Vec<String>> {
    admin.post("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await?;
    let rbac = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{NAMESPACE}");
    let rule = json!({
        "apiGroups": ["", custom_resources::GROUP], "resources": ["configmaps", "secrets", "routes"], "verbs": ["*"],
    });
    admin.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "operator"}, "rules": [rule]})).await?;
    let binding = json!({
        "metadata": {"name": "operator"},
        "roleRef": {"kind": "Role", "name": "operator"},
        "subjects": [{"kind": "Group", "name": format!("system:serviceaccounts:{NAMESPACE}")}],
    });
    admin.post(&format!("{rbac}/rolebindings"), &binding).await?;
    let (accounts, mut tokens) = (format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts"), Vec::new());
    for name in names {
        admin.post(&accounts, &json!({"metadata": {"name": name}})).await?;
        let request = admin.post(&format!("{accounts}/{name}/token"), &json!({"spec": {}})).await?;
        tokens.push(request["status"]["token"].as_str().context("a token")?.to_owned());
    }
    Ok(tokens)
}
