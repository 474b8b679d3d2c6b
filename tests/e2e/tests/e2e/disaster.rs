//! Scheduled backups, and the restore of a cluster that has lost all of its masters. `make acceptance` keeps the
//! backups in S3, and `make test` in a directory.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::masters::Masters;
use e2e::s3::S3;
use e2e::{Cluster, Kubectl, Scenario, eventually, is_acceptance, rounds};
use serde_json::json;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "disaster::all_masters_lost", run: all_masters_lost },
    Scenario { name: "disaster::local_cluster_lost", run: local_cluster_lost },
];

const TIMEOUT: Duration = Duration::from_secs(30);
const WORKER: usize = 3;
const SECRET: &str = "/api/v1/namespaces/default/secrets/kept";
const NODE_LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/d";

fn recovery_key(output: &str) -> Result<String> {
    let keys: Vec<&str> =
        output.split_whitespace().filter(|word| word.starts_with("AGE-SECRET-KEY-1")).collect();
    ensure!(keys.len() == 1, "the recovery key must be shown once:\n{output}");
    Ok(keys[0].to_owned())
}

fn expect_not_stored(key: &str, dir: &Path) -> Result<()> {
    let found =
        Command::new("grep").args(["-rl", key.trim_start_matches("AGE-SECRET-KEY-1")]).arg(dir).output()?;
    ensure!(found.stdout.is_empty(), "the recovery key is in {}", String::from_utf8_lossy(&found.stdout));
    Ok(())
}

/// Returns the last number in `text`.
fn last_number(text: &str) -> Result<u64> {
    text.split_whitespace().rev().find_map(|word| word.parse().ok()).with_context(|| text.to_owned())
}

fn all_masters_lost() -> Result<()> {
    let mut masters = Masters::new(4)?;
    let outcome = lose_and_restore(&mut masters);
    masters.kill(WORKER);
    let (dir, logs) = (masters.path("d"), masters.path("pod-logs"));
    let teardown = ["worker", "--teardown", "--name", "d", "--dir", &dir, "--pod-logs-dir", &logs];
    let removed = masters.run(WORKER, &teardown).and_then(e2e::Output::ok);
    // The final host state comparison reports whatever is left behind.
    let _ = fs::remove_dir_all("/run/xebec/default");
    let _ = fs::remove_dir("/run/xebec");
    outcome.and(removed.map(drop))
}

fn lose_and_restore(masters: &mut Masters) -> Result<()> {
    let s3 =
        is_acceptance().then(|| S3::start(Path::new(&masters.path("s3")), &masters.gateway())).transpose()?;
    masters.env.extend(s3.iter().flat_map(|s3| s3.env.clone()));
    let backups = if s3.is_some() { "s3://backups/one".to_owned() } else { masters.path("backups") };
    masters.create(
        &binary()?,
        &["--backup-dir", &backups, "--backup-interval", "2s", "--backup-retention", "2"],
    )?;
    let key = recovery_key(&masters.log(0))?;
    expect_not_stored(&key, &masters.dir(0))?;
    let (first, kubeconfig) = (masters.path("a"), masters.path("kubeconfig"));
    fs::copy(masters.dir(0).join("admin.kubeconfig"), &kubeconfig)?;
    let token = masters.run(0, &["token", "create", "--dir", &first])?.ok()?;
    let (server, logs) = (masters.url(0), masters.path("pod-logs"));
    let flags = ["--server", &server, "--token", token.trim(), "--pod-logs-dir", &logs];
    // The default thresholds would make the cluster's health depend on the free space of the host's disk.
    let flags =
        [&flags[..], &["--eviction-hard=memory.available<100Mi", "--image-gc-high-threshold=100"]].concat();
    masters.spawn(WORKER, &binary()?, "worker", &flags)?;
    let api = masters.api(0)?;
    eventually("the worker has joined", TIMEOUT, || api.get(NODE_LEASE))
        .with_context(|| masters.log(WORKER))?;

    // In S3, the backups are large enough for a multipart upload.
    for number in 0..rounds(0, 12) {
        let object =
            json!({"metadata": {"name": format!("large-{number}")}, "data": {"a": "a".repeat(900_000)}});
        api.post("/api/v1/namespaces/default/configmaps", &object)?;
    }
    let secret = json!({"metadata": {"name": "kept"}, "stringData": {"password": "hunter2"}});
    let secret = api.post("/api/v1/namespaces/default/secrets", &secret)?;
    let written: u64 = secret["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?;
    eventually("the backups from before the Secret have been pruned", TIMEOUT, || {
        let listed = masters.run(0, &["snapshot", "ls", &backups])?.ok()?;
        let is_recent = |line: &str| line.split('-').nth(1).and_then(|it| it.parse().ok()) >= Some(written);
        ensure!(listed.lines().count() == 2 && listed.lines().all(is_recent), "{listed}");
        Ok(())
    })?;

    // A backup by hand needs only a kubeconfig, and is encrypted to the newest recovery key.
    (0..3).try_for_each(|host| masters.stop(host))?;
    (0..3).try_for_each(|host| masters.spawn(host, &binary()?, "master", &[]))?;
    masters.wait_ready(0)?;
    let manual = masters.path("manual.xebec");
    let new_key =
        masters.run(WORKER, &["snapshot", "new-recovery-key", "--kubeconfig", &kubeconfig])?.ok()?;
    masters.run(WORKER, &["snapshot", "save", &manual, "--kubeconfig", &kubeconfig])?.ok()?;
    for host in 0..3 {
        masters.kill(host);
        fs::remove_dir_all(masters.dir(host))?;
    }

    let restore =
        |from: &str, flags: &[&str]| masters.run(0, &[&["snapshot", "restore", from], flags].concat());
    for (from, flags, expected) in [
        (&backups, &["--dir", &first][..], "pass recovery key"),
        (&backups, &["--data-dir", &first], "no master would use --data-dir"),
        (&backups, &["--dir", &first, "--recovery-key", &key, "--name", "z"], "z is not a master"),
        (&manual, &["--dir", &first, "--recovery-key", &key], "encrypted to recovery key"),
    ] {
        let error = restore(from, flags)?.rejected()?;
        ensure!(error.contains(expected) && !Path::new(&first).exists(), "{flags:?}: {error}");
    }
    let earlier = last_number(&restore(&manual, &["--dir", &first, "--recovery-key", &new_key])?.ok()?)?;
    fs::remove_dir_all(&first)?;
    let flags = ["--dir", &first, "--recovery-key", &key, "--lost", "b,c"];
    let start = last_number(&restore(&backups, &flags)?.ok()?)?;
    ensure!(start > earlier, "revisions from {earlier} were reused");

    masters.start(0, &[])?;
    ensure!(api.get(SECRET)? == secret, "the Secret changed");
    Kubectl::new("1.36", Path::new(&kubeconfig))?.ok(&["get", "node", "d"])?;
    eventually("the worker renews its lease in the restored cluster", 2 * TIMEOUT, || {
        let renewed: u64 =
            api.get(NODE_LEASE)?["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?;
        ensure!(renewed > start, "{}", masters.log(WORKER));
        let floor: u64 = fs::read_to_string(masters.dir(WORKER).join("leader-floor"))?.trim().parse()?;
        ensure!(floor >= start, "after a restart, the worker would follow a leader from revision {floor}");
        Ok(())
    })?;

    // `xebec status` must wait for the new masters even if its directory does not list them yet.
    let outdated = masters.path("outdated");
    fs::create_dir(&outdated)?;
    ensure!(Command::new("cp").args(["-r", &format!("{first}/cluster"), &outdated]).status()?.success());
    for host in [1, 2] {
        let create = ["token", "create", "--master", "--print-join-command", "--kubeconfig", &kubeconfig];
        let command = eventually("a token is created", TIMEOUT, || masters.run(WORKER, &create)?.ok())?;
        masters.start(host, &command.split_whitespace().skip(2).collect::<Vec<_>>())?;
    }
    let status = eventually("all three masters vote", TIMEOUT, || {
        masters.run(0, &["status", "--dir", &outdated])?.ok()
    })?;
    ensure!(status.contains(masters.address(2)), "{status}");
    masters.kill(0);
    eventually("the added masters serve without the restored one", TIMEOUT, || {
        ensure!(masters.api(2)?.get(SECRET)? == secret, "the Secret changed");
        Ok(())
    })
    .with_context(|| format!("{status}\n{}\n{}", masters.log(1), masters.log(2)))
}

/// The directory of `xebec up` is recreated from a backup.
fn local_cluster_lost() -> Result<()> {
    let tmp = tempfile::tempdir()?;
    let (dir, file) = (tmp.path().join("cluster"), tmp.path().join("backup").display().to_string());
    let (cluster, flags) = (Cluster::found_in(&dir)?, ["--masters", "1", "--workers", "1"]);
    let key = recovery_key(&cluster.start(&flags)?)?;
    cluster.kubectl()?.ok(&["create", "secret", "generic", "kept", "--from-literal", "a=b"])?;
    let shown = dir.display().to_string();
    e2e::binary::xebec(&["snapshot", "save", &file, "--dir", &shown])?.ok()?;
    cluster.stop()?;
    expect_not_stored(&key, &dir.join("logs"))?;
    e2e::binary::xebec(&["down", "--dir", &shown, "--purge"])?.ok()?;
    e2e::binary::xebec(&["snapshot", "restore", &file, "--dir", &shown, "--recovery-key", &key])?.ok()?;
    ensure!(!cluster.start(&flags)?.contains("AGE-SECRET-KEY-1"), "a second recovery key was shown");
    cluster.kubectl()?.ok(&["get", "secret", "kept"]).map(drop)
}
