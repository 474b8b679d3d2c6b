//! The rules of a drill file that its types do not express.

use std::path::{Component, Path};

use http::uri::PathAndQuery;

use super::scalars::{FaultKind, KindRef, NodeRef, Role};
use super::spec::{Check, Expectation, FaultStep, Procedure, Spec, Step, Topology};
use super::{Drill, Linter, Problem};
use crate::nemesis::Nemesis;

/// Each worker runs a containerd on this host, and has a lane in the report.
const WORKERS_MAX: u8 = 16;

struct Validator<'a> {
    spec: &'a Spec,
    problems: Vec<Problem>,
}

pub(super) fn problems(drill: &Drill, linter: &dyn Linter) -> Vec<Problem> {
    let mut validator = Validator { spec: &drill.spec, problems: Vec::new() };
    validator.header();
    validator.procedure(drill);
    validator.probes();
    validator.steps(linter);
    for (index, expectation) in drill.spec.expect.iter().enumerate() {
        validator.expectation(&format!("expect[{index}]"), expectation);
    }
    validator.problems
}

/// Like [`problems`], for the workload of a controller. It has no masters to break, and no containers.
pub(super) fn controller_problems(drill: &Drill, linter: &dyn Linter) -> Vec<Problem> {
    const NO_CONTAINERS: &str =
        "needs containers, which a controller test lacks; check with `condition` or `run`";
    let spec = &drill.spec;
    let mut validator = Validator { spec, problems: Vec::new() };
    for (field, is_set) in [
        ("topology.masters", spec.topology.masters != Topology::default().masters),
        ("topology.images", !spec.topology.images.is_empty()),
        ("topology.nodeMonitorGracePeriod", spec.topology.node_monitor_grace_period.is_some()),
        ("topology.watches", spec.topology.watches.is_some()),
        ("procedure", spec.procedure.is_some()),
    ] {
        if is_set {
            validator.reject(field, "has no effect in a controller test; remove it");
        }
    }
    let needs_containers =
        |check: &Check| matches!(check, Check::Http(_) | Check::Exec(_) | Check::Appends(_));
    for (index, probe) in spec.probes.iter().enumerate() {
        if needs_containers(&probe.check) {
            validator.reject(format!("probes[{index}].check"), NO_CONTAINERS);
        }
    }
    for (index, step) in spec.steps.iter().enumerate() {
        let problem = match step {
            Step::Fault(_) | Step::Heal => {
                "a controller test chooses its own faults; remove this, and see --nemesis"
            }
            Step::Wait(wait) if needs_containers(&wait.until) => NO_CONTAINERS,
            _ => continue,
        };
        validator.reject(format!("steps[{index}]"), problem);
    }
    for (index, expectation) in spec.expect.iter().enumerate() {
        if let Expectation::NeverTwo(_) = expectation {
            validator.reject(format!("expect[{index}]"), NO_CONTAINERS);
        }
    }
    // The general rules would give advice on what has to go anyway.
    if validator.problems.is_empty() { problems(drill, linter) } else { validator.problems }
}

impl Validator<'_> {
    fn reject(&mut self, field: impl Into<String>, message: impl Into<String>) {
        self.problems.push(Problem { field: field.into(), message: message.into() });
    }

    fn header(&mut self) {
        let Spec { name, topology, by, .. } = self.spec;
        // The name becomes part of a file name.
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            self.reject("name", "must consist of letters, digits, '-', '_' and '.'");
        }
        if ![3, 5].contains(&topology.masters) {
            self.reject("topology.masters", "must be 3 or 5");
        }
        if topology.workers > WORKERS_MAX {
            self.reject("topology.workers", format!("must be at most {WORKERS_MAX}"));
        }
        if topology.watches == Some(0) {
            self.reject("topology.watches", "must be at least 1");
        }
        if !topology.images.is_empty() {
            self.needs_workers("topology.images");
        }
        if !by.is_empty() && self.spec.faults().all(|fault| fault.kind != KindRef::By) {
            self.reject("by", "has no effect, because no fault has `kind: $by`");
        }
    }

    fn needs_workers(&mut self, field: &str) {
        if self.spec.topology.workers == 0 {
            self.reject(field, "needs a worker; set topology.workers");
        }
    }

    fn procedure(&mut self, drill: &Drill) {
        let Spec { procedure, steps, topology, .. } = self.spec;
        match procedure {
            None if steps.is_empty() => self.reject("steps", "a drill needs at least one step"),
            None => {}
            Some(_) if !steps.is_empty() => {
                self.reject("procedure", "takes the place of steps; remove one of them")
            }
            Some(Procedure::SplitBrain) if topology.workers != 2 => {
                self.reject("topology.workers", "must be 2 for this procedure");
            }
            Some(Procedure::SplitBrain) => {}
            Some(_) if topology.workers > 0 || drill.has_application() => {
                self.reject(
                    "procedure",
                    "runs without workers, manifests, probes and expectations; use steps",
                );
            }
            Some(_) => {}
        }
    }

    fn probes(&mut self) {
        let probes = &self.spec.probes;
        for (index, probe) in probes.iter().enumerate() {
            if probes[..index].iter().any(|earlier| earlier.name == probe.name) {
                self.reject(
                    format!("probes[{index}].name"),
                    format!("another probe is called {}", probe.name),
                );
            }
            let field = format!("probes[{index}].check");
            match probe.check {
                Check::Up(_) | Check::Down(_) => self.reject(field, "only a wait can refer to a probe"),
                _ => self.check(&field, &probe.check),
            }
        }
    }

    fn probe_name(&mut self, field: String, name: &str) {
        let names: Vec<&str> = self.spec.probes.iter().map(|probe| probe.name.as_str()).collect();
        if !names.contains(&name) {
            self.reject(field, format!("no probe is called {name}; the probes are [{}]", names.join(", ")));
        }
    }

    fn shared_file(&mut self, field: String, path: &Path) {
        if path.as_os_str().is_empty() || !path.components().all(|part| matches!(part, Component::Normal(_)))
        {
            self.reject(field, "must be a relative path within ${DRILL_SHARED_DIR}");
        }
    }

    fn check(&mut self, field: &str, check: &Check) {
        match check {
            Check::Http(http) => {
                self.needs_workers(field);
                let path = http.path.as_deref().unwrap_or("/");
                if !path.starts_with('/') || path.parse::<PathAndQuery>().is_err() {
                    self.reject(format!("{field}.http.path"), "must be the path of a URL, such as /healthz");
                }
            }
            Check::Exec(exec) => {
                self.needs_workers(field);
                if exec.command.is_empty() {
                    self.reject(format!("{field}.exec.command"), "must not be empty");
                }
            }
            Check::Condition(condition) => {
                if !condition.object.trim_matches('/').contains('/') {
                    self.reject(
                        format!("{field}.condition.object"),
                        "must be TYPE/NAME, such as deployment/web",
                    );
                }
            }
            Check::Run(command) => {
                if command.is_empty() {
                    self.reject(format!("{field}.run"), "must not be empty");
                }
            }
            Check::Appends(path) => {
                self.needs_workers(field);
                self.shared_file(format!("{field}.appends"), path);
            }
            Check::Up(name) => self.probe_name(format!("{field}.up"), name),
            Check::Down(name) => self.probe_name(format!("{field}.down"), name),
        }
    }

    fn steps(&mut self, linter: &dyn Linter) {
        let mut has_fault = false;
        for (index, step) in self.spec.steps.iter().enumerate() {
            let field = format!("steps[{index}]");
            match step {
                Step::Fault(fault) => {
                    has_fault |= fault.duration.is_none();
                    self.fault(&format!("{field}.fault"), fault);
                    self.nodes(&format!("{field}.fault"), fault);
                }
                Step::Heal if has_fault => has_fault = false,
                Step::Heal => {
                    self.reject(field, "there is nothing to heal; a fault with `for` heals by itself")
                }
                Step::Wait(wait) => self.check(&format!("{field}.wait.until"), &wait.until),
                Step::Xebec(args) => {
                    if let Some(problem) = linter.command(args) {
                        self.reject(format!("{field}.xebec"), problem);
                    }
                }
                Step::Phase(_) | Step::Sleep(_) | Step::Apply(_) => {}
            }
        }
    }

    fn fault(&mut self, field: &str, fault: &FaultStep) {
        let kinds = self.spec.kinds(fault);
        if kinds.is_empty() {
            self.reject(
                format!("{field}.kind"),
                "$by needs a list at the top level, such as `by: [cut, kill]`",
            );
        }
        if fault.chance.is_some_and(|chance| !(0.0..=1.0).contains(&chance)) {
            self.reject(format!("{field}.chance"), "must be between 0 and 1");
        }
        for kind in kinds {
            let name = kind.name();
            let has_sides = matches!(kind, FaultKind::Cut | FaultKind::Store(Nemesis::Hold));
            if !has_sides && (fault.one_way || !fault.from.is_empty()) {
                self.reject(field, format!("`from` and `oneWay` apply to cut and hold, not to {name}"));
            }
            if fault.mbit.is_some()
                && !matches!(kind, FaultKind::Store(Nemesis::ThinLink | Nemesis::ThinLinks))
            {
                self.reject(
                    format!("{field}.mbit"),
                    format!("applies to thin-link and thin-links, not to {name}"),
                );
            }
            let FaultKind::Store(nemesis) = kind else { continue };
            if has_sides && fault.from.iter().any(|node| node.role() != Role::Master) {
                self.reject(format!("{field}.from"), format!("must name only masters for {name}"));
            }
            if nemesis == Nemesis::Transfer && fault.nodes != [NodeRef::Leader] {
                self.reject(format!("{field}.nodes"), "must be [leader] for a transfer");
            } else if !matches!(&fault.nodes[..], [node] if node.role() == Role::Master) {
                self.reject(format!("{field}.nodes"), format!("must be one master for {name}"));
            }
            let is_timed = matches!(nemesis, Nemesis::Flapping | Nemesis::Clock) || nemesis.stalls_links();
            if is_timed && fault.duration.is_none() {
                self.reject(format!("{field}.for"), format!("is required for {name}"));
            }
        }
    }

    fn nodes(&mut self, parent: &str, fault: &FaultStep) {
        if fault.nodes.is_empty() {
            self.reject(format!("{parent}.nodes"), "must name at least one node");
        }
        let mut earlier: Vec<&NodeRef> = Vec::new();
        for (side, nodes) in [("nodes", &fault.nodes), ("from", &fault.from)] {
            for (index, node) in nodes.iter().enumerate() {
                let field = format!("{parent}.{side}[{index}]");
                let (count, setting) = match node.role() {
                    Role::Master => (self.spec.topology.masters, "topology.masters"),
                    Role::Worker => (self.spec.topology.workers, "topology.workers"),
                };
                let taken = earlier.iter().filter(|other| other.role() == node.role()).count();
                match node {
                    NodeRef::Numbered(_, number) if !(1..=count).contains(number) => {
                        self.reject(field, format!("there is no such node; {setting} is {count}"));
                    }
                    NodeRef::Numbered(..) | NodeRef::Leader if earlier.contains(&node) => {
                        self.reject(field, "is named twice");
                    }
                    NodeRef::Each(_) if side == "from" || nodes.len() > 1 || fault.duration.is_none() => {
                        self.reject(
                            field,
                            "takes turns, so it must be the only one in `nodes`, and needs `for`",
                        );
                    }
                    _ if taken >= usize::from(count) => {
                        self.reject(field, format!("there are too few nodes; {setting} is {count}"));
                    }
                    _ => {}
                }
                earlier.push(node);
            }
        }
    }

    fn expectation(&mut self, field: &str, expectation: &Expectation) {
        match expectation {
            Expectation::Downtime(downtime) => {
                self.probe_name(format!("{field}.downtime.probe"), &downtime.probe)
            }
            Expectation::Failures(failures) => {
                self.probe_name(format!("{field}.failures.probe"), &failures.probe);
                if failures.at_most_percent > 100 {
                    self.reject(format!("{field}.failures.atMostPercent"), "must be between 0 and 100");
                }
            }
            Expectation::NeverTwo(rule) => {
                self.needs_workers(field);
                match (&rule.pods, &rule.records) {
                    (Some(_), None) => {}
                    (None, Some(path)) => self.shared_file(format!("{field}.neverTwo.records"), path),
                    _ => self.reject(format!("{field}.neverTwo"), "needs either `pods` or `records`"),
                }
            }
        }
    }
}
