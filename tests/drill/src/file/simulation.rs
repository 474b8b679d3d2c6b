//! What a drill file means in the simulator, where a container starts and stops but does not execute its image.
//!
//! A check that depends on what a program does is rejected. Every other check gets a caveat for the report.

use std::path::Path;

use super::spec::{Check, Expectation, NeverTwo, Step};
use super::{Drill, LoadError, Problem};

impl Drill {
    /// Returns the check of every probe and wait, with its field.
    fn checks(&self) -> Vec<(String, &Check)> {
        let mut checks = Vec::new();
        for (index, probe) in self.spec.probes.iter().enumerate() {
            checks.push((format!("probes[{index}].check"), &probe.check));
        }
        for (index, step) in self.spec.steps.iter().enumerate() {
            if let Step::Wait(wait) = step {
                checks.push((format!("steps[{index}].wait.until"), &wait.until));
            }
        }
        checks
    }

    /// Returns every mention of a file in the shared directory, with its field.
    fn shared_files(&self) -> Vec<(String, &Path)> {
        let mut files = Vec::new();
        for (field, check) in self.checks() {
            if let Check::Appends(path) = check {
                files.push((format!("{field}.appends"), path.as_path()));
            }
        }
        for (index, expectation) in self.spec.expect.iter().enumerate() {
            if let Expectation::NeverTwo(NeverTwo { records: Some(path), .. }) = expectation {
                files.push((format!("expect[{index}].neverTwo.records"), path));
            }
        }
        files
    }

    /// Returns the file in the shared directory that simulated containers append to.
    pub fn simulated_journal(&self) -> Option<&Path> {
        self.shared_files().first().map(|(_, path)| *path)
    }

    /// Rejects what cannot be simulated. `obstacle` says why a client command cannot be, given its arguments.
    pub fn check_simulation(&self, obstacle: fn(&[String]) -> Option<String>) -> Result<(), LoadError> {
        let mut lines = Vec::new();
        let mut reject = |field: String, reason: &str, remedy: &str| {
            let message =
                format!("cannot be simulated, because {reason}; {remedy}, or use `xebec drill run`");
            lines.push(self.describe(Problem { field, message }));
        };
        for (field, check) in self.checks() {
            match check {
                Check::Http(http) if !http.contains.is_empty() => {
                    reject(
                        format!("{field}.http.contains"),
                        "a simulated container sends no response",
                        "remove it",
                    );
                }
                Check::Exec(exec) if exec.command != ["true"] => reject(
                    format!("{field}.exec.command"),
                    "a simulated container executes nothing",
                    "write [\"true\"] to check that the container runs",
                ),
                Check::Run(_) => reject(
                    format!("{field}.run"),
                    "a program on this host cannot reach a simulated cluster",
                    "check with `condition`",
                ),
                _ => {}
            }
        }
        for (index, step) in self.spec.steps.iter().enumerate() {
            if let Step::Xebec(args) = step
                && let Some(reason) = obstacle(args)
            {
                reject(format!("steps[{index}].xebec"), &reason, "remove the step");
            }
        }
        for (field, path) in self.shared_files() {
            if Some(path) != self.simulated_journal() {
                reject(field, "nothing says which pod writes which file", "name only one shared file");
            }
        }
        if lines.is_empty() { Ok(()) } else { Err(LoadError::Invalid(lines)) }
    }

    /// Returns what the reader of a simulated run must know about this drill's checks.
    pub fn simulation_caveats(&self) -> Vec<String> {
        let mut caveats = vec!["This run is simulated, and its times are virtual.".to_owned()];
        if self.workers() > 0 {
            caveats.push(
                "Containers do not execute their images, and the kubelet's probes of them succeed."
                    .to_owned(),
            );
        }
        let checks = self.checks();
        if checks.iter().any(|(_, check)| matches!(check, Check::Http(_))) {
            let caveat = "An HTTP check succeeds if its Service leads to a running pod on a reachable worker, \
                          whatever the path, the target port and any NetworkPolicy.";
            caveats.push(caveat.to_owned());
        }
        if checks.iter().any(|(_, check)| matches!(check, Check::Exec(_))) {
            caveats.push("An exec check succeeds if the container runs and its worker responds.".to_owned());
        }
        if let Some(path) = self.simulated_journal() {
            caveats.push(format!(
                "Every running container that mounts the shared directory appends to {}.",
                path.display()
            ));
        }
        caveats
    }
}
