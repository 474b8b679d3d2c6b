//! The files that a cluster needs besides its store: the CAs, the ServiceAccount signing key, the root keys for
//! Secrets and the configuration. The counterpart is k3s's bootstrap data.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::bootstrap::local_cluster::ClusterDir;
use crate::bootstrap::multi_host;
use crate::files;

/// Returns the PKI directory of the local cluster or standalone master in `dir`.
pub fn pki_of(dir: &Path) -> Result<PathBuf> {
    let cluster_dir = ClusterDir::new(dir)?;
    let is_local = cluster_dir.cluster().exists();
    Ok(if is_local { cluster_dir.pki() } else { multi_host::shared_dir(cluster_dir.path()) })
}

/// Returns whether `dir` belongs to a local cluster or a standalone master.
pub fn is_cluster_dir(dir: &Path) -> bool {
    [dir.to_owned(), multi_host::shared_dir(dir)].iter().any(|dir| dir.join("cluster.json").exists())
}

/// File contents by their path below `--dir`.
pub struct ClusterKeys(BTreeMap<PathBuf, Vec<u8>>);

impl ClusterKeys {
    /// Reads the PKI directory `pki`, and the configuration that `xebec up` keeps beside it.
    pub fn read(pki: &Path) -> Result<ClusterKeys> {
        let cluster_dir = ClusterDir::new(pki.parent().context("the PKI directory has no parent")?)?;
        let entries = fs::read_dir(pki).with_context(|| format!("failed to read {}", pki.display()))?;
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        paths.extend([cluster_dir.cluster(), cluster_dir.join_token()]);
        // A `.new` file is being written, and is about to be renamed.
        paths.retain(|path| path.is_file() && path.extension().is_none_or(|extension| extension != "new"));
        let files = paths.iter().map(|path| {
            let content = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
            Ok((path.strip_prefix(cluster_dir.path())?.to_owned(), content))
        });
        Ok(ClusterKeys(files.collect::<Result<_>>()?))
    }

    /// Takes the files that a backup contains.
    pub(super) fn new(files: BTreeMap<PathBuf, Vec<u8>>) -> Result<ClusterKeys> {
        for path in files.keys() {
            // Anyone who knows the public key can encrypt a backup.
            let is_inside = path.components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(is_inside, "the backup names a file outside the cluster directory: {}", path.display());
        }
        Ok(ClusterKeys(files))
    }

    pub(super) fn files(&self) -> &BTreeMap<PathBuf, Vec<u8>> {
        &self.0
    }

    /// Returns the text of a file of the PKI directory.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(path, _)| path.ends_with(name)).and_then(|(_, bytes)| str::from_utf8(bytes).ok())
    }

    /// Returns whether the PKI directory `pki` has the same CAs. They are replaced together, so one stands for all.
    pub(super) fn has_cas_of(&self, pki: &Path) -> Result<bool> {
        Ok(self.text("peer-ca.key") == Some(&files::read_to_string(&pki.join("peer-ca.key"))?))
    }

    /// Writes the files below `dir`, readable only by their owner.
    pub fn write(&self, dir: &Path) -> Result<()> {
        // The configuration comes last, because its presence implies that the other files exist.
        let (last, first): (Vec<_>, Vec<_>) =
            self.0.iter().partition(|(path, _)| path.ends_with("cluster.json"));
        first
            .into_iter()
            .chain(last)
            .try_for_each(|(path, bytes)| files::write_secret(&dir.join(path), bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_outside_the_directory_are_rejected() {
        for (path, is_accepted) in [("cluster/ca.key", true), ("../ca.key", false), ("/etc/passwd", false)] {
            assert_eq!(ClusterKeys::new([(path.into(), Vec::new())].into()).is_ok(), is_accepted, "{path}");
        }
    }
}
