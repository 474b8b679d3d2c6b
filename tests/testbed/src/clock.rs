//! Wall clocks that can be stepped while their processes run, as NTP does.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use nix::unistd::Pid;

use crate::Env;
use crate::process::{children, compile_library};

/// A preloaded library that adds an adjustable offset to each process's wall clock.
pub struct Clocks {
    dir: PathBuf,
}

impl Clocks {
    /// Compiles the library in `dir`. All clocks are correct at first.
    pub fn build(dir: &Path) -> Result<Clocks> {
        Clocks::build_for(dir, &[""])
    }

    /// Like [`Clocks::build`], but [`Clocks::set`] affects only processes whose command line contains one of `patterns`.
    pub fn build_for(dir: &Path, patterns: &[&str]) -> Result<Clocks> {
        let dir = dir.join("clocks");
        fs::create_dir_all(&dir)?;
        let patterns: Vec<String> = patterns.iter().map(|pattern| format!("{pattern:?}")).collect();
        let macros = [format!("-DDIR={dir:?}"), format!("-DPATTERNS={}", patterns.join(","))];
        let clocks = Clocks { dir };
        compile_library(&clocks.library(), include_str!("clock.c"), &macros)?;
        clocks.set(0)?;
        Ok(clocks)
    }

    /// Returns the file for `LD_PRELOAD`.
    pub fn library(&self) -> PathBuf {
        self.dir.join("clock.so")
    }

    /// Returns the variables that load the library into a process and its descendants.
    pub fn env(&self) -> Env {
        vec![("LD_PRELOAD", self.library().into())]
    }

    /// Returns a shell command that runs `line` with the library.
    pub fn wrap(&self, line: &str) -> String {
        format!("env LD_PRELOAD={} {line}", self.library().display())
    }

    /// Puts the clocks `seconds` ahead of the real one, also those of processes that start later.
    pub fn set(&self, seconds: i64) -> Result<()> {
        self.write_offset("common", seconds)
    }

    /// Shifts the clock of a process and its children, in addition to [`Clocks::set`].
    pub fn shift(&self, pid: Pid, seconds: i64) -> Result<()> {
        for pid in [vec![pid], children(pid)].concat() {
            self.write_offset(&pid.to_string(), seconds)?;
        }
        Ok(())
    }

    fn write_offset(&self, name: &str, seconds: i64) -> Result<()> {
        // Processes have mapped the file, and would get SIGBUS if it were truncated.
        let file = File::options().write(true).create(true).truncate(false).open(self.dir.join(name))?;
        Ok(file.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_the_selected_processes_see_the_offset() -> Result<()> {
        const DAY: i64 = 86_400;
        let dir = tempfile::tempdir()?;
        let clocks = Clocks::build_for(dir.path(), &["--utc"])?;
        let date = |args: &[&str]| -> Result<i64> {
            let output = Command::new("date").args(args).envs(clocks.env()).output()?;
            Ok(String::from_utf8(output.stdout)?.trim().parse()?)
        };
        let before = date(&["--utc", "+%s"])?;
        clocks.set(3 * DAY + DAY / 2)?;
        assert_eq!((date(&["--utc", "+%s"])? - before) / DAY, 3);
        assert_eq!((date(&["+%s"])? - before) / DAY, 0);
        Ok(())
    }
}
