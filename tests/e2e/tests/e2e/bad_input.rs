//! Invalid input produces an actionable error and has no side effects.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::binary::{binary, run, xebec};
use e2e::{Cluster, Scenario};
use http::{Method, StatusCode};
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;

use crate::fixtures::shared;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "bad_input::manifests", run: manifests },
    Scenario { name: "bad_input::oversized_request_body", run: oversized_request_body },
    Scenario { name: "bad_input::second_cluster_in_same_directory", run: second_cluster_in_same_directory },
    Scenario { name: "bad_input::directory_with_other_files", run: directory_with_other_files },
    Scenario { name: "bad_input::drill_without_nft", run: drill_without_nft },
    Scenario { name: "bad_input::invalid_join_token", run: invalid_join_token },
    Scenario { name: "bad_input::join_with_a_name_in_use", run: join_with_a_name_in_use },
];

fn manifests() -> Result<()> {
    let kubectl = shared()?.kubectl()?;
    let check = |manifest: &str, expected: &str| -> Result<()> {
        let rejected = kubectl.run_with_input(&["create", "-f", "-"], manifest)?.rejected()?;
        ensure!(rejected.contains(expected), "expected {expected:?} in:\n{rejected}");
        Ok(())
    };
    check(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: Bad_Name}\n",
        "a lowercase RFC 1123 subdomain must consist of",
    )?;
    check("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x}\ndatta: {}\n", "unknown field \"datta\"")?;
    check("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x}\ndata: [1]\n", "data")?;
    check("apiVersion: v1\nkind: NoSuchKind\nmetadata: {name: x}\n", "no matches for kind \"NoSuchKind\"")?;
    check(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x, namespace: nowhere}\n",
        "namespaces \"nowhere\" not found",
    )?;
    check("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x\n", "error parsing STDIN")?;
    check("apiVersion: v1\nmetadata: {name: x}\n", "kind not set")?;
    // None of the invalid objects was created.
    let left = kubectl.ok(&["get", "configmaps", "-o", "name"])?;
    ensure!(!left.contains("configmap/x\n"), "{left}");
    Ok(())
}

fn oversized_request_body() -> Result<()> {
    let cluster = shared()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let path = "/api/v1/namespaces/default/configmaps";
        let object = |bytes: usize| {
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"}, "data": {"x": "y".repeat(bytes)}})
        };
        let (status, response) =
            cluster.request("master-1", Method::POST, path, Some(&object(3 * 1024 * 1024))).await?;
        ensure!(status == StatusCode::PAYLOAD_TOO_LARGE, "{status} {response}");
        let message = response["message"].as_str().unwrap_or_default();
        ensure!(message.contains("limit is 3145728"), "{response}");
        let (status, response) =
            cluster.request("master-1", Method::POST, path, Some(&object(1024 * 1024 + 1))).await?;
        ensure!(status == StatusCode::UNPROCESSABLE_ENTITY, "{status} {response}");
        Ok(())
    })
}

fn second_cluster_in_same_directory() -> Result<()> {
    let cluster = shared()?;
    let dir = cluster.dir().display().to_string();
    let rejected = xebec(&["up", "--dir", &dir, "--workers", "0"])?.rejected()?;
    ensure!(rejected.contains("is already running in") && rejected.contains("xebec down"), "{rejected}");
    let rejected = cluster.start_rejected(&[])?;
    ensure!(
        rejected.contains("is already running in") && !rejected.contains("failed to start"),
        "{rejected}"
    );
    let rejected = xebec(&["master", "--new-cluster", "--dir", &dir])?.rejected()?;
    ensure!(rejected.contains("belongs to a cluster of `xebec up`"), "{rejected}");
    // A user in the wrong directory must not be led to believe that the cluster was stopped.
    let output = xebec(&["down", "--dir", &format!("{dir}/nowhere")])?.ok()?;
    ensure!(output.contains("nowhere does not exist: nothing to stop"), "{output}");
    let rejected = xebec(&["recover", "--plan", "--dir", &dir, "--output", "json"])?.rejected()?;
    ensure!(rejected.contains("use -o json"), "{rejected}");
    Ok(())
}

/// `xebec up` would overwrite the kubeconfig of a master's directory, and `xebec down --purge` would delete everything.
fn directory_with_other_files() -> Result<()> {
    let small = ["--masters=1", "--workers=0"];
    for name in ["admin.kubeconfig", "master", ".bashrc"] {
        let dir = tempfile::tempdir()?;
        let path = dir.path().display().to_string();
        fs::write(dir.path().join(name), "not the cluster's")?;
        // Tears down a cluster that starts by mistake.
        let cluster = Cluster::found_in(dir.path())?;
        let rejected = cluster.start_rejected(&small)?;
        ensure!(rejected.contains(name) && rejected.contains("choose an empty --dir"), "{rejected}");
        let rejected = xebec(&["down", "--purge", "--dir", &path])?.rejected()?;
        ensure!(rejected.contains("is not a cluster directory"), "{rejected}");
        ensure!(fs::read_dir(dir.path())?.count() == 1, "files were added or removed");
        ensure!(fs::read_to_string(dir.path().join(name))? == "not the cluster's");
    }

    // A new file system is as good as empty, and a user may add files to a cluster that exists.
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("lost+found"))?;
    let cluster = Cluster::up_in(dir.path(), &small, None)?;
    fs::write(dir.path().join("notes.txt"), "")?;
    cluster.stop()?;
    cluster.start(&[]).map(drop)
}

fn drill_without_nft() -> Result<()> {
    let empty = tempfile::tempdir()?;
    let output = run(Command::new(binary()?).args(["drill", "run", "failover"]).env("PATH", empty.path()))?;
    ensure!(output.code == 3 && output.err.contains("install the package nftables"), "{output:?}");
    Ok(())
}

fn invalid_join_token() -> Result<()> {
    let cluster = shared()?;
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display().to_string();
    let url = cluster.url("master-1")?;
    let token = std::fs::read_to_string(cluster.dir().join("join-token"))?;
    let join = |token: &str| {
        xebec(&[
            "worker",
            "--server",
            &url,
            "--token",
            token,
            "--name",
            "w",
            "--dir",
            &dir,
            "--node-ip",
            "127.0.0.1",
        ])
    };
    let malformed = join("nonsense")?.rejected()?;
    ensure!(malformed.contains("invalid join token"), "{malformed}");
    let mut parts: Vec<&str> = token.trim().split('.').collect();
    let secret = "a".repeat(16);
    parts[3] = &secret;
    let wrong = join(&parts.join("."))?.rejected()?;
    ensure!(wrong.contains("rejected the join token") && wrong.contains("copy the whole token"), "{wrong}");
    let zeros = "0".repeat(64);
    parts[1] = &zeros;
    let elsewhere = join(&parts.join("."))?.rejected()?;
    ensure!(elsewhere.contains("does not match the hash in the token"), "{elsewhere}");
    Ok(())
}

/// A join token obtains a certificate only for a name that no master and no Node has.
fn join_with_a_name_in_use() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let kubectl = cluster.kubectl()?;
    let join = |name: &str| {
        let request = CertificateParams::default().serialize_request(&KeyPair::generate()?)?.pem()?;
        let body = json!({"nodeName": name, "certificateRequest": request});
        let as_token = ["--as=system:bootstrap:abcdef", "--as-group=system:bootstrappers"];
        let post = ["create", "--raw", "/xebec/v1/join", "-f", "-"];
        kubectl.run_with_input(&[&post[..], &as_token].concat(), &body.to_string())
    };
    let url = cluster.url("master-1")?;
    let address = url.trim_start_matches("https://").trim_end_matches(":6443");
    for (name, reason) in [("master-1", "is the name of a master"), (address, "is an IP address")] {
        let rejected = join(name)?.rejected()?;
        ensure!(rejected.contains(reason), "{rejected}");
    }
    // The second attempt is that of a worker that was interrupted before it saved its certificate.
    for _ in 0..2 {
        ensure!(join("new")?.ok()?.contains("BEGIN CERTIFICATE"));
    }
    kubectl.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "new"}}).to_string())?;
    let rejected = join("new")?.rejected()?;
    ensure!(
        rejected.contains("already exists") && rejected.contains("kubectl delete node new"),
        "{rejected}"
    );
    kubectl.ok(&["delete", "node", "new"])?;
    ensure!(join("new")?.ok()?.contains("BEGIN CERTIFICATE"));
    Ok(())
}
