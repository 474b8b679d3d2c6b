//! Backup and restore: reads the state of a running or stopped member, and restores a state into an empty
//! data directory to seed a new cluster. The etcd counterparts are `etcdctl snapshot save` and `etcdutl
//! snapshot restore`.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use store_api::{LogIndex, Member, Revision, Term};
use store_env::{Disk, Env};
use store_log::{Log, LogConfig, LogState};
use store_mvcc::{Archive, Mvcc, Pin, View};

use crate::encoding::envelope::FEATURE_LEVEL;
use crate::encoding::raft_types::{SnapshotMeta, StoredMembership};
use crate::encoding::raft_values::{MembershipWire, PositionWire, founding_membership};
use crate::error::StartError;
use crate::local_store::LocalStore;
use crate::storage::data_dir::{self, LOG_DIR};
use crate::storage::progress::TermStart;
use crate::storage::proposal_dedup::DedupWindow;
use crate::storage::snapshots::{ExtraState, SnapshotStore, applied_log_id};
use crate::storage::state_machine::{BATCH_ENTRIES_MAX, StateMachine};

pub use crate::storage::snapshots::{SNAPSHOT_DIR, position_of};

/// Log index and term of a restored state in its new cluster. An empty cluster's first entry has term 0, so the two
/// cannot be mistaken for each other.
pub const RESTORED_AT: (LogIndex, Term) = (LogIndex(1), Term(1));
/// Approximate frame size of the snapshots written here, in bytes.
const FRAME_BYTES: usize = 64 << 10;

/// Backup operations on a running member.
pub trait Backups: Send + Sync + 'static {
    /// Returns a view of the current state, and a pin that keeps all of its revisions readable.
    fn view(&self) -> (View, Pin);

    /// Requests a snapshot in the data directory, which is written within seconds. Returns the lowest log
    /// index that the snapshot is guaranteed to cover.
    fn request_snapshot(&self) -> LogIndex;
}

impl<E: Env> Backups for LocalStore<E> {
    fn view(&self) -> (View, Pin) {
        let view = self.components.state.storage.reader.view();
        let pin = self.components.state.storage.archive.pin(&view);
        (view, pin)
    }

    fn request_snapshot(&self) -> LogIndex {
        self.components.state.storage.snapshot_requested.store(true, Ordering::Relaxed);
        self.components.state.storage.reader.view().applied().0
    }
}

/// Reads the state of a stopped member by replaying its entire log on top of its latest snapshot.
///
/// The result contains every write that this member acknowledged, and possibly some uncommitted ones. The
/// caller must hold the directory lock. Fails if the directory is uninitialized or quarantined.
pub async fn read_data_dir<E: Env>(env: &E) -> io::Result<Mvcc> {
    if data_dir::owner(env.disk()).await.map_err(io::Error::other)?.is_none() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no member has run in this directory"));
    }
    data_dir::check_quarantine(env).await.map_err(io::Error::other)?;
    Ok(read(env).await.map_err(io::Error::other)?.state)
}

/// The contents of a data directory.
pub(crate) struct DataDirContents {
    /// The state after applying the last log entry.
    pub(crate) state: Mvcc,
    pub(crate) log: LogState,
    pub(crate) membership: MembershipWire,
    /// The first index of each term, starting at the last entry of the snapshot.
    pub(crate) terms: Vec<(LogIndex, Term)>,
    /// The revision after the last entry known to be committed.
    pub(crate) committed_revision: Revision,
    /// The last entry covered by the snapshot.
    pub(crate) snapshot_at: LogIndex,
}

/// Loads the latest snapshot and replays the log.
pub(crate) async fn read<E: Env>(env: &E) -> Result<DataDirContents, StartError> {
    let failed = |source| StartError::Io { what: "failed to read the state", source };
    let (log, recovered) = Log::open(env, Path::new(LOG_DIR), LogConfig::default()).await?;
    let snapshots = SnapshotStore::open(env).await.map_err(failed)?;
    let archive = Arc::new(Archive::in_memory());
    let found = snapshots.newest(&archive).await.map_err(failed)?;
    let mut machine = StateMachine::for_replay(found, archive, log.clone(), snapshots, FEATURE_LEVEL);
    let snapshot_at = machine.view().applied().0;
    if recovered.state.purged.is_some_and(|purged| purged.index > snapshot_at) {
        return Err(StartError::Damaged(
            "there is a gap between the latest valid snapshot and the log".to_owned(),
        ));
    }
    let mut terms: Vec<(LogIndex, Term)> = Vec::new();
    if snapshot_at > LogIndex(0) {
        terms.push(machine.view().applied());
    }
    let committed = recovered.state.committed.map(|committed| committed.index);
    let mut committed_revision = machine.newest_revision();
    loop {
        let read = machine.read_next(BATCH_ENTRIES_MAX).await.map_err(failed)?;
        if read.is_empty() {
            break;
        }
        for entry in read {
            let PositionWire { term, index } = PositionWire::of(&entry.log_id);
            if terms.last().is_none_or(|(_, before)| *before != term) {
                terms.push((index, term));
            }
            machine.apply_one(entry).map_err(failed)?;
            if committed.is_some_and(|committed| index <= committed) {
                committed_revision = machine.newest_revision();
            }
        }
    }
    log.close().await;
    let membership = MembershipWire::of(machine.membership());
    let state = machine.into_state().ok_or_else(|| failed(io::Error::other("the state is still in use")))?;
    Ok(DataDirContents { state, log: recovered.state, membership, terms, committed_revision, snapshot_at })
}

/// Writes `state`, which must be at [`RESTORED_AT`], into an empty data directory as the initial state of a
/// new cluster of `members`. Every member must be restored from the same state.
pub async fn restore<E: Env>(env: &E, state: &Mvcc, members: &[Member]) -> io::Result<()> {
    let names = env.disk().list(Path::new("")).await?;
    if !names.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("data directory is not empty: found {:?}", names[0]),
        ));
    }
    let view = state.view();
    let at = applied_log_id(view.applied());
    let membership = founding_membership(members).map_err(io::Error::other)?;
    let extra = ExtraState {
        membership: StoredMembership::new(at, membership),
        window: DedupWindow::default(),
        term_start: TermStart { term: view.applied().1, revision: view.revision() },
    };
    let meta = SnapshotMeta { last_log_id: at, last_membership: extra.membership.clone() };
    let snapshots = SnapshotStore::open(env).await?;
    snapshots.write(view.snapshot(extra.to_bytes(), FRAME_BYTES), meta, 0).await?;
    Ok(())
}

/// Writes `state` in the snapshot file format, without membership or other Raft metadata. Returns the number
/// of bytes written.
pub async fn write_frames(state: &View, out: &mut (dyn Write + Send)) -> io::Result<u64> {
    let mut writer = state.snapshot(Bytes::new(), FRAME_BYTES);
    let mut bytes = 0;
    while let Some(frame) = writer.next().await.map_err(io::Error::other)? {
        out.write_all(&frame)?;
        bytes += frame.len() as u64;
    }
    Ok(bytes)
}

/// Like [`write_frames`], but returns the snapshot in memory.
pub async fn frames(state: &View) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    write_frames(state, &mut out).await?;
    Ok(out)
}
