//! What people do to virtual machines: they clone them, roll them back, and freeze their disks for a snapshot.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::tls::ClientTls;
use client::transport::request_once;
use e2e::binary::{binary, run};
use e2e::{Cluster, eventually};
use serde_json::{Value, json};
use testbed::lan::Host;
use testbed::process::ChildGuard;

use super::{FAILOVER, Fixture, OPT_IN, WRITER};
use crate::fixtures::{TIMEOUT, get, pod, wait_for_event, wait_for_value};

const NODE: &str = "worker-1";
const ADDRESS: &str = ".status.addresses[0].address";

/// A further host of a cluster, with its own address, directories and cgroups.
struct Machine<'a> {
    cluster: &'a Cluster,
    host: Host,
    dir: PathBuf,
    id: String,
    process: Option<ChildGuard>,
}

impl Machine<'_> {
    fn new(cluster: &Cluster) -> Result<Machine<'_>> {
        let number = cluster.number()?;
        let host = Host::on(&format!("xebec{number}"), &format!("10.89.{number}"), 99)?;
        let dir = cluster.dir().with_file_name("machine");
        fs::create_dir(&dir)?;
        Ok(Machine { cluster, host, dir, id: format!("{}b", cluster.id()?), process: None })
    }

    /// Creates a host with the credentials and settings of the cluster's worker.
    fn cloned(cluster: &Cluster) -> Result<Machine<'_>> {
        let machine = Machine::new(cluster)?;
        copy_files(&cluster.worker_dir(NODE), &machine.dir)?;
        Ok(machine)
    }

    fn run_dir(&self) -> PathBuf {
        Path::new("/run/xebec").join(&self.id)
    }

    fn command(&self) -> Result<Command> {
        let image = self.cluster.registry()?;
        let mut command = Command::new(binary()?);
        command.args(["worker", "--name", NODE, "--netns", self.host.netns(), "--cluster-id", &self.id]);
        command.args([
            "--server",
            &self.cluster.url("master-1")?,
            "--eviction-hard=",
            "--image-gc-high-threshold=100",
        ]);
        command.args(["--plain-http-registry", image.split('/').next().context("no registry")?]);
        command.arg("--token-file").arg(self.cluster.dir().join("join-token"));
        command.arg("--dir").arg(&self.dir).arg("--pod-logs-dir").arg(self.dir.join("logs"));
        command.stderr(File::options().create(true).append(true).open(self.dir.join("log"))?);
        Ok(command)
    }

    fn start(&mut self) -> Result<()> {
        self.process = Some(ChildGuard(self.command()?.spawn()?));
        Ok(())
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        self.process = None;
        // The final host state comparison reports whatever is left behind.
        let _ = self.command().map(|mut command| command.arg("--teardown").status());
        let _ = fs::remove_dir_all(self.run_dir());
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).output();
    }
}

/// Copies the regular files of a directory, without its subdirectories.
fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.path().extension().is_none_or(|extension| extension != "new")
        {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

fn worker_log(cluster: &Cluster) -> PathBuf {
    cluster.dir().join(format!("logs/{NODE}.log"))
}

fn wait_for_log(log: &Path, text: &str) -> Result<()> {
    eventually(&format!("the log says {text:?}"), TIMEOUT, || {
        let logged = fs::read_to_string(log)?;
        ensure!(logged.contains(text), "{logged}");
        Ok(())
    })
}

fn wait_for_status(cluster: &Cluster, text: &str, is_expected: bool) -> Result<()> {
    eventually(&format!("whether the status says {text:?} is {is_expected}"), TIMEOUT, || {
        let status = cluster.status()?.to_string();
        ensure!(status.contains(text) == is_expected, "{status}");
        Ok(())
    })
}

/// The original keeps the node, whether the clone boots before there is a fenced pod or afterwards.
pub(super) fn cloned_disk() -> Result<()> {
    let fixture = Fixture::new("1", "1")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    let address = get(kubectl, &["node", NODE], ADDRESS)?;
    let mut clone = Machine::cloned(cluster)?;
    clone.start()?;
    wait_for_log(&clone.dir.join("log"), "join it under another name")?;
    wait_for_status(cluster, &format!("a second host, at {}", clone.host.address()), true)?;
    wait_for_value(kubectl, &["node", NODE], ADDRESS, &address)?;

    fixture.label_namespace(OPT_IN)?;
    fixture.create_writer(&json!({}))?;
    fixture.wait_for_writers(1)?;
    clone.process = None;
    fs::remove_file(clone.run_dir().join(NODE).join("fence/tenure.json"))?;
    clone.start()?;
    fixture.expect_no_stop()?;
    ensure!(get(kubectl, &["node", NODE], ADDRESS)? == address, "the clone has taken the Node");
    ensure!(get(kubectl, WRITER, ".status.phase")? == "Running", "the clone has reported on the pod");
    drop(clone);
    wait_for_status(cluster, "a second host", false)
}

/// The copy has the original's boot ID, stamps and valid permit. It renews first, so the original must stop.
pub(super) fn cloned_memory() -> Result<()> {
    let fixture = Fixture::new("1", "1")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    fixture.start_fenced_writer()?;
    let mut clone = Machine::cloned(cluster)?;
    cluster.pause(NODE)?;
    let started =
        copy_files(&cluster.run_dir(NODE)?.join("fence"), &clone.run_dir().join(NODE).join("fence"))
            .and_then(|()| clone.start())
            .and_then(|()| wait_for_value(kubectl, &["node", NODE], ADDRESS, clone.host.address()));
    cluster.signal(NODE, "CONT").and(started)?;
    wait_for_log(&worker_log(cluster), "runs no fenced pod")?;
    wait_for_status(cluster, "a second host", true)?;
    // The overlap until now is the documented one.
    fs::write(fixture.shared.join("log"), "")?;
    fixture.expect_no_stop()
}

/// The scenario plays a copy of the running worker, and asks for promises with that worker's key and stamps.
pub(super) fn cloned_without_quorum() -> Result<()> {
    let fixture = Fixture::new("3", "1")?;
    let cluster = &fixture.cluster;
    fixture.start_fenced_writer()?;
    let nft = |script: &str| run(Command::new("nft").arg(script))?.ok();
    nft("add table inet peers; add chain inet peers input { type filter hook input priority 0; }; \
         add rule inet peers input tcp dport 2380 drop")?;
    let outcome = (|| {
        wait_for_log(&worker_log(cluster), "keep running on their promises")?;
        let early = copy_claim(cluster)?;
        fixture.expect_no_stop()?;
        ensure!(count_promises(cluster, &early)? < 2, "both copies have a majority");

        eventually("a copy asks before the original", TIMEOUT, || {
            ensure!(count_promises(cluster, &copy_claim(cluster)?)? >= 2, "the original was faster");
            Ok(())
        })?;
        wait_for_log(&worker_log(cluster), "this clone runs no fenced pod")?;
        eventually("the original has stopped", FAILOVER, || {
            ensure!(!fixture.is_writing()?, "it runs");
            Ok(())
        })
    })();
    nft("delete table inet peers").and(outcome)?;
    fixture.wait_for_writers(2)
}

/// Returns the claim with which a copy of the worker, made now, would start its next round.
fn copy_claim(cluster: &Cluster) -> Result<Value> {
    let saved: Value = serde_json::from_slice(&fs::read(cluster.run_dir(NODE)?.join("fence/tenure.json"))?)?;
    let mut claim = saved["tenure"]["claim"].clone();
    claim["rounds"].as_array_mut().context("no rounds")?.push(json!(1));
    Ok(claim)
}

fn count_promises(cluster: &Cluster, claim: &Value) -> Result<usize> {
    let pem = fs::read_to_string(cluster.worker_dir(NODE).join("client.pem"))?;
    let tls = ClientTls { identity: Some((pem.clone(), pem)), ..cluster.admin_tls()? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut count = 0;
    for master in cluster.masters()? {
        let request = http::Request::post(cluster.url(&master)? + "/xebec/v1/fencing")
            .body(json!({"PromiseTo": claim}).to_string().into())?;
        let (status, body) =
            runtime.block_on(request_once(&tls, None, request, 1 << 16)).map_err(|error| anyhow!(error))?;
        ensure!(status.is_success(), "{master} answered {status}");
        count += usize::from(serde_json::from_slice::<Value>(&body)?["isPromise"] == true);
    }
    Ok(count)
}

/// The worker's directory and its log freeze while new pods arrive and the master restarts.
pub(super) fn stalled_disk() -> Result<()> {
    let fixture = Fixture::new("1", "0")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    let mut machine = Machine::new(cluster)?;
    let image = machine.dir.with_extension("img");
    File::create(&image)?.set_len(1 << 30)?;
    run(Command::new("mkfs.ext4").arg("-q").arg(&image))?.ok()?;
    run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&machine.dir))?.ok()?;
    machine.start()?;
    fixture.start_fenced_writer()?;

    let freeze = |flag: &str| run(Command::new("fsfreeze").arg(flag).arg(&machine.dir))?.ok();
    freeze("--freeze")?;
    let outcome = (|| {
        for index in 0..10 {
            let mut pod = pod(
                &format!("new-{index}"),
                &cluster.registry()?,
                &["sleep", "3600"],
                &json!({"nodeName": NODE}),
            )
            .parse::<serde_json::Value>()?;
            pod["metadata"]["labels"] = json!({"xebec.io/fencing": (index == 0).to_string()});
            kubectl.apply(&pod.to_string())?;
        }
        fixture.restart("master-1", "KILL")?;
        fixture.expect_no_stop()
    })();
    freeze("--unfreeze").and(outcome)?;
    wait_for_value(kubectl, &["pod", "new-0"], ".status.phase", "Running")
}

/// The master restarts between the snapshot and the rollback, so it returns below the worker's leader floor.
pub(super) fn only_master_rolled_back() -> Result<()> {
    let fixture = Fixture::new("1", "1")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    let start = |name: &str| {
        kubectl.apply(&pod(name, &cluster.registry()?, &["sleep", "3600"], &json!({"nodeName": NODE})))?;
        wait_for_value(kubectl, &["pod", name], ".status.phase", "Running")
    };
    fixture.start_fenced_writer()?;
    wait_for_event(kubectl, "Pod", "FenceArmed")?;
    let data = cluster.dir().join("masters/master-1/data");
    let snapshot = cluster.dir().with_file_name("snapshot");
    cluster.pause("master-1")?;
    let copied = run(Command::new("cp").arg("-a").arg(&data).arg(&snapshot));
    cluster.signal("master-1", "CONT").and(copied)?.ok()?;

    start("lost")?;
    let lost = cluster.worker_dir(NODE).join("pods").join(get(kubectl, &["pod", "lost"], ".metadata.uid")?);
    fixture.restart("master-1", "KILL")?;
    cluster.wait_ready("master-1", TIMEOUT)?;
    start("after-restart")?;
    // The worker asks the master for its position within this time.
    std::thread::sleep(Duration::from_secs(5));
    ensure!(
        !fs::read_to_string(worker_log(cluster))?.contains("rolled back"),
        "a restart counts as a rollback"
    );

    cluster.pause("master-1")?;
    let replaced = fs::remove_dir_all(&data).and_then(|()| fs::rename(&snapshot, &data));
    fixture.restart("master-1", "KILL")?;
    replaced?;
    cluster.wait_ready("master-1", TIMEOUT)?;
    start("new")?;
    eventually("the lost pod is gone", TIMEOUT, || {
        ensure!(!lost.exists(), "its directory remains");
        Ok(())
    })?;
    wait_for_status(cluster, "was rolled back", true)?;
    fixture.expect_no_stop()
}
