//! Drill files: their format, loading and validation. The nearest counterparts are Chaos Mesh's Workflow and Litmus's
//! probes.
//!
//! The first YAML document of a file is the drill, and any further ones are manifests. Everything that a drill refers to
//! is checked here, before anything starts.

mod locate;
pub(crate) mod scalars;
mod simulation;
pub(crate) mod spec;
mod validation;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use self::scalars::FaultKind;
use self::spec::{Spec, Step};
use crate::nemesis::Nemesis;

macro_rules! built_in {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../drills/", $name, ".yaml")))),*]
    };
}

/// The name and the file of each built-in drill.
pub const BUILT_IN: &[(&str, &str)] = built_in![
    "split-brain",
    "single-writer",
    "single-writer-unfenced",
    "failover",
    "fencing",
    "partition",
    "one-way",
    "ring",
    "links",
    "clock",
    "disk",
    "member",
    "restore",
    "careless-restore",
    "rolling-restart",
    "watch",
    "conflict",
];

/// Why a drill cannot run.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The argument names nothing.
    #[error("{0} is neither a built-in drill (see `xebec drill list`) nor a readable file: {1}")]
    NotFound(String, std::io::Error),
    /// What is wrong, each as `FILE:LINE: FIELD: PROBLEM`.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
}

/// Checks those parts of a file that the client will run.
pub trait Linter {
    /// Returns the problems of the manifests in `text`, each starting with `source` and a line.
    fn manifests(&self, source: &str, text: &str) -> Vec<String>;
    /// Returns what is wrong with the arguments of a client command.
    fn command(&self, args: &[String]) -> Option<String>;
}

/// The YAML documents of one file, at their original lines.
#[derive(Clone, Debug)]
pub(crate) struct Manifests {
    pub(crate) source: String,
    pub(crate) text: String,
}

/// A valid drill, with the manifests that it refers to.
#[derive(Clone, Debug)]
pub struct Drill {
    /// The name or path that it was loaded by.
    pub(crate) source: String,
    /// The text of the first document.
    head: String,
    pub(crate) spec: Spec,
    /// The documents after the first.
    inline: Option<Manifests>,
    /// Every path of `manifests` and `apply`, as written.
    pub(crate) files: BTreeMap<PathBuf, Manifests>,
}

/// Returns the file of a built-in drill.
pub fn built_in(name: &str) -> Option<&'static str> {
    BUILT_IN.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

impl Drill {
    /// Loads the built-in drill called `source`, or else the file at that path. `masters` overrides its topology.
    pub fn load(source: &str, masters: Option<u8>, linter: &dyn Linter) -> Result<Drill, LoadError> {
        Drill::load_with(source, masters, linter, validation::problems)
    }

    /// Loads a file as the workload of [`crate::controller`].
    pub fn load_for_controller(source: &str, linter: &dyn Linter) -> Result<Drill, LoadError> {
        Drill::load_with(source, None, linter, validation::controller_problems)
    }

    fn load_with(
        source: &str,
        masters: Option<u8>,
        linter: &dyn Linter,
        validate: fn(&Drill, &dyn Linter) -> Vec<Problem>,
    ) -> Result<Drill, LoadError> {
        let text = match built_in(source) {
            Some(text) => text.to_owned(),
            None => {
                fs::read_to_string(source).map_err(|error| LoadError::NotFound(source.to_owned(), error))?
            }
        };
        let (head, rest) = split_first_document(&text);
        let parsed =
            yaml_serde::with::singleton_map_recursive::deserialize(yaml_serde::Deserializer::from_str(head));
        let mut spec: Spec =
            parsed.map_err(|error| LoadError::Invalid(vec![locate::describe(source, &error)]))?;
        spec.topology.masters = masters.unwrap_or(spec.topology.masters);
        let mut drill = Drill {
            source: source.to_owned(),
            head: head.to_owned(),
            spec,
            inline: None,
            files: BTreeMap::new(),
        };
        if rest.lines().any(has_content) {
            let text = "\n".repeat(head.lines().count()) + rest;
            drill.inline = Some(Manifests { source: source.to_owned(), text });
        }

        let mut problems = drill.read_files();
        problems.extend(validate(&drill, linter));
        let mut lines: Vec<String> = problems.into_iter().map(|problem| drill.describe(problem)).collect();
        for manifests in drill.all_manifests() {
            lines.extend(linter.manifests(&manifests.source, &manifests.text));
        }
        if lines.is_empty() { Ok(drill) } else { Err(LoadError::Invalid(lines)) }
    }

    fn describe(&self, Problem { field, message }: Problem) -> String {
        format!("{}:{}: {field}: {message}", self.source, locate::line(&self.head, &field))
    }

    fn read_files(&mut self) -> Vec<Problem> {
        let mut named = Vec::new();
        for (index, path) in self.spec.manifests.iter().enumerate() {
            named.push((format!("manifests[{index}]"), path));
        }
        for (index, step) in self.spec.steps.iter().enumerate() {
            if let Step::Apply(path) = step {
                named.push((format!("steps[{index}].apply"), path));
            }
        }
        let mut problems = Vec::new();
        for (field, path) in named {
            let source = self.resolve(path).display().to_string();
            match fs::read_to_string(&source) {
                Ok(text) => drop(self.files.insert(path.clone(), Manifests { source, text })),
                Err(error) => {
                    problems.push(Problem { field, message: format!("failed to read {source}: {error}") })
                }
            }
        }
        for (index, path) in self.spec.topology.images.iter().enumerate() {
            let path = self.resolve(path);
            let is_archive = path.extension().is_some_and(|end| end == "tar" || end == "gz" || end == "tgz");
            if !is_archive || !path.is_file() {
                let message = format!(
                    "{} is not an existing .tar or .tar.gz file; `docker save` writes one",
                    path.display()
                );
                problems.push(Problem { field: format!("topology.images[{index}]"), message });
            }
        }
        problems
    }

    /// Returns the name that reports use.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns what the drill does, in one line.
    pub fn description(&self) -> &str {
        &self.spec.description
    }

    /// Returns the number of masters.
    pub fn masters(&self) -> usize {
        self.spec.topology.masters.into()
    }

    /// Returns the number of workers.
    pub fn workers(&self) -> usize {
        self.spec.topology.workers.into()
    }

    /// Returns the time until a silent worker is NotReady, if the drill sets one.
    pub fn node_monitor_grace_period(&self) -> Option<Duration> {
        self.spec.topology.node_monitor_grace_period.map(|time| time.0)
    }

    /// Returns whether a step delays, holds or narrows the links between the masters.
    pub fn stalls_links(&self) -> bool {
        self.uses(Nemesis::stalls_links)
    }

    /// Returns whether a step can inject a matching fault of the store.
    pub(crate) fn uses(&self, is_match: fn(Nemesis) -> bool) -> bool {
        let mut kinds = self.spec.faults().flat_map(|fault| self.spec.kinds(fault));
        kinds.any(|kind| matches!(kind, FaultKind::Store(nemesis) if is_match(nemesis)))
    }

    /// Resolves a path that is relative to the drill's file.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        Path::new(&self.source).parent().unwrap_or(Path::new("")).join(path)
    }

    /// Returns what is applied before the first step, in order.
    pub(crate) fn initial_manifests(&self) -> impl Iterator<Item = &Manifests> {
        self.spec.manifests.iter().filter_map(|path| self.files.get(path)).chain(&self.inline)
    }

    pub(crate) fn all_manifests(&self) -> impl Iterator<Item = &Manifests> {
        self.files.values().chain(&self.inline)
    }

    /// Returns whether there is anything to deploy or to probe.
    pub(crate) fn has_application(&self) -> bool {
        self.initial_manifests().next().is_some()
            || !self.spec.probes.is_empty()
            || !self.spec.expect.is_empty()
    }

    /// Replaces the faults that `$by` stands for.
    pub fn set_by(&mut self, by: Vec<FaultKind>, linter: &dyn Linter) -> Result<(), LoadError> {
        self.spec.by = by;
        let describe =
            |Problem { field, message }| format!("--by does not fit {}: {field}: {message}", self.source);
        let lines: Vec<String> = validation::problems(self, linter).into_iter().map(describe).collect();
        if lines.is_empty() { Ok(()) } else { Err(LoadError::Invalid(lines)) }
    }

    /// Returns the faults that `$by` stands for in turn.
    pub fn by(&self) -> &[FaultKind] {
        &self.spec.by
    }
}

struct Problem {
    /// A path such as `steps[2].fault.nodes`.
    field: String,
    message: String,
}

fn has_content(line: &str) -> bool {
    let line = line.trim();
    !line.is_empty() && !line.starts_with('#') && !line.starts_with("---")
}

fn split_first_document(text: &str) -> (&str, &str) {
    let mut length = 0;
    let mut has_begun = false;
    for line in text.split_inclusive('\n') {
        if has_begun && line.starts_with("---") {
            break;
        }
        has_begun |= has_content(line);
        length += line.len();
    }
    text.split_at(length)
}
