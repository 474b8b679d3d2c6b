//! The receiving side of InstallSnapshot: writes the chunks that the leader sends to disk and passes the
//! complete snapshot to openraft.

use std::sync::Arc;

use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use store_api::MemberId;
use store_env::{Env, PeerCallError};

use crate::encoding::raft_types::Snapshot;
use crate::encoding::raft_values::{PositionWire, VoteWire};
use crate::encoding::rpc::{SnapshotChunk, SnapshotReply, refused};
use crate::maintenance::contradiction;
use crate::state::ReplicaState;
use crate::storage::snapshots::IncomingSnapshot;

/// Receives one snapshot at a time.
pub(crate) struct SnapshotReceiver<E: Env> {
    /// The transfer in progress, if any. A new transfer replaces it.
    incoming: Mutex<Option<PartialSnapshot<E>>>,
    /// The last entry of the snapshot being installed, if any. Shared with the install task.
    installing: Arc<Mutex<Option<PositionWire>>>,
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
        SnapshotReceiver { incoming: Mutex::new(None), installing: Arc::default() }
    }

    /// Handles one chunk.
    pub(crate) async fn receive(
        &self,
        state: &Arc<ReplicaState<E>>,
        from: MemberId,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotReply, PeerCallError> {
        if let Some(reply) = self.reply_to_resend(state, &chunk) {
            return Ok(reply);
        }
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(refused("snapshot chunk checksum mismatch"));
        }
        let snapshots = &state.storage.snapshots;
        let disk_failed = |error: std::io::Error| refused(format!("failed to store snapshot: {error}"));
        // Take the transfer out of the mutex, so that no lock is held during disk I/O.
        let before = self.incoming.lock().take();
        let mut transfer = match before {
            Some(transfer) if transfer.is(from, &chunk) && chunk.offset > 0 => transfer,
            other => {
                if let Some(other) = other {
                    snapshots.discard(other.incoming.temporary()).await;
                }
                if chunk.offset > 0 {
                    return Ok(SnapshotReply::Next(0));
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
            *self.incoming.lock() = Some(transfer);
            return Ok(SnapshotReply::Next(received));
        }
        // Install in a separate task, so that a canceled call cannot leave it half done.
        *self.installing.lock() = Some(transfer.last);
        let (state, installing) = (state.clone(), self.installing.clone());
        let task = E::Runtime::spawn(async move {
            let temporary = transfer.incoming.temporary().to_owned();
            let installed = install(&state, transfer).await;
            state.storage.snapshots.discard(&temporary).await;
            *installing.lock() = None;
            installed
        });
        task.await.unwrap_or_else(|error| Err(refused(error.to_string())))
    }

    /// Returns the reply to a resent final chunk if its snapshot is being installed or already was.
    fn reply_to_resend(&self, state: &ReplicaState<E>, chunk: &SnapshotChunk) -> Option<SnapshotReply> {
        let is_last = chunk.offset > 0 && chunk.offset + chunk.data.len() as u64 >= chunk.total;
        if !is_last {
            return None;
        }
        if *self.installing.lock() == Some(chunk.last) {
            return Some(SnapshotReply::Installing);
        }
        let incoming = self.incoming.lock().is_some();
        if incoming || state.storage.progress.applied() < chunk.last.index {
            return None;
        }
        let receiver = state.raft.server_metrics();
        let vote = VoteWire::of(&receiver.borrow_watched().vote);
        Some(SnapshotReply::Installed(vote))
    }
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
    let response = state
        .raft
        .install_full_snapshot(vote.vote(), Snapshot { meta, snapshot: data })
        .await
        .map_err(|fatal| refused(fatal.to_string()))?;
    Ok(SnapshotReply::Installed(VoteWire::of(&response.vote)))
}
