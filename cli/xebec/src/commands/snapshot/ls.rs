//! `xebec snapshot ls`: lists the backups in a directory.

use std::io::{self, Write};

use anyhow::Result;
use clap::Args;

use crate::backup::backup_file::BackupFile;
use crate::backup::location::Location;
use crate::settings::default_dir;

/// List the backups in a directory.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ls {
    /// Directory or s3://BUCKET/PREFIX [default: the scheduled backups on this host].
    #[arg(value_name = "DIR")]
    backups: Option<Location>,
}

impl Ls {
    pub(super) async fn run(&self) -> Result<()> {
        let mut out = io::stdout();
        let dir = self.backups.clone().unwrap_or_else(|| Location::Local(default_dir().join("backups")));
        for name in dir.list().await? {
            match BackupFile::read(&dir.join(&name), false).await {
                Ok(BackupFile { bytes, content, .. }) => writeln!(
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
