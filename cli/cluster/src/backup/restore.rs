//! Puts a state into the directory of a local cluster or standalone master, for `xebec snapshot restore` and `xebec
//! import`.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use store::Revision;
use store::backup::{Backup, REVISION_BUMP, State};

use crate::backup::source::data_dirs;
use crate::bootstrap::local_cluster::ClusterDir;
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::bootstrap::restore::{restore_local_cluster, restore_standalone_master};

/// Returns the amount to add to `revision`, so that no earlier cluster has issued the result.
///
/// A fixed amount would repeat revisions when a backup is restored twice onto empty hosts, where nothing records the
/// first time. The clock does: in microseconds it outruns any store, and stays below 2^53 for two centuries.
fn revision_bump(revision: Revision, now: SystemTime) -> u64 {
    let elapsed = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let microseconds = u64::try_from(elapsed.as_micros()).unwrap_or_default();
    microseconds.checked_sub(revision.0).filter(|bump| *bump > 0).unwrap_or(REVISION_BUMP)
}

/// Returns the master that this host is, in a directory where none has run.
fn infer_name(dir: &Path) -> Result<String> {
    let masters = SharedConfig::read(&multi_host::shared_dir(dir))?.urls();
    let is_here = |url: &str| {
        url.parse::<http::Uri>().is_ok_and(|url| UdpSocket::bind((url.host().unwrap_or_default(), 0)).is_ok())
    };
    let mut candidates = masters.iter().filter(|(_, url)| masters.len() == 1 || is_here(url));
    let name = candidates.next().filter(|_| candidates.next().is_none());
    name.map(|(name, _)| name.clone()).with_context(|| {
        let names: Vec<&str> = masters.iter().map(|(name, _)| name.as_str()).collect();
        format!("cannot tell which master this host is; set --name to one of {}", names.join(", "))
    })
}

/// Replaces the data of the stopped masters in `dir`, and returns the revision at which the cluster starts and any
/// lines for the operator. `name` selects a standalone master, and `bump` overrides [`revision_bump`].
pub async fn install(
    mut backup: Backup,
    dir: &Path,
    name: Option<&str>,
    bump: Option<u64>,
) -> Result<(Revision, String)> {
    let existing = data_dirs(dir)?;
    for (_, data_dir) in &existing {
        // An unreadable directory may be the reason for the restore.
        if let Ok(state) = State::from_data_dir(data_dir).await {
            backup.advance_to(state.revision());
        }
    }
    let state =
        backup.restore(bump.unwrap_or_else(|| revision_bump(backup.revision(), SystemTime::now())))?;
    if ClusterDir::new(dir)?.cluster().exists() {
        restore_local_cluster(&state, dir).await?;
        return Ok((state.revision(), String::new()));
    }
    let owner = existing.into_iter().next().map(|(owner, _)| owner);
    if let Some((owner, name)) = owner.as_deref().zip(name) {
        ensure!(owner == name, "{} belongs to {owner}, not to {name}; omit --name", dir.display());
    }
    let name = owner.or(name.map(str::to_owned)).map_or_else(|| infer_name(dir), Ok)?;
    let summary = restore_standalone_master(&state, dir, &name).await?;
    record_owner(dir, &name)?;
    Ok((state.revision(), summary + "\n"))
}

/// Records whose data the directory now holds, so that no other master starts on it.
fn record_owner(dir: &Path, name: &str) -> Result<()> {
    crate::files::write(&multi_host::data_dir(dir).with_file_name("name"), name.as_bytes())
}

/// A directory in which a cluster is being created. Unless it is kept, it is put back as it was on drop.
pub struct NewClusterDir {
    created: Vec<PathBuf>,
}

impl NewClusterDir {
    /// Fails if `dir` contains parts of a cluster.
    pub fn claim(dir: &Path) -> Result<NewClusterDir> {
        let entries =
            ["cluster.json", "cluster", "master", "pki", "masters", "join-token", "admin.kubeconfig"];
        let mut created = entries.map(|entry| dir.join(entry)).to_vec();
        if let Some(found) = created.iter().find(|path| path.exists()) {
            anyhow::bail!(
                "{} is left from another cluster; move it away, or choose another --dir",
                found.display()
            );
        }
        created.extend((!dir.exists()).then(|| dir.to_owned()));
        Ok(NewClusterDir { created })
    }

    /// Keeps what was created, which is otherwise deleted on drop.
    pub fn keep(mut self) {
        self.created.clear();
    }
}

impl Drop for NewClusterDir {
    fn drop(&mut self) {
        for path in &self.created {
            // Most do not exist, and the error that caused this is the one to report.
            let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_restore_starts_above_what_any_earlier_cluster_reached() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds);
        let start = |revision: u64, now| revision + revision_bump(Revision(revision), now);
        let first = start(500, at(0));
        // The restored cluster takes 100,000 writes per second, and is backed up after one.
        let second = start(first + 100_000, at(10));
        assert!(second > first + 1_000_000);
        assert!(start(first + 100_000, at(20)) > second + 1_000_000);
        assert!(start(500, at(20)) > second + 1_000_000);
        assert_eq!(start(second, at(0)), second + REVISION_BUMP, "the clock is behind");
    }
}
