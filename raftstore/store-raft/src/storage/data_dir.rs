//! The data directory: its layout, identity file and markers.
//!
//! | path | contents |
//! |---|---|
//! | `identity` | cluster ID, member ID and incarnation |
//! | `log/` | the write-ahead log (WAL) |
//! | `log.extent` | how far the WAL has reached, to detect the loss of its end |
//! | `snapshots/` | snapshot files |
//! | `promise` | the longest election timeout that the member has promised a leader to honor |
//! | `quarantine` | present if the member diverged or lost its data, and must not start again |
//! | `contradicted` | present if the cluster lost entries that this member has committed |
//! | `cloned` | present if another process was running as the same member |
//! | `removed` | present if the member was removed from the cluster |

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_api::MemberId;
use store_election::{Incarnation, TimeoutOverride};
use store_env::{Disk, DiskFile, Env, OpenMode};
use store_log::Log;

use crate::config::ReplicaConfig;
use crate::encoding::codec;
use crate::error::StartError;

/// The WAL directory.
pub(crate) const LOG_DIR: &str = "log";
/// The file that records which member owns the directory.
const IDENTITY: &str = "identity";
const IDENTITY_FORMAT: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    cluster_id: String,
    member: MemberId,
    incarnation: Incarnation,
}

/// Returns the cluster ID and member ID that own a data directory, or `None` if it is unclaimed.
pub async fn owner<D: Disk>(disk: &D) -> Result<Option<(String, MemberId)>, StartError> {
    let found = read(disk).await?;
    Ok(found.map(|identity| (identity.cluster_id, identity.member)))
}

async fn read<D: Disk>(disk: &D) -> Result<Option<Identity>, StartError> {
    let failed = |what| move |source| StartError::Io { what, source };
    let file = match disk.open(Path::new(IDENTITY), OpenMode::Read).await {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StartError::Io { what: "failed to open the identity file", source }),
    };
    let size = file.size().await.map_err(failed("failed to read the identity file"))?;
    let bytes = file.read_at(0, size as usize).await.map_err(failed("failed to read the identity file"))?;
    let damaged = || StartError::Damaged(format!("file {IDENTITY:?} is invalid or fails its checksum"));
    let (crc, body) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
    if u32::from_le_bytes(*crc) != crc32c::crc32c(body) {
        return Err(damaged());
    }
    // An old directory must not count as damaged, because a master would move it aside and rejoin.
    if body.first().is_some_and(|format| *format < IDENTITY_FORMAT) {
        return Err(StartError::Obsolete);
    }
    codec::decode(IDENTITY_FORMAT, body).map(Some).map_err(|_| damaged())
}

/// Verifies that the directory belongs to the configured member, or claims it if it is empty, and returns its
/// incarnation. Must precede the opening of the WAL, because every new WAL is a new incarnation.
pub(crate) async fn check_identity<E: Env>(
    env: &E,
    config: &ReplicaConfig,
) -> Result<Incarnation, StartError> {
    let has_log = Log::exists(env, Path::new(LOG_DIR)).await?;
    let Some(identity) = read(env.disk()).await? else {
        // The identity file is always written before the log.
        if has_log {
            return Err(StartError::Damaged(format!("found a log but no {IDENTITY:?} file")));
        }
        return reincarnate(env, config).await;
    };
    if identity.cluster_id != config.cluster_id || identity.member != config.member.id {
        return Err(StartError::IdentityMismatch {
            found_cluster: identity.cluster_id,
            found_member: identity.member,
            cluster: config.cluster_id.clone(),
            member: config.member.id,
        });
    }
    if !has_log {
        return reincarnate(env, config).await;
    }
    // The process that claimed the directory may have been killed before it synced the directory entry.
    let synced = env.disk().sync_dir(Path::new("")).await;
    synced.map_err(|source| StartError::Io { what: "failed to sync the directory", source })?;
    Ok(identity.incarnation)
}

/// Gives the directory a new incarnation, and returns it.
async fn reincarnate<E: Env>(env: &E, config: &ReplicaConfig) -> Result<Incarnation, StartError> {
    let written = write(env, &config.cluster_id, config.member.id).await;
    written.map_err(|source| StartError::Io { what: "failed to write the identity file", source })
}

/// Claims the data directory for a member by writing its identity file.
pub async fn claim<E: Env>(env: &E, cluster_id: &str, member: MemberId) -> io::Result<()> {
    write(env, cluster_id, member).await.map(drop)
}

async fn write<E: Env>(env: &E, cluster_id: &str, member: MemberId) -> io::Result<Incarnation> {
    let incarnation = Incarnation(env.random());
    let body =
        codec::encode(IDENTITY_FORMAT, &Identity { cluster_id: cluster_id.to_owned(), member, incarnation });
    replace(env, IDENTITY, [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()).await?;
    Ok(incarnation)
}

/// Replaces the file `name` atomically and durably.
async fn replace<E: Env>(env: &E, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    let disk = env.disk();
    let temporary = PathBuf::from(format!("{name}.temporary"));
    let file = disk.open(&temporary, OpenMode::Write).await?;
    file.set_len(0).await?;
    file.write_at_and_sync(0, Bytes::from(bytes)).await?;
    disk.rename(&temporary, Path::new(name)).await?;
    disk.sync_dir(Path::new("")).await
}

/// The file that holds [`store_election::Voter::recorded_timeout`], in milliseconds.
const PROMISE: &str = "promise";

/// Records the election timeout that the member must honor after a restart.
pub(crate) async fn save_promise<E: Env>(env: &E, timeout: Duration) -> io::Result<()> {
    replace(env, PROMISE, timeout.as_micros().div_ceil(1000).to_string().into_bytes()).await
}

/// Returns the value of [`save_promise`]: zero if there is none, and `promise_max` if it is damaged.
pub(crate) async fn read_promise<E: Env>(env: &E, promise_max: Duration) -> Result<Duration, StartError> {
    let Some(text) = read_marker(env, PROMISE).await? else { return Ok(Duration::ZERO) };
    let millis = text.parse().ok().filter(|millis| TimeoutOverride::MILLIS_RANGE.contains(millis));
    Ok(millis.map_or(promise_max, |millis: u32| Duration::from_millis(millis.into())))
}

/// Returns the total size of the files in `dir`, in bytes.
pub(crate) async fn dir_size<E: Env>(env: &E, dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    for name in env.disk().list(dir).await? {
        match env.disk().open(&dir.join(name), OpenMode::Read).await {
            Ok(file) => total += file.size().await?,
            // The file was removed after the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}

/// The quarantine marker. It contains the reason.
const QUARANTINE: &str = "quarantine";
/// The marker of a member whose committed entries were contradicted. It contains the explanation. Unlike a
/// quarantine, it does not keep backup and recovery from reading the directory.
pub(crate) const CONTRADICTED: &str = "contradicted";

/// Writes the quarantine marker, which prevents any further start from this directory.
pub(crate) async fn quarantine<E: Env>(env: &E, reason: &str) -> io::Result<()> {
    replace(env, QUARANTINE, reason.into()).await
}

/// Fails if the directory is quarantined.
pub(crate) async fn check_quarantine<E: Env>(env: &E) -> Result<(), StartError> {
    let Some(reason) = read_marker(env, QUARANTINE).await? else { return Ok(()) };
    Err(StartError::Damaged(format!("member is quarantined: {reason}")))
}

/// Writes the [`CONTRADICTED`] marker, which prevents a start until the operator removes it.
pub(crate) async fn mark_contradicted<E: Env>(env: &E, explanation: &str) -> io::Result<()> {
    replace(env, CONTRADICTED, explanation.into()).await
}

/// The marker of a member that was removed from the cluster. It contains the explanation.
const REMOVED: &str = "removed";

/// Writes the marker that prevents a removed member from starting.
pub(crate) async fn mark_removed<E: Env>(env: &E, explanation: &str) -> io::Result<()> {
    replace(env, REMOVED, explanation.into()).await
}

/// The marker of a copy of a member that is running elsewhere. It contains the explanation.
const CLONED: &str = "cloned";

/// Writes the marker that prevents a copy of another member's directory from starting.
pub(crate) async fn mark_cloned<E: Env>(env: &E, explanation: &str) -> io::Result<()> {
    replace(env, CLONED, explanation.into()).await
}

/// Fails if the directory has a marker that prevents a start.
pub(crate) async fn check_markers<E: Env>(env: &E) -> Result<(), StartError> {
    if let Some(explanation) = read_marker(env, CONTRADICTED).await? {
        return Err(StartError::Contradicted(explanation));
    }
    if let Some(explanation) = read_marker(env, REMOVED).await? {
        return Err(StartError::Removed(explanation));
    }
    if let Some(explanation) = read_marker(env, CLONED).await? {
        return Err(StartError::Cloned(explanation));
    }
    check_quarantine(env).await
}

async fn read_marker<E: Env>(env: &E, name: &str) -> Result<Option<String>, StartError> {
    let failed = |source| StartError::Io { what: "failed to read a marker file", source };
    let file = match env.disk().open(Path::new(name), OpenMode::Read).await {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(failed(source)),
    };
    let size = file.size().await.map_err(failed)?;
    let text = file.read_at(0, size as usize).await.map_err(failed)?;
    Ok(Some(String::from_utf8_lossy(&text).into_owned()))
}
