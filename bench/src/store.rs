//! `xebec bench store`: the store beside etcd, over etcd's own protocol, by the same client.
//!
//! Reading order: [`suite`] (what a system goes through), [`load`] and [`client`] (the closed loop) with
//! [`fan_out`] and [`compaction`], [`figures`] and [`process`] (what is counted), [`cluster`] and
//! [`target`] (three processes), [`read_back`] with [`keyspace`] (that nothing is lost), [`compare`] (runs
//! in turn), [`ratios`] and [`page`] (the report); [`limit`] and [`in_process`] stand beside; [`grpc`] and
//! [`message`] carry it.

mod client;
mod cluster;
mod compaction;
mod compare;
mod fan_out;
mod figures;
mod grpc;
mod in_process;
mod keyspace;
mod limit;
mod load;
mod message;
mod page;
mod process;
mod ratios;
mod read_back;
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

/// Measures the store beside etcd: both in turn, three processes each, on this machine; or, with
/// `--endpoints`, whatever runs there.
#[derive(Args, Clone, Debug)]
pub struct Store {
    /// The etcd binary to compare with.
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Runs of each system, in turn.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Where runs and the report are kept. Runs that are there already are not repeated.
    #[arg(long, default_value = "bench-etcd")]
    dir: PathBuf,
    /// Begin nothing after so many minutes; the next call goes on.
    #[arg(long)]
    minutes: Option<f64>,
    /// Seconds that each workload is measured.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Seconds before them that do not count.
    #[arg(long, default_value_t = 0.7)]
    warm_up: f64,
    /// Keys of the large store whose memory is measured.
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    /// Windows with and without compaction.
    #[arg(long, default_value_t = 7)]
    windows: usize,
    /// Threads of the client, each with a runtime of its own.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Only workloads whose name contains one of these.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Drive the cluster at these addresses (`host:port`, the leader or a member that may lead first)
    /// instead of starting any.
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The processes of that cluster, for their CPU, memory and disk.
    #[arg(long, value_delimiter = ',', requires = "endpoints")]
    pids: Vec<u32>,
    /// Serve Put without doing anything.
    #[arg(long, hide = true)]
    serve_limit: Option<SocketAddr>,
    /// Measure three members in this process, with their folders in this one.
    #[arg(long, hide = true)]
    in_process: Option<PathBuf>,
}

/// The report in JSON.
#[derive(Serialize)]
struct Report<'a> {
    about: &'a [String],
    ratios: &'a [Ratio],
    measured: &'a Measured,
}

/// Measures and reports; `false` if a bound is missed.
pub fn run(options: &Store, start: Start, out: &mut dyn Write) -> Result<bool> {
    let scale = Scale {
        seconds: options.seconds,
        warm_up_seconds: options.warm_up,
        keys: options.keys.max(1),
        list_keys: 10_000,
        windows: options.windows,
        threads: options.threads.max(1),
        only: options.only.clone(),
    };
    if let Some(address) = options.serve_limit {
        limit::serve(address)?;
        return Ok(true);
    }
    if let Some(dir) = &options.in_process {
        serde_json::to_writer(out, &in_process::run(start, dir, &scale)?)?;
        return Ok(true);
    }
    if !options.endpoints.is_empty() {
        return drive(options, &scale, out);
    }
    let etcd = options.etcd.as_ref().context("name the etcd binary with --etcd or ETCD_BIN")?;
    let binary = std::env::current_exe()?;
    let comparison = Comparison {
        xebec: &binary,
        etcd,
        dir: &options.dir,
        runs: options.runs,
        scale: &scale,
        until: until(options.minutes),
    };
    let measured = comparison.run()?;
    let about = about(options, &measured)?;
    let table = ratios::ratios(&measured);
    ratios::print(&table, out)?;
    write_json(
        &options.dir.join("report.json"),
        &Report { about: &about, ratios: &table, measured: &measured },
    )?;
    let title = "Xebec's store beside etcd";
    let page = page::page(&page::About { title, lines: &about }, &measured, &table)?;
    fs::write(options.dir.join("report.html"), page)?;
    fs::write(options.dir.join("report.md"), ratios::markdown(&about, &table))?;
    writeln!(out, "\nThe report: {}", options.dir.join("report.html").display())?;
    if measured.missing > 0 {
        bail!("{} parts are still to be run: call it again", measured.missing);
    }
    Ok(table.iter().all(|row| row.met != Some(false)))
}

/// Every workload against a cluster that runs already.
fn drive(options: &Store, scale: &Scale, out: &mut dyn Write) -> Result<bool> {
    let target = Target { endpoints: options.endpoints.clone(), pids: options.pids.clone() };
    let version = target.lead_first()?;
    let mut figures = Vec::new();
    suite::speed(&target, scale, &mut figures)?;
    writeln!(out, "servers of version {version}\n")?;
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
            writeln!(out, "    {} failed, the first with: {error}", one.errors)?;
        }
    }
    Ok(())
}

/// What has to be known to read the figures.
fn about(options: &Store, measured: &Measured) -> Result<Vec<String>> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let cpus = std::thread::available_parallelism()?;
    let mut lines = vec![format!("{cpus} CPUs for servers and client together, Linux {}", kernel.trim())];
    for system in [cluster::System::Etcd, cluster::System::Xebec] {
        let parts: Vec<_> = measured.parts.iter().filter(|part| part.system == system).collect();
        if let Some(first) = parts.first() {
            let keys: u64 = parts.iter().map(|part| part.read_back.keys).sum();
            let errors: u64 = parts.iter().flat_map(|part| &part.figures).map(|one| one.errors).sum();
            // What the store says is the version of etcd whose protocol it speaks.
            let version =
                if system == cluster::System::Etcd { &first.version } else { env!("CARGO_PKG_VERSION") };
            lines.push(format!(
                "{} {version}: three processes, the first leads; {keys} keys read back after all members were \
                 killed, none missing; {errors} failed operations",
                system.name(),
            ));
        }
    }
    lines.push(format!(
        "{} of {} runs asked for; {} s of each workload after {} s of warming up; {} client thread(s), each \
         with a runtime of its own, and a connection for every 128 clients",
        measured.beside.len(),
        options.runs,
        options.seconds,
        options.warm_up,
        options.threads
    ));
    lines.push("members talk to each other and to the client in plain text, in both systems".to_owned());
    Ok(lines)
}
