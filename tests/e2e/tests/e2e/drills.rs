//! Runs every built-in drill in the simulator, and compares real runs with simulated ones. Acceptance runs compare all
//! drills, and use the full iteration counts.

mod agreement;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::json::items;
use e2e::{Cluster, Scenario, binary, is_acceptance, note, rounds, scaled_timeout};
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "drills::split_brain", run: split_brain },
    Scenario { name: "drills::simulated", run: simulated },
    Scenario { name: "drills::simulator_report", run: simulator_report },
    Scenario { name: "drills::jepsen", run: jepsen },
    Scenario { name: "drills::jepsen_catches_a_failed_restart", run: jepsen_catches_a_failed_restart },
    Scenario { name: "drills::failover", run: failover },
    Scenario { name: "drills::live", run: live },
];

/// These take minutes in all. `make test` runs their drills in the simulator.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "drills::careless_restore", run: || compare("careless-restore --seeds 10").map(drop) },
    Scenario { name: "drills::clock", run: || compare("clock").map(drop) },
    Scenario { name: "drills::conflict", run: || compare("conflict").map(drop) },
    Scenario { name: "drills::disk", run: || compare("disk").map(drop) },
    Scenario { name: "drills::fencing", run: || compare("fencing --seed 2 --runs 20").map(drop) },
    Scenario { name: "drills::member", run: || compare("member").map(drop) },
    Scenario { name: "drills::one_way", run: || compare("one-way").map(drop) },
    Scenario {
        name: "drills::partition",
        run: || compare("partition --seed 2 --seeds 10 --runs 2").map(drop),
    },
    Scenario { name: "drills::restore", run: || compare("restore").map(drop) },
    Scenario { name: "drills::ring", run: || compare("ring").map(drop) },
    Scenario { name: "drills::rolling_restart", run: || compare("rolling-restart").map(drop) },
    Scenario { name: "drills::single_writer", run: || compare("single-writer").map(drop) },
    Scenario { name: "drills::single_writer_unfenced", run: || compare("single-writer-unfenced").map(drop) },
    Scenario { name: "drills::watch", run: || compare("watch").map(drop) },
    Scenario { name: "drills::links", run: || reaches_link_states(&compare("links --runs 3")?) },
    Scenario { name: "drills::jepsen_links", run: jepsen_links },
];

/// Maximum time for all masters to serve and agree again after a fault is healed.
const CONVERGE: Duration = Duration::from_secs(5);

fn runs(quick: usize, thorough: usize) -> String {
    rounds(quick, thorough).to_string()
}

/// Also checks that the report is written and needs no other file.
fn split_brain() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("report.html").display().to_string();
    agreement::can_fail(&compare(&format!("split-brain --seeds {} --html {file}", runs(1, 20)))?)?;
    let page = fs::read_to_string(&file)?;
    ensure!(page.contains("lease holder, term") && page.contains("no pod is created twice"), "{page}");
    ensure!(page.contains("the virtual IP follows the lease"), "{page}");
    for shown in [
        "lane worker",
        "lane pod",
        ">web-same-worker</b>",
        "fault: pause the controllers of master-",
        "fault: pause master-",
        ": no quorum",
        ": cut off",
    ] {
        ensure!(page.contains(shown), "the report lacks {shown:?}: {page}");
    }
    ensure!(!page.contains("src=") && !page.contains("<link"), "the report loads another file");
    Ok(())
}

/// A transactional workload passes under faults, and the unfenced lock does not.
fn jepsen() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("history.json").display().to_string();
    let check = |workload: &str, nemesis: &str, code: i32, expected: &str| {
        let time = format!("{}s", rounds(2, 30));
        let args =
            ["jepsen", "--workload", workload, "--nemesis", nemesis, "--time", &time, "--history", &file];
        let output = binary::xebec(&[&args[..], &["-o", "json"]].concat())?;
        ensure!(output.code == code && output.out.contains(expected), "{output:?}");
        serde_json::from_str::<Value>(&output.out)?;
        ensure!(binary::xebec(&["check", "lin", &file])?.code == code, "the file has another verdict");
        anyhow::Ok(())
    };
    check("append", "isolate", 0, "the minority acknowledges nothing")?;
    check("lock", "none", 1, "of the set was lost")?;
    let report = dir.path().join("report.html").display().to_string();
    binary::xebec(&["check", "lin", &file, "--html", &report])?;
    let page = fs::read_to_string(&report)?;
    ensure!(page.contains("fails by design") && page.contains("two holders at once"), "{page}");
    Ok(())
}

/// The store passes under faults of its links.
fn jepsen_links() -> Result<()> {
    let command = "jepsen --workload register --nemesis hold,heavy-tail,thin-link,thin-links --time 4m";
    let output = binary::xebec(&Vec::from_iter(command.split(' ').chain(["-o", "json"])))?;
    ensure!(output.code == 0, "exit code {}:\n{}", output.code, output.err);
    reaches_link_states(&serde_json::from_str::<Value>(&output.out)?["runs"][0])
}

/// Checks that the faults of links have reached the states that they aim at.
fn reaches_link_states(run: &Value) -> Result<()> {
    let coverage = &run["coverage"];
    for state in [
        "delays-over-1s",
        "partial-releases",
        "waits-for-bandwidth",
        "large-values",
        "reads-on-deposed-leader",
    ] {
        ensure!(coverage[state].as_u64() > Some(0), "{state} was not reached: {coverage}");
    }
    note(format!("coverage: {coverage}"));
    Ok(())
}

/// The simulator also records deposed leaders, which must not be drawn as holders of the lease.
fn simulator_report() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("report.html").display().to_string();
    let output = binary::xebec(&["sim", "--replay", "1", "--seconds", "5", "--html", &file])?;
    ensure!(output.code == 0, "{output:?}");
    let page = fs::read_to_string(&file)?;
    let mut bars = Vec::new();
    for style in page.split("<i class=\"lease\"").skip(1) {
        let mut numbers = style.split([':', '%']).filter_map(|part| part.parse::<f64>().ok());
        let (left, width) = numbers.next().zip(numbers.next()).context("a bar has no position")?;
        bars.push(left..left + width);
    }
    bars.sort_by(|one, other| one.start.total_cmp(&other.start));
    ensure!(bars.len() > 1 && bars.windows(2).all(|pair| pair[0].end <= pair[1].start), "{bars:?}");
    let narrated = page.matches("<span>fault: ").count();
    ensure!(
        output.out.contains(&format!(" {narrated} faults")),
        "{narrated} faults are narrated: {output:?}"
    );
    Ok(())
}

fn jepsen_catches_a_failed_restart() -> Result<()> {
    const STARTS_ONCE: &str = r#"#!/bin/sh
        for data_dir; do :; done
        [ ! -e "$data_dir" ] || { echo "panicked in recovery"; exit 101; }"#;
    let dir = tempfile::tempdir()?;
    let (store, history) = (dir.path().join("store"), dir.path().join("history.json"));
    fs::write(&store, format!("{STARTS_ONCE}\nexec '{}' \"$@\"\n", binary::binary()?.display()))?;
    fs::set_permissions(&store, Permissions::from_mode(0o755))?;
    let (store, history) = (store.display().to_string(), history.display().to_string());
    let args =
        ["--workload", "register", "--nemesis", "kill-majority", "--binary", &store, "--history", &history];
    let output = binary::xebec(&[&["jepsen"], &args[..]].concat())?;
    ensure!(output.code == 1 && output.out.contains("failed to start (exit status: 101)"), "{output:?}");
    ensure!(output.out.contains("panicked in recovery"), "{output:?}");
    Ok(())
}

/// A live drill needs only a kubeconfig, asks first, and leaves neither objects nor rules behind.
fn live() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let kubeconfig = cluster.dir().join("admin.kubeconfig").display().to_string();
    let run = |name: &str| binary::xebec(&["drill", "run", name, "--live", "--kubeconfig", &kubeconfig]);
    let (declined, risky) = (run("failover")?, run("disk")?);
    ensure!(declined.code != 0 && (declined.out + &declined.err).contains("nothing was changed"));
    ensure!(risky.code != 0 && (risky.out + &risky.err).contains("is safe on a live cluster"));
    real_drill(&["failover", "--live", "--kubeconfig", &kubeconfig, "--yes"])?;
    let left = cluster.kubectl()?.ok(&["get", "configmaps", "-o", "name"])?;
    ensure!(!left.contains("xebec-"), "{left}");
    Ok(())
}

/// Every built-in drill has its intended verdict in the simulator. Acceptance runs also replay each.
fn simulated() -> Result<()> {
    let list = binary::xebec(&["drill", "list"])?.ok()?;
    for name in list.lines().skip(1).filter_map(|line| line.split(' ').next()) {
        let scenario = format!("drills::{}", name.replace('-', "_"));
        let is_in = |scenarios: &[Scenario]| scenarios.iter().any(|known| known.name == scenario);
        ensure!(
            is_in(SCENARIOS) || is_in(ACCEPTANCE_SCENARIOS),
            "add the scenario {scenario}, which compares both places"
        );
        if is_acceptance() {
            simulated_drill(&[name, "--replay", "1"])?;
        } else if name == "single-writer" {
            // Other scenarios of `make test` cut off and freeze the worker of a fenced pod.
            simulated_drill(&[name, "--by", "kill"])?;
        } else if !is_in(SCENARIOS) {
            simulated_drill(&[name])?;
        }
    }
    Ok(())
}

/// Also rechecks the recorded history with `xebec check`, unmodified and with injected violations.
fn failover() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("history.json");
    let path = file.display().to_string();
    compare(&format!("failover --seed 2 --runs {} --history {path}", runs(1, 20)))?;
    let check = |history: Option<&Value>, code: i32, expected: &str| -> Result<()> {
        history.map_or(Ok(()), |history| fs::write(&file, history.to_string()))?;
        let output = binary::xebec(&["check", "lin", &path])?;
        let all = output.out + &output.err;
        ensure!(
            output.code == code && all.contains(expected),
            "exit code {}, not {code}: {all}",
            output.code
        );
        Ok(())
    };
    let history: Value = serde_json::from_str(&fs::read_to_string(&file)?)?;
    check(None, 0, "verdict: pass")?;
    let mut two_holders = history.clone();
    let mut claim = history["lease_claims"][0].clone();
    claim["member"] = json!(99);
    two_holders["lease_claims"].as_array_mut().context("claims")?.push(claim);
    check(Some(&two_holders), 1, "verdict: violation")?;
    let mut unwatched = history;
    unwatched["watches"] = json!([]);
    check(Some(&unwatched), 3, "verdict: unknown")?;
    check(Some(&json!("not a history")), 3, "is not a valid history file")
}

/// Runs a drill in both places, checks that they agree on its first seed, and returns that real run. The real run comes
/// last, so the files that `args` name are its own.
fn compare(args: &str) -> Result<Value> {
    let args: Vec<&str> = args.split(' ').collect();
    let simulated = simulated_drill(&args)?;
    let real = real_drill(&args)?;
    agreement::check(&real, &simulated)?;
    Ok(real)
}

fn real_drill(args: &[&str]) -> Result<Value> {
    let converge = scaled_timeout(CONVERGE).as_secs().to_string();
    let output =
        binary::xebec(&[&["drill", "run", "--converge-seconds", &converge, "-o", "json"], args].concat())?;
    for line in output.err.lines().filter(|line| line.contains("p50") || line.contains("are fenced")) {
        note(line.to_owned());
    }
    first_run(args[0], &output)
}

fn simulated_drill(args: &[&str]) -> Result<Value> {
    first_run(args[0], &binary::xebec(&[&["sim"], args, &["-o", "json"]].concat())?)
}

/// Returns the first run of the drill `name`. All runs must pass, except those of the control, which must fail as designed.
fn first_run(name: &str, output: &binary::Output) -> Result<Value> {
    let is_control = name == "single-writer-unfenced";
    ensure!(output.code == i32::from(is_control), "{name}: exit code {}:\n{}", output.code, output.err);
    let runs = items(&serde_json::from_str::<Value>(&output.out)?["runs"]).to_vec();
    ensure!(runs.iter().all(|run| run["fails_by_design"] == is_control), "{name}: {}", output.err);
    runs.into_iter().next().context("no seed was run")
}
