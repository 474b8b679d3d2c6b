//! A multi-host deployment set up as an operator would: the first master creates the shared PKI, the others
//! receive a copy, and the worker joins with a token. The scenario then recovers from the permanent loss of
//! two masters and restores a backup.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::binary::{binary, xebec};
use e2e::host::simulate_power_loss;
use e2e::leaks::ctr;
use e2e::registry::Registry;
use e2e::{Kubectl, Scenario, eventually};
use network::namespace::DEFAULT_DIR;
use serde_json::{Value, json};
use testbed::lan::{Bridge, Host};
use testbed::process::ChildGuard;

use crate::fixtures::pod;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "multi_host::three_masters_and_a_worker", run: three_masters_and_a_worker }];

const BRIDGE: &str = "xsep";
const NETWORK: &str = "10.98.0";
const READY: Duration = Duration::from_secs(20);
/// A memory-only eviction threshold, so that the host's disk usage does not affect the test.
const ENOUGH_MEMORY: &str = "--eviction-hard 'memory.available<100Mi'";
/// Makes images of any age eligible for garbage collection.
const ANY_AGE: &str = "--minimum-image-ttl-duration 0s";

fn spawn(command: &mut Command, log: &Path) -> Result<ChildGuard> {
    let log = File::create(log)?;
    let child = command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("failed to start xebec")?;
    Ok(ChildGuard(child))
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Starts a master with a directory named after it.
fn master(dir: &Path, name: &str, host: &Host, more: &[&str]) -> Result<ChildGuard> {
    let master_dir = dir.join(name).display().to_string();
    let common = ["master", "--name", name, "--dir", &master_dir, "--netns", host.netns()];
    let log = dir.join(format!("{name}.log"));
    spawn(Command::new(binary()?).args([&common[..], more].concat()), &log)
}

/// The worker's default data and runtime directories.
const WORKER_DIRS: [&str; 2] = ["/var/lib/xebec/worker", "/run/xebec/default"];

/// A worker started with the printed join command, in a shell on a host named worker-1. Torn down on drop.
struct Worker<'a> {
    host: &'a Host,
    line: String,
    /// A directory that contains the `xebec` binary, prepended to `PATH`.
    path: &'a Path,
}

impl Worker<'_> {
    fn command(&self, more_flags: &str) -> Command {
        let script =
            format!("echo worker-1 >/proc/sys/kernel/hostname && exec {} {more_flags}", self.line.trim());
        let path = std::env::var("PATH").unwrap_or_default();
        let netns = Path::new(DEFAULT_DIR).join(self.host.netns());
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", netns.display())).args(["unshare", "--uts", "sh", "-c", &script]);
        command.env("PATH", format!("{}:{path}", self.path.display()));
        command
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = self.command("--teardown").output();
        for dir in WORKER_DIRS.map(Path::new) {
            let _ = fs::remove_dir_all(dir);
            // Fails harmlessly if the parent is not empty.
            let _ = dir.parent().map(fs::remove_dir);
        }
    }
}

fn three_masters_and_a_worker() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-separate-").tempdir()?;
    let place = |name: &str| dir.path().join(name);
    let text = |path: PathBuf| path.display().to_string();
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let hosts = (1..=4).map(|number| Host::on(BRIDGE, NETWORK, number)).collect::<Result<Vec<_>>>()?;
    let (masters, worker) = hosts.split_at(3);
    let names = ["master-1", "master-2", "master-3"];
    let named: Vec<String> =
        names.iter().zip(masters).map(|(name, host)| format!("{name}={}", host.address())).collect();
    let start_master = |place: usize, more: &[&str]| master(dir.path(), names[place], &masters[place], more);

    let without = xebec(&["master", "--name", "master-2", "--dir", &text(place("master-2"))])?.rejected()?;
    ensure!(without.contains("copy") && without.contains("--new-cluster"), "{without}");

    let first = start_master(0, &["--new-cluster", "--masters", &named.join(",")])?;
    let shared = place("master-1").join("cluster");
    eventually("the first master has created the cluster directory", READY, || {
        ensure!(shared.join("cluster.json").exists(), "{} is missing", shared.display());
        Ok(())
    })?;
    for name in &names[1..] {
        copy_dir(&shared, &place(name).join("cluster"))?;
    }
    let others = [start_master(1, &[])?, start_master(2, &[])?];
    let kubectl = Kubectl::new("1.36", &place("master-1").join("admin.kubeconfig"))?;
    for name in names {
        eventually(&format!("{name} is ready"), READY, || kubectl.at(name).ok(&["get", "--raw", "/readyz"]))?;
    }

    let join =
        xebec(&["token", "create", "--dir", &text(place("master-2")), "--print-join-command"])?.ok()?;
    for dir in WORKER_DIRS {
        ensure!(!Path::new(dir).exists(), "{dir} exists: this host is already a worker");
    }
    let path = place("bin");
    fs::create_dir(&path)?;
    symlink(binary()?.canonicalize()?, path.join("xebec"))?;
    let worker = Worker { host: &worker[0], line: join, path: &path };
    let running = spawn(&mut worker.command(""), &place("worker.log"))?;
    eventually("the node is Ready", READY, || {
        kubectl.ok(&["wait", "--for=condition=Ready", "node/worker-1", "--timeout=1s"])
    })?;
    let address = kubectl.ok(&["get", "nodes", "-o", "jsonpath={.items[*].status.addresses[0].address}"])?;
    ensure!(address == worker.host.address(), "unexpected node address {address}");
    eventually("status lists all masters and the node", READY, || {
        let status = xebec(&["status", "--dir", &text(place("master-3"))])?.ok()?;
        let all = names.iter().all(|name| status.contains(name)) && !status.contains("Unreachable");
        ensure!(all && status.contains("node worker-1: Ready"), "{status}");
        Ok(())
    })?;
    let (of_one, file) = (text(place("master-1")), text(place("backup")));
    xebec(&["snapshot", "save", "--dir", &of_one, &file])?.ok()?;
    let saved = xebec(&["snapshot", "status", &file])?.ok()?;
    ensure!(saved.contains("encrypted to recovery key"), "{saved}");

    // A restarted worker reuses its credentials and accepts new flags, here for a plain-HTTP registry.
    drop(running);
    let registry = format!("{NETWORK}.254:5000");
    let images = Registry::start(place("registry"), &registry)?;
    let image = images.image();
    let start = |flags: &str| {
        let more = format!("--plain-http-registry {registry} {flags}");
        spawn(&mut worker.command(&more), &place("worker.log"))
    };
    let running = start(ENOUGH_MEMORY)?;
    kubectl.apply(&pod("stays", &image, &["sleep", "3600"], &json!({})))?;
    kubectl.ok(&[
        "run",
        "hello",
        "--image",
        &image.replace("busybox:1", "busybox:2"),
        "--restart=Never",
        "--",
        "echo",
        "from a host of its own",
    ])?;
    eventually("the pod has run", READY, || {
        let output = kubectl.at("master-3").ok(&["logs", "hello"])?;
        ensure!(output == "from a host of its own\n", "{output}");
        Ok(())
    })?;

    // Masters have no route to pod IPs here, so they need the kubelet's tunnel.
    kubectl.apply(&pod("web", &image, &["httpd", "-f", "-p", "8080", "-h", "/var/www"], &json!({})))?;
    eventually("a master reaches a pod", READY, || {
        kubectl.ok(&["get", "--raw", "/api/v1/namespaces/default/pods/web:8080/proxy/"])
    })?;
    kubectl.ok(&["delete", "pod", "web", "--grace-period=1", "--timeout=60s"])?;

    // The cluster survives the loss of the first master, which rejoins with its original command line.
    drop(first);
    eventually("the remaining masters accept writes", READY, || {
        kubectl.at("master-2").create_config_map("kept")
    })?;
    let again = start_master(0, &["--new-cluster", "--masters", &named.join(",")])?;
    eventually("the first master is back", READY, || {
        kubectl.at("master-1").ok(&["get", "configmap", "kept"])
    })?;

    drop((others, again));
    let running_masters = recover_from_two_lost_hosts(dir.path(), masters, &kubectl)?;
    let _masters = restore_backup(dir.path(), masters, &kubectl, running_masters)?;
    // The worker has followed the recovered cluster.
    kubectl.ok(&["delete", "pod", "hello", "--grace-period=1", "--timeout=60s"])?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/stays", "--timeout=60s"])?;
    drop(running);
    worker_restart_and_disk_pressure(&kubectl, &image.replace("busybox:1", "busybox:2"), start)?;
    drop(worker);
    Ok(())
}

/// Starts a master with the join command that master-1 prints.
fn join_by_token(dir: &Path, name: &str, host: &Host) -> Result<ChildGuard> {
    let first = dir.join("master-1").display().to_string();
    let command = xebec(&["token", "create", "--master", "--print-join-command", "--dir", &first])?.ok()?;
    master(dir, name, host, &command.split_whitespace().skip(2).collect::<Vec<_>>())
}

/// Recovers the cluster from its one remaining master. Two masters then join, one under its old name and one
/// under a new name; the latter is removed again.
fn recover_from_two_lost_hosts(dir: &Path, hosts: &[Host], kubectl: &Kubectl) -> Result<Vec<ChildGuard>> {
    let first = dir.join("master-1").display().to_string();
    let lost = ["--lost", "master-2", "--lost", "master-3"];
    let planned = xebec(&["recover", "--plan", "--dir", &first])?.ok()?;
    ensure!(planned.contains(&lost.join(" ")), "{planned}");
    let output = xebec(&[&["recover", "--execute", "--dir", &first], &lost[..]].concat())?.ok()?;
    ensure!(output.contains("xebec token create --master") && output.contains("master-2"), "{output}");
    fs::remove_dir_all(dir.join("master-2"))?;
    let joining = [("master-2", &hosts[1]), ("master-4", &hosts[2])];

    let mut running = vec![master(dir, "master-1", &hosts[0], &[])?];
    eventually("the recovered cluster serves", READY, || kubectl.ok(&["get", "configmap", "kept"]))?;
    for (name, host) in joining {
        running.push(join_by_token(dir, name, host)?);
        eventually(&format!("{name} has joined"), READY, || {
            let own = Kubectl::new("1.36", &dir.join(name).join("admin.kubeconfig"))?;
            own.at(name).ok(&["get", "configmap", "kept"])
        })?;
    }
    let wait_for_voters = |count: usize| {
        eventually(&format!("{count} masters are voters"), READY, || {
            let members = xebec(&["member", "list", "--dir", &first])?.ok()?;
            ensure!(members.matches("started").count() == count, "{members}");
            Ok(())
        })
    };
    wait_for_voters(3)?;
    let start_fourth = || master(dir, "master-4", &hosts[2], &["--address", hosts[2].address()]);
    drop(running.pop());
    eventually("the stopped master is listed as unreachable", READY, || {
        let members = xebec(&["member", "list", "--dir", &first])?.ok()?;
        let is_dead = |line: &str| line.starts_with("master-4") && line.contains("unreachable");
        ensure!(members.lines().any(is_dead), "{members}");
        Ok(())
    })?;
    running.push(start_fourth()?);
    wait_for_voters(3)?;
    xebec(&["member", "remove", "master-4", "--dir", &first])?.ok()?;
    drop(running.pop());
    wait_for_voters(2)?;

    let log = dir.join("master-4.log");
    fs::remove_file(&log)?;
    let _removed = start_fourth()?;
    let logged = eventually("the removed master reports its removal", 2 * READY, || {
        let logged = fs::read_to_string(&log)?;
        ensure!(logged.contains("permanently removed from the cluster"), "{logged}");
        Ok(logged)
    })?;
    ensure!(!logged.contains("master is serving"), "{logged}");
    Ok(running)
}

/// Restores one master from a backup and has a second one join it.
fn restore_backup(
    dir: &Path,
    hosts: &[Host],
    kubectl: &Kubectl,
    running: Vec<ChildGuard>,
) -> Result<Vec<ChildGuard>> {
    let place = |name: &str| dir.join(name).display().to_string();
    let (first, data, file) = (place("master-1"), place("master-1/master/data"), place("backup"));
    let [first_runs, other_runs] =
        <[ChildGuard; 2]>::try_from(running).map_err(|running| anyhow!("{} masters run", running.len()))?;
    drop(first_runs);
    xebec(&["snapshot", "save", &file, "--data-dir", &data])?.ok()?;
    let rejected = xebec(&["snapshot", "restore", &file, "--dir", &first])?.rejected()?;
    ensure!(rejected.contains("master-2 is still running"), "{rejected}");
    drop(other_runs);
    let output = xebec(&["snapshot", "restore", &file, "--dir", &first, "--lost", "master-2"])?.ok()?;
    ensure!(output.contains("xebec token create --master") && output.contains("master-2"), "{output}");
    fs::remove_dir_all(dir.join("master-2"))?;
    let mut running = vec![master(dir, "master-1", &hosts[0], &[])?];
    eventually("the restored data is served", READY, || kubectl.ok(&["get", "configmap", "kept"]))?;
    running.push(join_by_token(dir, "master-2", &hosts[1])?);
    eventually("master-2 has joined", READY, || {
        let own = Kubectl::new("1.36", &dir.join("master-2/admin.kubeconfig"))?;
        own.at("master-2").ok(&["get", "configmap", "kept"])
    })?;
    Ok(running)
}

/// A pod restarts after a power loss but not after a restart of the worker process. Above the image GC
/// threshold, unused images such as `other` are removed. If that does not relieve disk pressure, the pod is
/// evicted and the node is tainted.
fn worker_restart_and_disk_pressure(
    kubectl: &Kubectl,
    other: &str,
    start: impl Fn(&str) -> Result<ChildGuard>,
) -> Result<()> {
    let status = || -> Result<Value> { Ok(kubectl.json(&["get", "pod", "stays"])?["status"].clone()) };
    let before = status()?["containerStatuses"][0]["containerID"].clone();
    let [dir, run_dir] = WORKER_DIRS.map(Path::new);
    let socket = run_dir.join("worker-1/containerd.sock").display().to_string();
    simulate_power_loss(dir, run_dir)?;
    let any_disk = "--image-gc-high-threshold 0 --image-gc-low-threshold 0";
    let running = start(&format!("{ENOUGH_MEMORY} {ANY_AGE} {any_disk}"))?;
    let again = eventually("the pod runs again", READY, || {
        let container = status()?["containerStatuses"][0].clone();
        let runs = container["state"]["running"].is_object();
        ensure!(runs && container["containerID"] != before, "{container}");
        Ok(container)
    })?;
    ensure!(again["restartCount"] == 1, "{again}");
    eventually("the unused image is removed", READY, || {
        let images = ctr(&socket, &["images", "list", "--quiet"]);
        let has_image = |name: &str| images.iter().any(|image| image.ends_with(name));
        ensure!(has_image("busybox:1") && !has_image("busybox:2"), "{images:?}");
        Ok(())
    })?;
    kubectl.ok(&["run", "another", "--image", other, "--restart=Never", "--", "true"])?;
    eventually("a new pod has pulled the image again", READY, || {
        let phase = kubectl.ok(&["get", "pod", "another", "-o", "jsonpath={.status.phase}"])?;
        ensure!(phase == "Succeeded", "{phase}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", "another", "--timeout=60s"])?;
    // A terminated pod's object is deleted immediately, but its container keeps the image in use slightly
    // longer.
    eventually("the image is not in use", READY, || {
        let containers = ctr(&socket, &["containers", "list"]);
        ensure!(containers.iter().all(|line| !line.contains("busybox:2")), "{containers:?}");
        Ok(())
    })?;
    drop(running);

    // This threshold is always exceeded.
    let _running = start(&format!("--eviction-hard 'nodefs.available<100%' {ANY_AGE}"))?;
    let evicted = eventually("the pod is evicted", READY, || {
        let status = status()?;
        ensure!(status["containerStatuses"][0]["state"]["terminated"].is_object(), "{status}");
        Ok(status)
    })?;
    let why = evicted["message"].as_str().unwrap_or_default();
    let short = why.starts_with("The node was low on resource: ephemeral-storage. Threshold quantity: ");
    ensure!(evicted["reason"] == "Evicted" && short, "{evicted}");
    let container = &evicted["containerStatuses"][0];
    ensure!(container["containerID"] == again["containerID"], "{again} became {container}");
    let images = ctr(&socket, &["images", "list", "--quiet"]);
    ensure!(!images.contains(other), "the pod was evicted before unused images were removed: {images:?}");
    eventually("the node has the disk-pressure taint", READY, || {
        let taints = kubectl.ok(&["get", "node", "worker-1", "-o", "jsonpath={.spec.taints[*].key}"])?;
        ensure!(taints.contains("node.kubernetes.io/disk-pressure"), "{taints:?}");
        Ok(())
    })
}
