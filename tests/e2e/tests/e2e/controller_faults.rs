//! `xebec jepsen controller`, against controllers in shell, Python and Go.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use e2e::binary::{self, Output};
use e2e::{Scenario, note, programs};
use tempfile::TempDir;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "controller_faults::mistakes", run: mistakes }];

/// These build Go programs or need an idle host.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "controller_faults::missed_deletion", run: missed_deletion },
    Scenario { name: "controller_faults::guide", run: guide },
    Scenario { name: "controller_faults::bugs_are_caught", run: bugs_are_caught },
    Scenario { name: "controller_faults::correct_controller", run: correct_controller },
    Scenario { name: "controller_faults::kuberay", run: kuberay },
];

const GUIDE: &str = include_str!("../../../../docs/guide/controller-faults.md");

/// A working directory, which is in `PATH` and has the binary under test.
struct Workspace(TempDir);

impl Workspace {
    fn new(sources: &[PathBuf]) -> Result<Workspace> {
        let workspace = Workspace(tempfile::tempdir()?);
        symlink(fs::canonicalize(binary::binary()?)?, workspace.path("xebec"))?;
        for source in sources {
            for file in fs::read_dir(source)? {
                let file = file?;
                symlink(file.path(), workspace.path(file.file_name()))?;
            }
        }
        Ok(workspace)
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.path().join(name)
    }

    fn jepsen(&self, args: &str) -> Result<Output> {
        let mut command = Command::new(self.path("xebec"));
        command.args(["jepsen", "controller"]).args(args.split_whitespace()).current_dir(&self.0);
        binary::run(command.env("PATH", format!("{}:{}", self.0.path().display(), env::var("PATH")?)))
    }
}

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)
}

fn mistakes() -> Result<()> {
    let workspace = Workspace::new(&[])?;
    for (step, args, expected) in [
        (
            "fault: {kind: kill, nodes: [leader]}",
            "--dry-run",
            "steps.yaml:3: steps[0]: a controller test chooses",
        ),
        ("wait: {until: {http: {service: web}}}", "--dry-run", "steps.yaml:3: steps[0]: needs containers"),
        ("xebec: [down]", "--dry-run", "steps.yaml:3: steps[0].xebec: not a client command"),
        ("sleep: 1s", "-- false", "the controller ended with exit code 1 before any fault"),
    ] {
        fs::write(workspace.path("steps.yaml"), format!("name: wrong\nsteps:\n  - {step}\n"))?;
        let Output { code, out, err } = workspace.jepsen(&format!("steps.yaml {args}"))?;
        ensure!(code == 3 && (out.contains(expected) || err.contains(expected)), "{step}: {code} {out}{err}");
    }
    Ok(())
}

/// A controller that misses an event leaks an object, and both reports say so.
fn missed_deletion() -> Result<()> {
    let workspace = Workspace::new(&[testdata("faulty-controller")])?;
    let output = workspace.jepsen(
        "mirror.yaml --inject gone,step=2,span=1 --inject disconnect,verb=create --timeout 6s --idle 1s \
         --html report.html --junit report.xml -- python3 mirror.py gone",
    )?;
    let [html, junit] = ["report.html", "report.xml"].map(|name| fs::read_to_string(workspace.path(name)));
    let (html, junit) = (html?, junit?);
    ensure!(output.code == 1 && output.out.contains("violation: secrets/b is left over"), "{output:?}");
    ensure!(junit.contains("<failure message=\"secrets/b is left over\">"), "{junit}");
    for expected in ["410 Gone", "no response", "<b>configmaps/b</b> deleted by the workload"] {
        ensure!(html.contains(expected), "the report lacks {expected}");
    }
    Ok(())
}

/// The guide's controller fails, its replay fails too, and its fix passes.
fn guide() -> Result<()> {
    let block = |language: &str, index: usize| {
        let start = GUIDE.split(&format!("```{language}\n")).nth(index + 1);
        start.and_then(|rest| rest.split("```").next()).context("the guide lacks an example")
    };
    let workspace = Workspace::new(&[])?;
    fs::write(workspace.path("steps.yaml"), block("yaml", 0)?)?;
    fs::write(workspace.path("controller.sh"), block("sh", 0)?)?;
    let args = GUIDE.lines().find_map(|line| line.strip_prefix("$ xebec jepsen controller "));
    let args = args.context("the guide runs nothing")?;
    let output = workspace.jepsen(args)?;
    let replay = output.out.lines().find_map(|line| line.strip_prefix("replay: xebec jepsen controller "));
    let replayed = workspace.jepsen(replay.with_context(|| format!("{output:?}"))?)?;
    ensure!(output.code == 1 && replayed.code == 1, "{output:?} {replayed:?}");
    fs::write(workspace.path("controller.sh"), block("sh", 1)?)?;
    workspace.jepsen(args)?.ok().map(drop)
}

fn go_controller() -> Result<Workspace> {
    Workspace::new(&[
        programs::install("upstream", &["faulty-controller"])?.join("bin"),
        testdata("faulty-controller"),
    ])
}

/// The harness is not told which kind of fault to try.
fn bugs_are_caught() -> Result<()> {
    let workspace = go_controller()?;
    for bug in ["lost-response", "error", "watch", "gone", "lag", "kill", "pause"] {
        let steps = if matches!(bug, "error" | "pause") { "steps.yaml" } else { "scaling.yaml" };
        // With WatchList, client-go starts from a consistent read, and so cannot go back in time.
        let variable = format!("KUBE_FEATURE_WatchListClient={}", bug != "lag");
        let output = workspace
            .jepsen(&format!("{steps} --timeout 10s -- env {variable} faulty-controller -bug {bug}"))?;
        let faults: Vec<&str> = output.out.lines().filter_map(|line| line.strip_prefix("fault: ")).collect();
        ensure!(output.code == 1 && !faults.is_empty(), "{bug}: {output:?}");
        let found = output.out.rsplit_once("found after ").and_then(|(_, rest)| rest.split_once(' '));
        let seconds: u64 = found.context("there is no time")?.0.parse()?;
        ensure!(seconds < 120, "{bug}: {}", output.out);
        note(format!("{bug}: caught after {seconds} s, when {}", faults.join(" and ")));
    }
    Ok(())
}

fn correct_controller() -> Result<()> {
    let output = go_controller()?.jepsen("steps.yaml --seeds 200 -- faulty-controller")?.ok()?;
    note(output.lines().find(|line| line.starts_with("seeds passed")).context("there is no summary")?);
    Ok(())
}

/// Reproduces the stall that the guide describes.
fn kuberay() -> Result<()> {
    let dir = programs::install("upstream", &["ray-operator"])?;
    let workspace = Workspace::new(&[dir.join("bin"), dir.join("manifests/kuberay"), testdata("kuberay")])?;
    let output = workspace.jepsen(
        "steps.yaml --ignore rayclusters:status.stateTransitionTimes --inject break-watch,step=3,resource=pods,span=2 \
         -- ray-operator --metrics-addr=0 --health-probe-bind-address=0 --leader-election-namespace=default",
    )?;
    ensure!(output.out.contains("seed 1: violation") && output.out.contains("on step 7"), "{output:?}");
    Ok(())
}
