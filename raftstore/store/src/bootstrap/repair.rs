//! Repair of a member whose data directory is damaged or has diverged: the directory is set aside, and the member
//! then rejoins like one that was wiped.
//!
//! The damaged directory may still hold the only copy of acknowledged writes. It is therefore left in place until
//! the other members have a quorum of their own, and it is never deleted.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use store_raft::transport::grpc;
use tokio::time::Instant;

use super::identity::Identity;
use crate::error::Error;
use crate::peer_security::PeerSecurity;
use crate::replica;

/// The delay between rounds of queries while the other members have no quorum.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for that quorum. If the others are damaged too, there will never be one.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of directories that are kept. A disk that damages more needs an operator.
const KEPT_MAX: u32 = 3;

/// Waits for a quorum of the other members, then replaces `data_dir` with an empty directory. The member must not be
/// running. Returns `damage` if it cannot be repaired, or if no quorum appears in time.
pub(crate) async fn set_aside(
    data_dir: &Path,
    identity: &Identity,
    security: &PeerSecurity,
    damage: Error,
) -> Result<(), Error> {
    let local = &identity.member;
    let peers: Vec<_> =
        identity.members.iter().filter(|peer| peer.peer_address != local.peer_address).collect();
    if peers.is_empty() {
        return Err(damage);
    }
    // Held throughout, so that a directory that is restored in the meantime cannot be mistaken for this one.
    let _lock = replica::wait_for_data_dir(data_dir).await?;
    // Move the directory itself, not a link to it.
    let data_dir = fs::canonicalize(data_dir).map_err(Error::io(data_dir))?;
    let Some(kept) = (1..=KEPT_MAX).map(|number| kept_path(&data_dir, number)).find(|path| !path.exists())
    else {
        let oldest = kept_path(&data_dir, 1);
        tracing::error!(path = %oldest.display(), "too many repairs; check the disk and move the kept directories");
        return Err(damage);
    };
    tracing::error!(%damage, "data directory is damaged; waiting for a quorum of the other members to repair it");
    let auth = security.anonymous_auth()?;
    let deadline = Instant::now() + QUORUM_TIMEOUT;
    for peer in peers.iter().cycle() {
        if Instant::now() >= deadline {
            tracing::error!(
                "no quorum to repair from; keep the data directory, which may hold the only copy of some writes, \
                 and start the other members before this one"
            );
            return Err(damage);
        }
        if let Ok(mut info) = grpc::fetch_cluster_info(auth.clone(), &peer.peer_address).await
            && info.cluster_id == identity.cluster_id
        {
            let count = info.members.len();
            info.members.retain(|member| !member.shares_address(local));
            if grpc::has_quorum(auth.clone(), &info).await {
                if info.members.len() == count {
                    // The member was removed, and a repair must not undo that.
                    return Err(damage);
                }
                break;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if let Err(error) = replace_with_empty(&data_dir, &kept) {
        tracing::error!(%error, to = %kept.display(), "failed to move the data directory; move its contents by hand");
        return Err(damage);
    }
    tracing::warn!(path = %kept.display(), "kept the damaged data directory; repairing from the other members");
    Ok(())
}

fn kept_path(data_dir: &Path, number: u32) -> PathBuf {
    let mut path = data_dir.as_os_str().to_owned();
    path.push(format!(".damaged-{number}"));
    path.into()
}

fn replace_with_empty(data_dir: &Path, kept: &Path) -> io::Result<()> {
    fs::rename(data_dir, kept)?;
    fs::create_dir(data_dir)?;
    data_dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
