//! The state of a succession in a standalone master's `--dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use store::recovery::{self, Survivor};
use succession::{Peer, Records, Succession, Superseded, VoterSets, list};

use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::files;

/// The file is not in the shared directory, because backups must not contain it.
fn superseded_file(dir: &Path) -> PathBuf {
    multi_host::master_dir(dir).join("superseded.json")
}

/// Reads the records of the master in `dir`.
///
/// # Errors
/// Fails if one cannot be read, so that a master that may be superseded does not start.
pub fn read(dir: &Path) -> Result<Records> {
    let config = SharedConfig::read(&multi_host::shared_dir(dir))?;
    let path = superseded_file(dir);
    let exists = path.try_exists().with_context(|| format!("failed to read {}", path.display()))?;
    Ok(Records {
        cluster: config.generation(),
        masters: peers(config.current()),
        succession: config.succession,
        last_superseded: if exists { Some(files::read_json(&path)?) } else { None },
    })
}

/// Durably records that the master in `dir` must not serve again.
pub fn write_superseded(dir: &Path, superseded: &Superseded) -> Result<()> {
    files::write_json(&superseded_file(dir), superseded)
}

/// Converts a map of names to addresses.
pub fn peers(masters: &BTreeMap<String, Ipv4Addr>) -> BTreeSet<Peer> {
    masters.iter().map(|(name, address)| Peer { name: name.clone(), address: *address }).collect()
}

/// Returns the voters in a survivor's Raft log.
pub(crate) fn voters_of(survivor: &Survivor) -> VoterSets {
    let sets = survivor.voters.iter().map(|ids| {
        peers(&multi_host::addresses(survivor.members.iter().filter(|member| ids.contains(&member.id))))
    });
    sets.collect()
}

/// Returns the masters that can form a quorum of the cluster in `dir`, or of a predecessor that it still waits for. The
/// master's store must not be running.
pub fn read_voters(dir: &Path) -> LocalBoxFuture<'_, Result<VoterSets>> {
    Box::pin(async move {
        let records = read(dir)?;
        // The log of a cluster that has never served is not needed, and reading it loads the whole store.
        if records.pending().is_some() {
            return Ok(records.final_voters(None));
        }
        let inspection = recovery::inspect(&multi_host::data_dir(dir)).await.ok();
        Ok(records.final_voters(inspection.map(|inspection| voters_of(&inspection.survivor))))
    })
}

/// Changes the succession of the cluster in `dir` if that has not served yet, and otherwise returns `None`. The waiting
/// master and the operator both do this, so it takes a lock.
pub fn update<T>(dir: &Path, change: impl FnOnce(&mut Succession) -> Result<T>) -> Result<Option<T>> {
    let shared = multi_host::shared_dir(dir);
    let lock = File::open(&shared).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = lock.with_context(|| format!("failed to lock {}", shared.display()))?;
    let saved = SharedConfig::read(&shared)?;
    let mut config = saved.clone();
    let Some(succession) = config.succession.as_mut().filter(|succession| succession.pending.is_some())
    else {
        return Ok(None);
    };
    let outcome = change(succession)?;
    if config != saved {
        config.write(&shared)?;
    }
    Ok(Some(outcome))
}

/// Tells the waiting master in `dir` that the former masters with these names will not return. Returns those that it
/// still waits for.
pub fn declare_lost(dir: &Path, names: &[String]) -> Result<BTreeSet<Peer>> {
    let awaited = update(dir, |succession| {
        let pending = succession.pending.get_or_insert_default();
        pending.declare_lost(names)?;
        Ok(pending.awaited())
    })?;
    awaited.with_context(|| {
        format!(
            "the master in {} waits for no former master; to remove a current one, use `xebec member remove`",
            dir.display()
        )
    })
}

/// Says how to make the master in `dir` serve while it waits for `awaited`.
pub fn how_to_proceed(dir: &Path, awaited: &BTreeSet<Peer>) -> String {
    let names: BTreeSet<&str> = awaited.iter().map(|master| master.name.as_str()).collect();
    format!(
        "start {} so that they can confirm it, or, only if they can never run again, run `xebec member declare-lost {} \
         --dir {}`",
        list(awaited),
        Vec::from_iter(names).join(" "),
        std::path::absolute(dir).as_deref().unwrap_or(dir).display()
    )
}
