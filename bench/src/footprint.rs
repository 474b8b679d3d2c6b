//! `xebec bench footprint`: idle memory usage, time to Ready, and binary size.

use std::fs;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;

use crate::table::{Figure, print};
use crate::up::{Cluster, master_resident_mib, resident_mib, with_cluster};

const MIB: f64 = 1_048_576.0;
const UNIT: &str = "MiB";
const MASTER_BUDGET_MIB: f64 = 96.0;
const WORKER_BUDGET_MIB: f64 = 64.0;

/// Measure the idle memory usage and startup time of a local cluster.
#[derive(Args, Clone, Debug)]
pub struct Footprint {
    /// Number of masters.
    #[arg(long, default_value_t = 3)]
    masters: u8,
    /// Number of workers.
    #[arg(long, default_value_t = 1)]
    workers: u8,
    /// Idle time before memory is measured, in seconds.
    #[arg(long, default_value_t = 20)]
    rest: u64,
}

/// Runs the benchmark and prints a table. Returns `false` if a budget is exceeded.
pub fn run(options: &Footprint, out: &mut dyn Write) -> Result<bool> {
    let figures = with_cluster(options.masters, options.workers, |cluster| measure(options, cluster))?;
    print(&figures, out)
}

fn measure(options: &Footprint, cluster: &Cluster<'_>) -> Result<Vec<Figure>> {
    std::thread::sleep(Duration::from_secs(options.rest));
    let status = cluster.status()?;
    let mut figures = Vec::new();
    let mut memory = |name: &str, mib: f64, bound: f64| {
        figures.push(Figure::within(format!("{name}, idle RSS"), mib, UNIT, bound));
    };
    for member in status["members"].as_array().into_iter().flatten() {
        let pid = member["pid"].as_u64().context("status has no PID for a member")?;
        memory(member["name"].as_str().unwrap_or("master"), master_resident_mib(pid)?, MASTER_BUDGET_MIB);
    }
    for worker in 1..=options.workers {
        memory(&format!("worker-{worker}"), resident_mib(cluster.worker_pid(worker)?)?, WORKER_BUDGET_MIB);
    }
    figures.push(Figure::within("xebec up to Ready", cluster.ready.as_secs_f64(), "s", 8.0));
    let bytes = fs::metadata(std::env::current_exe()?)?.len() as f64;
    figures.push(Figure::plain("binary size", bytes / MIB, UNIT));
    Ok(figures)
}
