//! The process of the scheduler and the controllers: its failures never reach the master, and nothing that hangs
//! on the master keeps it from being restarted.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::{Cluster, Scenario, eventually, host};
use serde_json::json;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "controller_process::failures_are_contained", run: failures_are_contained },
    Scenario { name: "controller_process::hung_files_are_reported_and_stall_nothing_else", run: hung_files },
    Scenario {
        name: "controller_process::crash_loop_moves_the_lease_only_once",
        run: crash_loop_moves_the_lease_once,
    },
];

const TIMEOUT: Duration = Duration::from_secs(60);
const FLAGS: [&str; 4] = ["--masters", "1", "--workers", "0"];
const MASTER: &str = "master-1";

fn status_of(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default()
}

/// Waits until the master `parent` has a running controller process other than `previous`.
pub(crate) fn controller_process(parent: u32, previous: u32) -> Result<u32> {
    eventually("a new controller process runs", TIMEOUT, || {
        running_controller_process(parent).filter(|pid| *pid != previous).context("none yet")
    })
}

fn running_controller_process(parent: u32) -> Option<u32> {
    let mut pids =
        fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find(|pid| {
        let status = status_of(*pid);
        status.contains(&format!("PPid:\t{parent}\n")) && status.contains("Name:\txebec-control")
    })
}

/// Waits until `xebec status` has a line about `task` on `master` in `field`, which is `reasons` or `warnings`.
fn wait_for_report(cluster: &Cluster, field: &str, master: &str, task: &str) -> Result<()> {
    eventually(&format!("the status reports {task}"), TIMEOUT, || {
        let status = cluster.status()?;
        ensure!(status[field].to_string().contains(&format!("task {task} on {master}")), "{status}");
        ensure!(field == "warnings" || status["verdict"] == "degraded", "{status}");
        Ok(())
    })
}

fn failures_are_contained() -> Result<()> {
    let cluster = Cluster::up(&FLAGS)?;
    let kubectl = cluster.kubectl()?;
    let master = cluster.pid(MASTER)?;
    let pods = || anyhow::Ok(kubectl.ok(&["get", "pods", "-o", "name"])?.lines().count());

    // A process that hangs is replaced, and the API serves meanwhile.
    let mut child = controller_process(master, 0)?;
    host::pause(child)?;
    let set = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "poison"},
        "spec": {
            "replicas": 1, "selector": {"matchLabels": {"a": "b"}},
            "template": {
                "metadata": {"labels": {"a": "b"}},
                "spec": {"containers": [{"name": "c", "image": "localhost:1/none"}]},
            },
        },
    });
    kubectl.apply(&set.to_string())?;
    wait_for_report(&cluster, "reasons", MASTER, "controllers")?;
    child = controller_process(master, child)?;
    let version = eventually("the ReplicaSet has its pod", TIMEOUT, || {
        let set = kubectl.json(&["get", "replicaset", "poison"])?;
        ensure!(set["status"]["replicas"] == 1 && set["status"]["conditions"].is_null(), "{set}");
        Ok(set["metadata"]["resourceVersion"].clone())
    })?;

    // No known object crashes a controller, so leave the journal as a crash during its sync would.
    let entry = json!({"controller": "replicaset-controller", "key": "default/poison", "version": version});
    for _ in 0..2 {
        host::pause(child)?;
        fs::write(format!("/proc/{child}/fd/1"), format!("{entry}\n"))?;
        ensure!(Command::new("kill").args(["-KILL", &child.to_string()]).status()?.success());
        child = controller_process(master, child)?;
    }
    let events = || kubectl.json(&["get", "events", "--field-selector", "reason=SetAside"]);
    let count = eventually("an Event names the object", TIMEOUT, || {
        let event = events()?["items"][0].clone();
        let object = &event["involvedObject"];
        ensure!(object["kind"] == "ReplicaSet" && object["name"] == "poison", "{event}");
        Ok(event["count"].clone())
    })?;
    kubectl.ok(&["delete", "pods", "--all"])?;
    eventually("the next sync is skipped too", TIMEOUT, || {
        ensure!(events()?["items"][0]["count"] != count, "the Event was not repeated");
        Ok(())
    })?;
    ensure!(pods()? == 0, "a ReplicaSet that is set aside was synced");
    kubectl.ok(&["annotate", "replicaset", "poison", "changed=yes"])?;
    eventually("the changed ReplicaSet is synced", TIMEOUT, || {
        ensure!(pods()? == 1, "no pod yet");
        Ok(())
    })?;
    ensure!(cluster.pid(MASTER)? == master, "the master was restarted");

    // Even a process that cannot notice its master's death dies with it.
    host::pause(child)?;
    cluster.signal(MASTER, "KILL")?;
    eventually("the controller process is dead", TIMEOUT, || {
        let status = status_of(child);
        ensure!(status.is_empty() || status.contains("State:\tZ"), "{status}");
        Ok(())
    })?;

    // A process that exceeds its memory limit again and again costs no API server.
    controller_process_of_restarted_master(&cluster, master)?;
    cluster.stop()?;
    let mut up = Command::new(binary()?);
    up.args(["up", "--detach"]).args(FLAGS).arg("--dir").arg(cluster.dir());
    let output = up.env("XEBEC_CONTROLLER_MEMORY_LIMIT", "1").output()?;
    ensure!(output.status.success(), "{output:?}");
    let (master, log) = (cluster.pid(MASTER)?, cluster.dir().join("logs/master-1.log"));
    eventually("the limit is enforced repeatedly", TIMEOUT, || {
        let log = fs::read_to_string(&log)?;
        ensure!(log.matches("exceeded its memory limit of 1 MiB").count() >= 2, "{log}");
        Ok(())
    })?;
    eventually("the API accepts writes", TIMEOUT, || kubectl.create_config_map("still-serving"))?;
    ensure!(cluster.pid(MASTER)? == master, "the master was restarted");
    Ok(())
}

fn controller_process_of_restarted_master(cluster: &Cluster, killed: u32) -> Result<u32> {
    let master = eventually("the master is restarted", TIMEOUT, || {
        Some(cluster.pid(MASTER)?).filter(|pid| *pid != killed).context("the PID is unchanged")
    })?;
    controller_process(master, 0)
}

/// A FUSE mount that nobody serves, which behaves like a hard NFS mount whose server is down.
struct HungMount {
    dir: PathBuf,
    _device: File,
}

impl HungMount {
    fn over(dir: &Path) -> Result<HungMount> {
        let device = File::options().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;
        let mut mount = Command::new("mount");
        mount.args(["-i", "-t", "fuse", "-o", "fd=0,rootmode=40000,user_id=0,group_id=0", "hung"]).arg(dir);
        ensure!(mount.stdin(device.try_clone()?).status()?.success(), "failed to mount");
        Ok(HungMount { dir: dir.to_owned(), _device: device })
    }
}

impl Drop for HungMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--lazy", "--no-canonicalize", "-i"]).arg(&self.dir).status();
    }
}

/// Replaces a file with a FIFO, on which reads and writes hang.
fn replace_with_fifo(path: &Path) -> Result<()> {
    let fifo = path.with_extension("fifo");
    ensure!(Command::new("mkfifo").arg(&fifo).status()?.success());
    Ok(fs::rename(fifo, path)?)
}

fn hung_files() -> Result<()> {
    /// The capacity of a pipe on Linux, after which writes block.
    const PIPE_BYTES: usize = 64 << 10;
    let parent = tempfile::tempdir()?;
    let (dir, backups) = (parent.path().join("cluster"), parent.path().join("backups"));
    fs::create_dir_all(dir.join("logs"))?;
    fs::create_dir(&backups)?;
    let audit_path = dir.join("logs/audit-master-1.log");
    replace_with_fifo(&audit_path)?;
    let mut audit_log = File::options().read(true).write(true).open(&audit_path)?;
    audit_log.write_all(&vec![b'\n'; PIPE_BYTES])?;
    let cluster = Cluster::found_in(&dir)?;
    let mut up = Command::new(binary()?);
    up.args(["up", "--detach", "--audit-log"]).args(FLAGS).arg("--dir").arg(&dir);
    let output = up.env("XEBEC_BACKUP_DIR", &backups).env("XEBEC_BACKUP_INTERVAL", "1s").output()?;
    ensure!(output.status.success(), "{output:?}");
    let (kubectl, master) = (cluster.kubectl()?, cluster.pid(MASTER)?);

    let _mount = HungMount::over(&backups)?;
    for file in
        ["masters/master-1/apiserver.crt", "masters/master-1/peer.crt", "pki/encryption-keys", "pki/ca.key"]
    {
        replace_with_fifo(&dir.join(file))?;
    }
    wait_for_report(&cluster, "warnings", MASTER, "backups")?;
    for task in ["audit-log", "certificates", "secrets-encryption"] {
        wait_for_report(&cluster, "reasons", MASTER, task)?;
    }
    let checks = kubectl.ok(&["get", "--raw", "/readyz?verbose"])?;
    ensure!(
        checks.contains("[!]task/backups warning: stalled") && checks.contains("--backup-dir"),
        "{checks}"
    );
    let metrics = kubectl.ok(&["get", "--raw", "/metrics"])?;
    ensure!(metrics.contains("xebec_task_healthy{name=\"backups\",impact=\"warning\"} 0"), "{metrics}");

    let child = controller_process(master, 0)?;
    ensure!(Command::new("kill").args(["-KILL", &child.to_string()]).status()?.success());
    controller_process(master, child)?;
    kubectl.ok(&["create", "deployment", "web", "--image", "localhost:1/none"])?;
    eventually("the new controller process works", TIMEOUT, || {
        ensure!(!kubectl.ok(&["get", "replicasets", "-o", "name"])?.is_empty(), "no ReplicaSet yet");
        Ok(())
    })?;

    // Nothing follows this signal with SIGKILL.
    cluster.signal(MASTER, "TERM")?;
    eventually("the master exits", TIMEOUT, || {
        ensure!(status_of(master).is_empty(), "{}", status_of(master));
        Ok(())
    })
}

fn crash_loop_moves_the_lease_once() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let masters = cluster.masters()?;
    let count_in_logs = |text: &str| {
        let log =
            |name| fs::read_to_string(cluster.dir().join(format!("logs/{name}.log"))).unwrap_or_default();
        masters.iter().map(|name| log(name).matches(text).count()).sum::<usize>()
    };
    // No known object crashes a controller, so do to each lease holder what one would.
    let mut holder = (cluster.holder()?, Instant::now());
    let mut crash_until = |text: &str| {
        eventually(&format!("a master logs {text:?}"), TIMEOUT, || {
            if holder.1.elapsed() > Duration::from_secs(1) {
                holder = (cluster.holder()?, Instant::now());
            }
            if let Some(child) = running_controller_process(cluster.pid(&holder.0)?) {
                Command::new("kill").args(["-KILL", &child.to_string()]).output()?;
            }
            ensure!(count_in_logs(text) > 0, "not yet");
            Ok(holder.0.clone())
        })
    };
    let first = crash_until("transferring leadership")?;
    crash_until("keeping leadership")?;
    ensure!(count_in_logs("transferring leadership") == 1, "the lease moved again");
    let second = cluster.holder()?;
    wait_for_report(&cluster, "reasons", &second, "controllers")?;
    let warnings = cluster.status()?["warnings"].to_string();
    ensure!(warnings.contains("task lease-handover"), "{first} did not report its handover: {warnings}");
    // The object could still be deleted.
    cluster.wait_ready(&second, TIMEOUT)
}
