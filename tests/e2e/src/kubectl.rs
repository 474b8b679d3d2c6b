//! A wrapper around the real kubectl binary.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::scenario::patience;

/// A kubectl binary bound to a kubeconfig, and optionally to a context and a namespace.
#[derive(Clone, Debug)]
pub struct Kubectl {
    program: PathBuf,
    kubeconfig: PathBuf,
    context: Option<String>,
    namespace: Option<String>,
}

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    /// The exit code, or -1 if the process was killed by a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Output {
    /// Expects the command to have succeeded and returns its standard output.
    pub fn ok(self) -> Result<String> {
        ensure!(self.code == 0, "exit code {}\n{}{}", self.code, self.out, self.err);
        Ok(self.out)
    }

    /// Expects the command to have failed and returns its standard error.
    pub fn refused(self) -> Result<String> {
        ensure!(self.code != 0, "command succeeded unexpectedly:\n{}", self.out);
        Ok(self.err)
    }
}

/// Scales a `--timeout=Ns` argument like any other bound; see [`scaled_timeout`].
fn with_patience(arg: &str) -> String {
    let seconds: Option<u64> =
        arg.strip_prefix("--timeout=").and_then(|time| time.strip_suffix('s')?.parse().ok());
    match seconds {
        Some(seconds) => format!("--timeout={}s", patience(Duration::from_secs(seconds)).as_secs()),
        None => arg.to_owned(),
    }
}

impl Kubectl {
    /// Creates a wrapper for kubectl `version`, which is `1.36` or `1.32`.
    pub fn new(version: &str, kubeconfig: &Path) -> Result<Kubectl> {
        let folder = std::env::var_os("KUBECTL_DIR").map_or_else(
            || crate::cluster::target_folder().map(|target| target.join("kubectl")),
            |folder| Ok(PathBuf::from(folder)),
        )?;
        let program = folder.join(format!("kubectl-{version}"));
        ensure!(
            program.exists(),
            "{} is missing: run tests/e2e/scripts/kubectl {}",
            program.display(),
            folder.display()
        );
        Ok(Kubectl { program, kubeconfig: kubeconfig.to_owned(), context: None, namespace: None })
    }

    /// Returns a copy that connects only to `master`.
    #[must_use]
    pub fn at(&self, master: &str) -> Kubectl {
        Kubectl { context: Some(master.to_owned()), ..self.clone() }
    }

    /// Returns a copy that uses `namespace`.
    #[must_use]
    pub fn within(&self, namespace: &str) -> Kubectl {
        Kubectl { namespace: Some(namespace.to_owned()), ..self.clone() }
    }

    /// Builds the command without starting it, for long-running invocations.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--kubeconfig").arg(&self.kubeconfig);
        if let Some(context) = &self.context {
            command.args(["--context", context]);
        }
        if let Some(namespace) = &self.namespace {
            command.args(["--namespace", namespace]);
        }
        command.args(args.iter().map(|arg| with_patience(arg)));
        command
    }

    /// Runs kubectl to completion.
    pub fn run(&self, args: &[&str]) -> Result<Output> {
        self.run_with_input(args, "")
    }

    /// Runs kubectl with `input` on standard input.
    pub fn run_with_input(&self, args: &[&str], input: &str) -> Result<Output> {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("failed to start kubectl")?;
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore EPIPE: a command may exit without reading its input.
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output()?;
        Ok(Output {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs kubectl, expects it to succeed, and returns its standard output.
    pub fn ok(&self, args: &[&str]) -> Result<String> {
        self.run(args)?.ok().with_context(|| format!("kubectl {}", args.join(" ")))
    }

    /// Creates an empty ConfigMap. Safe to retry: `AlreadyExists` counts as success.
    pub fn create_config_map(&self, name: &str) -> Result<()> {
        let said = self.run(&["create", "configmap", name])?;
        ensure!(said.code == 0 || said.err.contains("already exists"), "{}", said.err);
        Ok(())
    }

    /// Applies `manifests` and expects them to be accepted.
    pub fn apply(&self, manifests: &str) -> Result<String> {
        self.run_with_input(&["apply", "-f", "-"], manifests)?.ok().context("kubectl apply")
    }

    /// Runs kubectl with `-o json` and parses the output.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        let text = self.ok(&[args, &["-o", "json"]].concat())?;
        Ok(serde_json::from_str(&text)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubectl_waits_as_long_as_scenarios_do() {
        let bound = patience(Duration::from_secs(90)).as_secs();
        assert_eq!(with_patience("--timeout=90s"), format!("--timeout={bound}s"));
        for other in ["--request-timeout=2s", "--timeout=soon", "90s"] {
            assert_eq!(with_patience(other), other);
        }
    }
}
