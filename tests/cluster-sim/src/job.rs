//! One run in a process of its own. The parent passes a [`Job`] as an argument, and reads [`Message`]s from the child's
//! standard output, one JSON document per line.

use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use checker::{Finding, History, Verdict};
use cluster_probes::Mutant;
use drill::file::Linter;
use drill::report::Run;
use drill::{Drill, Options, Printer};
use nix::sys::signal::Signal;
use nix::time::ClockId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::scenario::plan::RandomFaults;
use crate::{drills, scenario, world};

/// The only environment variable that a run sees.
const LOG_VARIABLE: &str = "XEBEC_LOG";

/// What is simulated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// Changing workloads under random faults.
    Random(RandomFaults),
    /// A drill.
    Drill(DrillArgs),
}

/// A drill with the flags of `xebec drill run`; see [`Options`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DrillArgs {
    /// The name of a built-in drill, or the path of a file.
    pub source: String,
    /// The number of masters, if not the file's.
    pub masters: Option<u8>,
    /// The names of the faults for `$by`, if not the file's.
    pub by: Vec<String>,
    /// How often the faults are repeated.
    pub runs: u32,
    /// The least simulated time for which the faults are repeated.
    pub duration: Duration,
    /// The time in which all masters must serve after a fault.
    pub converge: Duration,
}

impl DrillArgs {
    /// Reads the drill. Fails if it is invalid or has a step that cannot be simulated.
    pub fn load(&self, seed: u64, linter: &dyn Linter) -> Result<Options> {
        let DrillArgs { runs, duration, converge, .. } = *self;
        let mut drill = Drill::load(&self.source, self.masters, linter)?;
        if !self.by.is_empty() {
            drill.set_by(self.by.iter().map(|name| name.parse()).collect::<Result<_, _>>()?, linter)?;
        }
        drills::check(&drill)?;
        let options = Options {
            binary: PathBuf::new(),
            drill,
            seed,
            runs,
            duration,
            converge,
            step: false,
            live: None,
        };
        options.validate()?;
        Ok(options)
    }
}

/// Everything that determines a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// What is simulated.
    pub subject: Subject,
    /// The seed of all choices.
    pub seed: u64,
    /// The names of the planted bugs to switch on, separated by commas.
    pub mutant: Option<String>,
}

/// The result of a [`Job`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The checked history.
    pub run: Run,
    /// The hash of all events, which is the same whenever one binary runs one job.
    pub trace_hash: u64,
    /// The virtual time at the end.
    pub simulated: Duration,
    /// The CPU time that the run took.
    pub cpu_time: Duration,
}

#[derive(Serialize, Deserialize)]
struct Request {
    job: Job,
    /// An empty directory for the hosts' files.
    dir: PathBuf,
    /// Whether the narration and the history are wanted, and not only the findings.
    is_detailed: bool,
}

#[derive(Serialize, Deserialize)]
enum Message {
    Narration(String),
    Finished(Box<Outcome>),
}

impl Job {
    /// Runs the job in a child process, which ends if the future is dropped. Without `narrate`, the outcome has an empty
    /// history.
    pub(crate) async fn spawn(self, narrate: Option<&Printer>) -> Result<Outcome> {
        let seed = self.seed;
        let dir = tempfile::Builder::new().prefix("xebec-sim-").tempdir();
        let dir = dir.context("failed to create a directory for the simulated hosts; check TMPDIR")?;
        let request = Request { job: self, dir: dir.path().to_owned(), is_detailed: narrate.is_some() };
        let mut command = Command::new("/proc/self/exe");
        command.arg0("xebec").args(["sim", "--job", &serde_json::to_string(&request)?]);
        command.env_clear().envs(std::env::var_os(LOG_VARIABLE).map(|filter| (LOG_VARIABLE, filter)));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().expect("invariant: the output is piped")).lines();
        while let Some(line) = lines.next_line().await? {
            match (
                serde_json::from_str(&line).with_context(|| format!("unexpected output: {line:.200}"))?,
                narrate,
            ) {
                (Message::Narration(text), Some(print)) => print(&text),
                (Message::Narration(_), None) => {}
                (Message::Finished(outcome), _) => {
                    child.wait().await?;
                    return Ok(*outcome);
                }
            }
        }
        bail!("the simulation of seed {seed} ended without a result ({})", child.wait().await?)
    }
}

/// Returns the planted bug called `name`.
pub(crate) fn find_mutant(name: &str) -> Result<Mutant> {
    if !cluster_probes::ENABLED {
        bail!("this binary has no planted bugs; `make cluster-mutants` builds one that has");
    }
    let found = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
    found.copied().with_context(|| format!("there is no mutant {name:?}; expected one of {:?}", Mutant::ALL))
}

/// The body of the child process. `request` is the value of `--job`.
pub fn run_child(request: &str, linter: &dyn Linter) -> Result<()> {
    let Request { job: Job { subject, seed, mutant }, dir, is_detailed } = serde_json::from_str(request)?;
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    for name in mutant.iter().flat_map(|names| names.split(',')) {
        find_mutant(name)?.activate();
    }
    let print: Printer = Arc::new(|line| send(&Message::Narration(line.to_owned())));
    let mut run = match subject {
        Subject::Random(options) => {
            world::run(seed, &dir, async move || scenario::run(seed, &options, print).await)??
        }
        Subject::Drill(args) => {
            let options = args.load(seed, linter)?;
            world::run(seed, &dir, async move || drills::run(&options, &print).await)??
        }
    };
    if let Some((first, others)) = world::panics().split_first() {
        let finding = Finding::new("nothing panics", "", Verdict::violation(first, others.join("\n")));
        run.history.findings.push(finding.clone());
        run.findings.push(finding);
    }
    if let Some(name) = mutant {
        run.replay += &format!(" --mutant {name}");
    }
    if !is_detailed {
        run.history = History::default();
    }
    let cpu_time = ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into();
    let outcome = Outcome { run, trace_hash: world::trace_hash(), simulated: world::now(), cpu_time };
    send(&Message::Finished(Box::new(outcome)));
    Ok(())
}

fn send(message: &Message) {
    let line = serde_json::to_string(message).expect("invariant: a message is valid JSON");
    // If the parent is gone, this process is about to be killed.
    let _ = writeln!(std::io::stdout(), "{line}");
}
