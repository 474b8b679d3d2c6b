//! `xebec snapshot ls`: lists the backups in a directory.

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::BackupFile;
use cluster::backup::location::Location;
use serde_json::json;

use crate::output::format::OutputArgs;
use crate::settings::default_dir;

/// List the backups in a directory.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ls {
    /// Directory or s3://BUCKET/PREFIX [default: the scheduled backups on this host].
    #[arg(value_name = "DIR")]
    backups: Option<Location>,
    #[command(flatten)]
    output: OutputArgs,
}

impl Ls {
    pub(super) async fn run(&self) -> Result<()> {
        let (mut backups, mut lines) = (Vec::new(), Vec::new());
        let dir = self.backups.clone().unwrap_or_else(|| Location::Local(default_dir().join("backups")));
        for name in dir.list().await? {
            let location = dir.join(&name);
            match BackupFile::read(&location, false).await {
                Ok(file) => {
                    let (revision, keys) = (file.content.revision(), file.content.key_count());
                    lines.push(format!(
                        "{name}  revision {revision}  {keys} keys  {} bytes",
                        file.bytes.len()
                    ));
                    backups.push(file.to_value(&location));
                }
                Err(error) => {
                    lines.push(format!("{name}  damaged: {error:#}"));
                    backups.push(json!({"file": location.to_string(), "error": format!("{error:#}")}));
                }
            }
        }
        self.output.print(&json!({"backups": backups}), &lines.join("\n"))
    }
}
