//! Atomic writes and simple reads of small configuration and certificate files.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Atomically writes a world-readable file (mode 0644).
pub fn write(path: &Path, content: &[u8]) -> Result<()> {
    write_with_mode(path, content, 0o644)
}

/// Atomically writes a file that only its owner can read (mode 0600).
pub fn write_secret(path: &Path, content: &[u8]) -> Result<()> {
    write_with_mode(path, content, 0o600)
}

fn write_with_mode(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let absolute = std::path::absolute(path)?;
    let parent = absolute.parent().context("the path has no parent directory")?;
    fs::create_dir_all(parent).with_context(|| format!("failed to create directory {}", parent.display()))?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = Path::new(&temporary);
    let write = || {
        // Set the mode at creation: a descriptor opened before a later chmod would keep its access.
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(mode);
        // The user named `path`, not a link that someone has left beside it.
        let mut file = options.custom_flags(nix::libc::O_NOFOLLOW).open(temporary)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        fs::File::open(parent)?.sync_all()
    };
    write().with_context(|| format!("failed to write {}", path.display()))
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
