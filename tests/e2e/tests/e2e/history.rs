//! History queries: the changes and authors of an object, point-in-time reads, and the same for store keys
//! through the etcd API.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::xebec;
use e2e::{Cluster, Output, Scenario, eventually};
use serde_json::Value;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "history::objects", run: objects },
    Scenario { name: "history::etcd_api_of_a_master", run: etcd_api_of_a_master },
];

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts three masters that also serve the etcd API.
fn cluster() -> Result<Cluster> {
    Cluster::up(&["--masters", "3", "--workers", "0", "--etcd"])
}

/// The `xebec` CLI bound to a kubeconfig.
struct Cli {
    kubeconfig: String,
}

impl Cli {
    fn run(&self, args: &[&str]) -> Result<Output> {
        xebec(&[args, &["--kubeconfig", &self.kubeconfig]].concat())
    }

    fn changes(&self, kind: &str, name: &str) -> Result<Vec<Value>> {
        let history = self.run(&["history", kind, name, "-o", "json"])?.ok()?;
        let history: Value = serde_json::from_str(&history)?;
        history["changes"].as_array().cloned().context("changes")
    }
}

fn objects() -> Result<()> {
    let cluster = cluster()?;
    let kubectl = cluster.kubectl()?;
    let admin = Cli { kubeconfig: cluster.dir().join("admin.kubeconfig").display().to_string() };
    kubectl.ok(&["create", "configmap", "a", "--from-literal=k=1"])?;
    // Use a different master, since history is replicated.
    kubectl.at("master-2").ok(&["patch", "configmap", "a", "-p", r#"{"data":{"k":"2"}}"#])?;
    ensure!(admin.run(&["get", "configmap", "a", "-o", "yaml"])?.ok()?.contains("k: \"2\""));
    kubectl.at("master-3").ok(&["delete", "configmap", "a"])?;

    let changes = admin.changes("cm", "a")?;
    let verbs: Vec<&str> = changes.iter().filter_map(|change| change["verb"].as_str()).collect();
    ensure!(verbs == ["create", "patch", "delete"], "{changes:?}");
    ensure!(changes.iter().all(|change| change["user"] == "kubernetes-admin"), "{changes:?}");
    ensure!(changes[0]["fieldManager"] == "kubectl-create", "{changes:?}");
    ensure!(changes.iter().all(|c| c["time"].is_string() && c["requestID"].is_string()), "{changes:?}");
    let table = admin.run(&["history", "configmap/a"])?.ok()?;
    ensure!(table.starts_with("REVISION") && table.lines().count() == 4, "{table}");

    let revision = |at: usize| changes[at]["revision"].as_str().context("a revision");
    let (first, second) = (revision(0)?, revision(1)?);
    ensure!(admin.run(&["get", "configmap", "a", "--at", first, "-o", "yaml"])?.ok()?.contains("k: \"1\""));
    let time = changes[1]["time"].as_str().context("a time")?;
    ensure!(admin.run(&["get", "cm", "a", "--at", time, "-o", "json"])?.ok()?.contains("\"k\": \"2\""));
    let gone = admin.run(&["get", "configmap", "a"])?;
    ensure!(gone.code == 1 && gone.err.contains("(NotFound): configmaps \"a\" not found"), "{}", gone.err);

    let diff = admin.run(&["diff", "configmap", "a", "--from", first, "--to", second])?;
    ensure!(diff.code == 1 && diff.out.contains("-  k: \"1\"\n+  k: \"2\"\n"), "{} {}", diff.code, diff.out);
    let same = admin.run(&["diff", "configmap", "a", "--from", second, "--to", second])?;
    ensure!((same.code, same.out.as_str()) == (0, ""), "{} {}", same.code, same.out);
    let deleted = admin.run(&["diff", "configmap", "a", "--from", second])?;
    ensure!(deleted.code == 1 && deleted.out.contains("-kind: ConfigMap"), "{}", deleted.out);
    let never = admin.run(&["diff", "configmap", "never", "--from", second])?;
    ensure!(never.code == 2, "{} {}", never.code, never.err);
    check_authorization(&cluster, &admin)
}

/// Reading an object's history requires the verb `history` as well as permission to read the object now.
fn check_authorization(cluster: &Cluster, admin: &Cli) -> Result<()> {
    let kubectl = cluster.kubectl()?;
    let reader = Cli { kubeconfig: cluster.dir().join("reader.kubeconfig").display().to_string() };
    std::fs::copy(&admin.kubeconfig, &reader.kubeconfig)?;
    kubectl.ok(&["create", "serviceaccount", "reader"])?;
    let token = kubectl.ok(&["create", "token", "reader"])?;
    let own = |args: &[&str]| kubectl.ok(&[args, &["--kubeconfig", &reader.kubeconfig]].concat());
    own(&["config", "set-credentials", "reader", "--token", token.trim()])?;
    own(&["config", "set-context", "--current", "--user", "reader"])?;
    kubectl.ok(&["create", "secret", "generic", "s", "--from-literal=k=1"])?;

    let rejected = reader.run(&["history", "configmap", "a"])?;
    ensure!(rejected.code == 1 && rejected.err.contains("(Forbidden)"), "{} {}", rejected.code, rejected.err);
    let view = "--clusterrole=view";
    kubectl.ok(&["create", "rolebinding", "reader", view, "--serviceaccount=default:reader"])?;
    eventually("the view role takes effect", TIMEOUT, || {
        let rejected = reader.run(&["history", "configmap", "a"])?.rejected()?;
        ensure!(rejected.contains("cannot history resource \"configmaps\""), "{rejected}");
        Ok(())
    })?;
    let history = "--clusterrole=xebec:history-viewer";
    kubectl.ok(&["create", "rolebinding", "history", history, "--serviceaccount=default:reader"])?;
    eventually("the RoleBinding takes effect", TIMEOUT, || reader.run(&["history", "configmap", "a"])?.ok())?;
    for args in [["history", "secret", "s"], ["get", "secret", "s"]] {
        let rejected =
            reader.run(&[&args[..], if args[0] == "get" { &["--at", "0s"] } else { &[] }].concat())?;
        ensure!(rejected.code == 1 && rejected.err.contains("(Forbidden)"), "{args:?}: {}", rejected.err);
    }
    ensure!(admin.changes("secret", "s")?.len() == 1);
    Ok(())
}

fn etcd_api_of_a_master() -> Result<()> {
    let cluster = cluster()?;
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "configmap", "b", "--from-literal=k=1"])?;
    let url = cluster.url("master-2")?;
    let endpoint = url.trim_end_matches(":6443").to_owned() + ":2379";
    let file = |name: &str| cluster.dir().join("pki").join(name).display().to_string();
    let run_as = |verb: &[&str], identity: &str| {
        let (ca, cert, key) = (file("etcd-ca.crt"), file(identity) + ".crt", file(identity) + ".key");
        let tls = ["--endpoints", &endpoint, "--cacert", &ca, "--cert", &cert, "--key", &key];
        xebec(&[&["store"], verb, &tls].concat())
    };
    let key = "/registry/core/configmaps/default/b";
    let value = run_as(&["get", key], "etcd-client")?.ok()?;
    ensure!(value.contains("\"k\":\"1\""), "{value}");
    let history: Value =
        serde_json::from_str(&run_as(&["history", key, "-o", "json"], "etcd-client")?.ok()?)?;
    ensure!(history["changes"][0]["user"] == "kubernetes-admin", "{history}");
    let revision = history["changes"][0]["revision"].as_str().context("a revision")?;
    kubectl.ok(&["delete", "configmap", "b"])?;
    ensure!(run_as(&["get", key, "--at-revision", revision], "etcd-client")?.ok()?.contains("\"k\":\"1\""));
    ensure!(run_as(&["get", key], "etcd-client")?.code == 1, "the deleted key is still readable");
    // The Kubernetes admin certificate grants no access to the store.
    let rejected = run_as(&["get", key, "--at-revision", revision], "admin")?;
    ensure!(rejected.code == 1 && !rejected.out.contains("\"k\""), "{} {}", rejected.code, rejected.out);
    Ok(())
}
