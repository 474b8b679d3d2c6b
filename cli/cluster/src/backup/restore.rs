//! Puts a state into the directory of a local cluster or standalone master, for `xebec snapshot restore` and `xebec
//! import`.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use apimachinery::GroupResource;
use component_base::env;
use futures::future::LocalBoxFuture;
use registry::encryption::{Keyring, POLICY_KEY};
use registry::keys;
use store::Revision;
use store::backup::{Backup, REVISION_BUMP, State};

use crate::backup::cluster_keys::{ClusterKeys, is_cluster_dir, pki_of};
use crate::backup::recovery_key::{self, Recipient};
use crate::backup::source::data_dirs;
use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::bootstrap::restore::{restore_local_cluster, restore_standalone_master};
use crate::bootstrap::{local_provisioning, master_join};
use crate::files;
use crate::pki::encryption_keys;
use crate::succession::record;

/// The settings of a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// The standalone master that this host is, if the directory does not say.
    pub name: Option<&'a str>,
    /// The amount to add to the revision, which by default becomes the time in microseconds.
    pub bump_revision: Option<u64>,
    /// The names of former standalone masters that can never run again.
    pub lost: &'a [String],
    /// Whether the backup has other CAs than the directory. Its revisions may then be those of another cluster, and
    /// cannot show that its keys are newer than the host's.
    pub has_other_cas: bool,
}

/// Returns the amount to add to `revision`, so that no earlier cluster has issued the result.
///
/// A fixed amount would repeat revisions when a backup is restored twice onto empty hosts, where nothing records the
/// first time. The clock does: in microseconds it outruns any store, and stays below 2^53 for two centuries.
pub(crate) fn revision_bump(revision: Revision, now: SystemTime) -> u64 {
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

fn stored<'a>(backup: &'a Backup, key: &str) -> Option<&'a [u8]> {
    backup.key_values().iter().find(|kv| kv.key == key).map(|kv| &kv.value[..])
}

/// Names the keys that will open the restored cluster's backups. A replacement may have been lost with the old data.
fn describe_keys(backup: &Backup, keyring: &Keyring, pki: &Path) -> Result<String> {
    let recipient = Recipient::current(stored(backup, recovery_key::STORE_KEY), pki);
    let policy = keyring.policy(stored(backup, POLICY_KEY))?;
    let plaintext = if policy.enabled {
        ""
    } else {
        "Secrets will be stored unencrypted; see `xebec secrets-encrypt enable`\n"
    };
    Ok(format!(
        "{plaintext}new backups will open with recovery key {} and with root key {}; if one is lost or has leaked, run \
         `xebec snapshot new-recovery-key` or `xebec secrets-encrypt rotate-keys --root`\n",
        recipient.map_or("<none>".to_owned(), |recipient| recipient.id()),
        policy.key.root
    ))
}

/// Gives `backup` the revision, the recovery key and the root key of the host's data where those are newer. A key may have
/// been replaced because it was lost or had leaked. Returns a warning, or an empty string if no key needs one.
async fn keep_host_keys(
    backup: &mut Backup,
    data_dirs: &[(String, PathBuf)],
    keyring: &Keyring,
    has_other_cas: bool,
) -> &'static str {
    let mut newest: Option<State> = None;
    for (_, data_dir) in data_dirs {
        // An unreadable directory may be the reason for the restore.
        let state = State::from_data_dir(data_dir).await.ok();
        newest = newest.into_iter().chain(state).max_by_key(State::revision);
    }
    let Some(state) = newest else {
        // The snapshot of `xebec import` brings no keys.
        if stored(backup, recovery_key::STORE_KEY).is_none() {
            return "";
        }
        return "warning: this host has no readable data, so the backup's keys apply, even if you have replaced them since\n";
    };
    backup.advance_to(state.revision());
    let mut keep = |key: &str| {
        if has_other_cas {
            backup.retain(|kv| kv.key != key);
        }
        backup.copy_if_newer(&state, key);
    };
    keep(recovery_key::STORE_KEY);
    // If the newer root key is itself lost, keeping it active would make every write of a Secret fail.
    let policy = keyring.policy(state.snapshot().get(POLICY_KEY).as_deref());
    if policy.and_then(|policy| keyring.root(policy.key.root)).is_err() {
        return "warning: this host's active root key is missing from `encryption-keys`, so the backup's root key applies\n";
    }
    keep(POLICY_KEY);
    let has_changed = |key: &str| stored(backup, key) != state.snapshot().get(key).as_deref();
    if has_other_cas {
        "warning: the backup has other CAs than this host, so the host's keys stay, even if the backup's are newer; \
         unless you have rotated it, the root key is the first in `encryption-keys`\n"
    } else if has_changed(recovery_key::STORE_KEY) || has_changed(POLICY_KEY) {
        "warning: the backup has newer keys than this host's data, and they replace the host's\n"
    } else {
        ""
    }
}

/// Replaces the data of the stopped masters in `dir`, and returns the revision at which the cluster starts and any
/// lines for the operator.
pub(crate) async fn install(
    mut backup: Backup,
    dir: &Path,
    options: Options<'_>,
) -> Result<(Revision, String)> {
    let Options { name, bump_revision: bump, lost, has_other_cas } = options;
    let is_local = ClusterDir::new(dir)?.cluster().exists();
    ensure!(
        !is_local || lost.is_empty(),
        "--lost does not apply to `xebec up`, whose masters are all restored"
    );
    if !is_local {
        backup.advance_to(Revision(record::read(dir)?.latest_start()));
    }
    let (existing, pki) = (data_dirs(dir)?, pki_of(dir)?);
    let keyring = encryption_keys::load(&pki)?;
    let warning = keep_host_keys(&mut backup, &existing, &keyring, has_other_cas).await;
    let keys = warning.to_owned() + &describe_keys(&backup, &keyring, &pki)?;
    let state = backup
        .restore(bump.unwrap_or_else(|| revision_bump(backup.revision(), SystemTime::from(env::now()))))?;
    if is_local {
        restore_local_cluster(&state, dir).await?;
        return Ok((state.revision(), keys));
    }
    let owner = existing.into_iter().next().map(|(owner, _)| owner);
    if let Some((owner, name)) = owner.as_deref().zip(name) {
        ensure!(owner == name, "{} belongs to {owner}, not to {name}; omit --name", dir.display());
    }
    let name = owner.or(name.map(str::to_owned)).map_or_else(|| infer_name(dir), Ok)?;
    let summary = restore_standalone_master(&state, dir, &name, lost).await?;
    record_owner(dir, &name)?;
    Ok((state.revision(), format!("{summary}\n{keys}")))
}

/// Records whose data the directory now holds, so that no other master starts on it.
fn record_owner(dir: &Path, name: &str) -> Result<()> {
    files::write(&multi_host::data_dir(dir).with_file_name("name"), name.as_bytes())
}

/// A directory in which a cluster is being created. Unless it is kept, it is put back as it was on drop.
pub(crate) struct NewClusterDir {
    created: Vec<PathBuf>,
}

impl NewClusterDir {
    /// Fails if `dir` contains parts of a cluster.
    pub(crate) fn claim(dir: &Path) -> Result<NewClusterDir> {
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
    pub(crate) fn keep(mut self) {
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

/// Restores a backup of a cluster into `dir` as the only copy of its state. `keys` are the opened keys of the backup, which an empty
/// `dir` needs, and `key_id` names the recovery key that opens them. Changes nothing unless all Secrets can be decrypted.
pub fn restore_cluster<'a>(
    mut backup: Backup,
    dir: &'a Path,
    keys: Option<ClusterKeys>,
    key_id: Option<String>,
    options: Options<'a>,
) -> LocalBoxFuture<'a, Result<(Revision, String)>> {
    Box::pin(async move {
        // A master token works once, and may have been used since the backup.
        backup.retain(|kv| !kv.key.starts_with(master_join::STORE_PREFIX.as_bytes()));
        let mut created = None;
        if !is_cluster_dir(dir) {
            let keys = keys.as_ref().with_context(|| match key_id {
                Some(id) => format!(
                    "{} has no cluster; pass recovery key {id} with --recovery-key-file, or choose another --dir",
                    dir.display()
                ),
                None => format!(
                    "{} is not a cluster or master directory, and the backup contains no keys; copy the cluster's \
                     `cluster` directory there, or choose another --dir",
                    dir.display()
                ),
            })?;
            created = Some(NewClusterDir::claim(dir)?);
            keys.write(dir)?;
            let cluster_dir = ClusterDir::new(dir)?;
            if cluster_dir.cluster().exists() {
                provision_local_cluster(&cluster_dir, &mut backup)?;
            }
        }
        let pki = pki_of(dir)?;
        let mut keyring = encryption_keys::load(&pki)?;
        let mut missing = Vec::new();
        if let Some(keys) = keys {
            ensure!(
                keys.has_cas_of(&pki)?,
                "{} has other CAs than the backup; choose an empty --dir, or keep them: append the backup's root keys to \
                 `encryption-keys`, and omit the recovery key",
                dir.display()
            );
            missing = encryption_keys::load_from(|name| keys.text(name))?.roots;
            missing.retain(|root| keyring.roots.iter().all(|known| known.id() != root.id()));
            keyring.roots.extend(missing.clone());
        }
        backup.key_values().iter().try_for_each(|kv| keyring.verify(kv)).with_context(|| {
            format!(
                "nothing was restored: the keys in {} do not fit the backup; pass the recovery key",
                pki.display()
            )
        })?;
        missing.into_iter().try_for_each(|root| encryption_keys::add(&pki, root))?;
        let installed = install(backup, dir, options).await?;
        created.into_iter().for_each(NewClusterDir::keep);
        Ok(installed)
    })
}

/// Recreates the configuration of an `xebec up` cluster. Its workers lost their credentials with the directory, and
/// can join again only once their Nodes are gone.
fn provision_local_cluster(cluster_dir: &ClusterDir, backup: &mut Backup) -> Result<()> {
    let cluster = Cluster::read(cluster_dir)?;
    local_provisioning::prepare(cluster_dir, &cluster, crate::pki::now())?;
    let nodes = GroupResource::new("", "nodes");
    backup.retain(|kv| {
        cluster.workers.iter().all(|worker| kv.key != keys::object_key(&nodes, "", &worker.name))
    });
    Ok(())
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
