//! The flags for scheduled backups and for the recovery key.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;

use crate::backup::location::Location;
use crate::backup::recovery_key::RecoveryKey;
use crate::files;
use crate::flags::duration::duration;

/// The flags of a master's scheduled backups.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Directory or s3://BUCKET/PREFIX for scheduled backups. S3 is configured by AWS_ENDPOINT_URL, AWS_REGION,
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY [default: backups in --dir].
    #[arg(long, env = "XEBEC_BACKUP_DIR", value_name = "DIR|URL")]
    pub backup_dir: Option<Location>,
    /// Time between scheduled backups; 0s disables them.
    #[arg(long, env = "XEBEC_BACKUP_INTERVAL", value_name = "DURATION", value_parser = duration, default_value = "1h")]
    pub backup_interval: Duration,
    /// Number of scheduled backups to keep.
    #[arg(long, env = "XEBEC_BACKUP_RETENTION", value_name = "COUNT", default_value_t = 24, value_parser = clap::value_parser!(u16).range(1..))]
    pub backup_retention: u16,
}

/// The flags that supply the recovery key.
#[derive(Args, Clone, Debug)]
pub struct RecoveryKeyArgs {
    /// Recovery key, which decrypts the backup. Prefer the variable or the file, since other users can
    /// see a command line.
    #[arg(long, env = "XEBEC_RECOVERY_KEY", hide_env_values = true, value_name = "KEY")]
    recovery_key: Option<String>,
    /// File that contains the recovery key.
    #[arg(long, value_name = "FILE", conflicts_with = "recovery_key")]
    recovery_key_file: Option<PathBuf>,
}

impl RecoveryKeyArgs {
    /// Reads the key, or returns `None` if neither flag is set.
    pub fn load(&self) -> Result<Option<RecoveryKey>> {
        let from_file = self.recovery_key_file.as_deref().map(files::read_to_string).transpose()?;
        let text = from_file.as_ref().or(self.recovery_key.as_ref());
        text.map(|text| text.parse().context("invalid recovery key")).transpose()
    }
}
