//! The data directory: its layout, identity file and markers.
//!
//! | path | contents |
//! |---|---|
//! | `identity` | cluster ID, member ID and election timeout profile |
//! | `log/` | the write-ahead log (WAL) |
//! | `log.extent` | how far the WAL has reached, to detect the loss of its end |
//! | `snapshots/` | snapshot files |
//! | `promise` | the longest election timeout that the member has promised a leader to honor |
//! | `quarantine` | present if the member diverged and must not start again |
//! | `contradicted` | present if the cluster lost entries that this member has committed |

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_api::MemberId;
use store_env::{Disk, DiskFile, Env, OpenMode};

use crate::config::{ElectionProfile, ReplicaConfig, TimeoutOverride};
use crate::encoding::codec::{self, CodecError};
use crate::error::StartError;

/// The WAL directory.
pub(crate) const LOG_DIR: &str = "log";
/// The file that records which member owns the directory.
const IDENTITY: &str = "identity";
const IDENTITY_FORMAT: u8 = 1;
/// Identity followed by an election timeout profile.
const PROFILE_FORMAT: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    cluster_id: String,
    member: MemberId,
}

/// Returns the cluster ID and member ID that own a data directory, or `None` if it is unclaimed.
pub async fn owner<D: Disk>(disk: &D) -> Result<Option<(String, MemberId)>, StartError> {
    let found = read(disk).await?;
    Ok(found.map(|(identity, _)| (identity.cluster_id, identity.member)))
}

async fn read<D: Disk>(disk: &D) -> Result<Option<(Identity, Option<ElectionProfile>)>, StartError> {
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
    decode(body).map(Some).map_err(|_| damaged())
}

fn encode(identity: &Identity, profile: Option<ElectionProfile>) -> Bytes {
    match profile {
        None => codec::encode(IDENTITY_FORMAT, identity),
        Some(profile) => codec::encode(PROFILE_FORMAT, &(identity, profile)),
    }
}

fn decode(body: &[u8]) -> Result<(Identity, Option<ElectionProfile>), CodecError> {
    if body.first() == Some(&PROFILE_FORMAT) {
        let (identity, profile): (Identity, ElectionProfile) = codec::decode(PROFILE_FORMAT, body)?;
        return Ok((identity, Some(profile)));
    }
    Ok((codec::decode(IDENTITY_FORMAT, body)?, None))
}

/// Verifies that the directory belongs to the configured member, or claims it if it is empty. Returns the
/// stored election timeout profile, if any.
pub(crate) async fn check_identity<E: Env>(
    env: &E,
    config: &ReplicaConfig,
) -> Result<Option<ElectionProfile>, StartError> {
    let failed = |what| move |source| StartError::Io { what, source };
    let disk = env.disk();
    let Some((identity, profile)) = read(disk).await? else {
        // The identity file is always written before the log.
        if disk.list(Path::new(LOG_DIR)).await.is_ok_and(|names| !names.is_empty()) {
            return Err(StartError::Damaged(format!("found a log but no {IDENTITY:?} file")));
        }
        let claimed = claim(env, &config.cluster_id, config.member.id);
        return claimed.await.map(|()| None).map_err(failed("failed to write the identity file"));
    };
    if identity.cluster_id != config.cluster_id || identity.member != config.member.id {
        return Err(StartError::IdentityMismatch {
            found_cluster: identity.cluster_id,
            found_member: identity.member,
            cluster: config.cluster_id.clone(),
            member: config.member.id,
        });
    }
    // The process that claimed the directory may have been killed before it synced the directory entry.
    disk.sync_dir(Path::new("")).await.map(|()| profile).map_err(failed("failed to sync the directory"))
}

/// Claims the data directory for a member by writing its identity file.
pub async fn claim<E: Env>(env: &E, cluster_id: &str, member: MemberId) -> io::Result<()> {
    write(env, &Identity { cluster_id: cluster_id.to_owned(), member }, None).await
}

/// Persists the election timeout profile that the member uses from its next start.
pub(crate) async fn save_profile<E: Env>(
    env: &E,
    config: &ReplicaConfig,
    profile: ElectionProfile,
) -> io::Result<()> {
    let identity = Identity { cluster_id: config.cluster_id.clone(), member: config.member.id };
    write(env, &identity, Some(profile)).await
}

async fn write<E: Env>(env: &E, identity: &Identity, profile: Option<ElectionProfile>) -> io::Result<()> {
    let body = encode(identity, profile);
    let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
    replace(env, IDENTITY, bytes).await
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

/// The file of [`crate::leadership::timeout_override`]. It contains a number of milliseconds.
const PROMISE: &str = "promise";

/// Records the election timeout that the member must honor after a restart.
pub(crate) async fn save_promise<E: Env>(env: &E, timeout: Duration) -> io::Result<()> {
    replace(env, PROMISE, timeout.as_millis().to_string().into_bytes()).await
}

/// Returns the value of [`save_promise`]: zero if there is none, and the longest possible one if it is damaged.
pub(crate) async fn read_promise<E: Env>(env: &E) -> Result<Duration, StartError> {
    let Some(text) = read_marker(env, PROMISE).await? else { return Ok(Duration::ZERO) };
    let valid = TimeoutOverride::MILLIS_RANGE;
    let millis = text.parse().ok().filter(|millis| valid.contains(millis)).unwrap_or(*valid.end());
    Ok(Duration::from_millis(millis.into()))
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

/// Fails if the directory has the [`CONTRADICTED`] marker.
pub(crate) async fn check_contradicted<E: Env>(env: &E) -> Result<(), StartError> {
    read_marker(env, CONTRADICTED).await?.map_or(Ok(()), |text| Err(StartError::Contradicted(text)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_and_first_format_is_stable() {
        let identity = Identity { cluster_id: "c".into(), member: MemberId(7) };
        let written: &[u8] = &[1, 1, b'c', 7];
        assert_eq!(encode(&identity, None), written);
        for profile in [None, Some(ElectionProfile { version: 3, election_millis: 500 })] {
            assert_eq!(decode(&encode(&identity, profile)), Ok((identity.clone(), profile)));
        }
    }
}
