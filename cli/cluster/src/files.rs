//! Atomic writes and simple reads of small configuration and certificate files.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The mode of a file that everybody can read.
pub(crate) const PUBLIC: u32 = 0o644;
/// The mode of a file that only its owner can read.
pub(crate) const SECRET: u32 = 0o600;

/// Atomically writes a world-readable file (mode 0644).
pub fn write(path: &Path, content: &[u8]) -> Result<()> {
    write_all(&[(path.to_owned(), content, PUBLIC)])
}

/// Atomically writes a file that only its owner can read (mode 0600).
pub fn write_secret(path: &Path, content: &[u8]) -> Result<()> {
    write_all(&[(path.to_owned(), content, SECRET)])
}

/// Writes files that belong together, each given by its path, content and mode.
///
/// This is safe on a full disk: no file is replaced before all are on the disk, and one that is up to date needs no
/// space. A crash can still separate them.
pub(crate) fn write_all(files: &[(PathBuf, &[u8], u32)]) -> Result<()> {
    let failed = |path: &Path| format!("failed to write {}", path.display());
    let changed: Vec<_> = files.iter().filter(|(path, content, mode)| !has(path, content, *mode)).collect();
    for (path, content, mode) in &changed {
        if let Err(error) = stage(path, content, *mode) {
            for (path, ..) in &changed {
                let _ = fs::remove_file(temporary(path));
            }
            return Err(error.context(failed(path)));
        }
    }
    for (path, ..) in changed {
        fs::rename(temporary(path), path).with_context(|| failed(path))?;
    }
    // An unchanged file may be from a process that died before this step.
    for (path, ..) in files {
        fs::File::open(parent(path)?).and_then(|dir| dir.sync_all()).with_context(|| failed(path))?;
    }
    Ok(())
}

fn has(path: &Path, content: &[u8], mode: u32) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o777 == mode)
        && fs::read(path).is_ok_and(|saved| saved == content)
}

fn parent(path: &Path) -> Result<PathBuf> {
    Ok(std::path::absolute(path)?.parent().context("the path has no parent directory")?.to_owned())
}

fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn stage(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let parent = parent(path)?;
    fs::create_dir_all(&parent)
        .with_context(|| format!("failed to create directory {}", parent.display()))?;
    // Set the mode at creation: a descriptor opened before a later chmod would keep its access.
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    // The user named `path`, not a link that someone has left beside it.
    let mut file = options.custom_flags(nix::libc::O_NOFOLLOW).open(temporary(path))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content)?;
    Ok(file.sync_all()?)
}

/// Reads a text file.
pub fn read_to_string(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

/// Reads a JSON file.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    serde_json::from_str(&read_to_string(path)?)
        .with_context(|| format!("failed to parse {}", path.display()))
}

/// Writes a world-readable JSON file. The value must not contain secrets.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    write(path, &text)
}
