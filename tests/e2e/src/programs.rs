//! Downloads or builds other projects' programs with the scripts in `scripts/`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::binary::target_dir;

/// The network namespace outside `scripts/sandbox`, which has a route to the package mirrors.
const HOST_NETWORK: &str = "/run/host-network";

/// Runs `scripts/NAME DIR ARGS...`, where `DIR` is `NAME` in the target directory, and returns `DIR`. The scripts keep
/// what they have installed, so only the first call is slow.
pub fn install(name: &str, args: &[&str]) -> Result<PathBuf> {
    let dir = target_dir()?.join(name);
    // Parallel groups may ask for the same program.
    let lock = File::create(dir.with_extension("lock"))?;
    lock.lock()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(name);
    let mut command = Command::new(&script);
    if Path::new(HOST_NETWORK).exists() {
        command = Command::new("nsenter");
        command.arg(format!("--net={HOST_NETWORK}")).arg(&script);
    }
    let status = command.arg(&dir).args(args).stdout(Stdio::null()).status();
    let status = status.with_context(|| format!("failed to start {}", script.display()))?;
    ensure!(status.success(), "failed to install {name} {} into {}", args.join(" "), dir.display());
    Ok(dir)
}
