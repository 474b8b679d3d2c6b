//! The directory in which a benchmark writes its results and deletes its scratch data.

use std::path::Path;

use anyhow::{Result, ensure};

/// Fails if `dir` is the `default` and has a symbolic link in it. The working directory may be a stranger's
/// repository, whose links would redirect the writes and deletions.
pub(crate) fn check(dir: &Path, default: &str) -> Result<()> {
    if dir != Path::new(default) {
        return Ok(());
    }
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        ensure!(
            !path.is_symlink(),
            "{} is a symbolic link; to follow it, pass --dir ./{default}",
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
