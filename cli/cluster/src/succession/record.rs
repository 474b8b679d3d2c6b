//! The state of a succession in a standalone master's `--dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use store::Revision;
use store::recovery::{self, Survivor};

use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::files;
use crate::succession::{Peer, Pending, Succession, Superseded, VoterSets, list};

/// The file is not in the shared directory, because backups must not contain it.
fn superseded_file(dir: &Path) -> PathBuf {
    multi_host::master_dir(dir).join("superseded.json")
}

/// Returns why the master in `dir` must not serve again, if its cluster has a successor.
///
/// # Errors
/// Fails if the record cannot be read, so that such a master does not start.
pub fn read_superseded(dir: &Path) -> Result<Option<Superseded>> {
    let path = superseded_file(dir);
    if !path.try_exists().with_context(|| format!("failed to read {}", path.display()))? {
        return Ok(None);
    }
    let superseded: Superseded = files::read_json(&path)?;
    // After a restore or a new join, the record is that of an earlier cluster in this directory.
    let own = SharedConfig::read(&multi_host::shared_dir(dir))?.generation();
    Ok(superseded.successor.supersedes(&own).then_some(superseded))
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
        let config = SharedConfig::read(&multi_host::shared_dir(dir))?;
        if let Some(pending) = config.pending() {
            // This cluster has never served.
            return Ok(pending.voters.clone());
        }
        Ok(match recovery::inspect(&multi_host::data_dir(dir)).await {
            Ok(inspection) => voters_of(&inspection.survivor),
            // The data is missing or damaged. The saved list can be a second old, and includes learners.
            Err(_) => [peers(config.current())].into(),
        })
    })
}

/// Returns a revision that a new cluster in `dir` must exceed in order to supersede every cluster known there.
pub(crate) fn latest_start(dir: &Path) -> Result<Revision> {
    let own = SharedConfig::read(&multi_host::shared_dir(dir))?.generation();
    Ok(Revision(read_superseded(dir)?.map_or(own, |known| known.successor).start_revision))
}

/// Describes a new cluster that starts at `start` and supersedes the one in `dir`, which has `voters`. Changes nothing.
///
/// # Errors
/// Fails if `lost` has a name that is not that of a former voter.
pub(crate) fn plan(
    dir: &Path,
    mut voters: VoterSets,
    lost: &[String],
    start: Revision,
) -> Result<Succession> {
    let config = SharedConfig::read(&multi_host::shared_dir(dir))?;
    voters.extend(config.pending().into_iter().flat_map(|pending| pending.voters.clone()));
    // To go back to a superseded cluster, its successors must stop.
    voters.extend(read_superseded(dir)?.into_iter().flat_map(|known| known.voters.into_values().flatten()));
    let mut succession = Succession {
        supersedes: config.id.clone(),
        origin: config.generation().origin,
        start_revision: start.0,
        former: config.succession.as_ref().map(|earlier| earlier.former.clone()).unwrap_or_default(),
        pending: None,
    };
    succession.remember(voters.iter().flatten());
    if config.pending().is_none() {
        succession.remember(&peers(config.current()));
    }
    let mut pending = Pending { voters, stopped: BTreeSet::new() };
    pending.declare_lost(lost).context("invalid --lost")?;
    Ok(Succession { pending: Some(pending), ..succession })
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
        fs::canonicalize(dir).as_deref().unwrap_or(dir).display()
    )
}
