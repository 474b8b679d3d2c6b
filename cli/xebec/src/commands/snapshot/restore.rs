//! `xebec snapshot restore`: creates a new cluster from a backup.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use cluster::backup::backup_file::{BackupFile, Contents, ReadOptions};
use cluster::backup::cluster_keys::pki_of;
use cluster::backup::location::Location;
use cluster::backup::restore::{Options, restore_cluster};
use cluster::backup::{recovery_key, rehearsal};
use cluster::bootstrap::local_cluster::ClusterDir;
use cluster::flags::backup::RecoveryKeyArgs;
use ctl::cluster_dirs;
use ctl::point_in_time::{self, PointInTime};
use etcdmain::StoreArgs;
use registry::migration::Layout;
use serde_json::json;
use store::Revision;
use store::backup::{Backup, REVISION_BUMP, State};

use crate::output::format::OutputArgs;

/// Create a new cluster from a backup.
///
/// The backup of a cluster is restored into --dir. For a stopped `xebec up` cluster, that restores all masters. With
/// `xebec master`, restore one host and then join the others to it. Restoring into an empty directory needs the
/// recovery key. The backup of `xebec store` or etcd is restored into the --data-dir of one member; repeat that for
/// each member.
///
/// When a restored `xebec master` starts, it stops the masters of the former cluster for good, and serves once a
/// majority of them has confirmed that or is declared lost. To try a backup without affecting its cluster, use
/// --rehearsal.
#[derive(Args, Clone, Debug)]
pub(crate) struct Restore {
    /// Backup file or s3://BUCKET/KEY, in xebec or etcd format. A directory stands for its newest scheduled backup.
    file: Location,
    /// Directory of a stopped cluster or standalone master. Its existing data is renamed, not deleted [default:
    /// .xebec if `xebec up` has started it, otherwise /var/lib/xebec].
    #[arg(long, conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    key: RecoveryKeyArgs,
    /// Restore the state at a revision, an RFC 3339 timestamp, or a duration ago. Requires a backup in xebec
    /// format, which contains all history since the last compaction.
    #[arg(long, value_parser = point_in_time::parse_flag, value_name = "REVISION|TIME|AGO")]
    at: Option<PointInTime>,
    /// Amount to add to the revision. It must exceed the number of writes since the backup and the bump of any
    /// earlier restore [default: 1000000000 for a store; a cluster's revision becomes the time in microseconds].
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=crate::flags::REVISION_BUMP_MAX))]
    bump_revision: Option<u64>,
    /// Name of a former master that can never run again, so that the restored one does not wait for it. Can be
    /// repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with = "data_dir")]
    lost: Vec<String>,
    /// Restore into an empty --dir as a separate cluster of one master, which has new CAs and no virtual IP, and
    /// contacts nobody. Requires the recovery key.
    #[arg(long, requires = "dir", conflicts_with_all = ["lost", "data_dir"])]
    rehearsal: bool,
    /// Accept a file with no integrity hash, such as a copy of etcd's `db` file.
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    member: StoreArgs,
}

/// Reads a backup as of an earlier point in time, and returns the revision that it corresponds to.
async fn read_at(file: &Location, history: Option<State>, at: PointInTime) -> Result<(Revision, Backup)> {
    let state = history
        .with_context(|| format!("{file} is in etcd format; --at requires a backup in xebec format"))?;
    let revision = match at {
        PointInTime::Revision(revision) => Revision(revision),
        PointInTime::Time(time) => state.revision_at(time.into())?,
    };
    let backup = state.at_revision(revision).await;
    let mut backup = backup.with_context(|| format!("{file} does not contain revision {revision}"))?;
    // The recovery key and the root key of that time may be lost or have leaked.
    backup.copy_if_newer(&state, recovery_key::STORE_KEY);
    backup.copy_if_newer(&state, registry::encryption::POLICY_KEY);
    Ok((revision, backup))
}

impl Restore {
    pub(super) async fn run(&self) -> Result<()> {
        let (name, dir) = (&self.file, cluster_dirs::local_or_host(self.dir.as_deref()));
        let options = ReadOptions {
            recovery_key: self.key.load()?,
            pki: Some(pki_of(&dir)?),
            skip_hash_check: self.skip_hash_check,
        };
        let file = BackupFile::read_newest(name, &options).await?;
        let (layout, key_id) = (file.layout(), file.summary.recovery_key.clone());
        ensure!(
            layout != Some(Layout::Xebec) || self.member.data_dir.is_none(),
            "{name} is a backup of a cluster, and no master would use --data-dir; use --dir instead"
        );
        ensure!(
            options.recovery_key.is_none() || key_id.is_some(),
            "the backup contains no keys; omit the recovery key, and put a copy of the cluster's `cluster` or `pki` \
             directory into --dir"
        );
        let Contents { backup, history, keys, has_other_cas } =
            file.into_contents().context("nothing was restored")?;
        let (revision, backup) = match self.at {
            Some(at) => read_at(name, history, at).await?,
            None => {
                drop(history);
                (backup.revision(), backup)
            }
        };
        let count = backup.key_count();
        if self.dir.is_none() && layout == Some(Layout::Xebec) {
            cluster_dirs::announce(&dir);
        }
        let member = Some(self.member.name.as_str()).filter(|name| *name != "default");
        let options =
            Options { name: member, bump_revision: self.bump_revision, lost: &self.lost, has_other_cas };
        let (start, summary) = match (layout, &self.dir, &self.member.data_dir) {
            (Some(Layout::Xebec), ..) if self.rehearsal => {
                rehearsal::restore(backup, &dir, keys, options).await?
            }
            (Some(Layout::Xebec), ..) => {
                let restored = restore_cluster(backup, &dir, keys, key_id, options).await?;
                if ClusterDir::new(&dir)?.cluster().exists() {
                    cluster_dirs::record(&dir);
                }
                restored
            }
            (Some(Layout::Upstream), _, None) => bail!(
                "{name} was written by kube-apiserver; use `xebec import` to make it an Xebec cluster, or \
                 --data-dir to restore it into `xebec store` for kube-apiserver"
            ),
            (None, Some(_), _) => {
                bail!(
                    "{name} contains no Kubernetes cluster; use --data-dir to restore it into `xebec store`"
                )
            }
            _ => {
                let state = backup.restore(self.bump_revision.unwrap_or(REVISION_BUMP))?;
                self.member.restore(&state).await?;
                (state.revision(), String::new())
            }
        };
        self.output.print(
            &json!({"keys": count, "revision": revision.0, "startRevision": start.0, "summary": summary.trim_end()}),
            &format!("{summary}restored {count} keys of revision {revision}; the cluster starts at revision {start}"),
        )
    }
}
