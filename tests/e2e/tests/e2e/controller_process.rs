//! The process of the scheduler and the controllers: its failures never reach the master.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::{Cluster, Scenario, eventually, host};
use serde_json::json;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "controller_process::failures_are_contained", run: failures_are_contained }];

const TIMEOUT: Duration = Duration::from_secs(60);
const FLAGS: [&str; 4] = ["--masters", "1", "--workers", "0"];
const MASTER: &str = "master-1";

fn status_of(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default()
}

/// Waits until the master `parent` has a running controller process other than `previous`.
fn controller_process(parent: u32, previous: u32) -> Result<u32> {
    eventually("a new controller process runs", TIMEOUT, || {
        let pids =
            fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_child = |status: String| {
            status.contains(&format!("PPid:\t{parent}\n")) && status.contains("Name:\txebec-control")
        };
        pids.into_iter().find(|pid| *pid != previous && is_child(status_of(*pid))).context("none yet")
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
