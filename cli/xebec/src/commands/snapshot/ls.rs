//! `xebec snapshot ls`: lists the backups in a directory.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use crate::commands::snapshot::backup_file::{BackupFile, backups_in};

/// List the backups in a directory.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ls {
    /// Directory that contains the backups.
    dir: PathBuf,
}

impl Ls {
    pub(super) fn run(&self) -> Result<()> {
        let mut out = io::stdout();
        for path in backups_in(&self.dir)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match BackupFile::read(&path, false) {
                Ok(BackupFile { bytes, content }) => writeln!(
                    out,
                    "{name}  revision {}  {} keys  {} bytes",
                    content.revision(),
                    content.key_count(),
                    bytes.len()
                )?,
                Err(error) => writeln!(out, "{name}  damaged: {error:#}")?,
            }
        }
        Ok(())
    }
}
