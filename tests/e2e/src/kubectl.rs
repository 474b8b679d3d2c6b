//! A wrapper around the real kubectl binary.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::binary::Output;
use crate::programs;
use crate::scenario::scaled_timeout;

/// A kubectl binary bound to a kubeconfig, and optionally to a context and a namespace.
#[derive(Clone, Debug)]
pub struct Kubectl {
    program: PathBuf,
    kubeconfig: PathBuf,
    context: Option<String>,
    namespace: Option<String>,
}

/// Scales a `--timeout=Ns` argument like any other bound; see [`scaled_timeout`].
fn scale_timeout_flag(arg: &str) -> String {
    let seconds: Option<u64> =
        arg.strip_prefix("--timeout=").and_then(|time| time.strip_suffix('s')?.parse().ok());
    match seconds {
        Some(seconds) => format!("--timeout={}s", scaled_timeout(Duration::from_secs(seconds)).as_secs()),
        None => arg.to_owned(),
    }
}

impl Kubectl {
    /// Creates a wrapper for kubectl `version`, which is `1.36` or `1.32`.
    pub fn new(version: &str, kubeconfig: &Path) -> Result<Kubectl> {
        let dir = match std::env::var_os("KUBECTL_DIR") {
            Some(dir) => PathBuf::from(dir),
            None => programs::install("kubectl", &[])?,
        };
        let program = dir.join(format!("kubectl-{version}"));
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
        command.args(args.iter().map(|arg| scale_timeout_flag(arg)));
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
        Ok(output.into())
    }

    /// Runs kubectl, expects it to succeed, and returns its standard output.
    pub fn ok(&self, args: &[&str]) -> Result<String> {
        self.run(args)?.ok().with_context(|| format!("kubectl {}", args.join(" ")))
    }

    /// Creates an empty ConfigMap. Safe to retry: `AlreadyExists` counts as success.
    pub fn create_config_map(&self, name: &str) -> Result<()> {
        let output = self.run(&["create", "configmap", name])?;
        ensure!(output.code == 0 || output.err.contains("already exists"), "{}", output.err);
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
    fn timeout_flag_is_scaled() {
        let bound = scaled_timeout(Duration::from_secs(90)).as_secs();
        assert_eq!(scale_timeout_flag("--timeout=90s"), format!("--timeout={bound}s"));
        for other in ["--request-timeout=2s", "--timeout=soon", "90s"] {
            assert_eq!(scale_timeout_flag(other), other);
        }
    }
}
