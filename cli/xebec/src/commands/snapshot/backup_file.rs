//! Reading, writing and listing backup files, for the `xebec snapshot` subcommands.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};
use store::backup::Backup;

use crate::files;

/// The bytes of a backup and its verified contents.
pub(crate) struct BackupFile {
    pub(crate) bytes: Vec<u8>,
    pub(crate) content: Backup,
}

impl BackupFile {
    /// Verifies that a new backup can be restored.
    pub(crate) fn verify(bytes: Vec<u8>) -> Result<BackupFile> {
        Ok(BackupFile { content: Backup::parse(&bytes)?, bytes })
    }

    /// Reads and verifies a backup. Without `hash_required`, an etcd file may lack its integrity hash.
    pub(crate) fn read(path: &Path, hash_required: bool) -> Result<BackupFile> {
        let bytes = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        let content = if hash_required { Backup::parse(&bytes) } else { Backup::parse_without_hash(&bytes) };
        Ok(BackupFile { content: content.with_context(|| path.display().to_string())?, bytes })
    }

    /// Writes the backup with mode 0600 and prints a summary.
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        files::write_secret(path, &self.bytes)?;
        Ok(writeln!(
            io::stdout(),
            "{}: revision {}, {} keys, {} bytes, sha256 {}",
            path.display(),
            self.content.revision(),
            self.content.key_count(),
            self.bytes.len(),
            self.sha256()
        )?)
    }

    pub(crate) fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.bytes))
    }
}

/// Lists the backup files in a directory by name, which puts scheduled backups in chronological order.
pub(crate) fn backups_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "snapshot" || extension == "db") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
