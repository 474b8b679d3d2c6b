//! Hosts that start with a wrong clock, after a year, with a full disk or at another address.

use std::fs;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, eventually};
use testbed::clock::Clocks;
use testbed::lan::Bridge;

use super::{BRIDGE, Machine, NETWORK, NODE_CONFIG, READY, write};

const DAY: i64 = 24 * 3600;
/// Not the default, so that every step depends on the setting.
const PORT: u16 = 7443;

fn admin(host: &Machine) -> Result<Kubectl> {
    Kubectl::new("1.36", &host.path("lib/admin.kubeconfig"))
}

fn wait_healthy(host: &Machine) -> Result<String> {
    eventually("the cluster is healthy", READY, || host.run("xebec status")?.ok())
}

/// Waits until the kubelet of `node` has been admitted, and the masters accept its serving certificate.
fn wait_for_kubelet(kubectl: &Kubectl, node: &str) -> Result<()> {
    let path = format!("/api/v1/nodes/{node}/proxy/healthz");
    eventually("the master reaches the kubelet", READY, || kubectl.ok(&["get", "--raw", &path]).map(drop))
}

pub(super) fn wrong_clocks_and_a_new_address() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let config = "election-timeout: 1500\n";
    let mut masters =
        [Machine::new("a", 1, config)?, Machine::new("b", 2, config)?, Machine::new("c", 3, config)?];
    let mut worker = Machine::new("w", 4, &format!("server: https://{NETWORK}.1:{PORT}\n{NODE_CONFIG}"))?;
    let (clock, clock_of_c) = (Clocks::build(worker.root.path())?, Clocks::build(masters[2].root.path())?);
    let clocks = [&clock, &clock, &clock_of_c];

    // The CAs are created hours ahead.
    clock.set(2 * 3600)?;
    masters[0].start(&clock.wrap(&format!("xebec master --new-cluster --https-listen-port {PORT}")))?;
    clock.set(0)?;
    for index in [1, 2] {
        let join = masters[index - 1].printed_command()?;
        masters[index].start(&clocks[index].wrap(&join))?;
    }
    let token = eventually("a token is created", READY, || masters[0].run("xebec token create")?.ok())?;
    worker.start(&clock.wrap(&format!("xebec worker --token {}", token.trim())))?;
    let kubectl = admin(&masters[1])?;
    let get_node = |path: &str| kubectl.ok(&["get", "node", "w", &format!("--output=jsonpath={path}")]);
    eventually("the worker records its key", READY, || {
        get_node("{.metadata.annotations}")?.contains("client-key-sha256").then_some(()).context("it has not")
    })?;
    let uid = get_node("{.metadata.uid}")?;

    // A master without a battery is named and votes, and serves again without a restart.
    masters[2].kill()?;
    let certificate = fs::read(masters[2].path("lib/master/apiserver.crt"))?;
    clock_of_c.set(DAY - i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?)?;
    masters[2].start(&clock_of_c.wrap("xebec master"))?;
    ensure!(fs::read(masters[2].path("lib/master/apiserver.crt"))? == certificate, "it was reissued");
    eventually("the status names the clock", READY, || {
        let status = masters[1].run("xebec status")?;
        ensure!(
            status.code == 1 && status.out.contains("task date on c") && status.out.contains("timedatectl"),
            "{status:?}"
        );
        ensure!(!status.out.contains("on a ") && !status.out.contains("on b "), "{status:?}");
        Ok(())
    })?;
    clock_of_c.set(0)?;
    wait_healthy(&masters[2])?;

    // A master moves, but not while the others would have no quorum without it.
    masters[0].kill()?;
    masters[2].kill()?;
    for (change, number) in [("del", 1), ("add", 11)] {
        masters[0].run(&format!("ip address {change} {NETWORK}.{number}/24 dev eth0"))?.ok()?;
    }
    let moved = clock.wrap(&format!("xebec master --address {NETWORK}.11"));
    masters[1].kill()?;
    masters[0].rejects(&moved, "need a quorum without it")?;
    let started =
        [masters[1].spawn(&clock.wrap("xebec master"))?, masters[2].spawn(&clock_of_c.wrap("xebec master"))?];
    masters[1].wait_ready(&started[0])?;
    eventually("the others have a quorum", READY, || kubectl.create_config_map("moving"))?;
    masters[0].rejects("xebec master --address 127.0.1.1", "does not respond to that address")?;
    masters[0].start(&moved)?;
    eventually("the others know the new address", READY, || {
        let status = masters[1].run("xebec status")?.ok()?;
        ensure!(status.contains(&format!("{NETWORK}.11:{PORT}")) && !status.contains("Learner"), "{status}");
        Ok(())
    })?;

    // More than a year later, the worker is first to start. The moved master is needed for the quorum.
    masters.iter_mut().chain([&mut worker]).try_for_each(Machine::kill)?;
    let expired = fs::read_to_string(worker.path("lib/worker/client.pem"))?;
    clock.set(400 * DAY)?;
    let _worker_started = worker.spawn(&clock.wrap("xebec worker"))?;
    let started =
        [masters[0].spawn(&clock.wrap("xebec master"))?, masters[1].spawn(&clock.wrap("xebec master"))?];
    masters[0].wait_ready(&started[0])?;
    write(&kubectl)?;
    wait_for_kubelet(&kubectl, "w")?;
    ensure!(get_node("{.metadata.uid}")? == uid, "the Node was replaced");

    // An expired key gains nothing for another Node with the same name, or for none.
    worker.kill()?;
    fs::write(worker.path("lib/worker/client.pem"), expired)?;
    kubectl.ok(&["annotate", "--overwrite", "node/w", "xebec.io/client-key-sha256=another"])?;
    let is_refused = || {
        eventually("the renewal is refused", READY, || {
            let output = worker.run(&clock.wrap("timeout 10 xebec worker"))?;
            ensure!(output.err.contains("do not renew"), "{output:?}");
            Ok(())
        })
    };
    is_refused()?;
    kubectl.ok(&["delete", "node", "w"])?;
    is_refused()
}

/// A file system in memory, unmounted on drop.
struct SmallDisk(std::path::PathBuf);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The final host state comparison reports a file system that stays mounted.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

pub(super) fn full_disk_at_start() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let dir = tempfile::Builder::new().prefix("xebec-deployment-").tempdir()?;
    let disk = SmallDisk(dir.path().to_owned());
    ensure!(
        Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=400m", "disk"])
            .arg(&disk.0)
            .status()?
            .success()
    );
    let mut host = Machine::new("a", 1, &format!("new-cluster: true\nnode: true\n{NODE_CONFIG}"))?;
    std::os::unix::fs::symlink(&disk.0, host.path("lib"))?;
    host.start("xebec master")?;
    let kubectl = admin(&host)?;
    eventually("the master serves", READY, || kubectl.create_config_map("kept"))?;
    wait_for_kubelet(&kubectl, "a")?;

    host.kill()?;
    let filled = host.run("dd if=/dev/zero of=lib/ballast bs=1M")?;
    ensure!(filled.err.contains("No space left"), "{filled:?}");
    let _started = host.spawn("xebec master")?;
    eventually("the master serves reads", READY, || {
        kubectl.ok(&["get", "configmap", "kept"]).with_context(|| host.log())
    })?;
    eventually("the status names the disk", READY, || {
        let status = host.run("xebec status")?;
        ensure!(status.code != 0 && status.out.contains("space"), "{status:?}");
        Ok(())
    })?;
    fs::remove_file(host.path("lib/ballast"))?;
    write(&kubectl)?;
    wait_for_kubelet(&kubectl, "a")?;
    wait_healthy(&host).map(drop)
}
