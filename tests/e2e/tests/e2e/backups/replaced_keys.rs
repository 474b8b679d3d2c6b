//! Restores of a state from before the recovery key and the root key were replaced.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::binary::xebec;
use e2e::{Cluster, eventually};
use serde_json::Value;

use super::TIMEOUT;

const FLAGS: [&str; 4] = ["--masters", "1", "--workers", "0"];

/// The IDs of the two keys that open a cluster's next backup.
#[derive(Clone, Debug, PartialEq)]
struct Keys {
    recovery: String,
    root: String,
}

fn run(cluster: &Cluster, args: &[&str]) -> Result<String> {
    xebec(&[args, &["--dir", &cluster.dir().display().to_string()]].concat())?.ok()
}

/// Saves a backup, and returns its revision and the cluster's keys.
fn save(cluster: &Cluster, file: &Path) -> Result<(String, Keys)> {
    let file = file.display().to_string();
    run(cluster, &["snapshot", "save", &file])?;
    let backup: Value = serde_json::from_str(&run(cluster, &["snapshot", "status", &file, "-o", "json"])?)?;
    let recovery = backup["recoveryKey"].as_str().context("a recovery key")?.to_owned();
    let root = eventually("all Secrets are encrypted under the active key", TIMEOUT, || {
        let status = run(cluster, &["secrets-encrypt", "status"])?;
        let active = status.lines().find_map(|line| line.strip_prefix("Active Key: ")).context("a key")?;

        ensure!(status.contains("Secrets to rewrite: 0"), "{status}");
        Ok(active.split_once('-').context("ROOT-GENERATION")?.0.to_owned())
    })?;
    Ok((backup["revision"].to_string(), Keys { recovery, root }))
}

/// Restores the stopped cluster, checks which keys it then uses, and stops it again. Returns what the restore printed.
fn expect_after_restore(cluster: &Cluster, file: &Path, flags: &[&str], expected: &Keys) -> Result<String> {
    let output = run(cluster, &[&["snapshot", "restore", &file.display().to_string()], flags].concat())?;
    cluster.start(&FLAGS)?;
    cluster.kubectl()?.ok(&["label", "secret", "kept", "writable=yes"])?;
    let scratch = tempfile::tempdir()?;
    let (_, keys) = save(cluster, &scratch.path().join("backup"))?;
    ensure!(keys == *expected, "the cluster uses {keys:?}, expected {expected:?}");
    ensure!(output.contains(&keys.recovery) && output.contains(&keys.root), "{keys:?} are not in: {output}");
    cluster.stop()?;
    Ok(output)
}

pub(super) fn stay_replaced() -> Result<()> {
    let cluster = Cluster::up(&FLAGS)?;
    let [earlier, later, data, keys_file] =
        ["earlier", "later", "masters/master-1/data", "pki/encryption-keys"]
            .map(|path| cluster.dir().join(path));
    cluster.kubectl()?.ok(&["create", "secret", "generic", "kept", "--from-literal=a=b"])?;
    cluster.stop()?;
    let stale_data = cluster.dir().join("stale");
    ensure!(std::process::Command::new("cp").arg("-a").args([&data, &stale_data]).status()?.success());
    cluster.start(&FLAGS)?;
    let (revision, old) = save(&cluster, &earlier)?;
    let old_roots = fs::read(&keys_file)?;
    run(&cluster, &["snapshot", "new-recovery-key"])?;
    run(&cluster, &["secrets-encrypt", "rotate-keys", "--root"])?;
    let (_, new) = save(&cluster, &later)?;
    ensure!(new.recovery != old.recovery && new.root != old.root, "{old:?} were not replaced: {new:?}");
    cluster.stop()?;

    let output =
        expect_after_restore(&cluster, &earlier, &[], &new).context("only the host knows the new keys")?;
    ensure!(!output.contains("warning"), "{output}");

    fs::remove_dir_all(&data)?;
    fs::rename(&stale_data, &data)?;
    let output = expect_after_restore(&cluster, &later, &["--at", &revision], &new)
        .context("only the backup's latest revision has the new keys")?;
    ensure!(output.contains("has newer keys"), "{output}");

    fs::write(&keys_file, old_roots)?;
    let usable = Keys { root: old.root.clone(), ..new };
    let output =
        expect_after_restore(&cluster, &earlier, &[], &usable).context("the new root key is lost")?;
    ensure!(output.contains("root key is missing"), "{output}");

    fs::remove_dir_all(&data)?;
    let output =
        expect_after_restore(&cluster, &earlier, &[], &old).context("nothing records the new keys")?;
    ensure!(output.contains("no readable data"), "{output}");

    cluster.start(&FLAGS)?;
    run(&cluster, &["secrets-encrypt", "disable"])?;
    cluster.stop()?;
    let output = run(&cluster, &["snapshot", "restore", &earlier.display().to_string()])?;
    ensure!(output.contains("unencrypted"), "no warning that encryption stays disabled: {output}");
    Ok(())
}

/// The other cluster has stored its keys at later revisions than this one, which must not make them count as newer.
pub(super) fn of_another_cluster() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let [foreign, own] = ["foreign", "own"].map(|name| scratch.path().join(name));
    let create_secret = ["create", "secret", "generic", "kept", "--from-literal=a=b"];
    let other = Cluster::up(&FLAGS)?;
    other.kubectl()?.ok(&create_secret)?;
    run(&other, &["snapshot", "new-recovery-key"])?;
    run(&other, &["secrets-encrypt", "rotate-keys", "--root"])?;
    save(&other, &foreign)?;
    other.stop()?;

    let cluster = Cluster::up(&FLAGS)?;
    cluster.kubectl()?.ok(&create_secret)?;
    let (_, keys) = save(&cluster, &own)?;
    cluster.stop()?;
    let [own_roots, other_roots] = [&cluster, &other].map(|it| it.dir().join("pki/encryption-keys"));
    fs::write(&own_roots, [fs::read(&own_roots)?, fs::read(other_roots)?].concat())?;
    let output =
        expect_after_restore(&cluster, &foreign, &[], &keys).context("the other cluster's backup")?;
    ensure!(output.contains("has other CAs"), "{output}");
    expect_after_restore(&cluster, &own, &[], &keys).context("the return to its own backup")?;
    Ok(())
}
