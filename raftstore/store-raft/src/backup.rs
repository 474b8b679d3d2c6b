//! Backups: the state of a member that runs, of one that is stopped, and a state put into an empty data
//! folder, for a new cluster to begin with.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use store_api::{LogIndex, Member, Revision, Term};
use store_env::{Disk, Env};
use store_log::{Log, LogConfig, LogState};
use store_mvcc::{Archive, Mvcc, Pin, View, WatchHub};

use crate::envelope::FEATURE_LEVEL;
use crate::folder::{self, LOG_DIR};
use crate::log_store::LogStore;
use crate::progress::{Progress, TermStart};
use crate::replica::{Door, StartError};
use crate::snapshots::{Extra, SnapshotStore, applied_log_id};
pub use crate::snapshots::{SNAPSHOT_DIR, position_of};
use crate::state_machine::{Current, Outside, StateMachine};
use crate::types::{SnapshotMeta, StoredMembership};
use crate::window::Window;
use crate::wire::{MembershipWire, PositionWire};

/// Where a state that is planted stands in the log of its new cluster.
pub const RESTORED_AT: (LogIndex, Term) = (LogIndex(1), Term(1));
/// About how many bytes a frame of a planted snapshot has.
const FRAME_BYTES: usize = 64 << 10;
/// How many entries are replayed at a time.
const REPLAYED_AT_ONCE: u64 = 512;

/// What whoever makes backups asks of a running member.
pub trait Backups: Send + Sync + 'static {
    /// The state as it is now; while the pin lives, all its revisions can be read.
    fn view(&self) -> (View, Pin);

    /// Has a snapshot written to the data folder within seconds, and says which entry it will cover at
    /// least.
    fn request_snapshot(&self) -> LogIndex;
}

impl<E: Env> Backups for Door<E> {
    fn view(&self) -> (View, Pin) {
        let view = self.node.shared.reader.view();
        let pin = self.node.shared.archive.pin(&view);
        (view, pin)
    }

    fn request_snapshot(&self) -> LogIndex {
        self.node.shared.snapshot_wanted.store(true, Ordering::Relaxed);
        self.node.shared.reader.view().applied().0
    }
}

/// The state of a member that is stopped: its newest snapshot and all of its log. So it has all that was
/// acknowledged with this member's help, and perhaps a little that was not acknowledged to anybody.
/// Whoever holds the folder's lock may ask. Fails for a folder that is no member's, or is quarantined.
pub async fn read_data_dir<E: Env>(env: &E) -> io::Result<Mvcc> {
    if folder::owner(env.disk()).await.map_err(io::Error::other)?.is_none() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no member has ever run on it"));
    }
    folder::check_quarantine(env).await.map_err(io::Error::other)?;
    Ok(read(env).await.map_err(io::Error::other)?.state)
}

/// What a data folder holds.
pub(crate) struct Read {
    /// After the last entry of the log.
    pub(crate) state: Mvcc,
    pub(crate) log: LogState,
    pub(crate) membership: MembershipWire,
    /// Where terms begin, from the end of the snapshot on.
    pub(crate) terms: Vec<(LogIndex, Term)>,
    /// The revision after the last entry that is known to be committed.
    pub(crate) committed_revision: Revision,
    pub(crate) must_catch_up: bool,
    /// The last entry that the snapshot covers.
    pub(crate) snapshot_at: LogIndex,
}

/// Reads a data folder.
pub(crate) async fn read<E: Env>(env: &E) -> Result<Read, StartError> {
    let failed = |source| StartError::Io { what: "reading the state", source };
    let (log, recovered) = Log::open(env, Path::new(LOG_DIR), LogConfig::default()).await?;
    let snapshots = SnapshotStore::open(env).await.map_err(failed)?;
    let archive = Arc::new(Archive::in_memory());
    let found = snapshots.newest(&archive).await.map_err(failed)?;
    let outside = |mvcc: &Mvcc| Outside {
        boot: 0,
        feature_level: FEATURE_LEVEL,
        levels: Arc::default(),
        hub: Arc::new(WatchHub::new(mvcc.reader())),
        progress: Arc::new(Progress::default()),
    };
    let mut machine = StateMachine::new(found, archive, outside, snapshots, Current::default(), FRAME_BYTES);
    let snapshot_at = machine.view().applied().0;
    if recovered.state.purged.is_some_and(|purged| purged.index > snapshot_at) {
        return Err(StartError::Damaged(
            "the log begins behind the newest snapshot that is whole".to_owned(),
        ));
    }
    let mut terms: Vec<(LogIndex, Term)> = Vec::new();
    if snapshot_at > LogIndex(0) {
        terms.push(machine.view().applied());
    }
    let committed = recovered.state.committed.map(|committed| committed.index);
    let mut committed_revision = machine.newest_revision();
    let last = recovered.state.last.map_or(LogIndex(0), |last| last.index);
    let entries = LogStore::new(log.clone(), Arc::default());
    let mut next = LogIndex(snapshot_at.0 + 1);
    loop {
        let end = LogIndex(last.0 + 1).min(LogIndex(next.0 + REPLAYED_AT_ONCE));
        let read = if next < end { entries.read(next, end).await.map_err(failed)? } else { Vec::new() };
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
            next = LogIndex(index.0 + 1);
        }
    }
    log.close().await;
    let membership = MembershipWire::of(machine.membership());
    let state = machine.into_state().ok_or_else(|| failed(io::Error::other("the state is still in use")))?;
    Ok(Read {
        state,
        log: recovered.state,
        membership,
        terms,
        committed_revision,
        must_catch_up: recovered.must_catch_up,
        snapshot_at,
    })
}

/// Puts a state, which stands at [`RESTORED_AT`], into an empty data folder, for a new cluster of
/// `members`: each of them gets the same.
pub async fn restore<E: Env>(env: &E, state: &Mvcc, members: &[Member]) -> io::Result<()> {
    let names = env.disk().list(Path::new("")).await?;
    if !names.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("the data folder is not empty: there is {:?}", names[0]),
        ));
    }
    let view = state.view();
    let at = applied_log_id(view.applied());
    let membership = MembershipWire {
        voters: vec![members.iter().map(|member| member.id).collect()],
        members: members.iter().map(|member| (member.id, member.clone())).collect(),
    };
    let membership = membership.into_membership().map_err(io::Error::other)?;
    let extra = Extra {
        membership: StoredMembership::new(at, membership),
        window: Window::default(),
        term_start: TermStart { term: view.applied().1, revision: view.revision() },
    };
    let meta = SnapshotMeta { last_log_id: at, last_membership: extra.membership.clone() };
    let snapshots = SnapshotStore::open(env).await?;
    snapshots.write(view.snapshot(extra.to_bytes(), FRAME_BYTES), meta).await?;
    Ok(())
}

/// Writes a snapshot file of `state`, as a member writes it but without a cluster's own part. Returns its length.
pub async fn write_frames(state: &View, out: &mut (dyn Write + Send)) -> io::Result<u64> {
    let mut writer = state.snapshot(Bytes::new(), FRAME_BYTES);
    let mut bytes = 0;
    while let Some(frame) = writer.next().await.map_err(io::Error::other)? {
        out.write_all(&frame)?;
        bytes += frame.len() as u64;
    }
    Ok(bytes)
}

/// The same in memory.
pub async fn frames(state: &View) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    write_frames(state, &mut out).await?;
    Ok(out)
}
