//! The divergence scenario: one member's snapshot is replaced by a different state with valid checksums. The
//! corruption check must quarantine that member, which is then replaced.

use std::path::PathBuf;

use bytes::Bytes;
use checker::{Fault, Finding};
use store_api::{Command, LogIndex, MemberId, StoreLeaseId};
use store_mvcc::SnapshotReader;

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::Crash;
use crate::operator::Operator;
use crate::rules::QUARANTINES;

/// Text in the stop reason, and in the start error, of a quarantined member.
const REASON: &str = "diverged from the majority";
/// Approximate frame size of the forged snapshot, in bytes.
const FRAME_BYTES: usize = 1000;

/// Makes one member diverge, once all members agree, and replaces it after its quarantine. Nothing happens if it
/// has no snapshot yet, or if a snapshot from the leader repairs it before the check runs.
pub(crate) async fn run(cluster: &Cluster, operator: &mut Operator) -> Result<(), Finding> {
    let world = cluster.world();
    let victim = world.rng("divergence").one_of(&cluster.members());
    let fault = Fault {
        nemesis: "Divergence".to_owned(),
        description: format!("kill member {} and forge its snapshot, if it has one", victim.0),
        from: cluster.recorder.now(),
        members: vec![victim.0],
        ..Fault::default()
    };
    cluster.recorder.fault(
        fault,
        "Members compare hashes of their state, and one that a majority contradicts must stop.",
    );
    cluster.kill(victim, Crash::Process);
    if let Some((path, other)) = forge_snapshot(cluster, victim).await {
        cluster.mark_diverged(victim);
        world.disk(victim).replace(&path, other).expect("invariant: the snapshot was just read");
    }
    cluster.start(victim);
    if !stops(cluster, victim).await? {
        return Ok(());
    }
    Event::Quarantine.hit();
    // The quarantine must survive a power loss and a restart.
    cluster.kill(victim, Crash::Power);
    cluster.start(victim);
    if !stops(cluster, victim).await? {
        return Err(
            cluster.violation(QUARANTINES, format!("member {victim} restarted despite its quarantine"))
        );
    }
    operator.replace(victim).await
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
async fn stops(cluster: &Cluster, id: MemberId) -> Result<bool, Finding> {
    let mut retry = cluster.recovery();
    let state = |id: MemberId| -> Option<(LogIndex, u64)> {
        cluster.handle(id).map(|store| store.status()).map(|status| (status.applied, status.state_hash))
    };
    while retry.attempt().await {
        if let Some(failure) = cluster.take_failure(id) {
            return if failure.reason.contains(REASON) {
                Ok(true)
            } else {
                Err(cluster.violation(QUARANTINES, failure.reason))
            };
        }
        let mut others = cluster.others(&[id]).into_iter();
        if state(id).is_some_and(|own| others.any(|other| state(other) == Some(own))) {
            return Ok(false);
        }
    }
    Err(cluster.violation(QUARANTINES, format!("divergence of member {id} was not detected")))
}
