//! Snapshots: interoperability with etcd, periodic backups, point-in-time restore, the age format, and the disk formats.

mod disk_formats;
mod replaced_keys;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::{Output, binary, xebec};
use e2e::etcd::{self, Etcd};
use e2e::store::StoreCluster;
use e2e::{Cluster, Scenario, eventually};
use serde_json::Value;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "backups::etcd_snapshot_round_trip", run: etcd_snapshot_round_trip },
    Scenario { name: "backups::point_in_time_restore", run: point_in_time_restore },
    Scenario { name: "backups::control_plane_restore", run: control_plane_restore },
    Scenario { name: "backups::opened_with_age", run: opened_with_age },
    Scenario { name: "backups::replaced_keys_stay_replaced", run: replaced_keys::stay_replaced },
    Scenario { name: "backups::keys_of_another_cluster", run: replaced_keys::of_another_cluster },
    Scenario { name: "backups::store_of_release_0_3_0", run: disk_formats::store },
    Scenario { name: "backups::cluster_of_release_0_3_0", run: disk_formats::cluster },
    Scenario { name: "backups::obsolete_formats", run: disk_formats::obsolete },
];

const TIMEOUT: Duration = Duration::from_secs(30);

/// Extracts the key-value pairs, with their revisions, from etcdctl's JSON output.
fn key_values(response: &str) -> Result<Value> {
    let response: Value = serde_json::from_str(response)?;
    ensure!(response["kvs"].is_array(), "no keys in {response}");
    Ok(response["kvs"].clone())
}

const ALL: [&str; 5] = ["get", "", "--from-key", "-w", "json"];

/// Credentials of the root user.
const ROOT: &str = "root:top";

fn create_dir(parent: &Path, name: &str) -> Result<PathBuf> {
    let dir = parent.join(name);
    fs::create_dir(&dir)?;
    Ok(dir)
}

/// Restores a single-member cluster from a snapshot and restarts it.
fn restore(stores: &mut StoreCluster, file: &Path, flags: &[&str]) -> Result<String> {
    stores.kill("m1")?;
    fs::remove_dir_all(stores.data("m1"))?;
    let (file, data) = (file.display().to_string(), stores.data("m1").display().to_string());
    let peer = stores.peer("m1")?;
    let member = ["--name", "m1", "--initial-cluster", &format!("m1={peer}"), "--data-dir", &data];
    let own = ["--initial-advertise-peer-urls", peer];
    let output = xebec(&[&["snapshot", "restore", &file], &member[..], &own, flags].concat())?.ok()?;
    stores.restart("m1")?;
    stores.wait_ready()?;
    Ok(output)
}

/// The `age` and `tar` programs open a backup and make one, and a damaged backup restores nothing.
fn opened_with_age() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let tmp = tempfile::tempdir()?;
    let path = |name: &str| tmp.path().join(name).display().to_string();
    let shell = |script: &str| {
        Output::from(Command::new("bash").args(["-eo", "pipefail", "-c", script]).current_dir(&tmp).output()?)
            .ok()
    };
    let (dir, key, backup) = (cluster.dir().display().to_string(), path("key"), path("backup"));
    fs::write(&key, xebec(&["snapshot", "new-recovery-key", "--dir", &dir])?.ok()?)?;
    let kubeconfig = format!("{dir}/admin.kubeconfig");
    xebec(&["snapshot", "save", &backup, "--kubeconfig", &kubeconfig])?.ok()?;
    let status = |file: &str, flags: &[&str]| -> Result<Value> {
        Ok(serde_json::from_str(
            &xebec(&[&["snapshot", "status", file, "-o", "json"], flags].concat())?.ok()?,
        )?)
    };
    let (locked, verified) = (status(&backup, &[])?, status(&backup, &["--dir", &dir])?);
    ensure!(locked["verified"] == false && verified["verified"] == true, "{locked} {verified}");

    shell("mkdir opened; age -d -i key backup | tar x -C opened")?;
    ensure!(
        fs::read(path("opened/pki/ca.key"))? == fs::read(format!("{dir}/pki/ca.key"))?,
        "the CA key differs"
    );
    shell("cd opened; tar c * | age -e -i ../key > ../by-hand")?;
    let by_hand = status(&path("by-hand"), &["--recovery-key-file", &key])?;
    for found in [locked, by_hand, status(&path("opened/store.snapshot"), &[])?] {
        ensure!(
            ["revision", "keys"].iter().all(|field| found[field] == verified[field]),
            "{found} {verified}"
        );
    }

    let mut modified = fs::read(&backup)?;
    let truncated = modified[..modified.len() - 1].to_vec();
    *modified.last_mut().context("an empty backup")? ^= 1;
    for damaged in [truncated, modified] {
        fs::write(&backup, damaged)?;
        let restore = ["snapshot", "restore", &backup, "--dir", &path("new"), "--recovery-key-file", &key];
        let error = xebec(&restore)?.rejected()?;
        ensure!(error.contains("damaged") && !Path::new(&path("new")).exists(), "{error}");
    }
    Ok(())
}

/// Restores an etcd snapshot into Xebec and a Xebec snapshot into etcd, preserving keys, revisions and users.
fn etcd_snapshot_round_trip() -> Result<()> {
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
    let before = key_values(&theirs.ctl(&ALL)?)?;
    drop(theirs);

    let mut stores = StoreCluster::start_plain(&create_dir(dir.path(), "ours")?, 1, &[])?;
    stores.user = ROOT.to_owned();
    restore(&mut stores, &dir.path().join("theirs.db"), &[])?;
    let in_store = key_values(&stores.ok(&ALL)?)?;
    ensure!(in_store == before, "etcd had {before}, the store has {in_store}");
    ensure!(stores.ok(&["--user", "ann:secret", "get", "a"])? == "a\n3\n");
    stores.rejected(&["--user", "ann:secret", "get", "c"], "permission denied")?;
    stores.rejected(&["--user", "ann:other", "get", "a"], "authentication failed")?;

    stores.ok(&["user", "add", "bob:other"])?;
    stores.ok(&["user", "grant-role", "bob", "app"])?;
    stores.ok(&["put", "d", "1"])?;
    stores.ok(&["put", "d", "2"])?;
    stores.ok(&["snapshot", "save", &path("ours.db")])?;
    let in_store = key_values(&stores.ok(&ALL)?)?;
    let status = etcd::run("etcdutl", &["snapshot", "status", &path("ours.db"), "-w", "json"])?;
    let status: Value = serde_json::from_str(&status)?;
    let newest = in_store.as_array().into_iter().flatten().filter_map(|kv| kv["mod_revision"].as_u64()).max();
    ensure!(status["revision"].as_u64() == newest, "snapshot status {status}, expected revision {newest:?}");
    etcd::run("etcdutl", &["snapshot", "restore", &path("ours.db"), "--data-dir", &path("again")])?;
    let theirs = Etcd::start(&dir.path().join("again"), ROOT)?;
    let again = key_values(&theirs.ctl(&ALL)?)?;
    ensure!(again == in_store, "the store had {in_store}, etcd has {again}");
    for user in ["ann:secret", "bob:other"] {
        ensure!(theirs.ctl(&["--user", user, "get", "a"])? == "a\n3\n");
        let rejected = format!("{:?}", theirs.ctl(&["--user", user, "get", "c"]));
        ensure!(rejected.contains("permission denied"), "{user} can read a forbidden key: {rejected}");
    }
    Ok(())
}

/// Kills a long-running process on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Periodic backups are pruned to the newest ones, and each can be restored to an earlier revision.
fn point_in_time_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut stores = StoreCluster::start_plain(&create_dir(dir.path(), "store")?, 1, &[])?;
    let put = |stores: &StoreCluster, key: &str, value: &str| -> Result<u64> {
        let response = stores.json(&["put", key, value])?;
        response["header"]["revision"].as_u64().context("a revision")
    };
    let endpoint = stores.endpoint("m1")?.to_owned();
    eventually("revisions have timestamps", TIMEOUT, || {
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
        |stores: &StoreCluster| anyhow::Ok(stores.json(&["get", "a"])?["header"]["cluster_id"].clone());
    let first_cluster = cluster_id(&stores)?;
    put(&stores, "a", "spoilt")?;
    stores.ok(&["lease", "revoke", &lease])?;
    let running = dir.path().join("running.db").display().to_string();
    let output = xebec(&["snapshot", "save", &running, "--endpoints", &endpoint])?.ok()?;
    ensure!(output.contains(&format!("revision {}, 1 keys", good + 2)), "{output}");
    let own = dir.path().join("running.snapshot");
    let file = own.display().to_string();
    xebec(&["snapshot", "save", &file, "--endpoints", &endpoint, "--format", "xebec"])?.ok()?;
    stores.kill("m1")?;

    let backups = create_dir(dir.path(), "backups")?;
    let by_hand = backups.join("by-hand.db");
    fs::copy(&running, &by_hand)?;
    let rejected =
        xebec(&["snapshot", "save", &file, "--data-dir", &backups.display().to_string()])?.rejected()?;
    ensure!(rejected.contains("no member has run in this directory"), "{rejected}");
    let data = stores.data("m1").display().to_string();
    let mut command = Command::new(binary()?);
    command.args(["snapshot", "save", "--data-dir", &data, "--every", "1", "--keep", "2"]).arg(&backups);
    let saving = KillOnDrop(command.stdout(Stdio::null()).spawn()?);
    let names = || -> Result<Vec<String>> {
        let listed = xebec(&["snapshot", "ls", &backups.display().to_string()])?.ok()?;
        Ok(listed
            .lines()
            .filter_map(|line| line.split(' ').next())
            .filter(|name| *name != "by-hand.db")
            .map(str::to_owned)
            .collect())
    };
    let first = eventually("a backup is taken", TIMEOUT, || names()?.first().cloned().context("none yet"))?;
    let newest = eventually("the oldest backup is pruned", TIMEOUT, || {
        let names = names()?;
        ensure!(names.len() == 2 && !names.contains(&first), "{names:?}, the first was {first}");
        Ok(names[1].clone())
    })?;
    drop(saving);
    ensure!(by_hand.exists(), "pruning deleted a manually created backup");

    let newest = backups.join(newest);
    // The snapshot taken from the running store contains the same history.
    for backup in [&own, &newest] {
        let output = restore(&mut stores, backup, &["--at", &good.to_string()])?;
        ensure!(output.starts_with(&format!("restored 2 keys of revision {good};")), "{output}");
        ensure!(stores.ok(&["get", "", "--from-key"])? == "a\n1\nb\n1\n");
        ensure!(stores.json(&["get", "b"])?["kvs"][0]["lease"].is_number(), "b lost its lease");
        ensure!(cluster_id(&stores)? != first_cluster, "the restored cluster kept its old cluster ID");
    }
    restore(&mut stores, &newest, &["--at", "0s"])?;
    ensure!(stores.ok(&["get", "", "--from-key"])? == "a\nspoilt\n");
    let file = newest.display().to_string();
    let missing_dir = format!("{data}-not");
    let rejected =
        xebec(&["snapshot", "restore", &file, "--at", "999999", "--data-dir", &missing_dir])?.rejected()?;
    ensure!(rejected.contains("does not contain revision 999999"), "{rejected}");
    ensure!(!Path::new(&missing_dir).exists(), "{missing_dir} was created");
    Ok(())
}

/// Restoring all masters of a stopped cluster discards the writes made after the snapshot.
fn control_plane_restore() -> Result<()> {
    let flags = ["--masters", "3", "--workers", "0"];
    let cluster = Cluster::up(&flags)?;
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "configmap", "kept"])?;
    let (dir, file) =
        (cluster.dir().display().to_string(), cluster.dir().join("backup").display().to_string());
    let listed = xebec(&["snapshot", "ls", "--dir", &dir])?;
    ensure!(listed.code == 0 && listed.err.contains("no backups in"), "{listed:?}");
    xebec(&["snapshot", "save", &file, "--dir", &dir])?.ok()?;
    kubectl.ok(&["create", "configmap", "later"])?;
    let restore = || {
        cluster.stop()?;
        let output = xebec(&["snapshot", "restore", &file, "--dir", &dir])?.ok()?;
        cluster.start(&flags)?;
        anyhow::Ok(output.trim().rsplit(' ').next().unwrap_or_default().parse::<u64>()?)
    };
    let (first, second) = (restore()?, restore()?);
    ensure!(second > first, "revisions from {first} were reused");
    let names = kubectl.ok(&["get", "configmaps", "-o", "name"])?;
    ensure!(names.contains("configmap/kept") && !names.contains("configmap/later"), "{names}");

    // The history begins at the restore. An undo from before it names a revision that works.
    kubectl.ok(&["delete", "configmap", "kept"])?;
    let undo = |to: &str| xebec(&["undo", "configmaps", "--to", to, "--yes", "--dir", &dir]);
    let rejected = undo(&first.to_string())?.rejected()?;
    let advice = rejected.split_once("start at revision ").and_then(|(_, rest)| rest.split(' ').next());
    undo(advice.with_context(|| rejected.clone())?)?.ok()?;
    kubectl.ok(&["get", "configmap", "kept"])?;
    Ok(())
}
