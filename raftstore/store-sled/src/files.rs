//! Directory helpers: durable creation and removal, recursive sync, and disk usage.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Collects the files and directories under `dir`, with `dir` itself last.
fn walk(dir: &Path, files: &mut Vec<PathBuf>, dirs: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            walk(&entry.path(), files, dirs)?;
        } else {
            files.push(entry.path());
        }
    }
    dirs.push(dir.to_owned());
    Ok(())
}

/// Syncs every file and directory under `dir`.
pub(crate) fn sync_recursive(dir: &Path) -> io::Result<()> {
    let (mut files, mut dirs) = (Vec::new(), Vec::new());
    walk(dir, &mut files, &mut dirs)?;
    for path in files.iter().chain(&dirs) {
        match File::open(path) {
            Ok(file) => file.sync_all()?,
            // sled may delete its own files concurrently.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the total size of the files under `dir`.
pub(crate) fn disk_usage(dir: &Path) -> io::Result<u64> {
    let (mut files, mut dirs) = (Vec::new(), Vec::new());
    walk(dir, &mut files, &mut dirs)?;
    let mut total = 0;
    for path in files {
        match fs::metadata(&path) {
            Ok(metadata) => total += metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}

/// Durably removes a directory and its contents.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    match dir.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Durably creates a directory.
pub(crate) fn create(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    match dir.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}
