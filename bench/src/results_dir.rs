//! The directory in which a benchmark writes its results and deletes its scratch data.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

pub(crate) const DEFAULT_DIR: &str = "bench-results";

/// Creates and returns the subdirectory of `dir` for one benchmark.
pub(crate) fn create(dir: &Path, benchmark: &str) -> Result<PathBuf> {
    check(dir)?;
    let own = dir.join(benchmark);
    std::fs::create_dir_all(&own).with_context(|| format!("failed to create {}", own.display()))?;
    Ok(own)
}

/// Fails if `dir` is the default and has a symbolic link in it. The working directory may be a stranger's
/// repository, whose links would redirect the writes and deletions.
fn check(dir: &Path) -> Result<()> {
    if dir != Path::new(DEFAULT_DIR) {
        return Ok(());
    }
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        ensure!(
            !path.is_symlink(),
            "{} is a symbolic link; to follow it, pass the directory as ./{DEFAULT_DIR}",
            path.display()
        );
        if path.is_dir() {
            for entry in path.read_dir()? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(())
}
