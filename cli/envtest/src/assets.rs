//! Writes a directory for `KUBEBUILDER_ASSETS`. The counterpart is `setup-envtest use`.

use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;

use crate::agents::AgentArgs;

const HEADER: &str = "#!/bin/sh\n# Written by `xebec envtest assets`.\n";

/// Writes scripts that run `binary`, a path that is quoted for the shell, in place of envtest's three programs. Returns
/// the absolute path of `dir`, because `go test` runs in each package's directory.
pub fn write(dir: &Path, binary: &str, agents: AgentArgs) -> Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    let scripts = [
        (dir.join("kube-apiserver"), format!("{binary} envtest kube-apiserver {}", agents.to_flags())),
        (dir.join("etcd"), format!("{binary} envtest etcd")),
        (dir.join("kubectl"), binary.to_owned()),
    ];
    for (path, _) in &scripts {
        ensure!(
            !path.exists() || is_script(path),
            "{} is another program; choose an empty directory",
            path.display()
        );
    }
    for (path, command) in &scripts {
        write_script(&dir, path, command).with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(dir)
}

fn is_script(path: &Path) -> bool {
    let mut start = [0; HEADER.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == HEADER.as_bytes()
}

/// Replaces the script atomically, because another suite may be starting it.
fn write_script(dir: &Path, path: &Path, command: &str) -> Result<()> {
    fs::create_dir_all(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    writeln!(file, "{HEADER}exec {command} \"$@\"")?;
    file.as_file().set_permissions(Permissions::from_mode(0o755))?;
    Ok(file.into_temp_path().persist(path)?)
}
