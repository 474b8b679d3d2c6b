//! The receiving side of InstallSnapshot: writes the chunks that the leader sends to disk and passes the
//! complete snapshot to openraft.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use store_api::MemberId;
use store_env::{Env, PeerCallError};
use store_probes::Mutant;
use tokio::sync::Mutex;

use crate::encoding::raft_types::Snapshot;
use crate::encoding::raft_values::{PositionWire, VoteWire};
use crate::encoding::rpc::{SnapshotChunk, SnapshotReply, refused};
use crate::maintenance::contradiction;
use crate::state::ReplicaState;
use crate::storage::log_store;
use crate::storage::snapshots::IncomingSnapshot;

/// Receives one snapshot at a time.
pub(crate) struct SnapshotReceiver<E: Env> {
    /// The transfer in progress, if any. A new transfer replaces it. Locked while a chunk is being stored or
    /// the snapshot is being installed.
    incoming: Arc<Mutex<Option<PartialSnapshot<E>>>>,
}

/// A partially received snapshot and the fields that identify its transfer.
struct PartialSnapshot<E: Env> {
    from: MemberId,
    vote: VoteWire,
    last: PositionWire,
    total: u64,
    incoming: IncomingSnapshot<E>,
}

impl<E: Env> PartialSnapshot<E> {
    fn is(&self, from: MemberId, chunk: &SnapshotChunk) -> bool {
        (self.from, self.vote, self.last, self.total) == (from, chunk.vote, chunk.last, chunk.total)
    }
}

impl<E: Env> SnapshotReceiver<E> {
    pub(crate) fn new() -> SnapshotReceiver<E> {
        SnapshotReceiver { incoming: Arc::default() }
    }

    /// Handles one chunk. A chunk may be lost or arrive twice; the reply names the one that is needed next.
    pub(crate) async fn receive(
        &self,
        state: &Arc<ReplicaState<E>>,
        from: MemberId,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotReply, PeerCallError> {
        // The leader pauses after this reply and then sends the chunk again.
        let Ok(mut incoming) = self.incoming.clone().try_lock_owned() else {
            return Ok(SnapshotReply::Installing);
        };
        // Old values cannot be archived during a rebuild, and those of a snapshot may not fit in memory.
        if state.storage.is_rebuilding.load(Ordering::Relaxed) {
            return Ok(SnapshotReply::Installing);
        }
        // Work in a separate task, so that a canceled call neither loses the transfer nor leaves an
        // installation half done.
        let state = state.clone();
        let task = E::Runtime::spawn(async move { store_chunk(&state, &mut incoming, from, chunk).await });
        task.await.unwrap_or_else(|error| Err(refused(error.to_string())))
    }
}

/// Adds a chunk to the transfer in `current`, and installs the snapshot once it is complete.
async fn store_chunk<E: Env>(
    state: &ReplicaState<E>,
    current: &mut Option<PartialSnapshot<E>>,
    from: MemberId,
    chunk: SnapshotChunk,
) -> Result<SnapshotReply, PeerCallError> {
    if crc32c::crc32c(&chunk.data) != chunk.crc {
        return Err(refused("snapshot chunk checksum mismatch"));
    }
    let snapshots = &state.storage.snapshots;
    let disk_failed = |error: std::io::Error| refused(format!("failed to store snapshot: {error}"));
    let restarts = Mutant::SnapshotTransferRestarts.is_active() && chunk.offset == 0;
    let mut transfer = match current.take_if(|transfer| transfer.is(from, &chunk) && !restarts) {
        Some(transfer) => transfer,
        None if is_installed(state, &chunk) => return acknowledge(state, chunk.vote).await,
        None if chunk.offset > 0 => return Ok(SnapshotReply::Next(0)),
        None => {
            if let Some(other) = current.take() {
                snapshots.discard(other.incoming.temporary()).await;
            }
            let (vote, last, total) = (chunk.vote, chunk.last, chunk.total);
            let incoming = snapshots.begin_receive(&state.storage.archive).await.map_err(disk_failed)?;
            PartialSnapshot { from, vote, last, total, incoming }
        }
    };
    if chunk.offset == transfer.incoming.received() {
        let pushed = transfer.incoming.push(chunk.data).await;
        if let Err(error) = pushed {
            snapshots.discard(transfer.incoming.temporary()).await;
            return Err(disk_failed(error));
        }
    }
    let received = transfer.incoming.received();
    if received < transfer.total {
        *current = Some(transfer);
        return Ok(SnapshotReply::Next(received));
    }
    let temporary = transfer.incoming.temporary().to_owned();
    let installed = install(state, transfer).await;
    snapshots.discard(&temporary).await;
    installed
}

/// Returns whether this member follows the chunk's sender and has applied all that its snapshot holds. A leader
/// that missed the reply to the final chunk would otherwise send the whole snapshot again.
fn is_installed<E: Env>(state: &ReplicaState<E>, chunk: &SnapshotChunk) -> bool {
    let receiver = state.raft.server_metrics();
    let vote = VoteWire::of(&receiver.borrow_watched().vote);
    vote == chunk.vote && state.storage.progress.applied() >= chunk.last.index
}

/// Passes a complete snapshot to openraft.
async fn install<E: Env>(
    state: &ReplicaState<E>,
    transfer: PartialSnapshot<E>,
) -> Result<SnapshotReply, PeerCallError> {
    let PartialSnapshot { vote, last, incoming, .. } = transfer;
    let data = incoming.finish().await.map_err(|error| refused(format!("invalid snapshot: {error}")))?;
    let meta = data.file.meta.clone();
    if meta.last_log_id.as_ref().map(PositionWire::of) != Some(last) || last.term > vote.term {
        return Err(refused("snapshot does not match its announced metadata"));
    }
    if let Some(received) = data.received_state.as_ref().map(|received| received.mvcc.view()) {
        contradiction::check_snapshot(state, received).await?;
    }
    if log_store::contains(&state.storage.log, last).await {
        // Only acknowledgments were lost. After a snapshot that ends inside its log, openraft would not apply the
        // entries that follow, so it is merely told that those of the snapshot are committed.
        let end = Some(last.log_id());
        let commit = AppendEntriesRequest {
            vote: vote.vote(),
            prev_log_id: end,
            entries: Vec::new(),
            leader_commit: end,
        };
        if state.raft.append_entries(commit).await.is_ok_and(|response| response.is_ok()) {
            return acknowledge(state, vote).await;
        }
    }
    let response = state
        .raft
        .install_full_snapshot(vote.vote(), Snapshot { meta, snapshot: data })
        .await
        .map_err(|fatal| refused(fatal.to_string()))?;
    acknowledge(state, VoteWire::of(&response.vote)).await
}

/// Reports a snapshot as installed. If it was not needed, the log takes its place, and must be on the disk first.
async fn acknowledge<E: Env>(
    state: &ReplicaState<E>,
    vote: VoteWire,
) -> Result<SnapshotReply, PeerCallError> {
    state.storage.log.flush().await.map_err(|error| refused(error.to_string()))?;
    Ok(SnapshotReply::Installed(vote))
}
