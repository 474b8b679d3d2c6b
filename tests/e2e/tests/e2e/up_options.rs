//! Non-default `xebec up` configurations: custom CIDRs and rootless operation.

use std::fs::{self, Permissions};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, xebec};
use e2e::{Cluster, Kubectl, Output, Scenario, eventually};
use serde_json::Value;

use crate::fixtures::server;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "up_options::custom_cidrs_and_domain", run: custom_cidrs_and_domain },
    Scenario { name: "up_options::without_root", run: without_root },
];

const TIMEOUT: Duration = Duration::from_secs(90);

/// Invalid CIDRs leave the directory usable. Valid ones apply to Services and pods, and persist across `xebec
/// down` and an `xebec up` without flags.
fn custom_cidrs_and_domain() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-ranges-").tempdir()?;
    let dir = dir.path().join("cluster");
    let path = dir.display().to_string();
    let small = ["--masters", "1", "--workers", "1"];
    // The benchmarking range of RFC 2544, which no real network uses.
    let (services, pods) = ("198.18.0.0/16", "198.19.0.0/16");
    for (wrong, output) in [
        (["--service-cidr", "nonsense", "--pod-cidr", pods], "invalid IPv4 CIDR"),
        (["--service-cidr", services, "--pod-cidr", services], "overlap"),
    ] {
        let rejected = xebec(&[&["up", "--dir", &path], &small[..], &wrong[..]].concat())?.rejected()?;
        ensure!(rejected.contains(output), "{rejected}");
    }
    let ranges = ["--service-cidr", services, "--pod-cidr", pods];
    let flags = [&small[..], &ranges[..], &["--cluster-domain", "corp.example"]].concat();
    let cluster = Cluster::up_in(&dir, &flags, None)?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    kubectl.apply(&server("web", &image, 2))?;
    kubectl.ok(&["expose", "deployment", "web", "--port=80", "--target-port=8080"])?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=90s"])?;
    let address = kubectl.ok(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"])?;
    ensure!(address.starts_with("198.18."), "the Service's address is {address}");
    assert_reachable(&kubectl)?;

    let stopped: Value = serde_json::from_str(&xebec(&["down", "--dir", &path, "-o", "json"])?.ok()?)?;
    ensure!(stopped["state"] == "stopped", "{stopped}");
    assert_taken_number_is_left_alone(&cluster)?;
    // The file of a network namespace can outlive its mount.
    let namespace = Path::new(network::namespace::DEFAULT_DIR).join(cluster.netns("worker-1")?);
    fs::create_dir_all(network::namespace::DEFAULT_DIR)?;
    fs::write(&namespace, "")?;
    cluster.stop()?;
    ensure!(!namespace.exists(), "{} remains", namespace.display());
    // `xebec down` removes only directories that Xebec has created, and this scenario has created that one.
    fs::remove_dir(network::namespace::DEFAULT_DIR)?;
    let mut up = Command::new(binary()?);
    up.args(["up", "--dir", &path, "--detach", "-o", "json"]);
    let resumed = Output::from(up.env("XEBEC_AUDIT_LOG", "true").env("XEBEC_TLS_SAN", "a").output()?);
    ensure!(resumed.err.contains("ignores XEBEC_TLS_SAN"), "{resumed:?}");
    let resumed: Value = serde_json::from_str(&resumed.ok()?)?;
    ensure!(resumed["networking"]["podCidr"] == pods && resumed["recoveryKey"].is_null(), "{resumed}");
    ensure!(dir.join("logs/audit-master-1.log").exists(), "XEBEC_AUDIT_LOG was ignored");
    let kept = kubectl.ok(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"])?;
    ensure!(kept == address, "the Service's address was {address} and is {kept}");
    assert_reachable(&kubectl)
}

/// Checks that a stopped cluster neither starts nor deletes the bridge while another one has its number.
fn assert_taken_number_is_left_alone(cluster: &Cluster) -> Result<()> {
    let number = cluster.number()?;
    let _claim =
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("xebec-cluster-{number}"))?)?;
    let bridge = format!("xebec{number}");
    let link = |args: &[&str]| Output::from(Command::new("ip").arg("link").args(args).output()?).ok();
    link(&["add", &bridge, "type", "bridge"])?;
    let (rejected, stopped) = (cluster.start_rejected(&[]), cluster.stop());
    link(&["delete", &bridge]).context("the other cluster's bridge was deleted")?;
    let rejected = rejected?;
    ensure!(rejected.contains("another running cluster"), "{rejected}");
    stopped
}

/// Checks that the pods have addresses in the pod CIDR and can reach the Service by its FQDN.
fn assert_reachable(kubectl: &Kubectl) -> Result<()> {
    eventually("the application responds", TIMEOUT, || {
        let ready = kubectl.ok(&["get", "deployment", "web", "-o", "jsonpath={.status.readyReplicas}"])?;
        ensure!(ready == "2", "{ready} pods are ready");
        let addresses = kubectl.ok(&["get", "pods", "-o", "jsonpath={.items[*].status.podIP}"])?;
        ensure!(addresses.split_whitespace().all(|ip| ip.starts_with("198.19.")), "{addresses}");
        let fetch = ["wget", "-qO-", "http://web.default.svc.corp.example/"];
        let output = kubectl.ok(&[&["exec", "deployment/web", "--"], &fetch[..]].concat())?;
        ensure!(output == "busybox:1\n", "{output}");
        Ok(())
    })
}

/// The UID of Debian's `nobody` user.
const NOBODY: u32 = 65534;

/// Masters run without root; commands that require root fail with a clear error.
fn without_root() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-nobody-").tempdir()?;
    // The target directory may not be readable by other users.
    let program = dir.path().join("xebec");
    fs::copy(binary()?, &program)?;
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
    chown(dir.path(), Some(NOBODY), Some(NOBODY))?;
    let as_nobody = |args: &[&str]| run_as_nobody(&program, dir.path(), args);
    let drill = as_nobody(&["drill", "run", "failover"])?;
    ensure!(drill.code == 3 && drill.err.contains("drills require root"), "{drill:?}");
    let worker = as_nobody(&["worker", "--server", "https://127.0.0.1:6443", "--token", "t"])?.rejected()?;
    ensure!(worker.contains("a worker requires root"), "{worker}");
    let more = as_nobody(&["up", "--workers", "1", "--dir", "more"])?.rejected()?;
    ensure!(more.contains("workers require root"), "{more}");

    // Tears the cluster down on every exit path.
    let cluster = Cluster::found_in(&dir.path().join("cluster"))?;
    let output = as_nobody(&["up", "--detach", "--dir", "cluster"])?.ok()?;
    ensure!(output.contains("masters only, because workers require root"), "{output}");
    let owner = fs::read_to_string(format!("/proc/{}/status", cluster.pid("master-1")?))?;
    ensure!(owner.contains(&format!("Uid:\t{NOBODY}")), "{owner}");
    let kubectl = cluster.kubectl()?;
    kubectl.at("master-2").ok(&["create", "configmap", "written"])?;
    let read: Value = kubectl.at("master-3").json(&["get", "configmap", "written"])?;
    ensure!(read["metadata"]["name"] == "written", "{read}");

    // The supervisor can restart a master after the binary has been deleted, as by `cargo clean`.
    fs::remove_file(&program)?;
    let killed = cluster.pid("master-1")?;
    cluster.signal("master-1", "KILL")?;
    eventually("master-1 is restarted", TIMEOUT, || {
        ensure!(cluster.pid("master-1")? != killed, "the PID is unchanged");
        Ok(())
    })?;
    cluster.wait_ready("master-1", TIMEOUT)
}

fn run_as_nobody(program: &Path, dir: &Path, args: &[&str]) -> Result<Output> {
    let id = NOBODY.to_string();
    let output = Command::new("setpriv")
        .args(["--reuid", &id, "--regid", &id, "--clear-groups"])
        .arg(program)
        .args(args)
        .current_dir(dir)
        .output()
        .context("failed to start setpriv")?;
    Ok(output.into())
}
