//! `xebec bench store`: compares the store with etcd, using the same client and the etcd v3 protocol for
//! both. The upstream counterpart is etcd's `tools/benchmark`.
//!
//! [`suite`] defines the workloads, [`load`] generates them, [`compare`] alternates between the systems,
//! [`read_back`] verifies durability afterward, and [`ratios`] and [`html`] write the report.

mod client;
mod cluster;
mod compaction;
mod compare;
mod delay;
mod fan_out;
mod figures;
mod grpc;
mod html;
mod in_process;
mod keyspace;
mod load;
mod message;
mod noop_server;
mod ratios;
mod read_back;
mod snapshot;
mod suite;
mod target;

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde::Serialize;

use self::compare::{Comparison, Measured, until, write_json};
use self::figures::Figures;
pub use self::in_process::{Start, Started};
use self::ratios::Ratio;
use self::suite::Scale;
use self::target::Target;

/// Benchmark the store against etcd, with three local members each, or benchmark a running cluster with
/// `--endpoints`.
#[derive(Args, Clone, Debug)]
pub struct Store {
    /// Path to the etcd binary to compare against.
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Run all workloads, longer and on more keys. This takes over an hour instead of under ten minutes.
    #[arg(long)]
    full: bool,
    /// Number of runs per system [default: 3, or 5 with --full].
    #[arg(long, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    runs: Option<usize>,
    /// Directory for results and the report. Completed runs are not repeated.
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Start no new run after this many minutes; the next invocation resumes.
    #[arg(long)]
    minutes: Option<f64>,
    /// Measurement time per workload, in seconds [default: 1, or 3 with --full].
    #[arg(long)]
    seconds: Option<f64>,
    /// Warm-up time per workload, in seconds [default: 0.3, or 0.7 with --full].
    #[arg(long)]
    warm_up: Option<f64>,
    /// Number of keys for the memory, compaction and snapshot workloads [default: 100000, or 1000000 with --full].
    #[arg(long)]
    keys: Option<usize>,
    /// Number of measurement windows with and without compaction [default: 3, or 7 with --full].
    #[arg(long)]
    windows: Option<usize>,
    /// Number of client threads.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Run only the workloads whose name contains one of these strings.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Benchmark the cluster at these `host:port` addresses instead of starting one. The first member is made
    /// the leader.
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// PIDs of that cluster's members, for CPU, memory and disk statistics.
    #[arg(long, value_delimiter = ',', requires = "endpoints")]
    pids: Vec<u32>,
    /// Run a no-op Put server on this address.
    #[arg(long, hide = true)]
    serve_limit: Option<SocketAddr>,
    /// Measure three embedded members with their data under this directory.
    #[arg(long, hide = true)]
    in_process: Option<PathBuf>,
}

impl Store {
    fn runs(&self) -> usize {
        self.runs.unwrap_or(if self.full { 5 } else { 3 })
    }
}

const DEFAULT_DIR: &str = "bench-etcd";

/// The JSON report.
#[derive(Serialize)]
struct Report<'a> {
    about: &'a [String],
    ratios: &'a [Ratio],
    measured: &'a Measured,
}

/// Runs the benchmark and writes the report. Returns `false` if any operation failed.
pub fn run(options: &Store, start: Start, out: &mut dyn Write) -> Result<bool> {
    crate::results_dir::check(&options.dir, DEFAULT_DIR)?;
    let (seconds, warm_up, keys, windows) =
        if options.full { (3.0, 0.7, 1_000_000, 7) } else { (1.0, 0.3, 100_000, 3) };
    let scale = Scale {
        full: options.full,
        seconds: options.seconds.unwrap_or(seconds),
        warm_up_seconds: options.warm_up.unwrap_or(warm_up),
        keys: options.keys.unwrap_or(keys).max(1),
        list_keys: 10_000,
        windows: options.windows.unwrap_or(windows),
        threads: options.threads.max(1),
        only: options.only.clone(),
    };
    if let Some(address) = options.serve_limit {
        noop_server::serve(address)?;
        return Ok(true);
    }
    if let Some(dir) = &options.in_process {
        serde_json::to_writer(out, &in_process::run(start, dir, &scale)?)?;
        return Ok(true);
    }
    if !options.endpoints.is_empty() {
        return drive(options, &scale, out);
    }
    let etcd = options.etcd.as_ref().context("specify the etcd binary with --etcd or ETCD_BIN")?;
    let binary = std::env::current_exe()?;
    let comparison = Comparison {
        xebec: &binary,
        etcd,
        dir: &options.dir,
        runs: options.runs(),
        scale: &scale,
        until: until(options.minutes),
    };
    let measured = comparison.run()?;
    let about = about(options, &scale, &measured)?;
    let table = ratios::ratios(&measured);
    ratios::print(&table, out)?;
    write_json(
        &options.dir.join("report.json"),
        &Report { about: &about, ratios: &table, measured: &measured },
    )?;
    let title = "Xebec store compared with etcd";
    let page = html::page(&html::About { title, lines: &about }, &measured, &table)?;
    fs::write(options.dir.join("report.html"), page)?;
    fs::write(options.dir.join("report.md"), ratios::markdown(&about, &table))?;
    writeln!(out, "\nReport: {}", options.dir.join("report.html").display())?;
    if measured.missing > 0 {
        bail!("{} parts remain; run the command again to resume", measured.missing);
    }
    Ok(measured.parts.iter().flat_map(|part| &part.figures).all(|figures| figures.errors == 0))
}

/// Runs every workload against an existing cluster.
fn drive(options: &Store, scale: &Scale, out: &mut dyn Write) -> Result<bool> {
    let target = Target { endpoints: options.endpoints.clone(), pids: options.pids.clone() };
    let version = target.lead_first()?;
    let mut figures = Vec::new();
    suite::speed(&target, scale, &mut figures)?;
    writeln!(out, "server version: {version}\n")?;
    print(&figures, out)?;
    Ok(figures.iter().all(|figures| figures.errors == 0))
}

fn print(figures: &[Figures], out: &mut dyn Write) -> Result<()> {
    writeln!(
        out,
        "{:<32} {:>10} {:>10} {:>10} {:>10} {:>10} {:>10} {:>8}",
        "WORKLOAD", "/s", "p50 us", "p99 us", "p99.9 us", "server us", "client us", "syncs"
    )?;
    for one in figures {
        writeln!(
            out,
            "{:<32} {:>10.0} {:>10.0} {:>10.0} {:>10.0} {:>10.1} {:>10.1} {:>8.3}",
            one.workload,
            one.per_second,
            one.p50_us,
            one.p99_us,
            one.p999_us,
            one.server_cpu_us,
            one.client_cpu_us,
            one.syncs.unwrap_or(f64::NAN)
        )?;
        if let Some(error) = &one.first_error {
            writeln!(out, "    {} operations failed; first error: {error}", one.errors)?;
        }
    }
    Ok(())
}

/// Describes the environment and the method for the report.
fn about(options: &Store, scale: &Scale, measured: &Measured) -> Result<Vec<String>> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let cpus = std::thread::available_parallelism()?;
    let mut lines = vec![format!("{cpus} CPUs shared by servers and client, Linux {}", kernel.trim())];
    lines.push(crate::build());
    for system in [cluster::System::Etcd, cluster::System::Xebec] {
        let parts: Vec<_> = measured.parts.iter().filter(|part| part.system == system).collect();
        if let Some(first) = parts.first() {
            let keys: u64 = parts.iter().map(|part| part.read_back.keys).sum();
            let errors: u64 = parts.iter().flat_map(|part| &part.figures).map(|one| one.errors).sum();
            // Xebec reports the etcd version whose protocol it implements, so use its own version instead.
            let version =
                if system == cluster::System::Etcd { &first.version } else { env!("CARGO_PKG_VERSION") };
            lines.push(format!(
                "{} {version}: three members, load sent to the leader; {keys} keys verified after killing all \
                 members; {errors} failed operations",
                system.name(),
            ));
        }
    }
    lines.push(format!(
        "{} of {} runs complete; {} s per workload after {} s of warm-up; {} client thread(s); \
         128 clients per connection",
        measured.references.len(),
        options.runs(),
        scale.seconds,
        scale.warm_up_seconds,
        options.threads
    ));
    lines.push("TLS is disabled for client and peer traffic in both systems".to_owned());
    lines.push(format!(
        "the filled store has {} keys; a ratio's range is that of the per-run ratios",
        scale.keys
    ));
    let workloads = || measured.parts.iter().flat_map(|part| &part.figures);
    let notes = [
        ("fsync-", "strace delays every fsync and fdatasync of every member"),
        ("rtt-", "a TCP proxy in the client's process adds this round-trip time between members"),
        ("snapshot-", snapshot::DESCRIPTION),
    ];
    for (prefix, note) in notes {
        if workloads().any(|one| one.workload.starts_with(prefix)) {
            lines.push(format!("`{prefix}*`: {note}"));
        }
    }
    Ok(lines)
}
