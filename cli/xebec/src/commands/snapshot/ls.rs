//! `xebec snapshot ls`: lists the backups in a directory.

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::BackupFile;
use cluster::backup::location::Location;
use ctl::terminal;
use serde_json::json;

use crate::flags::verify::VerifyArgs;
use crate::output::format::OutputArgs;

/// List the backups in a directory.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ls {
    /// Directory or s3://BUCKET/PREFIX [default: the scheduled backups on this host].
    #[arg(value_name = "DIR")]
    backups: Option<Location>,
    #[command(flatten)]
    verify: VerifyArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Ls {
    pub(super) async fn run(&self) -> Result<()> {
        let (mut backups, mut lines) = (Vec::new(), Vec::new());
        let scheduled = self.verify.dir().join("backups");
        // A master creates that directory for its first backup.
        let is_new = self.backups.is_none() && self.verify.dir().is_dir() && !scheduled.try_exists()?;
        let dir = self.backups.clone().unwrap_or(Location::Local(scheduled));
        let options = self.verify.options()?;
        let names = if is_new { Vec::new() } else { dir.list().await? };
        if names.is_empty() {
            terminal::notice(&format!("no backups in {dir}"));
        }
        for name in names {
            let location = dir.join(&name);
            match BackupFile::read(&location, &options).await {
                Ok(file) => {
                    let (revision, keys) = (file.summary.revision, file.summary.keys);
                    let note = if file.is_verified() { "" } else { "  not verified: no key" };
                    lines.push(format!(
                        "{name}  revision {revision}  {keys} keys  {} bytes{note}",
                        file.bytes.len()
                    ));
                    backups.push(file.to_value(&location));
                }
                Err(error) => {
                    lines.push(format!("{name}  unreadable: {error:#}"));
                    backups.push(json!({"file": location.to_string(), "error": format!("{error:#}")}));
                }
            }
        }
        self.output.print(&json!({"backups": backups}), &lines.join("\n"))
    }
}
