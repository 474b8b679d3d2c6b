//! Locates and runs the binary under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};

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

impl From<std::process::Output> for Output {
    fn from(output: std::process::Output) -> Output {
        Output {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Output {
    /// Expects the command to have succeeded and returns its standard output.
    pub fn ok(self) -> Result<String> {
        ensure!(self.code == 0, "exit code {}\n{}{}", self.code, self.out, self.err);
        Ok(self.out)
    }

    /// Expects the command to have failed and returns its standard error.
    pub fn rejected(self) -> Result<String> {
        ensure!(self.code != 0, "command succeeded unexpectedly:\n{}", self.out);
        Ok(self.err)
    }
}

/// Returns the directory of the Cargo profile that built this test, which is at `PROFILE/build/PACKAGE/HASH/out/TEST`.
fn profile_dir() -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let dir = own.ancestors().nth(5).map(Path::to_path_buf);
    dir.ok_or_else(|| anyhow!("{} is not inside a Cargo target directory", own.display()))
}

/// Returns Cargo's target directory.
pub fn target_dir() -> Result<PathBuf> {
    let mut dir = profile_dir()?;
    dir.pop();
    Ok(dir)
}

/// Returns the binary under test: `$XEBEC`, or the one built with the same profile as this test.
pub fn binary() -> Result<PathBuf> {
    let binary = match std::env::var_os("XEBEC") {
        Some(path) => PathBuf::from(path),
        None => profile_dir()?.join("xebec"),
    };
    ensure!(binary.exists(), "{} is missing: build it with the same profile first", binary.display());
    Ok(binary)
}

/// Runs the binary under test to completion.
pub fn xebec(args: &[&str]) -> Result<Output> {
    run(Command::new(binary()?).args(args))
}

/// Runs a command to its end, and captures its output.
pub fn run(command: &mut Command) -> Result<Output> {
    let output = command.output().context("failed to start xebec")?;
    Ok(output.into())
}
