//! A node on its host: the conventional layout, runtime handlers, a shutdown, power cuts and a shortage of inodes.

mod containerd_2;
mod disk;
mod other_networks;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, xebec};
use e2e::leaks::ctr;
use e2e::registry::Registry;
use e2e::{Kubectl, Output, Scenario, eventually, note, programs};
use serde_json::json;
use testbed::lan::{Bridge, Host};
use testbed::process::ChildGuard;

use crate::fixtures::{TIMEOUT, create_namespace, get, pod, server, wait_for_event, wait_for_value};

/// All sandboxes share the cgroups, so this must run while no other worker has `kubepods`.
pub(crate) const SERIAL_SCENARIOS: &[Scenario] =
    &[Scenario { name: "node::layout_and_shutdown", run: layout_and_shutdown }];
pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "node::power_cuts", run: disk::power_cuts },
    Scenario { name: "node::other_networks", run: other_networks::never_mix },
];
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "node::inode_pressure", run: disk::inode_pressure },
    Scenario { name: "node::crun", run: crun },
    Scenario { name: "node::finalize", run: finalize },
    Scenario { name: "node::containerd_2", run: containerd_2::features },
];

const BRIDGE: &str = "xnode";
/// Reserved for documentation by RFC 5737.
const NETWORK: &str = "192.0.2";
const READY: &str = ".status.conditions[?(@.type=='Ready')].status";
const SOCKETS: [&str; 2] = ["/run/xebec/containerd/containerd.sock", "/run/containerd/containerd.sock"];

/// A master `a` that is also a node, and a worker `b`, which share a file system. `bin` is first in their `PATH`.
struct Site {
    processes: [Option<ChildGuard>; 2],
    hosts: [Host; 2],
    registry: Registry,
    _bridge: Bridge,
    dir: tempfile::TempDir,
}

impl Site {
    fn new() -> Result<Site> {
        let dir = tempfile::Builder::new().prefix("xebec-node-").tempdir()?;
        let (bridge, address) = (Bridge::new(BRIDGE, NETWORK)?, format!("{NETWORK}.254:5000"));
        let registry = Registry::start(dir.path().join("registry"), &address)?;
        let hosts = [Host::on(BRIDGE, NETWORK, 1)?, Host::on(BRIDGE, NETWORK, 2)?];
        let site = Site { processes: [None, None], hosts, registry, _bridge: bridge, dir };
        ["bin", "drop-ins"].into_iter().try_for_each(|name| fs::create_dir(site.path(name)))?;
        let settings = json!({
            "plain-http-registry": address, "containerd-config-dir": site.path("drop-ins"),
            "eviction-hard": "memory.available<100Mi", "image-gc-high-threshold": 100,
        });
        fs::write(site.path("config.yaml"), settings.to_string())?;
        Ok(site)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn install(&self, name: &str, script: &str) -> Result<()> {
        let file = self.path("bin").join(name);
        fs::write(&file, format!("#!/bin/sh\n{script}\n"))?;
        Ok(fs::set_permissions(file, fs::Permissions::from_mode(0o755))?)
    }

    fn xebec(&self, args: &[&str], dir: &str) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command
            .args(args)
            .arg("--dir")
            .arg(self.path(dir))
            .env("XEBEC_CONFIG_FILE", self.path("config.yaml"));
        command.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH")?));
        command.stderr(File::options().create(true).append(true).open(self.path("log"))?);
        Ok(command)
    }

    fn spawn_master(&mut self, flags: &[&str]) -> Result<()> {
        let host = &self.hosts[0];
        let mut command =
            self.xebec(&["master", "--new-cluster", "--name=a", "--node", "--node-taint=none"], "a")?;
        command.args(["--netns", host.netns(), "--address", host.address()]).args(flags);
        self.processes[0] = Some(ChildGuard(command.stdout(File::create(self.path("out"))?).spawn()?));
        Ok(())
    }

    fn start_master(&mut self, flags: &[&str]) -> Result<Kubectl> {
        self.spawn_master(flags)?;
        let kubectl = Kubectl::new("1.36", &self.path("a/admin.kubeconfig"))?;
        wait_for_value(&kubectl, &["node", "a"], READY, "True")?;
        Ok(kubectl)
    }

    fn start_worker(&mut self) -> Result<()> {
        let token = Output::from(self.xebec(&["token", "create"], "a")?.output()?).ok()?;
        let token = token.split_whitespace().find(|word| word.starts_with("xebec1.")).context("no token")?;
        let mut command = self.xebec(&["worker", "--name=b", "--token", token], "b")?;
        command.args(["--netns", self.hosts[1].netns(), "--server", &format!("https://{NETWORK}.1:6443")]);
        self.processes[1] = Some(ChildGuard(command.spawn()?));
        Ok(())
    }

    fn stop(&mut self, index: usize) -> Result<()> {
        let Some(mut process) = self.processes[index].take() else { return Ok(()) };
        ensure!(Command::new("kill").arg(process.0.id().to_string()).status()?.success());
        let status = eventually("it exits", TIMEOUT, || process.0.try_wait()?.context("it is running"))?;
        ensure!(status.success(), "{status}");
        Ok(())
    }

    fn tear_down(&mut self, index: usize) -> Result<()> {
        let stopped = self.stop(index);
        let (name, dir) = [("a", "a/worker"), ("b", "b")][index];
        let args = ["worker", "--teardown", "--name", name, "--netns", self.hosts[index].netns()];
        ensure!(self.xebec(&args, dir)?.status()?.success(), "teardown failed");
        stopped
    }

    /// Runs `scenario`, and adds the end of the log to its error.
    fn run(&mut self, scenario: fn(&mut Site) -> Result<()>) -> Result<()> {
        scenario(self).with_context(|| {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            lines[lines.len().saturating_sub(25)..].join("\n")
        })
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = self.tear_down(1);
        let _ = self.tear_down(0);
        let _ = ["/run/xebec/default", "/run/xebec"].into_iter().try_for_each(fs::remove_dir);
    }
}

fn names_in(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Returns the `/proc` directories of the processes whose `file` contains `text`.
pub(crate) fn processes_with(file: &str, text: &str) -> Vec<PathBuf> {
    let all = names_in("/proc").into_iter().map(|pid| Path::new("/proc").join(pid));
    all.filter(|dir| fs::read_to_string(dir.join(file)).is_ok_and(|found| found.contains(text))).collect()
}

/// Runs a pod with a runtime handler, and returns its container's ID.
fn run_with_handler(site: &Site, kubectl: &Kubectl, handler: &str) -> Result<String> {
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": handler}, "handler": handler});
    kubectl.apply(&class.to_string())?;
    // The container ignores SIGTERM, as a process with PID 1 does by default.
    let spec = json!({"nodeName": "a", "runtimeClassName": handler, "terminationGracePeriodSeconds": 1});
    kubectl.apply(&pod("p", &site.registry.image(), &["sh", "-c", "echo hello; exec sleep 3600"], &spec))?;
    let started = wait_for_value(kubectl, &["pod", "p"], READY, "True");
    started.with_context(|| kubectl.ok(&["events"]).unwrap_or_default())?;
    let id = get(kubectl, &["pod", "p"], ".status.containerStatuses[0].containerID")?;
    Ok(id.trim_start_matches("containerd://").to_owned())
}

fn layout_and_shutdown() -> Result<()> {
    Site::new()?.run(|site| {
        site.install("own-runtime", &format!("touch {}; exec runc \"$@\"", site.path("used").display()))?;
        let table = "plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.own";
        let drop_in =
            format!("[{table}]\nruntime_type = 'io.containerd.runc.v2'\noptions.BinaryName = 'own-runtime'");
        fs::write(site.path("drop-ins/own.toml"), drop_in)?;
        let kubectl = create_namespace(&site.start_master(&[])?, "layout")?;
        site.start_worker()?;
        let id = run_with_handler(site, &kubectl, "own")?;
        ensure!(site.path("used").exists(), "the handler of the drop-in was not used");
        wait_for_value(&kubectl, &["node", "b"], READY, "True")?;
        first_worker_has_the_layout(site, &kubectl, &id)?;
        pods_work_while_the_service_is_stopped(site, &kubectl)?;
        shutdown_leaves_no_process(site, &kubectl)?;
        graceful_shutdown_moves_pods(site, &kubectl)?;
        site.tear_down(1)?;
        ensure!(Path::new("/etc/cni/net.d/10-xebec.conflist").exists(), "another worker has removed it");
        site.tear_down(0)?;
        for path in ["/etc/cni/net.d/10-xebec.conflist", "/opt/cni/bin/bridge"].into_iter().chain(SOCKETS) {
            ensure!(!Path::new(path).exists(), "{path} was left behind");
        }
        Ok(())
    })
}

fn first_worker_has_the_layout(site: &Site, kubectl: &Kubectl, id: &str) -> Result<()> {
    let log = format!("/var/log/containers/p_layout_c-{id}.log");
    eventually("the log is linked", TIMEOUT, || {
        ensure!(fs::read_to_string(&log)?.ends_with("hello\n"));
        Ok(())
    })?;
    for socket in SOCKETS {
        ensure!(ctr(socket, &["containers", "list", "--quiet"]).contains(id), "{socket}");
    }
    let network = fs::read_to_string("/etc/cni/net.d/10-xebec.conflist")?;
    ensure!(network.contains(&site.path("a/worker").display().to_string()), "{network}");
    ensure!(
        Path::new("/opt/cni/bin/bridge").is_file() && site.path("b/cni/net.d/10-xebec.conflist").is_file()
    );
    ensure!(names_in("/run/netns").iter().any(|name| name.starts_with("cni-")));
    let uid = get(kubectl, &["pod", "p"], ".metadata.uid")?;
    ensure!(!processes_with("cgroup", &format!("/kubepods/besteffort/pod{uid}/{id}")).is_empty());

    let cpus = get(kubectl, &["node", "a"], ".status.capacity.cpu")?.parse::<u32>()? * 1000;
    let allocatable = get(kubectl, &["nodes"], ".items[*].status.allocatable.cpu")?;
    ensure!(allocatable == format!("{}m {}m", cpus - 250, cpus - 100), "{allocatable}");
    if Command::new("sh").args(["-c", "echo -1 >/proc/self/oom_score_adj"]).output()?.status.success() {
        for process in site.processes.iter().flatten() {
            ensure!(fs::read_to_string(format!("/proc/{}/oom_score_adj", process.0.id()))? == "-999\n");
        }
    } else {
        note("OOM scores not checked: no CAP_SYS_RESOURCE");
    }
    Ok(())
}

/// While the service is stopped, a pod still resolves names, and can write more output than a pipe holds.
fn pods_work_while_the_service_is_stopped(site: &mut Site, kubectl: &Kubectl) -> Result<()> {
    let id = get(kubectl, &["pod", "p"], ".status.containerStatuses[0].containerID")?;
    let script = "seq 100000 >/proc/1/fd/1 && nslookup -type=a kubernetes.default.svc.cluster.local";
    eventually("the pod resolves names", TIMEOUT, || kubectl.ok(&["exec", "p", "--", "sh", "-c", script]))?;
    site.stop(0)?;
    let processes = processes_with("cgroup", id.trim_start_matches("containerd://"));
    let pid = processes.first().and_then(|dir| dir.file_name()).context("the pod has no process")?;
    let mut command = Command::new("timeout");
    command.args(["60", "nsenter", "--mount", "--net", "--pid", "--target"]).arg(pid);
    e2e::Output::from(command.args(["/bin/sh", "-c", script]).output()?).ok()?;
    site.start_master(&[])?;
    eventually("the worker is back", TIMEOUT, || kubectl.ok(&["exec", "p", "--", "true"])).map(drop)
}

/// Nothing is left for systemd to wait for, and the pod starts again afterwards.
fn shutdown_leaves_no_process(site: &mut Site, kubectl: &Kubectl) -> Result<()> {
    let uid = get(kubectl, &["pod", "p"], ".metadata.uid")?;
    site.install("systemctl", "echo stopping")?;
    let started = Instant::now();
    site.stop(0)?;
    note(format!("shutdown took {} ms", started.elapsed().as_millis()));
    eventually("the pod's processes and shims are gone", TIMEOUT, || {
        let left =
            [processes_with("cgroup", &uid), processes_with("cmdline", "/run/xebec/default/a/")].concat();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    site.start_master(&["--worker-arg=--shutdown-grace-period=60s"])?;
    let state = ".status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready";
    wait_for_value(kubectl, &["pod", "p"], state, "1 true")
}

/// The only master keeps its controllers running until its own node has terminated its pods.
fn graceful_shutdown_moves_pods(site: &mut Site, kubectl: &Kubectl) -> Result<()> {
    kubectl.ok(&["cordon", "b"])?;
    let mut deployment: serde_json::Value = serde_json::from_str(&server("web", &site.registry.image(), 1))?;
    deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 0.into();
    kubectl.apply(&deployment.to_string())?;
    wait_for_value(kubectl, &["deployment", "web"], ".status.readyReplicas", "1")?;
    kubectl.ok(&["uncordon", "b"])?;
    // This pod holds up the shutdown until the test releases it.
    let script = "trap 'until [ -e /host/release ]; do sleep 0.1; done; exit' TERM; sleep 3600 & wait";
    let mounts = json!([{"name": "host", "mountPath": "/host"}]);
    let spec = json!({
        "nodeName": "a", "terminationGracePeriodSeconds": 60,
        "containers": [{"name": "c", "image": site.registry.image(), "command": ["sh", "-c", script], "volumeMounts": mounts}],
        "volumes": [{"name": "host", "hostPath": {"path": site.path("bin")}}],
    });
    kubectl.apply(&pod("slow", "", &[], &spec))?;
    wait_for_value(kubectl, &["pod", "slow"], READY, "True")?;

    let master = site.processes[0].as_ref().context("the master is not running")?;
    ensure!(Command::new("kill").arg(master.0.id().to_string()).status()?.success());
    wait_for_event(&kubectl.within("default"), "Node", "Shutdown")?;
    let on_b = ["pods", "--selector=app=web", "--field-selector=spec.nodeName=b"];
    wait_for_value(kubectl, &on_b, ".items[*].status.phase", "Running")?;
    fs::write(site.path("bin/release"), "")?;
    site.stop(0)
}

/// An installed crun becomes a runtime handler by itself.
fn crun() -> Result<()> {
    let (mut site, dir) = (Site::new()?, programs::install("crun", &[])?);
    // crun refuses a hybrid of cgroup v1 and v2. Only this group's sandbox loses the mount, which is absent elsewhere.
    let hybrid = "/sys/fs/cgroup/unified";
    let is_hidden = Command::new("mount").args(["-t", "tmpfs", "none", hybrid]).output()?.status.success();
    site.install(
        "crun",
        &format!("LD_LIBRARY_PATH=$(echo {0}/usr/lib/*-gnu) exec {0}/usr/bin/crun \"$@\"", dir.display()),
    )?;
    let outcome = site.run(|site| {
        let kubectl = create_namespace(&site.start_master(&[])?, "crun")?;
        let id = run_with_handler(site, &kubectl, "crun")?;
        ensure!(Path::new("/run/xebec/default/a/crun/k8s.io").join(id).join("status").exists());
        ensure!(kubectl.ok(&["exec", "p", "--", "echo", "inside"])? == "inside\n");
        kubectl.ok(&["delete", "pod", "p", "--timeout=60s"]).map(drop)
    });
    // crun has written ordinary `cgroup.procs` files to the tmpfs. They must be gone before `site` is torn down,
    // or the worker would take its cgroups to be in use.
    ensure!(!is_hidden || Command::new("umount").arg(hybrid).status()?.success());
    outcome
}

/// `xebec upgrade --finalize` recognizes the new process of a worker that has restarted with its master.
fn finalize() -> Result<()> {
    let mut site = Site::new()?;
    fs::create_dir_all(site.path("a/master"))?;
    fs::write(site.path("a/master/feature-level"), "2")?;
    site.start_master(&[])?;
    let dir = site.path("a").display().to_string();
    let output =
        xebec(&["upgrade", "--finalize", "--yes", "--skip-backup", "--timeout=1m", "--dir", &dir])?.ok()?;
    ensure!(output.contains("Restarting master a, worker a"), "{output}");
    Ok(())
}
