//! Runs each drill once, briefly. Acceptance runs use the full iteration counts.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Scenario, binary, note, rounds, scaled_timeout};
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "drills::split_brain", run: split_brain },
    Scenario { name: "drills::failover", run: failover },
    Scenario { name: "drills::fencing", run: || drill(&["fencing", "--seed", "2", "--runs", &runs(1, 20)]) },
];

/// Maximum time for all masters to serve and agree again after a fault is healed.
const CONVERGE: Duration = Duration::from_secs(5);

fn runs(quick: usize, thorough: usize) -> String {
    rounds(quick, thorough).to_string()
}

/// Starts at seed 2, which isolates the lease holder twice and so covers more than seed 1 in a short run.
fn split_brain() -> Result<()> {
    let seconds = runs(10, 20);
    for seed in 2..2 + rounds(1, 20) {
        drill(&["split-brain", "--seed", &seed.to_string(), "--seconds", &seconds])?;
    }
    Ok(())
}

/// Also rechecks the recorded history with `xebec check`, unmodified and with injected violations.
fn failover() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("history.json");
    let path = file.display().to_string();
    drill(&["failover", "--seed", "2", "--runs", &runs(1, 20), "--history", &path])?;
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

fn drill(args: &[&str]) -> Result<()> {
    let converge = scaled_timeout(CONVERGE).as_secs().to_string();
    let output = binary::xebec(&[&["drill", "run", "--converge-seconds", &converge], args].concat())?;
    ensure!(output.code == 0, "exit code {}:\n{}{}", output.code, output.out, output.err);
    for line in output
        .out
        .lines()
        .filter(|line| line.contains("p50") || line.starts_with("verdict") || line.starts_with("fenced"))
    {
        note(line.to_owned());
    }
    Ok(())
}
