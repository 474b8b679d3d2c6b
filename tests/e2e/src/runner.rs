//! Runs groups of scenarios in parallel, each in a process and a sandbox of its own, and reports the results.
//!
//! The test binary starts itself again for each group, through `scripts/sandbox`. That process runs the group's
//! scenarios in order, so they can share a cluster, and then checks that they left nothing behind.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::host_state::{self, HostState};
use crate::scenario::{self, Scenario, check_interrupt, eventually, is_acceptance};

const USAGE: &str = "usage: e2e [--list] [--test-threads=N] [--skip=FILTER]... [FILTER]...";

/// Names the file to which the process of one group appends its outcomes.
const OUTCOMES_VARIABLE: &str = "E2E_OUTCOMES";

/// The name of the check that follows the scenarios.
const LEAK_CHECK: &str = "down_leaves_nothing";

/// How long a scenario that has timed out may take to tear down its clusters before its sandbox is destroyed.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum length of an error message in the report, in characters.
const REASON_CHARS_MAX: usize = 300;

/// Scenarios that run one after another in one sandbox.
#[derive(Clone, Copy)]
pub struct Group {
    scenarios: &'static [Scenario],
    is_enabled: bool,
    is_serial: bool,
}

impl Group {
    /// Returns a group that always runs, beside others.
    pub fn new(scenarios: &'static [Scenario]) -> Group {
        Group { scenarios, is_enabled: true, is_serial: false }
    }

    /// Runs the group while no other does, like upstream's `[Serial]` tests: it loads the whole host, or judges
    /// deadlines that a loaded host misses.
    #[must_use]
    pub fn serial(self) -> Group {
        Group { is_serial: true, ..self }
    }

    /// Omits the group unless `condition` holds.
    #[must_use]
    pub fn only_if(self, condition: bool) -> Group {
        Group { is_enabled: condition, ..self }
    }
}

/// The result of one scenario.
#[derive(Deserialize, Serialize)]
struct Outcome {
    name: String,
    seconds: f64,
    notes: Vec<String>,
    error: Option<String>,
}

impl Outcome {
    /// Collects the notes of the scenario that has just ended, and prints the result.
    fn announce(name: &str, elapsed: Duration, result: Result<()>) -> Outcome {
        let (seconds, notes) = (elapsed.as_secs_f64(), scenario::take_notes());
        let error = result.err().map(|error| format!("{error:#}"));
        let mut text = match &error {
            None => format!("test {name} ... ok ({seconds:.1} s)"),
            Some(error) => format!("test {name} ... FAILED ({seconds:.1} s)\n{error}\n"),
        };
        for note in &notes {
            let _ = write!(text, "\n  {note}");
        }
        print(&text);
        Outcome { name: name.to_owned(), seconds, notes, error }
    }
}

/// Prints lines with one write, so that those of parallel groups do not mix.
fn print(text: &str) {
    let _ = std::io::stdout().write_all(format!("{text}\n").as_bytes());
}

/// The command line, which follows libtest's.
struct Options {
    filters: Vec<String>,
    skipped: Vec<String>,
    only_list: bool,
    parallelism: usize,
}

impl Options {
    fn parse(args: impl Iterator<Item = String>) -> Result<Options> {
        // Scenarios mostly wait. Acceptance runs enforce their deadlines unscaled, so they get the whole host.
        let parallelism =
            if is_acceptance() { 1 } else { std::thread::available_parallelism()?.get().min(7) + 1 };
        let mut options = Options { filters: Vec::new(), skipped: Vec::new(), only_list: false, parallelism };
        let mut args = args.flat_map(|arg| arg.splitn(2, '=').map(str::to_owned).collect::<Vec<_>>());
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "--list" => options.only_list = true,
                "--skip" => options.skipped.push(args.next().context(USAGE)?),
                "--test-threads" => {
                    options.parallelism = args.next().context(USAGE)?.parse().context(USAGE)?
                }
                // Output is never captured.
                "--nocapture" | "--no-capture" | "--quiet" | "-q" => {}
                flag if flag.starts_with('-') => bail!("unknown flag {flag}\n{USAGE}"),
                _ => options.filters.push(arg),
            }
        }
        ensure!(options.parallelism > 0, "--test-threads must be at least 1");
        Ok(options)
    }

    fn selects(&self, name: &str) -> bool {
        let matches = |filter: &String| name.contains(filter.as_str());
        (self.filters.is_empty() || self.filters.iter().any(matches)) && !self.skipped.iter().any(matches)
    }
}

/// The selected scenarios of one group.
struct Job {
    names: Vec<&'static str>,
    is_serial: bool,
}

/// Returns the jobs in the order in which they start: as listed, but the serial ones last.
fn plan(groups: &[Group], options: &Options) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    for group in groups.iter().filter(|group| group.is_enabled) {
        let names = group.scenarios.iter().map(|scenario| scenario.name);
        let names: Vec<_> = names.filter(|name| options.selects(name)).collect();
        if !names.is_empty() {
            jobs.push(Job { names, is_serial: group.is_serial });
        }
    }
    for filter in &options.filters {
        let is_used = jobs.iter().flat_map(|job| &job.names).any(|name| name.contains(filter.as_str()));
        ensure!(is_used, "no scenario matches {filter:?}; see --list. Some run only in `make acceptance`");
    }
    ensure!(!jobs.is_empty(), "--skip leaves no scenario to run");
    jobs.sort_by_key(|job| job.is_serial);
    Ok(jobs)
}

/// Runs the scenarios that the command line selects. `tear_down` stops what the scenarios of a group share.
///
/// Scenarios create network namespaces, mounts and containers. Without root, each is reported as skipped.
/// Setting `ACCEPTANCE=FILE` selects the full-size parameters and writes a Markdown report to `FILE`.
pub fn run_all(groups: &[Group], tear_down: fn()) -> ExitCode {
    let result = match std::env::var_os(OUTCOMES_VARIABLE) {
        Some(outcomes) => run_in_sandbox(groups, tear_down, Path::new(&outcomes)),
        None => run_on_host(groups),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "e2e: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_on_host(groups: &[Group]) -> Result<()> {
    let options = Options::parse(std::env::args().skip(1))?;
    let jobs = plan(groups, &options)?;
    let names: Vec<&str> = jobs.iter().flat_map(|job| job.names.clone()).collect();
    if options.only_list {
        names.iter().for_each(|name| print(&format!("{name}: test")));
        return Ok(());
    }
    if !geteuid().is_root() {
        names.iter().for_each(|name| print(&format!("test {name} ... skipped (requires root)")));
        print(&format!("\n0 passed, 0 failed, {} skipped", names.len()));
        return Ok(());
    }
    scenario::handle_signals()?;
    let before = host_state::snapshot();
    let mut outcomes = run_jobs(jobs, options.parallelism)?;
    outcomes.push(check_leaks(LEAK_CHECK, &before, host_state::snapshot));

    let failed: Vec<&str> =
        outcomes.iter().filter(|outcome| outcome.error.is_some()).map(|outcome| &*outcome.name).collect();
    let summary = format!("{} passed, {} failed", outcomes.len() - failed.len(), failed.len());
    print(&format!("\n{summary}"));
    if let Some(path) = std::env::var_os("ACCEPTANCE").map(PathBuf::from) {
        fs::write(&path, format!("{}\n{summary}.\n", table(&outcomes)))
            .with_context(|| format!("failed to write {}", path.display()))?;
    }
    check_interrupt()?;
    ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
    Ok(())
}

fn run_jobs(jobs: Vec<Job>, parallelism: usize) -> Result<Vec<Outcome>> {
    let mut waiting = jobs.into_iter().peekable();
    let mut running: Vec<Sandbox> = Vec::new();
    let mut outcomes = Vec::new();
    while !running.is_empty() || (waiting.peek().is_some() && check_interrupt().is_ok()) {
        let has_room = |job: &Job| running.len() < if job.is_serial { 1 } else { parallelism };
        if check_interrupt().is_err() {
            running.iter_mut().for_each(Sandbox::interrupt);
        } else if let Some(job) = waiting.next_if(has_room) {
            running.push(Sandbox::start(job)?);
        }
        std::thread::sleep(Duration::from_millis(100));
        for sandbox in running.extract_if(.., Sandbox::has_exited) {
            outcomes.extend(sandbox.outcomes()?);
        }
    }
    Ok(outcomes)
}

/// The process that runs one job.
struct Sandbox {
    job: Job,
    process: Child,
    outcomes: NamedTempFile,
    is_interrupted: bool,
}

impl Sandbox {
    fn start(job: Job) -> Result<Sandbox> {
        let outcomes = NamedTempFile::new()?;
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/sandbox"));
        command.arg(std::env::current_exe()?).args(&job.names).env(OUTCOMES_VARIABLE, outcomes.path());
        let process =
            command.stdin(Stdio::null()).process_group(0).spawn().context("failed to start a sandbox")?;
        Ok(Sandbox { job, process, outcomes, is_interrupted: false })
    }

    /// Makes the running scenario fail, which tears down its clusters.
    fn interrupt(&mut self) {
        if !self.is_interrupted {
            self.is_interrupted = true;
            // The processes may have exited.
            let _ = kill_process_group(Pid::from_child(&self.process), Signal::INT);
        }
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Returns an outcome for every scenario of the job. One that has reported none has failed.
    fn outcomes(mut self) -> Result<Vec<Outcome>> {
        let status = self.process.wait()?;
        let lines = fs::read_to_string(self.outcomes.path())?;
        let mut outcomes: Vec<Outcome> = lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let leak_check = leak_check_name(self.job.names[0]);
        for name in self.job.names.iter().copied().chain([leak_check.as_str()]).skip(outcomes.len()) {
            let error = anyhow!("its group ended early ({status})");
            outcomes.push(Outcome::announce(name, Duration::ZERO, Err(error)));
        }
        Ok(outcomes)
    }
}

fn leak_check_name(scenario: &str) -> String {
    let (group, _) = scenario.split_once("::").unwrap_or((scenario, ""));
    format!("{group}::{LEAK_CHECK}")
}

/// Runs the scenarios that the arguments name, and appends their outcomes to a file as JSON lines.
fn run_in_sandbox(groups: &[Group], tear_down: fn(), outcomes: &Path) -> Result<()> {
    let mut outcomes = File::options().append(true).open(outcomes)?;
    let names: Vec<String> = std::env::args().skip(1).collect();
    scenario::handle_signals()?;
    // Other sandboxes create cgroups meanwhile, so those are compared on the host, after all have ended.
    let snapshot = || host_state::snapshot().without_cgroups();
    let before = snapshot();
    for name in &names {
        let mut scenarios = groups.iter().flat_map(|group| group.scenarios);
        let scenario = scenarios.find(|scenario| scenario.name == name).context("unknown scenario")?;
        let started = Instant::now();
        let result = check_interrupt().and_then(|()| run_with_timeout(scenario, scenario::timeout()));
        writeln!(
            outcomes,
            "{}",
            serde_json::to_string(&Outcome::announce(name, started.elapsed(), result))?
        )?;
    }
    tear_down();
    let outcome = check_leaks(&leak_check_name(&names[0]), &before, snapshot);
    Ok(writeln!(outcomes, "{}", serde_json::to_string(&outcome)?)?)
}

/// Runs `scenario`. One that times out may still be using the shared cluster, so the rest of its group is not run.
fn run_with_timeout(scenario: &Scenario, timeout: Duration) -> Result<()> {
    let (sender, receiver) = mpsc::channel();
    let run = scenario.run;
    // The size of a main thread's stack.
    let thread = std::thread::Builder::new().name(scenario.name.to_owned()).stack_size(8 << 20);
    thread.spawn(move || sender.send(run()))?;
    match receiver.recv_timeout(timeout) {
        Ok(result) => result,
        Err(RecvTimeoutError::Disconnected) => bail!("panicked"),
        Err(RecvTimeoutError::Timeout) => {
            scenario::interrupt();
            let stage = match receiver.recv_timeout(TEARDOWN_TIMEOUT) {
                Ok(Err(error)) => format!(": {error:#}"),
                _ => String::new(),
            };
            bail!("timed out after {} s{stage}", timeout.as_secs())
        }
    }
}

fn check_leaks(name: &str, before: &HostState, snapshot: fn() -> HostState) -> Outcome {
    let started = Instant::now();
    // Processes that were just killed may still be exiting.
    let result = eventually("the host is back in its initial state", Duration::from_secs(5), || {
        host_state::compare(before, &snapshot())
    });
    Outcome::announce(name, started.elapsed(), result)
}

/// Formats `outcomes` as a Markdown table.
fn table(outcomes: &[Outcome]) -> String {
    let mut table = String::from("| scenario | verdict | seconds | figures |\n|---|---|---|---|\n");
    for Outcome { name, seconds, notes, error } in outcomes {
        let verdict = if error.is_none() { "pass" } else { "FAILED" };
        let figures: Vec<String> = notes.iter().cloned().chain(error.as_deref().map(summarize)).collect();
        let figures = figures.join("; ").replace('|', "\\|");
        let _ = writeln!(table, "| {name} | {verdict} | {seconds:.1} | {figures} |");
    }
    table
}

/// Collapses `text` to a single line of bounded length.
fn summarize(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(args: &[&str]) -> Result<Vec<Vec<&'static str>>> {
        let groups = [
            Group::new(&[Scenario { name: "load::heavy", run: || Ok(()) }]).serial(),
            Group::new(&[
                Scenario { name: "api::get", run: || Ok(()) },
                Scenario { name: "api::put", run: || Ok(()) },
            ]),
            Group::new(&[Scenario { name: "long::soak", run: || Ok(()) }]).only_if(false),
        ];
        let options = Options::parse(args.iter().map(|arg| arg.to_string()))?;
        Ok(plan(&groups, &options)?.into_iter().map(|job| job.names).collect())
    }

    #[test]
    fn serial_groups_run_last() -> Result<()> {
        assert_eq!(planned(&[])?, [vec!["api::get", "api::put"], vec!["load::heavy"]]);
        assert_eq!(planned(&["api::", "--skip=put", "--test-threads", "1"])?, [["api::get"]]);
        Ok(())
    }

    #[test]
    fn every_filter_must_match() {
        for args in [&["typo"][..], &["api::", "typo"], &["soak"], &["--skip", "::"], &["--exact"]] {
            assert!(planned(args).is_err(), "{args:?}");
        }
    }

    #[test]
    fn scenario_that_hangs_is_interrupted_and_fails() {
        let run = || eventually("pigs fly", Duration::from_secs(300), || bail!("not yet"));
        let result = run_with_timeout(&Scenario { name: "hangs", run }, Duration::from_millis(1));
        let error = result.expect_err("it times out").to_string();
        assert!(error.starts_with("timed out") && error.contains("pigs fly"), "{error}");
    }

    #[test]
    fn summary_is_one_bounded_line() {
        assert_eq!(summarize("it failed:\n  exit code 1\n"), "it failed: exit code 1");
        let long = summarize(&"ü".repeat(2 * REASON_CHARS_MAX));
        assert_eq!(long.chars().count(), REASON_CHARS_MAX + 1);
    }
}
