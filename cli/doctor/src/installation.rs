//! Finds what is installed in a directory.

use std::path::{Path, PathBuf};

use anyhow::Result;
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir};
use cluster::bootstrap::multi_host;
use cluster::bootstrap::worker_join::saved_name;

/// The servers that have their files in one directory.
#[derive(Clone, Debug)]
pub struct Installation {
    /// The directory, as an absolute path. It need not exist.
    pub dir: PathBuf,
    /// Whether it has a master, or the masters of `xebec up`.
    pub has_master: bool,
    /// The directory of each worker that has joined.
    pub workers: Vec<PathBuf>,
    /// The directory of the logs of `xebec up`. Other servers log to the journal.
    pub logs: Option<PathBuf>,
}

impl Installation {
    /// Looks into the directory of `xebec up`, of a host, or of a worker.
    pub fn find(dir: &Path) -> Result<Installation> {
        let local = ClusterDir::new(dir)?;
        let dir = local.path().to_owned();
        let mut found = Installation { dir: dir.clone(), has_master: false, workers: Vec::new(), logs: None };
        if saved_name(&dir).is_some() {
            found.workers.push(dir);
        } else if local.cluster().exists() {
            found.has_master = true;
            found.workers = Cluster::read(&local)?.workers.iter().map(|it| local.worker(&it.name)).collect();
            found.logs = Some(local.logs());
        } else {
            found.has_master = multi_host::has_cluster(&dir);
            found.workers.extend(Some(dir.join("worker")).filter(|worker| saved_name(worker).is_some()));
        }
        Ok(found)
    }

    /// Returns whether no server has started here.
    pub fn is_empty(&self) -> bool {
        !self.has_master && self.workers.is_empty()
    }
}
