//! Snapshot files: written in the background, verified, and retained two at a time. The etcd counterpart is
//! `server/etcdserver/api/snap`.
//!
//! A file consists of `store-mvcc` frames, protected by their checksums and digest. It is written under a
//! temporary name and renamed once it is complete and durable. A file with a final name was therefore valid
//! at some point, and reading it shows whether it still is.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::AsyncRuntime;
use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Revision, Term};
use store_env::{Disk, DiskFile, Env, OpenMode};
use store_mvcc::{Archive, HistoryError, Mvcc, SnapshotReader, SnapshotWriter, View};
use store_probes::Probe;

use crate::deadline::PROGRESS_INTERVAL;
use crate::encoding::codec;
use crate::encoding::raft_types::{RaftLogId, SnapshotMeta, StoredMembership};
use crate::encoding::raft_values::{Incarnations, PositionWire, StoredMembershipWire, incarnations};
use crate::storage::progress::TermStart;
use crate::storage::proposal_dedup::{DedupWindow, WindowWire};

/// The snapshot directory, relative to the data directory.
pub const SNAPSHOT_DIR: &str = "snapshots";
/// Number of complete snapshots retained.
const KEPT: usize = 2;
/// Size of each read and write, in bytes.
const IO_BYTES: usize = 1 << 20;
/// Maximum pause after one write. It keeps a snapshot on a busy member from falling far behind the log.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The format of [`ExtraWire`], followed by whether a batched entry was applied and by the incarnations.
const EXTRA_FORMAT: u8 = 3;

/// The replicated state that is not part of `store-mvcc`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExtraState {
    pub(crate) membership: StoredMembership,
    pub(crate) window: DedupWindow,
    pub(crate) term_start: TermStart,
}

#[derive(Serialize, Deserialize)]
struct ExtraWire {
    membership: StoredMembershipWire,
    window: WindowWire,
    term_start: TermStart,
}

impl ExtraState {
    pub(crate) fn to_bytes(&self) -> Bytes {
        let wire = ExtraWire {
            membership: StoredMembershipWire::of(&self.membership),
            window: self.window.to_wire(),
            term_start: self.term_start,
        };
        codec::encode(
            EXTRA_FORMAT,
            &(wire, self.window.is_batched(), incarnations(self.membership.membership())),
        )
    }

    fn from_bytes(bytes: &[u8]) -> io::Result<ExtraState> {
        let (wire, batched, incarnations): (ExtraWire, bool, Incarnations) =
            codec::decode(EXTRA_FORMAT, bytes).map_err(io::Error::other)?;
        Ok(ExtraState {
            membership: wire.membership.into_stored(&incarnations).map_err(io::Error::other)?,
            window: DedupWindow::from_wire(wire.window, batched),
            term_start: wire.term_start,
        })
    }
}

/// The replicated state loaded from a snapshot.
#[derive(Debug)]
pub(crate) struct Restored {
    pub(crate) mvcc: Mvcc,
    pub(crate) extra: ExtraState,
}

impl Restored {
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: applied_log_id(self.mvcc.view().applied()),
            last_membership: self.extra.membership.clone(),
        }
    }

    fn from_reader(reader: SnapshotReader) -> io::Result<Restored> {
        let (mvcc, extra) = reader.finish().map_err(io::Error::other)?;
        Ok(Restored { mvcc, extra: ExtraState::from_bytes(&extra)? })
    }
}

/// Converts the last applied position to an openraft log ID.
pub(crate) fn applied_log_id((index, term): (LogIndex, Term)) -> Option<RaftLogId> {
    (index > LogIndex(0)).then(|| PositionWire { term, index }.log_id())
}

/// The length and CRC32C of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub(crate) bytes: u64,
    crc: u32,
}

impl Checksum {
    fn add(&mut self, data: &[u8]) {
        self.bytes += data.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, data);
    }
}

/// A complete snapshot on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) sum: Checksum,
    pub(crate) meta: SnapshotMeta,
}

/// The snapshot handle passed through openraft.
#[derive(Debug)]
pub(crate) struct SnapshotData {
    pub(crate) file: SnapshotFile,
    /// The decoded state of a snapshot just received from the leader. Its file keeps a temporary name until
    /// it is installed, because only then has openraft removed conflicting log entries.
    pub(crate) received_state: Option<Box<Restored>>,
}

/// Selects the old values that move to the history database while a snapshot is loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offload {
    /// Keep all values in memory.
    Nothing,
    /// Move the values that exceed the memory budget.
    Excess,
    /// Move all values.
    Everything,
}

/// The snapshot directory.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore<E: Env> {
    env: E,
    dir: PathBuf,
}

/// A snapshot being received from the leader.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot<E: Env> {
    file: <E::Disk as Disk>::File,
    temporary: PathBuf,
    reader: SnapshotReader,
    /// Receives old values during the transfer.
    archive: Arc<Archive>,
    /// Whether the archive failed to accept old values, which then stay in memory.
    archive_failed: bool,
    received: Checksum,
}

impl<E: Env> SnapshotStore<E> {
    /// Opens the directory and removes leftover temporary files.
    pub(crate) async fn open(env: &E) -> io::Result<SnapshotStore<E>> {
        let dir = PathBuf::from(SNAPSHOT_DIR);
        env.disk().create_dir_all(&dir).await?;
        let store = SnapshotStore { env: env.clone(), dir };
        for name in store.env.disk().list(&store.dir).await? {
            if name.extension().is_some_and(|extension| extension == "temporary") {
                store.env.disk().remove(&store.dir.join(name)).await?;
            }
        }
        // A killed process may have left a rename that is not yet durable. Sync it before the log is purged
        // based on that snapshot.
        store.env.disk().sync_dir(&store.dir).await?;
        Ok(store)
    }

    /// Loads the latest valid snapshot. Corrupt files are renamed to `*.damaged` for later inspection. An
    /// I/O error is returned instead, because it may be transient.
    pub(crate) async fn newest(
        &self,
        archive: &Arc<Archive>,
    ) -> io::Result<Option<(SnapshotFile, Restored)>> {
        for path in self.files().await?.into_iter().rev() {
            let mut loaded = self.load(&path, archive, Offload::Excess).await;
            if loaded.as_ref().is_err_and(is_damaged_history) {
                tracing::error!("history database does not match snapshot; rebuilding");
                archive.begin_rebuild().await.map_err(io::Error::other)?;
                archive.finish_rebuild(Revision(0));
                loaded = self.load(&path, archive, Offload::Excess).await;
            }
            match loaded {
                Ok((sum, restored)) => {
                    let meta = restored.meta();
                    return Ok(Some((SnapshotFile { path, sum, meta }, restored)));
                }
                // The file may be intact, and the only one that covers the purged log.
                Err(error) if error.raw_os_error().is_some() => {
                    return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
                }
                Err(error) => {
                    tracing::error!(file = %path.display(), %error, "moving unreadable snapshot aside");
                    Probe::SnapshotSetAside.hit();
                    archive.reset();
                    self.env.disk().rename(&path, &path.with_extension("damaged")).await?;
                    self.env.disk().sync_dir(&self.dir).await?;
                }
            }
        }
        Ok(None)
    }

    /// Loads a snapshot file, moving old values to `archive` as selected by `offload`.
    pub(crate) async fn load(
        &self,
        path: &Path,
        archive: &Arc<Archive>,
        offload: Offload,
    ) -> io::Result<(Checksum, Restored)> {
        let file = self.env.disk().open(path, OpenMode::Read).await?;
        let mut reader = SnapshotReader::with_archive(archive.clone());
        let mut sum = Checksum::default();
        let mut reported_at = self.env.now();
        loop {
            if self.env.now().since(reported_at) >= PROGRESS_INTERVAL {
                reported_at = self.env.now();
                tracing::info!(file = %path.display(), read_bytes = sum.bytes, "loading a snapshot");
            }
            let bytes = file.read_at(sum.bytes, IO_BYTES).await?;
            if bytes.is_empty() {
                break;
            }
            reader.push(&bytes).map_err(io::Error::other)?;
            sum.add(&bytes);
            match offload {
                Offload::Nothing => {}
                Offload::Excess => move_excess(archive, reader.view()).await.map_err(io::Error::other)?,
                Offload::Everything => archive.refill(&reader.view()).await.map_err(io::Error::other)?,
            }
        }
        Ok((sum, Restored::from_reader(reader)?))
    }

    /// Loads a snapshot file with all of its values in memory.
    pub(crate) async fn load_in_memory(&self, path: &Path) -> io::Result<Restored> {
        Ok(self.load(path, &Arc::new(Archive::in_memory()), Offload::Nothing).await?.1)
    }

    /// Writes a snapshot and verifies it by reading it back. The file is durable on return.
    ///
    /// After each MiB it pauses for `slowdown` times as long as that took, which leaves the thread and the disk to the
    /// WAL however fast they are.
    pub(crate) async fn write(
        &self,
        mut frames: SnapshotWriter,
        meta: SnapshotMeta,
        slowdown: u32,
    ) -> io::Result<SnapshotFile> {
        let (index, term) = frames.applied();
        let temporary = self.temporary("building");
        let written = self.write_frames(&temporary, &mut frames, slowdown).await;
        if written.is_err() {
            // Free the space used by the partial file.
            self.discard(&temporary).await;
        }
        let sum = written?;
        let path = self.keep(&temporary, index, term).await?;
        Ok(SnapshotFile { path, sum, meta })
    }

    /// Writes, syncs and verifies all frames.
    async fn write_frames(
        &self,
        temporary: &Path,
        frames: &mut SnapshotWriter,
        slowdown: u32,
    ) -> io::Result<Checksum> {
        let file = self.env.disk().open(temporary, OpenMode::CreateNew).await?;
        let mut batch = Vec::with_capacity(IO_BYTES);
        let mut written = Checksum::default();
        let mut resumed = self.env.now();
        loop {
            let frame = frames.next().await.map_err(|error| match error {
                HistoryError::NoSpace => io::Error::new(io::ErrorKind::StorageFull, error),
                error => io::Error::other(error),
            })?;
            batch.extend_from_slice(frame.as_deref().unwrap_or_default());
            if batch.len() >= IO_BYTES || frame.is_none() {
                let offset = written.bytes;
                written.add(&batch);
                let chunk = std::mem::replace(&mut batch, Vec::with_capacity(IO_BYTES));
                // Sync incrementally: one large fsync would stall WAL writes.
                file.write_at_and_sync(offset, Bytes::from(chunk)).await?;
                if frame.is_some() {
                    E::Runtime::sleep((self.env.now().since(resumed) * slowdown).min(PAUSE_MAX)).await;
                    resumed = self.env.now();
                }
            }
            if frame.is_none() {
                break;
            }
        }
        self.verify(&file, written, Duration::ZERO).await?;
        Ok(written)
    }

    /// Starts receiving a snapshot from a peer. Only one can be in progress at a time.
    pub(crate) async fn begin_receive(&self, archive: &Arc<Archive>) -> io::Result<IncomingSnapshot<E>> {
        let temporary = self.temporary("arriving");
        let file = self.env.disk().open(&temporary, OpenMode::CreateNew).await?;
        archive.begin_incoming();
        let (reader, archive) = (SnapshotReader::with_archive(archive.clone()), archive.clone());
        Ok(IncomingSnapshot {
            file,
            temporary,
            reader,
            archive,
            archive_failed: false,
            received: Checksum::default(),
        })
    }

    /// Gives a received snapshot its final name, so that the next start loads it.
    pub(crate) async fn adopt(
        &self,
        file: SnapshotFile,
        (index, term): (LogIndex, Term),
    ) -> io::Result<SnapshotFile> {
        let path = self.keep(&file.path, index, term).await?;
        Ok(SnapshotFile { path, ..file })
    }

    /// Removes a temporary snapshot file if it exists.
    pub(crate) async fn discard(&self, temporary: &Path) {
        match self.env.disk().remove(temporary).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "failed to remove temporary snapshot");
            }
            _ => {}
        }
    }

    /// Opens a snapshot file for reading.
    pub(crate) async fn file(&self, path: &Path) -> io::Result<<E::Disk as Disk>::File> {
        self.env.disk().open(path, OpenMode::Read).await
    }

    /// Returns the total size of all snapshots, in bytes.
    pub(crate) async fn disk_bytes(&self) -> io::Result<u64> {
        let mut total = 0;
        for path in self.files().await? {
            total += self.env.disk().open(&path, OpenMode::Read).await?.size().await?;
        }
        Ok(total)
    }

    /// Verifies a snapshot's checksum, bypassing the page cache and sleeping for `pause` after each MiB.
    pub(crate) async fn scrub(&self, snapshot: &SnapshotFile, pause: Duration) -> io::Result<()> {
        let file = self.file(&snapshot.path).await?;
        file.drop_page_cache().await;
        self.verify(&file, snapshot.sum, pause).await
    }

    /// Verifies that the file matches the length and checksum that were `written`.
    async fn verify(
        &self,
        file: &<E::Disk as Disk>::File,
        written: Checksum,
        pause: Duration,
    ) -> io::Result<()> {
        let mut found = Checksum::default();
        while found.bytes < written.bytes {
            let read = file.read_at(found.bytes, IO_BYTES).await?;
            if read.is_empty() {
                break;
            }
            found.add(&read);
            if !pause.is_zero() {
                E::Runtime::sleep(pause).await;
            }
        }
        if found != written {
            return Err(io::Error::other("snapshot checksum mismatch"));
        }
        Ok(())
    }

    /// Renames a complete file to its final name and removes all but the latest [`KEPT`] snapshots.
    async fn keep(&self, temporary: &Path, index: LogIndex, term: Term) -> io::Result<PathBuf> {
        let path = self.dir.join(format!("{:020}-{:020}.snapshot", index.0, term.0));
        let disk = self.env.disk();
        disk.rename(temporary, &path).await?;
        disk.sync_dir(&self.dir).await?;
        let files = self.files().await?;
        let surplus = files.len().saturating_sub(KEPT);
        for old in files.into_iter().take(surplus).filter(|old| *old != path) {
            match disk.remove(&old).await {
                // A local snapshot and a received one can be completed at the same time.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        disk.sync_dir(&self.dir).await?;
        Ok(path)
    }

    /// Lists the complete snapshots, oldest first.
    async fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files: Vec<(LogIndex, PathBuf)> = self
            .env
            .disk()
            .list(&self.dir)
            .await?
            .into_iter()
            .filter_map(|name| Some((position_of(&name)?, self.dir.join(name))))
            .collect();
        files.sort();
        Ok(files.into_iter().map(|(_, path)| path).collect())
    }

    fn temporary(&self, what: &str) -> PathBuf {
        self.dir.join(format!("{what}-{:016x}.temporary", self.env.random()))
    }
}

impl<E: Env> IncomingSnapshot<E> {
    pub(crate) fn received(&self) -> u64 {
        self.received.bytes
    }

    /// Fails if the transfer must start over, because values that it has archived are gone.
    fn check_history(&self) -> io::Result<()> {
        if !self.archive.is_incoming_intact() {
            return Err(io::Error::other("history database was rebuilt during the snapshot transfer"));
        }
        Ok(())
    }

    /// Appends the next chunk.
    pub(crate) async fn push(&mut self, data: Bytes) -> io::Result<()> {
        self.check_history()?;
        self.reader.push(&data).map_err(io::Error::other)?;
        let offset = self.received.bytes;
        self.received.add(&data);
        self.file.write_at(offset, data).await?;
        self.archive_old_values().await;
        Ok(())
    }

    /// Moves old values that exceed the memory budget to the history database.
    async fn archive_old_values(&mut self) {
        if self.archive_failed {
            return;
        }
        let (archive, view) = (self.archive.clone(), self.reader.view());
        // Use a separate task, so that a canceled caller cannot leave the move half done.
        let moved = E::Runtime::spawn(async move { archive.advance_incoming(view).await }).await;
        if !matches!(moved, Ok(Ok(_))) {
            tracing::warn!("failed to archive old values of incoming snapshot; keeping them in memory");
            self.archive_failed = true;
        }
    }

    /// Verifies and syncs the complete snapshot, which keeps its temporary name.
    pub(crate) async fn finish(self) -> io::Result<SnapshotData> {
        self.check_history()?;
        let restored = Restored::from_reader(self.reader)?;
        self.file.sync_data().await?;
        let file = SnapshotFile { path: self.temporary, sum: self.received, meta: restored.meta() };
        Ok(SnapshotData { file, received_state: Some(Box::new(restored)) })
    }

    /// Returns the path of the file until it is installed.
    pub(crate) fn temporary(&self) -> &Path {
        &self.temporary
    }
}

/// Moves excess old values to the history database. If the disk is full or failing, they stay in memory.
async fn move_excess(archive: &Archive, view: View) -> Result<(), HistoryError> {
    loop {
        match archive.advance(view.clone()).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error @ HistoryError::Damaged(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "failed to archive old values; keeping them in memory");
                return Ok(());
            }
        }
    }
}

fn is_damaged_history(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<HistoryError>());
    matches!(inner, Some(HistoryError::Damaged(_)))
}

/// Parses the last covered log index from a snapshot file name. Returns `None` for any other file.
pub fn position_of(name: &Path) -> Option<LogIndex> {
    let (index, _term) = name.to_str()?.strip_suffix(".snapshot")?.split_once('-')?;
    index.parse().ok().map(LogIndex)
}
