//! `xebec recover` after two of three members have permanently lost their data.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::Scenario;
use e2e::binary::binary;
use e2e::store::StoreCluster;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "recover::lost_quorum", run: lost_quorum }];

/// Runs `xebec recover` and returns whether it succeeded and its combined output.
fn recover(args: &[&str]) -> Result<(bool, String)> {
    let output = Command::new(binary()?).arg("recover").args(args).output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

fn rejected(args: &[&str], expected: &str) -> Result<()> {
    let (success, output) = recover(args)?;
    ensure!(!success && output.contains(expected), "{args:?}: expected {expected:?} in:\n{output}");
    Ok(())
}

fn lost_quorum() -> Result<()> {
    let mut stores = StoreCluster::start(3)?;
    for n in 0..20 {
        stores.ok(&["put", &format!("k{}", n % 7), &n.to_string()])?;
    }
    let before = stores.json(&["get", "k1"])?["header"]["revision"].as_u64().context("a revision")?;
    let old_id = stores.id("m1")?;
    let dir = |stores: &StoreCluster, name: &str| stores.data(name).to_string_lossy().into_owned();
    let [one, two] = [dir(&stores, "m1"), dir(&stores, "m2")];

    // Recovery is rejected while a member is running.
    rejected(&["--plan", "--data-dir", &one], "in use by another process; stop the survivors first")?;
    stores.kill("m1")?;
    rejected(&["--plan", "--data-dir", &one], "is still running at")?;
    stores.kill("m2")?;
    stores.kill("m3")?;
    // Two of three members still form a quorum, so recovery is rejected.
    rejected(&["--plan", "--data-dir", &one, "--data-dir", &two], "2 of 3 voters survive")?;
    // The same holds when the survivors are on different hosts.
    let file = stores.dir().join("host-2.json").to_string_lossy().into_owned();
    let (_, output) = recover(&["--plan", "--data-dir", &two, "--output", &file])?;
    ensure!(output.contains("1 survivors on this host") && output.contains("best: m2"), "{output}");
    rejected(&["--plan", "--data-dir", &one, "--from", &file], "2 of 3 voters survive")?;

    for name in ["m2", "m3"] {
        fs::remove_dir_all(stores.data(name))?;
    }
    let (success, output) = recover(&["--plan", "--data-dir", &one])?;
    ensure!(success && output.contains("best: m1, because it is the only survivor"), "{output}");
    ensure!(output.contains("--lost m2 --lost m3"), "{output}");
    ensure!(output.contains(&before.to_string()), "revision {before} is missing from the plan: {output}");
    rejected(&["--execute", "--data-dir", &one, "--lost", "m2"], "m3 is not among the survivors")?;
    rejected(
        &["--execute", "--data-dir", &one, "--lost", "m2", "--lost", "m3", "--lost", "m9"],
        "--lost m9: there is no such voter",
    )?;
    let executed = recover(&["--execute", "--data-dir", &one, "--lost", "m2", "--lost", "m3"])?;
    ensure!(executed.0 && executed.1.contains("is the only member of new cluster"), "{}", executed.1);

    // The survivor continues alone, and replacements join as new members.
    stores.forget("m2")?;
    stores.forget("m3")?;
    stores.restart("m1")?;
    stores.wait_ready()?;
    ensure!(stores.id("m1")? != old_id, "the recovered member kept its old ID");
    ensure!(stores.ok(&["get", "k1"])? == "k1\n15\n");
    let old = before.to_string();
    stores.rejected(&["get", "k1", "--rev", &old], "required revision has been compacted")?;
    let after = stores.json(&["put", "k1", "after"])?["header"]["revision"].as_u64().context("a revision")?;
    ensure!(after > before + 1_000_000, "{after} after {before}");
    for name in ["m4", "m5"] {
        stores.prepare(name)?;
        stores.grow(name)?;
    }
    stores.wait_ready()?;
    stores.kill("m1")?;
    let rest = [stores.endpoint("m4")?, stores.endpoint("m5")?].join(",");
    ensure!(stores.ctl_with(&rest, &["get", "k1"], "")?.ok()? == "k1\nafter\n");
    Ok(())
}
