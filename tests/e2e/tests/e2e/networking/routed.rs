//! A worker that reaches the rest of its cluster through a router, which knows nothing of pod addresses.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::host::ip;
use e2e::{Cluster, eventually};
use serde_json::json;
use testbed::lan::{Bridge, Host};
use testbed::process::ChildGuard;

use super::wait_for_reachability;
use crate::fixtures::{TIMEOUT, create_namespace, get, object, pod, wait_for_value};

const BRIDGE: &str = "xfar";
/// Reserved for documentation by RFC 5737.
const NETWORK: &str = "203.0.113";

/// A worker named `far` that joins an `xebec up` cluster from another subnet. It is torn down on drop.
pub(crate) struct FarWorker<'a> {
    cluster: &'a Cluster,
    pub(crate) process: Option<ChildGuard>,
    pub(crate) host: Host,
    _router: Host,
}

impl FarWorker<'_> {
    pub(crate) fn new(cluster: &Cluster) -> Result<FarWorker<'_>> {
        let (number, bridge) = (cluster.number()?, Bridge::new(BRIDGE, NETWORK)?);
        let router = Host::on(&format!("xebec{number}"), &format!("10.89.{number}"), 99)?;
        let host = Host::on(BRIDGE, NETWORK, 2)?;
        let (far_side, subnet) = (format!("{NETWORK}.1"), format!("{NETWORK}.0/24"));
        // Plug the host into the router directly. On a second bridge, this host's conntrack would see packets twice.
        ip(&["link", "set", &format!("{BRIDGE}h2"), "netns", router.netns(), "name", "eth1"])?;
        ip(&["-n", router.netns(), "address", "add", &format!("{far_side}/24"), "dev", "eth1"])?;
        ip(&["-n", router.netns(), "link", "set", "eth1", "up"])?;
        ip(&["netns", "exec", router.netns(), "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])?;
        ip(&["-n", host.netns(), "route", "add", "default", "via", &far_side])?;
        // This host, and so the master, must use the router too.
        drop(bridge);
        ip(&["route", "add", &subnet, "via", router.address()])?;
        for worker in cluster.workers()? {
            ip(&["-n", &cluster.netns(&worker)?, "route", "add", &subnet, "via", router.address()])?;
        }
        Ok(FarWorker { cluster, process: None, host, _router: router })
    }

    /// Returns the worker's `--dir`.
    pub(crate) fn dir(&self) -> PathBuf {
        self.cluster.dir().with_file_name("far")
    }

    /// Returns the worker's command line, with further flags.
    pub(crate) fn command(&self, flags: &[&str]) -> Result<Command> {
        let mut command = Command::new(binary()?);
        let (cluster, image) = (self.cluster, self.cluster.registry()?);
        command.args(["worker", "--name=far", "--netns", self.host.netns(), "--cluster-id", &cluster.id()?]);
        command.args([
            "--server",
            &cluster.url("master-1")?,
            "--eviction-hard=",
            "--image-gc-high-threshold=100",
        ]);
        if !flags.contains(&"--container-runtime-endpoint") {
            command.args(["--plain-http-registry", image.split('/').next().context("no registry")?]);
        }
        command.arg("--token-file").arg(cluster.dir().join("join-token"));
        command.arg("--dir").arg(self.dir()).args(flags);
        command.stderr(File::options().create(true).append(true).open(cluster.dir().join("logs/far.log"))?);
        Ok(command)
    }

    /// Starts the worker with further flags and environment, after killing its previous process.
    pub(crate) fn start(&mut self, flags: &[&str], env: &[(&str, &str)]) -> Result<()> {
        self.process = None;
        self.process = Some(ChildGuard(self.command(flags)?.envs(env.iter().copied()).spawn()?));
        Ok(())
    }

    fn tear_down(&mut self) -> Result<()> {
        self.process = None;
        ensure!(self.command(&["--teardown"])?.status()?.success());
        let run_dir = self.cluster.run_dir("far")?;
        if run_dir.exists() {
            fs::remove_dir_all(run_dir)?;
        }
        Ok(())
    }
}

impl Drop for FarWorker<'_> {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = self.tear_down();
    }
}

pub(super) fn workers_behind_a_router() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "routed")?);
    let script = "mkdir /www; cp /var/www/index.html /www; head -c 1000000 /dev/zero >/www/large; httpd -f -p 8080 -h /www";
    let start = |node: &str| {
        kubectl.apply(&pod(node, &image, &["sh", "-c", script], &json!({"nodeName": node})))?;
        kubectl.ok(&["label", "pod", node, &format!("on={node}")])?;
        kubectl.ok(&["expose", "pod", node, "--port=80", "--target-port=8080"])?;
        wait_for_value(&kubectl, &["pod", node], ".status.phase", "Running")
    };
    let run = |pod: &str, script: &str| {
        Ok::<_, anyhow::Error>(kubectl.ok(&["exec", pod, "--", "sh", "-c", script])?.trim().to_owned())
    };
    let wait_for_mtu = |pod: &str, expected: &str| {
        eventually(&format!("{pod} has an MTU of {expected}"), TIMEOUT, || {
            let mtu = run(pod, "cat /sys/class/net/eth0/mtu")?;
            ensure!(mtu == expected, "{mtu}");
            Ok(())
        })
    };
    start("worker-1")?;
    wait_for_mtu("worker-1", "1500")?;

    let mut far = FarWorker::new(&cluster)?;
    far.start(&[], &[])?;
    wait_for_value(&kubectl, &["node", "far"], ".status.conditions[?(@.type=='Ready')].status", "True")?;
    start("far")?;
    for (from, to) in [("worker-1", "far"), ("far", "worker-1")] {
        wait_for_mtu(from, "1450")?;
        wait_for_reachability(&kubectl, from, &format!("http://{to}"), true)?;
        ensure!(run(from, &format!("timeout 60 wget -qO- http://{to}/large | wc -c"))? == "1000000");
    }
    // The master has no route to the far pods.
    let page = kubectl.ok(&["get", "--raw", "/api/v1/namespaces/routed/services/far:80/proxy/"])?;
    ensure!(page.contains("busybox"), "{page}");

    // Policies see the client's own address through the tunnel.
    let from = json!([{"from": [{"podSelector": {"matchLabels": {"access": "far"}}}]}]);
    let spec = json!({"podSelector": {"matchLabels": {"on": "far"}}, "ingress": from});
    kubectl.apply(&object("networking.k8s.io/v1", "NetworkPolicy", "far", spec))?;
    let url = format!("http://{}:8080", get(&kubectl, &["pod", "far"], ".status.podIP")?);
    wait_for_reachability(&kubectl, "worker-1", &url, false)?;
    kubectl.ok(&["label", "pod", "worker-1", "access=far"])?;
    wait_for_reachability(&kubectl, "worker-1", &url, true)?;

    far.tear_down()?;
    kubectl.ok(&["delete", "node", "far"])?;
    wait_for_mtu("worker-1", "1500")?;
    for netns in [far.host.netns(), &cluster.netns("worker-1")?] {
        ensure!(
            ip(&["-n", netns, "link", "show", network::overlay::DEVICE]).is_err(),
            "{netns} still has the overlay"
        );
    }
    Ok(())
}
