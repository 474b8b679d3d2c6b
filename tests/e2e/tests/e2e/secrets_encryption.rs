//! Encryption of Secrets at rest: what is on disk, key rotation, history, and restores.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::xebec;
use e2e::{Cluster, Scenario, eventually};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "secrets_encryption::rotation_and_restore", run: rotation_and_restore }];

const TIMEOUT: Duration = Duration::from_secs(60);
const FLAGS: [&str; 4] = ["--masters", "3", "--workers", "0"];
/// Three values in base64, as the API and an unencrypted store have them.
const FIRST: &str = "Zmlyc3QtcGFzc3dvcmQh";
const SECOND: &str = "c2Vjb25kLXBhc3N3b3Jk";
const EXPOSED: &str = "ZXhwb3NlZC1vbi1kaXNr";

/// Returns whether any file under `path` contains `text`.
fn contains(path: &Path, text: &str) -> Result<bool> {
    let status = std::process::Command::new("grep").args(["-rqsaF", text]).arg(path).status()?;
    Ok(status.success())
}

fn rotation_and_restore() -> Result<()> {
    let cluster = Cluster::up(&FLAGS)?;
    let kubectl = cluster.kubectl()?;
    let dir = cluster.dir().display().to_string();
    // Every step may be repeated, so an election on a loaded host does not fail the scenario.
    let encrypt = |args: &[&str]| {
        eventually("secrets-encrypt succeeds", TIMEOUT, || {
            xebec(&[&["secrets-encrypt", "--dir", &dir], args].concat())?.ok()
        })
    };
    let put = |name: &str, value: &str| {
        let secret = serde_json::json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": {"k": value},
        });
        eventually("the Secret is written", TIMEOUT, || kubectl.apply(&secret.to_string()))
    };
    let expect = |master: &str, query: &str, value: &str| {
        eventually("the Secret is readable", TIMEOUT, || {
            let path = format!("/api/v1/namespaces/default/secrets{query}");
            let found = kubectl.at(master).ok(&["get", "--raw", &path])?;
            ensure!(found.contains(value), "{found}");
            Ok(found)
        })
    };

    put("a", FIRST)?;
    let first: serde_json::Value = serde_json::from_str(&expect("master-2", "/a", FIRST)?)?;
    let first_version = first["metadata"]["resourceVersion"].as_str().context("a resourceVersion")?;
    put("a", SECOND)?;

    // A master that misses a rotation and loses its data still reads every version.
    cluster.pause("master-3")?;
    let master_3 = cluster.dir().join("masters/master-3");
    fs::rename(master_3.join("data"), master_3.join("lost"))?;
    cluster.signal("master-3", "KILL")?;
    let status = encrypt(&["rotate-keys"])?;
    let used: Vec<&str> = status.lines().filter(|line| line.starts_with("Secrets under")).collect();
    ensure!(matches!(used[..], [only] if !only.contains("-1: ")), "{status}");
    expect("master-3", "/a", SECOND)?;

    let keys_file = cluster.dir().join("pki/encryption-keys");
    let old_keys = fs::read_to_string(&keys_file)?;
    encrypt(&["rotate-keys", "--root"])?;
    let keys = fs::read_to_string(&keys_file)?;
    for master in cluster.masters()? {
        expect(&master, "", SECOND)?;
        expect(&master, &format!("?resourceVersion={first_version}&resourceVersionMatch=Exact"), FIRST)?;
    }

    let backup = cluster.dir().join("masters/backup");
    let backup_arg = backup.display().to_string();
    cluster.stop()?;
    xebec(&["snapshot", "save", &backup_arg, "--dir", &dir])?.ok()?;
    let root_keys = keys.lines().filter_map(|line| line.split(' ').next());
    for secret in [FIRST, SECOND].into_iter().chain(root_keys) {
        ensure!(!contains(&cluster.dir().join("masters"), secret)?, "{secret} is on disk");
    }

    fs::write(&keys_file, old_keys)?;
    let restore = || xebec(&["snapshot", "restore", &backup_arg, "--dir", &dir]);
    let error = restore()?.rejected()?;
    ensure!(error.contains("nothing was restored") && error.contains("encryption-keys"), "{error}");
    fs::write(&keys_file, keys)?;
    restore()?.ok()?;
    cluster.start(&FLAGS)?;
    expect("master-1", "/a", SECOND)?;

    // Plaintext Secrets stay readable and get encrypted. This also shows that the search can find one.
    ensure!(encrypt(&["disable"])?.contains("Disabled"));
    put("b", EXPOSED)?;
    ensure!(contains(&cluster.dir().join("masters"), EXPOSED)?, "a plaintext Secret was not found");
    expect("master-2", "/b", EXPOSED)?;
    let status = encrypt(&["enable"])?;
    ensure!(status.contains("Secrets in plaintext: 0"), "{status}");
    expect("master-2", "/b", EXPOSED).map(drop)
}
