//! `xebec bench store` on a user's store, and `xebec bench hardware`. No figure is judged, since all depend on the host.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, run};
use e2e::store::StoreCluster;
use e2e::{Scenario, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testbed::process::ChildGuard;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "benchmarks::own_store", run: own_store },
    Scenario { name: "benchmarks::interrupted", run: interrupted },
];
/// A member that stalls for seconds fails this one.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "benchmarks::three_hosts", run: three_hosts }];

const WAIT: Duration = Duration::from_secs(60);

fn bench(dir: &Path, flags: &str) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.current_dir(dir).arg("bench").args(flags.split_whitespace()).stdin(Stdio::null());
    Ok(command)
}

fn bench_store(store: &StoreCluster, flags: &str) -> Result<Command> {
    let common = "--cacert ca.crt --cert client.crt --key client.key --keys 10 --clients 8 --runs 1";
    bench(store.dir(), &format!("store --endpoints {} {common} {flags}", store.endpoints()))
}

fn keys(store: &StoreCluster) -> Result<Vec<String>> {
    Ok(store.ok(&["get", "", "--from-key", "--keys-only"])?.split_whitespace().map(str::to_owned).collect())
}

fn report(dir: &Path, benchmark: &str) -> Result<Value> {
    Ok(fs::read_to_string(dir.join(format!("bench-results/{benchmark}/report.json")))?.parse()?)
}

/// The store itself confines the user to the prefix, so any request outside it is an error.
fn own_store() -> Result<()> {
    let mut store = StoreCluster::start(1)?;
    for line in [
        "put /app/used/key old",
        "put /app/used/key new",
        "user add root:top",
        "user grant-role root root",
        "role add app",
        "role grant-permission app --prefix readwrite /app/",
        "user add app:secret",
        "user grant-role app app",
        "auth enable",
    ] {
        store.ok(&line.split(' ').collect::<Vec<_>>())?;
    }
    store.user = "root:top".to_owned();
    let revision = || anyhow::Ok(store.json(&["get", "/"])?["header"]["revision"].clone());
    let before = revision()?;
    for (flags, expected) in [
        ("--prefix /app/new/", "nothing was written"),
        ("--prefix /app/used/ --yes", "already has 1 key(s)"),
        ("--prefix /other/ --yes", "permission denied"),
        ("--prefix /app/new/ --yes --value-size 500000 --max-write-mib 1", "more than 1 MiB"),
        // These keys would fit, but not together with their tombstones.
        ("--prefix /app/new/ --yes --key-size 40000 --mix get --max-write-mib 1", "more than 1 MiB"),
    ] {
        let error = run(&mut bench_store(&store, &format!("--user app:secret {flags}"))?)?.rejected()?;
        ensure!(error.contains(expected), "{flags}: {error}");
    }
    ensure!(revision()? == before, "a refused benchmark wrote to the store");

    let flags =
        "--user app:secret --prefix /app/new/ --yes --workload kubernetes --duration 1s --rate 20,1000000";
    let output = run(&mut bench_store(&store, flags)?)?;
    ensure!(output.code == 1 && output.out.contains("stopped before 1000000 operations/s"), "{output:?}");
    // The profile is taken from the layout of Cargo's target directory, which a new Cargo can change.
    let names_profile = |profile: &str| output.err.contains(&format!(", {profile} build"));
    ensure!(["debug", "quick", "release"].into_iter().any(names_profile), "{output:?}");
    let report = report(store.dir(), "store")?;
    let trial = &report["systems"][0]["steps"][0]["runs"][0];
    ensure!(trial["latency"]["count"] == 20 && trial["errors"] == 0, "{report}");
    ensure!(!report.to_string().contains("secret"), "{report}");
    ensure!(keys(&store)? == ["/app/used/key"]);
    ensure!(store.ok(&["get", "/app/used/key", "--rev", "2"])?.contains("old"), "history was compacted");
    Ok(())
}

fn interrupted() -> Result<()> {
    let store = StoreCluster::start(1)?;
    let mut command = bench_store(&store, "--yes --mix create --rate 20 --duration 1h")?;
    let started = Instant::now();
    let mut benchmark = ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    eventually("the run creates keys", WAIT, || {
        ensure!(keys(&store)?.len() > 30);
        Ok(())
    })?;
    ensure!(started.elapsed() > Duration::from_secs(1), "the initial keys were written faster than --rate");
    store.ok(&["put", "/xebec-bench/foreign", "kept"])?;
    kill_process(Pid::from_child(&benchmark.0), Signal::INT)?;
    let status =
        eventually("the benchmark exits", WAIT, || benchmark.0.try_wait()?.context("it still runs"))?;
    let left = keys(&store)?;
    ensure!(status.code() == Some(1) && left == ["/xebec-bench/foreign"], "{status}: {left:?}");
    Ok(())
}

fn three_hosts() -> Result<()> {
    let tmp = tempfile::tempdir()?;
    let dir = tmp.path();
    fs::create_dir(dir.join("disk"))?;
    // As ssh does, this passes everything after the host to a shell.
    fs::write(dir.join("ssh"), r#"echo "Welcome to $1"; shift; exec sh -c "$*""#)?;
    let mut command =
        bench(dir, "hardware --dir disk --duration 10s --hosts a=127.0.0.1,root@b=127.0.0.2,127.0.0.3")?;
    let output = run(command.args(["--ssh", "sh ssh", "--remote-xebec"]).arg(binary()?))?;
    for expected in ["fsync on b ", "round trip, b to 127.0.0.3", "on 3 member(s)", "too short to rely on"] {
        ensure!(output.out.contains(expected), "no {expected:?} in {output:?}");
    }
    ensure!(report(dir, "hardware")?["suitable"] == (output.code == 0), "{output:?}");
    ensure!(fs::read_dir(dir.join("disk"))?.count() == 0, "files were left behind");
    Ok(())
}
