//! `xebec drill`: fault injection against real masters and workers.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ::drill::live::{CUT_MAX, Master};
use ::drill::local_cluster::LocalCluster;
use ::drill::nemesis::{Nemesis, separate};
use ::drill::{Drill, Options, Printer, Verdict};
use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use cluster::flags::duration::duration;
use cluster::process::current_thread_runtime;
use ctl::KubeconfigArgs;
use nix::unistd::Uid;

use crate::flags::cluster::LocalDirArgs;
use crate::output::fault_report::ReportArgs;
use crate::output::{exit_code, table};

/// Run fault-injection drills against real masters (requires root).
///
/// A drill starts a cluster in network namespaces, runs a client workload while injecting faults, and checks the
/// recorded history. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum DrillCommand {
    /// List the drills.
    List,
    Run(Box<Run>),
    Cut(Cut),
    Heal(Heal),
}

/// Run one drill on a temporary cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct Run {
    /// Drill to run; see `xebec drill list`.
    name: Drill,
    /// Number of masters: 3 or 5.
    #[arg(long, default_value_t = 3, conflicts_with = "live")]
    masters: u8,
    /// Number of times to repeat the drill's faults on the same cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Keep repeating the faults for at least this many seconds (not for fencing, conflict and the restores).
    #[arg(long, default_value_t = 0)]
    seconds: u32,
    /// How the failover drill removes the lease holder [default: kill; with --live, transfer,cut].
    #[arg(long, value_delimiter = ',')]
    by: Vec<By>,
    /// Seconds after a partition or pause within which all masters must serve and agree on the leader.
    #[arg(long, default_value_t = 5)]
    converge_seconds: u32,
    /// Wait for Enter before each phase.
    #[arg(long)]
    step: bool,
    /// Use your own cluster, through an administrator's kubeconfig. Only `failover --by transfer,cut` is allowed.
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigArgs,
    /// Do not ask before a live drill.
    #[arg(long, requires = "live")]
    yes: bool,
    /// The xebec binary to test [default: this one].
    #[arg(long, value_name = "FILE", conflicts_with = "live")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum By {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    #[value(alias = "pause")]
    Stop,
    /// A network partition.
    #[value(alias = "isolate")]
    Cut,
    /// A leadership transfer.
    Transfer,
}

/// Partition nodes of an `xebec up` cluster from the others. Clients on this host still reach every master.
#[derive(Args, Clone, Debug)]
pub(crate) struct Cut {
    /// Masters and workers to cut off together, such as master-1 worker-1. Replaces an earlier cut.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Heal automatically after this time, such as 30s.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration)]
    limit: Option<Duration>,
    #[command(flatten)]
    dir: LocalDirArgs,
}

/// Remove the partition made by `xebec drill cut`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Heal {
    #[command(flatten)]
    dir: LocalDirArgs,
}

/// Runs `xebec drill`.
pub(crate) fn run(command: &DrillCommand) -> Result<ExitCode> {
    let output = match command {
        DrillCommand::Run(run) => return Ok(exit_code::exit_code(drill(run))),
        DrillCommand::List => {
            let drills = Drill::ALL.map(|(_, name, summary)| [name, summary]);
            let rows: Vec<Vec<String>> = [["NAME", "WHAT IT DOES"]]
                .iter()
                .chain(&drills)
                .map(|row| row.map(str::to_owned).to_vec())
                .collect();
            table::lines(&rows).join("\n")
        }
        DrillCommand::Cut(Cut { nodes, limit, dir }) => {
            require_root()?;
            let dir = dir.resolve()?;
            let cluster = LocalCluster::open(&dir)?;
            let side: Vec<usize> = nodes.iter().map(|name| cluster.index(name)).collect::<Result<_>>()?;
            let links = separate(cluster.nodes.len(), &side);
            ensure!(!links.is_empty(), "name only the nodes of one side, not all nodes");
            cluster.partition(&links, *limit)?;
            let until = limit.map(|limit| format!(" for {limit:?}")).unwrap_or_default();
            format!(
                "{} cut off{until}; undo it with `xebec drill heal --dir {}`",
                nodes.join(" and "),
                dir.display()
            )
        }
        DrillCommand::Heal(Heal { dir }) => {
            require_root()?;
            let dir = dir.resolve()?;
            LocalCluster::open(&dir)?.partition(&[], None)?;
            format!("healed: no link is cut in the cluster in {}", dir.display())
        }
    };
    ctl::terminal::line(output)?;
    Ok(ExitCode::SUCCESS)
}

fn require_root() -> Result<()> {
    ensure!(Uid::effective().is_root(), "drills require root to partition the network; run with sudo");
    Ok(())
}

fn drill(run: &Run) -> Result<Verdict> {
    if !run.live {
        ensure!(
            run.kubeconfig.kubeconfig.is_none()
                && run.kubeconfig.dir.is_none()
                && run.kubeconfig.context.is_none(),
            "--kubeconfig, --dir and --context require --live"
        );
        require_root()?;
    }
    ensure!([3, 5].contains(&run.masters), "--masters must be 3 or 5");
    ensure!(run.by.is_empty() || run.name == Drill::Failover, "--by applies only to the failover drill");
    let is_restore = matches!(run.name, Drill::Restore | Drill::CarelessRestore);
    let is_timed = !is_restore && !matches!(run.name, Drill::Fencing | Drill::Conflict);
    ensure!(run.seconds == 0 || is_timed, "--seconds does not apply to this drill; use --runs or --seeds");
    ensure!(run.runs == 1 || !is_restore, "--runs does not apply to this drill; use --seeds");
    let default: &[By] = if run.live { &[By::Transfer, By::Cut] } else { &[By::Kill] };
    let by = if run.by.is_empty() { default } else { run.by.as_slice() }.iter().map(|by| match by {
        By::Kill => Nemesis::Kill,
        By::Stop => Nemesis::Pause,
        By::Cut => Nemesis::Isolate,
        By::Transfer => Nemesis::Transfer,
    });
    let options = Options {
        binary: run.binary.clone().map_or_else(std::env::current_exe, Ok)?,
        drill: run.name,
        seed: 0,
        masters: run.masters,
        runs: run.runs,
        duration: Duration::from_secs(run.seconds.into()),
        by: by.collect(),
        converge: Duration::from_secs(run.converge_seconds.into()),
        step: run.step,
        live: run.live.then(|| live_masters(run)).transpose()?,
    };
    let print = run.report.printer();
    confirm_live(&options, run.yes, &print)?;
    let (mut runs, mut verdict) = (Vec::new(), Verdict::Pass);
    for seed in run.report.seeds() {
        let result = ::drill::run(&Options { seed, ..options.clone() }, &print)?;
        run.report.report_run(&result)?;
        verdict = verdict.and(|| result.verdict());
        runs.push(result);
    }
    run.report.conclude(&format!("Drill: {}", run.name.name()), &runs, verdict)
}

/// Finds the masters of the user's own cluster.
fn live_masters(run: &Run) -> Result<Vec<Master>> {
    let ctl::masters::Masters { api, urls } =
        current_thread_runtime()?.block_on(ctl::masters::discover(&run.kubeconfig))?;
    urls.into_iter().map(|(name, url)| Ok(Master { name, config: api.at(&url)?.config() })).collect()
}

/// Shows the plan of a live drill and asks for consent.
fn confirm_live(options: &Options, has_consent: bool, print: &Printer) -> Result<()> {
    let Some(masters) = &options.live else { return Ok(()) };
    ensure!(options.is_safe(), "only `xebec drill run failover --by transfer,cut` is safe on a live cluster");
    let faults = options.by.iter().map(|by| match by {
        Nemesis::Transfer => "Transfer the leadership to another master.".to_owned(),
        _ => format!(
            "Cut off the lease holder from the other masters for a few seconds. Writes pause until the lease has \
             moved. Its kernel heals the cut after {} s even if this command dies.",
            CUT_MAX.as_secs()
        ),
    });
    let first = [
        "Stop unless every master serves reads and writes.",
        "Write ConfigMaps named xebec-* in the namespace default, and delete them at the end.",
    ];
    let masters: Vec<String> =
        masters.iter().map(|master| format!("{} ({})", master.name, master.config.cluster_url)).collect();
    print(&format!("Plan for {}:", masters.join(", ")));
    for (number, step) in (1..).zip(first.map(str::to_owned).into_iter().chain(faults)) {
        print(&format!("  {number}. {step}"));
    }
    if !has_consent {
        print("Continue? [y/N]");
        let mut response = String::new();
        std::io::stdin().read_line(&mut response)?;
        ensure!(matches!(response.trim(), "y" | "Y" | "yes"), "canceled; nothing was changed");
    }
    Ok(())
}
