//! Drills that users write, partitions by hand, and the campaign for fenced pods.

use std::fs;

use anyhow::{Context, Result, ensure};
use e2e::binary::{self, Output};
use e2e::{Cluster, Scenario, note};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "drill_files::built_in_drills_are_files", run: built_in_drills_are_files },
    Scenario { name: "drill_files::mistakes_are_located", run: mistakes_are_located },
    Scenario { name: "drill_files::application", run: application },
    Scenario { name: "drill_files::simulated_guide", run: || guide(SIMULATED) },
    Scenario { name: "drill_files::what_cannot_be_simulated", run: what_cannot_be_simulated },
    Scenario { name: "drill_files::cut_and_heal", run: cut_and_heal },
];

/// Those on real clusters assert times, and so need an idle host.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "drill_files::simulated_pod_features", run: simulated_pod_features },
    Scenario { name: "single_writer::guide", run: || guide(REAL) },
    Scenario { name: "single_writer::unfenced_control", run: unfenced_control },
    Scenario { name: "single_writer::cut", run: || campaign("cut", "1") },
    Scenario { name: "single_writer::kill", run: || campaign("kill", "21") },
    Scenario { name: "single_writer::freeze", run: || campaign("freeze", "41") },
];

const REAL: &[&str] = &["drill", "run"];
const SIMULATED: &[&str] = &["sim"];
const GUIDE: &str = include_str!("../../../../docs/guide/drills.md");

/// Returns the guide's manifests and its drill.
fn guide_files() -> Result<(&'static str, &'static str)> {
    let mut blocks = GUIDE.split("```yaml\n").skip(1).filter_map(|block| block.split("```").next());
    blocks.next().zip(blocks.next()).context("the guide has no example")
}

fn run_file(command: &[&str], drill: &str, manifests: &str, flags: &[&str]) -> Result<Output> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).display().to_string();
    fs::write(path("drill.yaml"), drill)?;
    fs::write(path("web.yaml"), manifests)?;
    binary::xebec(&[command, &[&path("drill.yaml"), "--history", &path("history.json")], flags].concat())
}

fn has_finding(output: &Output, verdict: &str, rule: &str) -> bool {
    output.out.lines().any(|line| line.starts_with(verdict) && line.contains(rule))
}

/// Pods whose volumes, probes and hooks would need root or a real program still run on simulated workers.
fn simulated_pod_features() -> Result<()> {
    run_file(SIMULATED, include_str!("../../testdata/pod-features.yaml"), "", &[])?.ok().map(drop)
}

fn built_in_drills_are_files() -> Result<()> {
    let list = binary::xebec(&["drill", "list"])?.ok()?;
    ensure!(list.contains("single-writer"), "{list}");
    for name in list.lines().skip(1).filter_map(|line| line.split(' ').next()) {
        run_file(REAL, &binary::xebec(&["drill", "show", name])?.ok()?, "", &["--dry-run"])?.ok()?;
    }
    Ok(())
}

fn mistakes_are_located() -> Result<()> {
    let (manifests, drill) = guide_files()?;
    run_file(REAL, drill, manifests, &["--dry-run"])?.ok()?;
    for (right, wrong, expected) in [
        ("workers: 2", "wrokers: 2", "drill.yaml:2: topology: unknown field `wrokers`"),
        ("masters: 3", "masters: 4", "drill.yaml:2: topology.masters: must be 3 or 5"),
        ("web.yaml", "app.yaml", "drill.yaml:3: manifests[0]: failed to read"),
        ("kind: cut", "kind: melt", "drill.yaml:8: steps[0].fault.kind: unknown fault melt"),
        ("kind: cut", "kind: corrupt", "drill.yaml:8: steps[0].fault.nodes: must be one master"),
        ("kind: cut", "kind: cut, mbit: 4", "drill.yaml:8: steps[0].fault.mbit: applies to thin-link"),
        ("kind: cut", "kind: hold", "drill.yaml:8: steps[0].fault.for: is required for hold"),
        ("worker-of(app=web)", "worker-3", "drill.yaml:8: steps[0].fault.nodes[0]: there is no such node"),
        ("up: web", "up: wbe", "drill.yaml:9: steps[1].wait.until.up: no probe is called wbe"),
        ("- heal", "- xebec: [down]", "drill.yaml:10: steps[2].xebec: not a client command"),
        (
            "atMost: 30s",
            "atMost: 30",
            "drill.yaml:12: expect[0].downtime.atMost: expected a positive duration",
        ),
        ("image:", "imgae:", "web.yaml:13: unknown field"),
        ("pods: app=web}", "pods: app=web}\n---\nkind: Pod", "drill.yaml:15: apiVersion not set"),
    ] {
        let output = run_file(REAL, &drill.replace(right, wrong), &manifests.replace(right, wrong), &[])?;
        ensure!(
            output.code == 3 && output.out.is_empty() && output.err.contains(expected),
            "{wrong}: {output:?}"
        );
    }
    Ok(())
}

fn what_cannot_be_simulated() -> Result<()> {
    let (manifests, drill) = guide_files()?;
    for (right, wrong, field) in [
        ("path: /", "contains: hello", "6: probes[0].check.http.contains"),
        ("up: web", "exec: {pod: web, command: [ls]}", "9: steps[1].wait.until.exec.command"),
        ("up: web", "run: [ls]", "9: steps[1].wait.until.run"),
        ("- heal", "- xebec: [logs, deployment/web]", "10: steps[2].xebec"),
        ("- heal", "- xebec: [delete, -f, web.yaml]", "10: steps[2].xebec"),
        ("pods: app=web}", "records: a}\n  - neverTwo: {records: b}", "14: expect[2].neverTwo.records"),
    ] {
        let output = run_file(SIMULATED, &drill.replace(right, wrong), manifests, &[])?;
        let expected = format!("drill.yaml:{field}: cannot be simulated");
        ensure!(
            output.code == 3 && output.out.is_empty() && output.err.contains(&expected),
            "{wrong}: {output:?}"
        );
    }
    Ok(())
}

/// A cut reaches the pod network, and a pod behind it runs on beside its replacement, in both places.
fn application() -> Result<()> {
    const DRILL: &str = "
name: moved
topology: {workers: 2}
manifests: [web.yaml]
probes:
  - {name: web, check: {http: {service: web, contains: hello}}}
steps:
  - wait: {until: {condition: {object: deployment/web, type: Available}}}
  - wait: {until: {exec: {pod: deployment/web, command: [ls, /tmp/index.html]}}}
  - fault: {kind: cut, nodes: [worker-1]}
  - wait: {until: {down: web}}
  - apply: moved.yaml
  - wait: {until: {up: web}}
  - xebec: [annotate, deployment/web, moved=yes]
  - sleep: 1s
expect:
  - downtime: {probe: web, atMost: 10m}
  - neverTwo: {pods: app=web}
  - neverTwo: {pods: app=web, perName: true}
";
    let (manifests, _) = guide_files()?;
    let on = |worker: &str| {
        manifests.replace("      containers:", &format!("      nodeName: {worker}\n      containers:"))
    };
    let moved = tempfile::NamedTempFile::new()?;
    fs::write(&moved, on("worker-2"))?;
    let drill = DRILL.replace("moved.yaml", &moved.path().display().to_string());
    let output = run_file(REAL, &drill, &on("worker-1"), &["--step", "--converge-seconds", "60"])?;
    ensure!(output.out.contains("KUBECONFIG=/") && output.out.contains("dashboard: http://"), "{output:?}");
    let drill = drill.replace(", contains: hello", "").replace("ls, /tmp/index.html", "'true'");
    let simulated = run_file(SIMULATED, &drill, &on("worker-1"), &[])?;
    for expected in ["deployment.apps/web annotated", "Containers do not execute their images"] {
        ensure!(simulated.out.contains(expected), "{simulated:?}");
    }
    for (verdict, rule) in [
        ("pass", "web is down for at most"),
        ("violation", "never two pods with app=web (pods seen: 2)"),
        ("pass", "never two pods with app=web under one name"),
    ] {
        for output in [&output, &simulated] {
            ensure!(
                output.code == 1 && has_finding(output, verdict, rule),
                "{rule}: {}{}",
                output.out,
                output.err
            );
        }
    }
    Ok(())
}

fn cut_and_heal() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let dir = cluster.dir().display().to_string();
    let drill = |args: &[&str]| binary::xebec(&[&["drill"], args, &["--dir", &dir]].concat());
    drill(&["cut", "master-1", "--from", "master-2"])?.ok()?;
    drill(&["cut", "master-3", "--from", "master-1", "--one-way", "--add"])?.ok()?;
    let kubeconfig = format!("--kubeconfig={dir}/admin.kubeconfig");
    let read =
        binary::xebec(&["get", "configmaps", &kubeconfig, "--context=master-1", "--request-timeout=2s"])?;
    ensure!(read.code == 1, "master-1 serves without a quorum: {read:?}");

    let healed = drill(&["heal"])?;
    ensure!(has_finding(&healed, "pass", "linearizable"), "{healed:?}");
    let page = fs::read_to_string(cluster.dir().join("drill-report.html"))?;
    ensure!(page.contains("drop traffic from master-3 to master-1"), "{page}");
    ensure!(drill(&["heal"])?.ok()?.contains("no report"));
    Ok(())
}

/// The guide's drill fails, and passes with the label that the guide then adds.
fn guide(command: &[&str]) -> Result<()> {
    const FENCED: &str = r#"labels: {app: web, xebec.io/fencing: "true"}"#;
    let (manifests, drill) = guide_files()?;
    let plain = run_file(command, drill, manifests, &[])?;
    ensure!(has_finding(&plain, "violation", "web is down for at most 30 s"), "{plain:?}");
    ensure!(GUIDE.contains(FENCED), "the guide no longer adds the label");
    run_file(command, drill, &manifests.replace("labels: {app: web}", FENCED), &[])?.ok().map(drop)
}

fn unfenced_control() -> Result<()> {
    let drill = binary::xebec(&["drill", "show", "single-writer-unfenced"])?.ok()?;
    for by in ["cut", "kill", "freeze"] {
        let output = run_file(REAL, &drill, "", &["--by", by])?;
        ensure!(output.code == 1 && has_finding(&output, "violation", "never two writers"), "{output:?}");
    }
    Ok(())
}

fn campaign(by: &str, first_seed: &str) -> Result<()> {
    const SEEDS: usize = 20;
    let args =
        ["drill", "run", "single-writer", "--by", by, "--seed", first_seed, "--seeds", &SEEDS.to_string()];
    let output = binary::xebec(&args)?.ok()?;
    let times =
        output.split("(replaced after ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok());
    let mut times: Vec<f64> = times.collect();
    times.sort_by(f64::total_cmp);
    let leader_changes = output.matches("== Fault: kill (the leader)").count();
    ensure!(times.len() == SEEDS && (1..SEEDS).contains(&leader_changes), "{output}");
    note(format!(
        "{SEEDS} seeds, {leader_changes} with a leader change: no overlap; replaced after p50 {} s, max {} s",
        times[SEEDS / 2],
        times[SEEDS - 1]
    ));
    Ok(())
}
