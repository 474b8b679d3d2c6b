//! `xebec snapshot status`: verifies and describes a backup.

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::BackupFile;
use cluster::backup::location::Location;

use crate::output::format::{OutputArgs, Structured};

/// Verify a backup and show its revision, size and checksum.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// Backup file or s3://BUCKET/KEY.
    file: Location,
    #[command(flatten)]
    output: OutputArgs,
    /// The same as `-o json`, as in earlier releases.
    #[arg(long, hide = true, conflicts_with = "output")]
    json: bool,
}

impl Status {
    pub(super) async fn run(&self) -> Result<()> {
        let file = BackupFile::read(&self.file, false).await?;
        let mut lines = vec![
            format!("format    {}", file.format()),
            format!("revision  {}", file.content.revision()),
            format!("keys      {}", file.content.key_count()),
            format!("leases    {}", file.content.lease_count()),
            format!("bytes     {}", file.bytes.len()),
        ];
        if let Some(id) = file.recovery_key() {
            lines.push(format!("recovery  the cluster's keys, encrypted to recovery key {id}"));
        }
        lines.push(format!("sha256    {}", file.sha256()));
        let output = if self.json { OutputArgs { output: Some(Structured::Json) } } else { self.output };
        output.print(&file.to_value(&self.file), &lines.join("\n"))
    }
}
