//! `xebec snapshot status`: verifies and describes a backup.

use std::io::{self, Write};

use anyhow::Result;
use clap::Args;
use serde_json::json;
use store::backup;

use crate::backup::backup_file::BackupFile;
use crate::backup::location::Location;

/// Verify a backup and show its revision, size and checksum.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// Backup file or s3://BUCKET/KEY.
    file: Location,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Status {
    pub(super) async fn run(&self) -> Result<()> {
        let file = BackupFile::read(&self.file, false).await?;
        let format = match backup::Format::detect(&file.bytes) {
            backup::Format::Native => "xebec",
            backup::Format::Etcd => "etcd",
        };
        let mut out = io::stdout();
        if self.json {
            let status = json!({
                "format": format,
                "revision": file.content.revision().0,
                "keys": file.content.key_count(),
                "leases": file.content.lease_count(),
                "bytes": file.bytes.len(),
                "sha256": file.sha256(),
                "recoveryKey": file.recovery_key(),
            });
            return Ok(writeln!(out, "{status}")?);
        }
        writeln!(out, "format    {format}")?;
        writeln!(out, "revision  {}", file.content.revision())?;
        writeln!(out, "keys      {}", file.content.key_count())?;
        writeln!(out, "leases    {}", file.content.lease_count())?;
        writeln!(out, "bytes     {}", file.bytes.len())?;
        if let Some(id) = file.recovery_key() {
            writeln!(out, "recovery  the cluster's keys, encrypted to recovery key {id}")?;
        }
        Ok(writeln!(out, "sha256    {}", file.sha256())?)
    }
}
