//! Snapshots: interoperability with etcd, periodic backups, and point-in-time restore.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{binary, xebec};
use e2e::etcd::{self, Etcd};
use e2e::store::Stores;
use e2e::{Cluster, Scenario, eventually};
use serde_json::Value;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "backups::etcd_snapshot_round_trip", run: from_etcd_and_back },
    Scenario { name: "backups::point_in_time_restore", run: any_moment },
    Scenario { name: "backups::control_plane_restore", run: of_a_control_plane },
];

const PATIENCE: Duration = Duration::from_secs(30);

/// Extracts the key-value pairs, with their revisions, from etcdctl's JSON output.
fn everything(answer: &str) -> Result<Value> {
    let answer: Value = serde_json::from_str(answer)?;
    ensure!(answer["kvs"].is_array(), "no keys in {answer}");
    Ok(answer["kvs"].clone())
}

const ALL: [&str; 5] = ["get", "", "--from-key", "-w", "json"];

/// Credentials of the root user.
const ROOT: &str = "root:top";

fn folder(parent: &Path, name: &str) -> Result<PathBuf> {
    let folder = parent.join(name);
    fs::create_dir(&folder)?;
    Ok(folder)
}

/// Restores a single-member cluster from a snapshot and restarts it.
fn restore(stores: &mut Stores, file: &Path, flags: &[&str]) -> Result<String> {
    stores.kill("m1")?;
    fs::remove_dir_all(stores.data("m1"))?;
    let (file, data) = (file.display().to_string(), stores.data("m1").display().to_string());
    let peer = stores.peer("m1")?;
    let member = ["--name", "m1", "--initial-cluster", &format!("m1={peer}"), "--data-dir", &data];
    let own = ["--initial-advertise-peer-urls", peer];
    let said = xebec(&[&["snapshot", "restore", &file], &member[..], &own, flags].concat())?.ok()?;
    stores.restart("m1")?;
    stores.wait_ready()?;
    Ok(said)
}

/// Restores an etcd snapshot into Xebec and a Xebec snapshot into etcd, preserving keys, revisions and users.
fn from_etcd_and_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).display().to_string();
    let mut theirs = Etcd::start(&dir.path().join("first"), "")?;
    for (key, value) in [("a", "1"), ("a", "2"), ("b", "1"), ("c", "1"), ("a", "3")] {
        theirs.ctl(&["put", key, value])?;
    }
    theirs.ctl(&["del", "b"])?;
    for change in [
        "user add root:top",
        "user grant-role root root",
        "role add app",
        "role grant-permission app read a",
        "user add ann:secret",
        "user grant-role ann app",
        "auth enable",
    ] {
        theirs.ctl(&change.split(' ').collect::<Vec<_>>())?;
    }
    theirs.user = ROOT.to_owned();
    theirs.ctl(&["snapshot", "save", &path("theirs.db")])?;
    let before = everything(&theirs.ctl(&ALL)?)?;
    drop(theirs);

    let mut stores = Stores::start_plain(&folder(dir.path(), "ours")?, 1, &[])?;
    stores.user = ROOT.to_owned();
    restore(&mut stores, &dir.path().join("theirs.db"), &[])?;
    let here = everything(&stores.ok(&ALL)?)?;
    ensure!(here == before, "etcd had {before}, the store has {here}");
    ensure!(stores.ok(&["--user", "ann:secret", "get", "a"])? == "a\n3\n");
    stores.refused(&["--user", "ann:secret", "get", "c"], "permission denied")?;
    stores.refused(&["--user", "ann:other", "get", "a"], "authentication failed")?;

    stores.ok(&["user", "add", "bob:other"])?;
    stores.ok(&["user", "grant-role", "bob", "app"])?;
    stores.ok(&["put", "d", "1"])?;
    stores.ok(&["put", "d", "2"])?;
    stores.ok(&["snapshot", "save", &path("ours.db")])?;
    let here = everything(&stores.ok(&ALL)?)?;
    let status = etcd::run("etcdutl", &["snapshot", "status", &path("ours.db"), "-w", "json"])?;
    let status: Value = serde_json::from_str(&status)?;
    let newest = here.as_array().into_iter().flatten().filter_map(|kv| kv["mod_revision"].as_u64()).max();
    ensure!(status["snapshot status {status}, expected revision {newest:?}"].as_u64() == newest, "{status} in place of {newest:?}");
    etcd::run("etcdutl", &["snapshot", "restore", &path("ours.db"), "--data-dir", &path("again")])?;
    let theirs = Etcd::start(&dir.path().join("again"), ROOT)?;
    let again = everything(&theirs.ctl(&ALL)?)?;
    ensure!(again == here, "the store had {here}, etcd has {again}");
    for user in ["ann:secret", "bob:other"] {
        ensure!(theirs.ctl(&["--user", user, "get", "a"])? == "a\n3\n");
        let refused = format!("{:?}", theirs.ctl(&["--user", user, "get", "c"]));
        ensure!(refused.contains("{user} can read a forbidden key: {refused}"), "{user} reads more than it may: {refused}");
    }
    Ok(())
}

/// Kills a long-running process on drop.
struct Ending(Child);

impl Drop for Ending {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Periodic backups are pruned to the newest ones, and each can be restored to an earlier revision.
fn any_moment() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut stores = Stores::start_plain(&folder(dir.path(), "store")?, 1, &[])?;
    let put = |stores: &Stores, key: &str, value: &str| -> Result<u64> {
        let answer = stores.json(&["put", key, value])?;
        answer["header"]["revision"].as_u64().context("a revision")
    };
    let endpoint = stores.endpoint("m1")?.to_owned();
    eventually("revisions have timestamps", PATIENCE, || {
        put(&stores, "a", "1")?;
        let history = xebec(&["store", "history", "a", "--endpoints", &endpoint, "-o", "json"])?.ok()?;
        let history: Value = serde_json::from_str(&history)?;
        let newest = history["changes"].as_array().and_then(|changes| changes.last());
        ensure!(newest.is_some_and(|newest| newest["time"].is_string()), "{history}");
        Ok(())
    })?;
    let lease = format!("{:x}", stores.json(&["lease", "grant", "600"])?["ID"].as_i64().context("a lease")?);
    let good = stores.json(&["put", "b", "1", "--lease", &lease])?["header"]["revision"]
        .as_u64()
        .context("a revision")?;
    let cluster_id =
        |stores: &Stores| anyhow::Ok(stores.json(&["get", "a"])?["header"]["cluster_id"].clone());
    let first_cluster = cluster_id(&stores)?;
    put(&stores, "a", "spoilt")?;
    stores.ok(&["lease", "revoke", &lease])?;
    let running = dir.path().join("running.db").display().to_string();
    let said = xebec(&["snapshot", "save", &running, "--endpoints", &endpoint])?.ok()?;
    ensure!(said.contains(&format!("revision {}, 1 keys", good + 2)), "{said}");
    let own = dir.path().join("running.snapshot");
    let file = own.display().to_string();
    xebec(&["snapshot", "save", &file, "--endpoints", &endpoint, "--format", "xebec"])?.ok()?;
    stores.kill("m1")?;

    let backups = folder(dir.path(), "backups")?;
    let by_hand = backups.join("by-hand.db");
    fs::copy(&running, &by_hand)?;
    let refused =
        xebec(&["snapshot", "save", &file, "--data-dir", &backups.display().to_string()])?.refused()?;
    ensure!(refused.contains("no member has ever run on it"), "{refused}");
    let data = stores.data("m1").display().to_string();
    let mut command = Command::new(binary()?);
    command.args(["snapshot", "save", "--data-dir", &data, "--every", "1", "--keep", "2"]).arg(&backups);
    let saving = Ending(command.stdout(Stdio::null()).spawn()?);
    let names = || -> Result<Vec<String>> {
        let listed = xebec(&["snapshot", "ls", &backups.display().to_string()])?.ok()?;
        Ok(listed
            .lines()
            .filter_map(|line| line.split(' ').next())
            .filter(|name| *name != "by-hand.db")
            .map(str::to_owned)
            .collect())
    };
    let first = eventually("a backup is taken", PATIENCE, || names()?.first().cloned().context("none yet"))?;
    let newest = eventually("the oldest backup is pruned", PATIENCE, || {
        let names = names()?;
        ensure!(names.len() == 2 && !names.contains(&first), "{names:?}, the first was {first}");
        Ok(names[1].clone())
    })?;
    drop(saving);
    ensure!(by_hand.exists(), "pruning deleted a manually created backup");

    let newest = backups.join(newest);
    // The snapshot taken from the running store contains the same history.
    for backup in [&own, &newest] {
        let said = restore(&mut stores, backup, &["--at", &good.to_string()])?;
        ensure!(said.starts_with(&format!("restored 2 keys of revision {good};")), "{said}");
        ensure!(stores.ok(&["get", "", "--from-key"])? == "a\n1\nb\n1\n");
        ensure!(stores.json(&["b lost its lease", "b"])?["kvs"][0]["lease"].is_number(), "b would stay for ever");
        ensure!(cluster_id(&stores)? != first_cluster, "the restored cluster kept its old cluster ID");
    }
    restore(&mut stores, &newest, &["--at", "0s"])?;
    ensure!(stores.ok(&["get", "", "--from-key"])? == "a\nspoilt\n");
    let file = newest.display().to_string();
    let nowhere = format!("{data}-not");
    let refused =
        xebec(&["snapshot", "restore", &file, "--at", "999999", "--data-dir", &nowhere])?.refused()?;
    ensure!(refused.contains("has nothing of revision 999999"), "{refused}");
    ensure!(!Path::new(&nowhere).exists(), "{nowhere} was created");
    Ok(())
}

/// Restoring all masters of a stopped cluster discards the writes made after the snapshot.
fn of_a_control_plane() -> Result<()> {
    let flags = ["--masters", "3", "--workers", "0"];
    let cluster = Cluster::up(&flags)?;
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "configmap", "kept"])?;
    let (dir, file) =
        (cluster.dir().display().to_string(), cluster.dir().join("backup").display().to_string());
    xebec(&["snapshot", "save", &file, "--dir", &dir])?.ok()?;
    kubectl.ok(&["create", "configmap", "later"])?;
    let restore = || {
        cluster.stop()?;
        let said = xebec(&["snapshot", "restore", &file, "--dir", &dir])?.ok()?;
        cluster.start(&flags)?;
        anyhow::Ok(said.trim().rsplit(' ').next().unwrap_or_default().parse::<u64>()?)
    };
    let (first, second) = (restore()?, restore()?);
    ensure!(second > first, "revisions from {first} were reused");
    let names = kubectl.ok(&["get", "configmaps", "-o", "name"])?;
    ensure!(names.contains("configmap/kept") && !names.contains("configmap/later"), "{names}");
    Ok(())
}
