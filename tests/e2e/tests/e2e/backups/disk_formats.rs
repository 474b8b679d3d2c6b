//! What release 0.3.0 wrote stays readable, and older formats are rejected; see `testdata/README.md`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::binary::{Output, binary, xebec};
use e2e::eventually;
use e2e::masters::Masters;
use e2e::store::StoreCluster;

use super::{create_dir, restore};

const TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: [&str; 5] = ["get", "secret", "kept", "-o", "jsonpath={.data.password}"];

fn unpack(name: &str, dir: &Path) -> Result<()> {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name);
    Output::from(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir).output()?).ok().map(drop)
}

/// Opens and restores a store that never raised its feature level.
pub(super) fn store() -> Result<()> {
    let dir = tempfile::tempdir()?;
    unpack("0.3.0/store.tar.gz", dir.path())?;
    let flags = ["--auto-compaction-retention", "0"];
    let mut stores = StoreCluster::start_plain(&create_dir(dir.path(), "store")?, 1, &flags)?;
    let expect = |stores: &StoreCluster, args: &[&str], expected: &str| -> Result<()> {
        let output = stores.ok(args)?;
        ensure!(output.split_whitespace().eq(expected.split(' ')), "{args:?} returned {output:?}");
        Ok(())
    };

    stores.kill("m1")?;
    fs::remove_dir_all(stores.data("m1"))?;
    fs::rename(dir.path().join("data"), stores.data("m1"))?;
    stores.restart("m1")?;
    stores.wait_ready()?;
    expect(&stores, &["get", "", "--from-key"], "counter 15 last written")?;
    expect(&stores, &["get", "counter", "--rev", "4"], "counter 3")?;
    stores.ok(&["put", "after", "upgrade"])?;

    restore(&mut stores, &dir.path().join("backup.xebec"), &[])?;
    expect(&stores, &["get", "", "--from-key"], "counter 15 last written")?;
    restore(&mut stores, &dir.path().join("backup.xebec"), &["--at", "17"])?;
    expect(&stores, &["get", "", "--from-key"], "counter 15 deleted x")
}

/// Runs a client command against the master, which listens on a loopback address of its host.
fn client(masters: &Masters, args: &[&str]) -> Result<String> {
    masters.run(0, &[args, &["--kubeconfig", &masters.path("a/admin.kubeconfig")]].concat())?.ok()
}

/// Starts the master and checks the objects of the fixture.
fn start(masters: &mut Masters) -> Result<()> {
    masters.spawn(0, &binary()?, "master", &[])?;
    let served = eventually("the master serves the objects", TIMEOUT, || {
        let color = client(masters, &["get", "widget", "w", "-o", "jsonpath={.spec.color}"])?;
        Ok([client(masters, &SECRET)?, color])
    });
    let served = served.map_err(|error| error.context(masters.log(0)))?;
    ensure!(served.iter().map(|value| value.trim()).eq(["aHVudGVyMg==", "blue"]), "{served:?}");
    Ok(())
}

/// Opens a stopped cluster, and restores its old and its new backups with the recovery key that it printed.
pub(super) fn cluster() -> Result<()> {
    let mut masters = Masters::new(1)?;
    unpack("0.3.0/cluster.tar.gz", Path::new(&masters.path("")))?;
    let [dir, old, new, key] =
        ["a", "backup.xebec", "new.xebec", "recovery-key.txt"].map(|name| masters.path(name));
    start(&mut masters)?;
    let history = client(&masters, &["history", "widget", "w"])?;
    ensure!(history.contains("kubectl-create") && history.contains("kubectl-patch"), "{history}");
    client(&masters, &["snapshot", "save", &new])?;
    ensure!(fs::read(&new)?.starts_with(b"age-encryption.org/v1\n"), "the new backup is not an age file");

    for backup in [&old, &new] {
        masters.kill(0);
        fs::remove_dir_all(&dir)?;
        masters.run(0, &["snapshot", "restore", backup, "--dir", &dir, "--recovery-key-file", &key])?.ok()?;
        start(&mut masters)?;
    }
    Ok(())
}

/// Old files are rejected with the reason. They are neither changed nor reported as corrupt.
pub(super) fn obsolete() -> Result<()> {
    let dir = tempfile::tempdir()?;
    unpack("obsolete.tar.gz", dir.path())?;
    let [data, store_backup, cluster_backup, new] = ["data", "backup.xebec", "cluster.xebec", "new.xebec"]
        .map(|name| dir.path().join(name).display().to_string());
    let read_data = || -> Result<_> {
        Ok([fs::read(format!("{data}/identity"))?, fs::read(format!("{data}/log/0000000000000001.seg"))?])
    };
    let before = read_data()?;
    let commands: [&[&str]; 4] = [
        &["store", "--name", "m1", "--data-dir", &data],
        &["snapshot", "save", &new, "--data-dir", &data],
        &["snapshot", "status", &store_backup],
        &["snapshot", "status", &cluster_backup],
    ];
    for args in commands {
        let output = xebec(args)?;
        ensure!(output.code != 0 && output.err.contains("0.2.0 or earlier"), "{args:?}: {output:?}");
    }
    ensure!(read_data()? == before, "the rejected directory was changed");
    Ok(())
}
