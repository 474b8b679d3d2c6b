//! The divergence scenario: one member's snapshot is replaced by a different state with valid checksums. The
//! corruption check must quarantine that member, which is then replaced.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use store_api::{Command, LogIndex, MemberId, StoreLeaseId};
use store_mvcc::SnapshotReader;

use crate::cluster::{CONVERGENCE_TIMEOUT, Cluster};
use crate::env::{Crash, record};
use crate::operator::Operator;

/// Text in the stop reason, and in the start error, of a quarantined member.
const REASON: &str = "diverged from the majority";
/// A member that stops this soon after its start has not reached its first periodic check.
const INITIAL_CHECK_TIME: Duration = Duration::from_secs(1);
/// Approximate frame size of the forged snapshot, in bytes.
const FRAME_BYTES: usize = 1000;

/// Makes one member diverge, once all members agree, and returns whether it was quarantined. It is not if it
/// has no snapshot yet, or if a snapshot from the leader repairs it before the check runs.
pub(crate) async fn run(cluster: &Cluster) -> Result<bool, String> {
    let world = cluster.world().clone();
    let members = cluster.members();
    let Some(&victim) = world.rng("astray").pick(&members) else { return Ok(false) };
    let Some((path, other)) = forge_snapshot(cluster, victim).await else { return Ok(false) };
    cluster.mark_diverged(victim);
    cluster.kill(victim, Crash::Process);
    world.disk(victim).replace(&path, other).map_err(|error| format!("{}: {error}", path.display()))?;
    cluster.start(victim);
    let started = world.now();
    if !stops(cluster, victim).await? {
        return Ok(false);
    }
    let check = if world.now() < started + INITIAL_CHECK_TIME { "initial" } else { "periodic" };
    record(format_args!("member {victim} was quarantined by the {check} check"));
    // The quarantine must survive a power loss and a restart.
    cluster.kill(victim, Crash::Power);
    cluster.start(victim);
    if !stops(cluster, victim).await? {
        return Err(format!("member {victim} restarted despite its quarantine"));
    }
    Operator::late(&world).replace(cluster, victim).await?;
    Ok(true)
}

/// Returns a member's latest snapshot with one extra store lease, which no client can observe. Returns `None`
/// if the member has no snapshot.
async fn forge_snapshot(cluster: &Cluster, id: MemberId) -> Option<(PathBuf, Bytes)> {
    let files = cluster.world().disk(id).files().into_iter().rev();
    let mut snapshots = files.filter(|(path, _)| path.extension().is_some_and(|end| end == "snapshot"));
    let (path, written) = snapshots.next()?;
    let mut reader = SnapshotReader::new();
    reader.push(&written).ok()?;
    let (mut state, extra) = reader.finish().ok()?;
    let (at, term) = state.applied();
    let grant = Command::LeaseGrant { id: StoreLeaseId(u64::MAX), ttl_seconds: 3600 };
    state.apply(at, term, &grant, None).outcome.ok()?;
    let mut frames = state.view().snapshot(extra, FRAME_BYTES);
    let mut other = Vec::new();
    while let Some(frame) = frames.next().await.ok()? {
        other.extend_from_slice(&frame);
    }
    Some((path, Bytes::from(other)))
}

/// Waits until a member stops because it has diverged. Returns `false` if its state converges instead.
async fn stops(cluster: &Cluster, id: MemberId) -> Result<bool, String> {
    let until = cluster.world().now() + CONVERGENCE_TIMEOUT;
    let state = |id: MemberId| -> Option<(LogIndex, u64)> {
        cluster.handle(id).map(|store| store.status()).map(|status| (status.applied, status.state_hash))
    };
    while cluster.world().now() < until {
        if let Some(reason) = cluster.take_failure(id) {
            return if reason.contains(REASON) { Ok(true) } else { Err(reason) };
        }
        let mut others = cluster.members().into_iter().filter(|other| *other != id);
        if state(id).is_some_and(|own| others.any(|other| state(other) == Some(own))) {
            return Ok(false);
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
    Err(format!("divergence of member {id} was not detected within {CONVERGENCE_TIMEOUT:?}"))
}
