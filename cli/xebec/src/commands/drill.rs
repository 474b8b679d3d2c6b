//! `xebec drill`: fault injection against real masters and workers.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ::drill::file::{BUILT_IN, FaultKind, Linter, built_in};
use ::drill::live::{CUT_MAX, LIVE_DRILL, LIVE_FAULTS, Master};
use ::drill::nemesis::Nemesis;
use ::drill::report::html;
use ::drill::{Drill, Options, Printer, Verdict, manual};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use cluster::bootstrap::local_cluster::ClusterDir;
use cluster::flags::duration::duration;
use cluster::process::current_thread_runtime;
use ctl::KubeconfigArgs;
use nix::unistd::Uid;
use testbed::local_cluster::LocalCluster;

use crate::flags::cluster::LocalDirArgs;
use crate::output::fault_report::ReportArgs;
use crate::output::{exit_code, table};

/// Run fault-injection drills against real masters, workers and your application (requires root).
///
/// A drill starts a cluster in network namespaces, runs a client workload while injecting faults, and checks the
/// recorded history. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum DrillCommand {
    /// List the built-in drills.
    List,
    /// Print the file of a built-in drill, to start your own from.
    Show {
        /// Name of the drill; see `xebec drill list`.
        name: String,
    },
    Run(Box<Run>),
    Cut(Cut),
    Heal(Heal),
    /// The background process of `xebec drill cut`.
    #[command(hide = true)]
    Record(LocalDirArgs),
}

/// Start a temporary cluster, inject the faults of a drill, and check what its clients saw.
///
/// Exit code 0: pass, 1: a guarantee or an expectation was violated, 3: the run could not be judged.
#[derive(Args, Clone, Debug)]
pub(crate) struct Run {
    /// A built-in drill (see `xebec drill list`), or a drill file.
    #[arg(value_name = "NAME|FILE")]
    drill: String,
    /// Only check the file and its manifests, which needs no root.
    #[arg(long, conflicts_with = "live")]
    dry_run: bool,
    /// Number of masters: 3 or 5 [default: as in the file].
    #[arg(long, conflicts_with = "live")]
    masters: Option<u8>,
    /// Number of times to repeat the drill's faults on the same cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Keep repeating the faults for at least this many seconds (not in the drills fencing, conflict, restore and
    /// careless-restore).
    #[arg(long, default_value_t = 0)]
    seconds: u32,
    /// Kinds of fault, such as cut,kill,freeze,transfer. The drill's steps run once for each, with that kind in place
    /// of `$by` [default: as in the file; with --live, transfer,cut].
    #[arg(long, value_delimiter = ',')]
    by: Vec<FaultKind>,
    /// Seconds after a partition or pause within which all masters must serve and agree on the leader.
    #[arg(long, default_value_t = Options::CONVERGE_SECONDS)]
    converge_seconds: u32,
    /// Print a kubeconfig and a dashboard address, and wait for Enter before each phase.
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

/// Partition an `xebec up` cluster, and record what happens until `xebec drill heal`.
///
/// Clients on this host still reach every master. The recording writes ConfigMaps named xebec-* in the namespace
/// default, and deletes them at its end.
#[derive(Args, Clone, Debug)]
pub(crate) struct Cut {
    /// Masters and workers to cut off together, such as master-1 worker-1.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Cut them off from these nodes only [default: all others].
    #[arg(long, value_name = "NODE", num_args = 1.., value_delimiter = ',')]
    from: Vec<String>,
    /// Drop only the packets that NODES send.
    #[arg(long)]
    one_way: bool,
    /// Keep the earlier cuts instead of replacing them.
    #[arg(long)]
    add: bool,
    /// Heal all cuts automatically after this time.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "1h")]
    limit: Duration,
    /// Only cut the links, without test clients or a report. Use this on a cluster that is already degraded.
    #[arg(long, conflicts_with = "add")]
    no_record: bool,
    #[command(flatten)]
    dir: LocalDirArgs,
}

/// Remove the partitions made by `xebec drill cut`, check what was recorded, and write the report.
#[derive(Args, Clone, Debug)]
pub(crate) struct Heal {
    /// File for the report [default: drill-report.html in the cluster directory].
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    dir: LocalDirArgs,
}

/// Checks a drill's manifests and commands as the client does.
pub(super) struct ClientLinter;

impl Linter for ClientLinter {
    fn manifests(&self, source: &str, text: &str) -> Vec<String> {
        ctl::lint_manifests(source, text)
    }

    fn command(&self, args: &[String]) -> Option<String> {
        let client = ctl::Command::augment_subcommands(clap::Command::new("xebec"));
        let error = client
            .no_binary_name(true)
            .subcommand_required(true)
            .try_get_matches_from(args)
            .err()?
            .to_string();
        let summary: Vec<&str> = error.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
        Some(format!("not a client command: {}", summary.join(" ").trim_start_matches("error: ")))
    }
}

/// Runs `xebec drill`.
pub(crate) fn run(command: &DrillCommand) -> Result<ExitCode> {
    let output = match command {
        DrillCommand::Run(run) => return Ok(exit_code::exit_code(drill(run))),
        DrillCommand::Heal(args) => return Ok(exit_code::exit_code(heal(args))),
        DrillCommand::List => list()?,
        DrillCommand::Show { name } => {
            let text =
                built_in(name).with_context(|| format!("unknown drill {name}; see `xebec drill list`"))?;
            text.trim_end().to_owned()
        }
        DrillCommand::Cut(args) => cut(args)?,
        DrillCommand::Record(dir) => {
            let print: Printer = Arc::new(ctl::terminal::notice);
            manual::record(&open(dir)?, &print)?;
            "recording ended".to_owned()
        }
    };
    ctl::terminal::line(output)?;
    Ok(ExitCode::SUCCESS)
}

fn list() -> Result<String> {
    let mut rows = vec![vec!["NAME".to_owned(), "WHAT IT DOES".to_owned()]];
    for (name, _) in BUILT_IN {
        let drill = Drill::load(name, None, &ClientLinter)?;
        rows.push(vec![drill.name().to_owned(), drill.description().to_owned()]);
    }
    Ok(table::lines(&rows).join("\n"))
}

fn open(dir: &LocalDirArgs) -> Result<LocalCluster> {
    check_host()?;
    LocalCluster::open(&dir.resolve()?)
}

fn cut(args: &Cut) -> Result<String> {
    let cluster = open(&args.dir)?;
    let dir = cluster.dir.display();
    let is_running = local::is_running(&ClusterDir::new(&cluster.dir)?);
    ensure!(is_running, "the cluster is not running; start it with `xebec up --dir {dir}`");
    let cut = manual::Cut {
        nodes: args.nodes.clone(),
        from: args.from.clone(),
        is_one_way: args.one_way,
        is_added: args.add,
        limit: args.limit,
    };
    let description = if args.no_record {
        cut.apply_unrecorded(&cluster)?
    } else {
        let mut recorder = std::process::Command::new(std::env::current_exe()?);
        recorder.args(["drill", "record", "--dir"]).arg(&cluster.dir);
        cut.apply(&cluster, recorder)?
    };
    Ok(format!("{description} for {:?}; end it with `xebec drill heal --dir {dir}`", args.limit))
}

fn heal(args: &Heal) -> Result<Verdict> {
    let cluster = open(&args.dir)?;
    let run = manual::heal(&cluster)?;
    ctl::terminal::line(format_args!("healed: no link is cut in the cluster in {}", cluster.dir.display()))?;
    let Some(run) = run else {
        ctl::terminal::line("no report, because no recording was completed")?;
        return Ok(Verdict::Pass);
    };
    let verdict = run.verdict();
    ctl::terminal::line(format_args!("{}\nverdict: {verdict}", run.lines().join("\n")))?;
    let file = args.html.clone().unwrap_or_else(|| cluster.dir.join("drill-report.html"));
    let failed = format!("failed to write {}; use `{} --html FILE`", file.display(), run.replay);
    std::fs::write(&file, html("Drill: cut", &verdict, &[run])).context(failed)?;
    ctl::terminal::line(format_args!("report: {}", file.display()))?;
    Ok(verdict)
}

fn check_host() -> Result<()> {
    ensure!(Uid::effective().is_root(), "drills require root to partition the network; run with sudo");
    let nft = std::process::Command::new("nft").arg("--version").output();
    nft.context("drills require the program nft to partition the network; install the package nftables")?;
    Ok(())
}

fn drill(run: &Run) -> Result<Verdict> {
    if !run.live {
        ensure!(
            !run.kubeconfig.needs_client() && run.kubeconfig.dir.is_none(),
            "flags that select a cluster, such as --kubeconfig and --dir, require --live"
        );
    }
    ensure!(matches!(run.masters, None | Some(3 | 5)), "--masters must be 3 or 5");
    let mut drill = Drill::load(&run.drill, run.masters, &ClientLinter)?;
    if !run.by.is_empty() {
        drill.set_by(run.by.clone(), &ClientLinter)?;
    } else if run.live && run.drill == LIVE_DRILL {
        drill.set_by(LIVE_FAULTS.to_vec(), &ClientLinter)?;
    }
    let options = Options {
        binary: run.binary.clone().map_or_else(std::env::current_exe, Ok)?,
        drill,
        seed: 0,
        runs: run.runs,
        duration: Duration::from_secs(run.seconds.into()),
        converge: Duration::from_secs(run.converge_seconds.into()),
        step: run.step,
        live: run.live.then(|| live_masters(run)).transpose()?,
    };
    let print = run.report.printer();
    options.validate()?;
    if run.dry_run {
        print(&format!("{} is valid", run.drill));
        return Ok(Verdict::Pass);
    }
    if !run.live {
        check_host()?;
    }
    confirm_live(&options, run.yes, &print)?;
    let (mut runs, mut verdict) = (Vec::new(), Verdict::Pass);
    for seed in run.report.seeds() {
        let result = ::drill::run(&Options { seed, ..options.clone() }, &print)?;
        run.report.report_run(&result)?;
        verdict = verdict.and(|| result.verdict());
        runs.push(result);
    }
    run.report.conclude(&format!("Drill: {}", options.drill.name()), &runs, verdict)
}

/// Finds the masters of the user's own cluster.
fn live_masters(run: &Run) -> Result<Vec<Master>> {
    let ctl::masters::Masters { api, urls } =
        current_thread_runtime()?.block_on(ctl::masters::discover(&run.kubeconfig))?;
    urls.into_iter().map(|(name, url)| Ok(Master { name, config: api.at(&url)?.config().clone() })).collect()
}

/// Shows the plan of a live drill and asks for consent.
fn confirm_live(options: &Options, has_consent: bool, print: &Printer) -> Result<()> {
    let Some(masters) = &options.live else { return Ok(()) };
    let faults = options.drill.by().iter().map(|by| match by {
        FaultKind::Store(Nemesis::Transfer) => "Transfer the leadership to another master.".to_owned(),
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
