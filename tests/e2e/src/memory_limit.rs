//! A memory cgroup, in which processes behave as on a small host without swap.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::scenario::eventually;

/// A cgroup of version 1 or 2. It is removed on drop, once its processes have ended.
pub struct MemoryLimit {
    dir: PathBuf,
    is_version_1: bool,
}

impl MemoryLimit {
    /// Creates a cgroup with a limit in MiB.
    pub fn new(mebibytes: u64) -> Result<MemoryLimit> {
        let cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let own = cgroups.lines().find_map(|line| line.split_once(":memory:"));
        let (parent, limit, swap) = match own {
            Some((_, own)) => {
                (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes", "memory.swappiness")
            }
            None => ("/sys/fs/cgroup".to_owned(), "memory.max", "memory.swap.max"),
        };
        let dir = tempfile::Builder::new().prefix("xebec-e2e-").tempdir_in(parent)?.keep();
        let cgroup = MemoryLimit { dir, is_version_1: own.is_some() };
        fs::write(cgroup.dir.join(limit), (mebibytes << 20).to_string())?;
        fs::write(cgroup.dir.join(swap), "0")?;
        Ok(cgroup)
    }

    /// Returns a command that runs `program` in the cgroup.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0" && exec "$@""#]).arg(self.dir.join("cgroup.procs")).arg(program);
        command
    }

    /// Returns the number of processes that the kernel has killed for lack of memory.
    pub fn kills(&self) -> Result<u64> {
        self.read(if self.is_version_1 { "memory.oom_control" } else { "memory.events" }, "oom_kill")
    }

    /// Returns the memory that the kernel cannot reclaim, in MiB.
    pub fn anonymous_mebibytes(&self) -> Result<u64> {
        Ok(self.read("memory.stat", if self.is_version_1 { "rss" } else { "anon" })? >> 20)
    }

    fn read(&self, file: &str, field: &str) -> Result<u64> {
        let text = fs::read_to_string(self.dir.join(file))?;
        let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("{file} has no {field}"))?.parse()?)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // A master's controller process ends shortly after the master.
        eventually("the cgroup is empty", Duration::from_secs(10), || Ok(fs::remove_dir(&self.dir)?)).ok();
    }
}
