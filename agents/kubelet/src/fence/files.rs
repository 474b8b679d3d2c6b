//! The files through which a worker instructs its enforcer and its successors. An enforcer outlives upgrades, so
//! their formats are stable. All but the markers are in a directory in memory, where no disk can delay them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use component_base::env;
use fencing::{Permit, Tenure, Voters, Witnesses};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::tree::if_present;

const ORDERS: &str = "orders.json";
const TENURE: &str = "tenure.json";
const HEARTBEAT: &str = "heartbeat.json";

/// What the enforcer is to do. It exits if there are no pods.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Orders {
    /// The boot from which the deadlines count.
    pub(super) boot_id: String,
    pub(super) watchdog: Option<PathBuf>,
    /// The PID limit of a pod that has a permit.
    pub(super) pids_max: Option<u32>,
    /// By UID.
    pub(super) pods: BTreeMap<String, Order>,
    /// For the worker's next process: the masters that every renewal has named since these orders were written.
    #[serde(default)]
    pub(super) voters: Voters,
    /// For the same process: the masters whose promises counted when these orders were written.
    #[serde(default)]
    pub(super) witnesses: Witnesses,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) permit: Permit,
    /// The paths at which the pod's cgroup may be.
    pub(super) cgroups: Vec<String>,
}

impl Orders {
    pub(super) fn read(dir: &Path) -> io::Result<Option<Orders>> {
        read(&dir.join(ORDERS))
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir).map_err(failed_to("create", dir))?;
        replace(&dir.join(ORDERS), self)
    }

    /// Makes the enforcer kill its pods and exit.
    pub(super) fn revoke(dir: &Path) -> io::Result<()> {
        remove(&dir.join(ORDERS))
    }
}

/// What lets the worker's next process renew at once, unless the host has booted in between.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedTenure {
    pub(super) boot_id: String,
    pub(super) tenure: Tenure,
}

impl SavedTenure {
    pub(super) fn read(dir: &Path) -> io::Result<Option<SavedTenure>> {
        read(&dir.join(TENURE))
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir).map_err(failed_to("create", dir))?;
        replace(&dir.join(TENURE), self)
    }
}

/// The enforcer's report of its latest pass.
#[derive(Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) pid: i32,
    /// The enforcer has the orders that were written before this time.
    pub(super) read_at: Duration,
    /// Why it cannot follow them.
    pub(super) problem: Option<String>,
}

impl Heartbeat {
    pub(super) fn read(dir: &Path) -> io::Result<Option<Heartbeat>> {
        read(&dir.join(HEARTBEAT))
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        replace(&dir.join(HEARTBEAT), self)
    }
}

/// An empty, durable file for each pod that the Lease may list. After a reboot, its label may be gone.
pub(super) struct Markers(PathBuf);

impl Markers {
    pub(super) fn below(root_dir: &Path) -> Markers {
        Markers(root_dir.join("fenced-pods"))
    }

    pub(super) fn list(&self) -> io::Result<Vec<String>> {
        let entries = if_present(fs::read_dir(&self.0)).map_err(failed_to("read", &self.0))?;
        entries
            .into_iter()
            .flatten()
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    pub(super) async fn add(&self, uids: Vec<String>) -> io::Result<()> {
        let dir = self.0.clone();
        let added = env::disk_operation(move || {
            fs::create_dir_all(&dir)?;
            for path in uids.iter().map(|uid| dir.join(uid)).filter(|path| !path.exists()) {
                File::create(path)?;
            }
            File::open(&dir)?.sync_all()?;
            File::open(dir.join(".."))?.sync_all()
        });
        added.await?.map_err(failed_to("write to", &self.0))
    }

    pub(super) async fn remove(&self, uids: Vec<String>) -> io::Result<()> {
        let dir = self.0.clone();
        env::disk_operation(move || uids.iter().try_for_each(|uid| remove(&dir.join(uid)))).await?
    }
}

/// Returns a function that adds the operation and its file to an error.
pub(super) fn failed_to(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("failed to {verb} {}: {error}", path.display()))
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let value = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    if_present(value).map_err(failed_to("read", path))
}

fn replace(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let next = path.with_extension("new");
    fs::write(&next, serde_json::to_vec(value)?).map_err(failed_to("write", &next))?;
    fs::rename(next, path).map_err(failed_to("replace", path))
}

fn remove(path: &Path) -> io::Result<()> {
    if_present(fs::remove_file(path)).map(drop).map_err(failed_to("remove", path))
}
