//! `xebec snapshot status`: verifies and describes a backup.

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::BackupFile;
use cluster::backup::location::Location;

use crate::flags::verify::VerifyArgs;
use crate::output::format::OutputArgs;

/// Verify a backup and show its revision, size and checksum.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// Backup file or s3://BUCKET/KEY.
    file: Location,
    #[command(flatten)]
    verify: VerifyArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Status {
    pub(super) async fn run(&self) -> Result<()> {
        let file = BackupFile::read(&self.file, &self.verify.options()?).await?;
        let mut lines = vec![
            format!("format    {}", file.format()),
            format!("revision  {}", file.summary.revision),
            format!("keys      {}", file.summary.keys),
            format!("leases    {}", file.summary.leases),
            format!("bytes     {}", file.bytes.len()),
        ];
        if let Some(id) = &file.summary.recovery_key {
            lines.push(format!("recovery  has the cluster's keys, encrypted to recovery key {id}"));
        }
        lines.push(format!("sha256    {}", file.sha256()));
        if !file.is_verified() {
            lines.push(
                "verified  only the length; pass --recovery-key-file or --dir to verify the contents"
                    .to_owned(),
            );
        }
        self.output.print(&file.to_value(&self.file), &lines.join("\n"))
    }
}
