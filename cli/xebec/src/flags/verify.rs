//! The flags that supply the keys with which a backup is verified.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use cluster::backup::backup_file::ReadOptions;
use cluster::backup::cluster_keys::pki_of;
use cluster::flags::backup::RecoveryKeyArgs;

/// The flags that supply a key with which to verify backups.
#[derive(Args, Clone, Debug)]
pub(crate) struct VerifyArgs {
    /// Directory of a local cluster or of a master on this host, whose keys open the cluster's backups [default:
    /// .xebec if `xebec up` has started it, otherwise /var/lib/xebec].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    key: RecoveryKeyArgs,
}

impl VerifyArgs {
    pub(crate) fn dir(&self) -> PathBuf {
        ctl::cluster_dirs::local_or_host(self.dir.as_deref())
    }

    pub(crate) fn options(&self) -> Result<ReadOptions> {
        Ok(ReadOptions {
            recovery_key: self.key.load()?,
            pki: Some(pki_of(&self.dir())?),
            skip_hash_check: true,
        })
    }
}
