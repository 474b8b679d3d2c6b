//! The parameters of `xebec jepsen controller`.

use std::path::PathBuf;
use std::time::Duration;

use checker::controllers::Ignore;

use super::plan::{Fault, Nemesis};
use crate::file::Drill;
use crate::file::spec::Step;

/// The parameters of a campaign.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `xebec` that provides the control plane and the client.
    pub binary: PathBuf,
    /// The workload, from [`Drill::load_for_controller`].
    pub drill: Drill,
    /// The controller and its arguments.
    pub command: Vec<String>,
    /// The first seed.
    pub seed: u64,
    /// The number of seeds.
    pub seeds: u64,
    /// The number of runs at a time.
    pub jobs: usize,
    /// The kinds of fault to choose from; if empty, all that apply to the controller.
    pub nemeses: Vec<Nemesis>,
    /// The faults of every run, in place of those that its seed would choose.
    pub inject: Vec<Fault>,
    /// The time without faults that a step, or convergence, may take.
    pub timeout: Duration,
    /// The time without a write after which the controller counts as idle.
    pub idle: Duration,
    /// What is not compared.
    pub ignore: Vec<Ignore>,
}

impl Options {
    /// Returns the numbers of the steps that may change objects, counted from 1.
    pub(super) fn writing_steps(&self) -> Vec<usize> {
        let writes = |step: &Step| match step {
            Step::Xebec(args) => args.first().is_some_and(|verb| verb != "wait" && verb != "get"),
            other => matches!(other, Step::Apply(_)),
        };
        (1..).zip(&self.drill.spec.steps).filter(|(_, step)| writes(step)).map(|(number, _)| number).collect()
    }

    /// Returns the command that runs exactly `faults`.
    pub(super) fn replay(&self, seed: u64, faults: &[Fault]) -> String {
        let Options { drill, timeout, idle, .. } = self;
        let mut line = format!("xebec jepsen controller {} --seed {seed}", quote(&drill.source));
        line += &format!(" --timeout {timeout:?} --idle {idle:?}");
        for Ignore { resource, field } in &self.ignore {
            let text = field.as_ref().map_or(resource.clone(), |field| format!("{resource}:{field}"));
            line += &format!(" --ignore {}", quote(&text));
        }
        for fault in faults {
            line += &format!(" --inject {}", quote(&fault.to_string()));
        }
        self.command.iter().fold(line + " --", |line, word| line + " " + &quote(word))
    }
}

/// Quotes a word for a POSIX shell.
fn quote(word: &str) -> String {
    let is_plain =
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./=:,".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
