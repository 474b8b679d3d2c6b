//! Finds and runs the host's own programs, to ask them about its state.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// Searched after `PATH`, which often lacks the directories of administrative programs.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Returns the path of the program `name`, if it is installed.
pub fn find(name: &str) -> Option<PathBuf> {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&own).chain(std::env::split_paths(SYSTEM_PATH));
    dirs.map(|dir| dir.join(name)).find(|path| path.is_absolute() && is_executable(path))
}

/// Returns the standard output of a program, or `None` if it is missing, fails or takes more than ten seconds.
pub async fn output(name: &str, args: &[&str]) -> Option<String> {
    let mut command = Command::new(find(name)?);
    command.args(args).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
