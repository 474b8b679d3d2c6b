//! Whose the data folder is, and which of the cluster's profiles its member runs.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_api::MemberId;
use store_env::{Disk, DiskFile, Env, OpenMode};

use crate::codec::{self, CodecError};
use crate::config::ReplicaConfig;
use crate::profile::Profile;
use crate::replica::StartError;

/// Where the log is.
pub(crate) const LOG_DIR: &str = "log";
/// Says whose folder it is.
const IDENTITY: &str = "identity";
const IDENTITY_FORMAT: u8 = 1;
/// With a profile behind it. A release that knows none cannot read this, and so does not start with times that
/// the other members have left.
const PROFILE_FORMAT: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    cluster_id: String,
    member: MemberId,
}

/// Whose a data folder is: the cluster and the member; `None` if it is nobody's yet.
pub async fn owner<D: Disk>(disk: &D) -> Result<Option<(String, MemberId)>, StartError> {
    let found = read(disk).await?;
    Ok(found.map(|(identity, _)| (identity.cluster_id, identity.member)))
}

async fn read<D: Disk>(disk: &D) -> Result<Option<(Identity, Option<Profile>)>, StartError> {
    let failed = |what| move |source| StartError::Io { what, source };
    let file = match disk.open(Path::new(IDENTITY), OpenMode::Read).await {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StartError::Io { what: "reading whose it is", source }),
    };
    let size = file.size().await.map_err(failed("reading whose it is"))?;
    let bytes = file.read_at(0, size as usize).await.map_err(failed("reading whose it is"))?;
    let damaged = || StartError::Damaged(format!("the file {IDENTITY:?} is not what was written"));
    let (crc, body) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
    if u32::from_le_bytes(*crc) != crc32c::crc32c(body) {
        return Err(damaged());
    }
    decode(body).map(Some).map_err(|_| damaged())
}

fn encode(identity: &Identity, profile: Option<Profile>) -> Bytes {
    match profile {
        None => codec::encode(IDENTITY_FORMAT, identity),
        Some(profile) => codec::encode(PROFILE_FORMAT, &(identity, profile)),
    }
}

fn decode(body: &[u8]) -> Result<(Identity, Option<Profile>), CodecError> {
    if body.first() == Some(&PROFILE_FORMAT) {
        let (identity, profile): (Identity, Profile) = codec::decode(PROFILE_FORMAT, body)?;
        return Ok((identity, Some(profile)));
    }
    Ok((codec::decode(IDENTITY_FORMAT, body)?, None))
}

/// Compares the folder's owner with the one expected, and claims an empty folder. Returns the profile that the
/// member has taken, if it ever took one.
pub(crate) async fn check_identity<E: Env>(
    env: &E,
    config: &ReplicaConfig,
) -> Result<Option<Profile>, StartError> {
    let failed = |what| move |source| StartError::Io { what, source };
    let disk = env.disk();
    let Some((identity, profile)) = read(disk).await? else {
        // It is claimed before anything else is put into it.
        if disk.list(Path::new(LOG_DIR)).await.is_ok_and(|names| !names.is_empty()) {
            return Err(StartError::Damaged(format!("there is a log, but no file {IDENTITY:?}")));
        }
        let claimed = claim(env, &config.cluster_id, config.member.id);
        return claimed.await.map(|()| None).map_err(failed("claiming it"));
    };
    if identity.cluster_id != config.cluster_id || identity.member != config.member.id {
        return Err(StartError::IdentityMismatch {
            found_cluster: identity.cluster_id,
            found_member: identity.member,
            cluster: config.cluster_id.clone(),
            member: config.member.id,
        });
    }
    // Whoever claimed it may have been killed before the name was durable.
    disk.sync_dir(Path::new("")).await.map(|()| profile).map_err(failed("syncing it"))
}

/// Makes the folder a member's.
pub async fn claim<E: Env>(env: &E, cluster_id: &str, member: MemberId) -> io::Result<()> {
    write(env, &Identity { cluster_id: cluster_id.to_owned(), member }, None).await
}

/// Has the member run a profile from its next start on.
pub(crate) async fn take_profile<E: Env>(
    env: &E,
    config: &ReplicaConfig,
    profile: Profile,
) -> io::Result<()> {
    let identity = Identity { cluster_id: config.cluster_id.clone(), member: config.member.id };
    write(env, &identity, Some(profile)).await
}

async fn write<E: Env>(env: &E, identity: &Identity, profile: Option<Profile>) -> io::Result<()> {
    let body = encode(identity, profile);
    let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
    let disk = env.disk();
    let temporary = PathBuf::from(format!("{IDENTITY}.temporary"));
    let file = disk.open(&temporary, OpenMode::Write).await?;
    file.set_len(0).await?;
    file.write_at_and_sync(0, Bytes::from(bytes)).await?;
    disk.rename(&temporary, Path::new(IDENTITY)).await?;
    disk.sync_dir(Path::new("")).await
}

/// The bytes of the files in a folder.
pub(crate) async fn folder_bytes<E: Env>(env: &E, dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    for name in env.disk().list(dir).await? {
        match env.disk().open(&dir.join(name), OpenMode::Read).await {
            Ok(file) => total += file.size().await?,
            // Removed since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}

/// Says that the member must not start here again, and why.
const QUARANTINE: &str = "quarantine";

/// Records that nobody may start here again.
pub(crate) async fn quarantine<E: Env>(env: &E, why: &str) -> io::Result<()> {
    let disk = env.disk();
    let file = disk.open(Path::new(QUARANTINE), OpenMode::Write).await?;
    file.set_len(0).await?;
    file.write_at_and_sync(0, Bytes::copy_from_slice(why.as_bytes())).await?;
    disk.sync_dir(Path::new("")).await
}

/// Refuses a folder that was quarantined.
pub(crate) async fn check_quarantine<E: Env>(env: &E) -> Result<(), StartError> {
    let failed = |source| StartError::Io { what: "reading whether it is quarantined", source };
    let file = match env.disk().open(Path::new(QUARANTINE), OpenMode::Read).await {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(failed(source)),
    };
    let size = file.size().await.map_err(failed)?;
    let why = file.read_at(0, size as usize).await.map_err(failed)?;
    Err(StartError::Damaged(format!("the member is quarantined: {}", String::from_utf8_lossy(&why))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_reads_as_written_and_the_first_format_stays() {
        let identity = Identity { cluster_id: "c".into(), member: MemberId(7) };
        let written: &[u8] = &[1, 1, b'c', 7];
        assert_eq!(encode(&identity, None), written);
        for profile in [None, Some(Profile { version: 3, election_millis: 500 })] {
            assert_eq!(decode(&encode(&identity, profile)), Ok((identity.clone(), profile)));
        }
    }
}
