//! Snapshots as files: written beside the store while it goes on, verified, kept two at a time.
//!
//! A file is the frames of `store-mvcc`, whose checksums and digest cover it. It grows under a name of
//! its own and gets its final one, by rename, when it is whole and durable; so a file with a final name
//! was whole once, and whether it still is, reading it tells.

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

use crate::codec;
use crate::progress::TermStart;
use crate::types::{RaftLogId, SnapshotMeta, StoredMembership};
use crate::window::{Window, WindowWire};
use crate::wire::{PositionWire, StoredMembershipWire};

/// Where a member's snapshots are in its data folder.
pub const SNAPSHOT_DIR: &str = "snapshots";
/// How many whole ones are kept.
const KEPT: usize = 2;
/// How much is read and written at a time.
const IO_BYTES: usize = 1 << 20;
const EXTRA_FORMAT: u8 = 1;
/// The same, of a state in which an entry has carried several proposals.
const GATHERED_EXTRA_FORMAT: u8 = 2;

/// What the replicated state has beside `store-mvcc`'s.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extra {
    pub(crate) membership: StoredMembership,
    pub(crate) window: Window,
    pub(crate) term_start: TermStart,
}

#[derive(Serialize, Deserialize)]
struct ExtraWire {
    membership: StoredMembershipWire,
    window: WindowWire,
    term_start: TermStart,
}

impl Extra {
    pub(crate) fn to_bytes(&self) -> Bytes {
        let wire = ExtraWire {
            membership: StoredMembershipWire::of(&self.membership),
            window: self.window.to_wire(),
            term_start: self.term_start,
        };
        let gathered = self.window.is_gathered();
        codec::encode(if gathered { GATHERED_EXTRA_FORMAT } else { EXTRA_FORMAT }, &wire)
    }

    fn of_bytes(bytes: &[u8]) -> io::Result<Extra> {
        let gathered = bytes.first() == Some(&GATHERED_EXTRA_FORMAT);
        let format = if gathered { GATHERED_EXTRA_FORMAT } else { EXTRA_FORMAT };
        let wire: ExtraWire = codec::decode(format, bytes).map_err(io::Error::other)?;
        Ok(Extra {
            membership: wire.membership.into_stored().map_err(io::Error::other)?,
            window: Window::of_wire(wire.window, gathered),
            term_start: wire.term_start,
        })
    }
}

/// The replicated state that a snapshot described.
#[derive(Debug)]
pub(crate) struct Restored {
    pub(crate) mvcc: Mvcc,
    pub(crate) extra: Extra,
}

impl Restored {
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: applied_log_id(self.mvcc.view().applied()),
            last_membership: self.extra.membership.clone(),
        }
    }

    fn of_reader(reader: SnapshotReader) -> io::Result<Restored> {
        let (mvcc, extra) = reader.finish().map_err(io::Error::other)?;
        Ok(Restored { mvcc, extra: Extra::of_bytes(&extra)? })
    }
}

/// openraft's id of the last applied entry.
pub(crate) fn applied_log_id((index, term): (LogIndex, Term)) -> Option<RaftLogId> {
    (index > LogIndex(0)).then(|| PositionWire { term, index }.log_id())
}

/// How many bytes a file has, and their checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    pub(crate) bytes: u64,
    crc: u32,
}

impl Sum {
    fn add(&mut self, data: &[u8]) {
        self.bytes += data.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, data);
    }
}

/// A whole snapshot on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) sum: Sum,
    pub(crate) meta: SnapshotMeta,
}

/// A snapshot as it passes through openraft.
#[derive(Debug)]
pub(crate) struct SnapshotData {
    pub(crate) file: SnapshotFile,
    /// For one that has just arrived: the state it describes. Its file has a temporary name until it is
    /// installed, because only then has openraft removed the entries of the log that contradict it.
    pub(crate) arrived: Option<Box<Restored>>,
}

/// Which old values leave memory for history while a snapshot is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moving {
    /// None.
    Nothing,
    /// Those that memory has no room for.
    Excess,
    /// All.
    Everything,
}

/// The folder of snapshots.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore<E: Env> {
    env: E,
    dir: PathBuf,
}

/// A snapshot that is arriving.
#[derive(Debug)]
pub(crate) struct Arriving<E: Env> {
    file: <E::Disk as Disk>::File,
    temporary: PathBuf,
    reader: SnapshotReader,
    /// Takes old values while the rest arrives.
    archive: Arc<Archive>,
    /// It does not take them: they stay in memory.
    is_declined: bool,
    received: Sum,
}

impl<E: Env> SnapshotStore<E> {
    /// Opens the folder and removes what was left unfinished.
    pub(crate) async fn open(env: &E) -> io::Result<SnapshotStore<E>> {
        let dir = PathBuf::from(SNAPSHOT_DIR);
        env.disk().create_dir_all(&dir).await?;
        let store = SnapshotStore { env: env.clone(), dir };
        for name in store.env.disk().list(&store.dir).await? {
            if name.extension().is_some_and(|extension| extension == "temporary") {
                store.env.disk().remove(&store.dir.join(name)).await?;
            }
        }
        // A process that was killed may have left a name that the power would take back. The log must
        // not be cut on the strength of it.
        store.env.disk().sync_dir(&store.dir).await?;
        Ok(store)
    }

    /// The newest one that is whole. Damaged ones are set aside for whoever looks into it.
    pub(crate) async fn newest(
        &self,
        archive: &Arc<Archive>,
    ) -> io::Result<Option<(SnapshotFile, Restored)>> {
        for path in self.files().await?.into_iter().rev() {
            let mut loaded = self.load(&path, archive, Moving::Excess).await;
            if loaded.as_ref().is_err_and(is_damaged_history) {
                tracing::error!("the history directory tells of another past than the snapshot: built anew");
                archive.begin_rebuild().await.map_err(io::Error::other)?;
                archive.finish_rebuild(Revision(0));
                loaded = self.load(&path, archive, Moving::Excess).await;
            }
            match loaded {
                Ok((sum, restored)) => {
                    let meta = restored.meta();
                    return Ok(Some((SnapshotFile { path, sum, meta }, restored)));
                }
                Err(error) => {
                    tracing::error!(file = %path.display(), %error, "set a damaged snapshot aside");
                    archive.reset();
                    self.env.disk().rename(&path, &path.with_extension("damaged")).await?;
                    self.env.disk().sync_dir(&self.dir).await?;
                }
            }
        }
        Ok(None)
    }

    /// Builds the state that a file describes. Its old values go through `archive`, and out of memory
    /// as far as `moving` says.
    pub(crate) async fn load(
        &self,
        path: &Path,
        archive: &Arc<Archive>,
        moving: Moving,
    ) -> io::Result<(Sum, Restored)> {
        let file = self.env.disk().open(path, OpenMode::Read).await?;
        let mut reader = SnapshotReader::with_archive(archive.clone());
        let mut sum = Sum::default();
        loop {
            let bytes = file.read_at(sum.bytes, IO_BYTES).await?;
            if bytes.is_empty() {
                break;
            }
            reader.push(&bytes).map_err(io::Error::other)?;
            sum.add(&bytes);
            match moving {
                Moving::Nothing => {}
                Moving::Excess => move_excess(archive, reader.view()).await.map_err(io::Error::other)?,
                Moving::Everything => archive.refill(&reader.view()).await.map_err(io::Error::other)?,
            }
        }
        Ok((sum, Restored::of_reader(reader)?))
    }

    /// Builds the state that a file describes, with all its values in memory.
    pub(crate) async fn load_whole(&self, path: &Path) -> io::Result<Restored> {
        Ok(self.load(path, &Arc::new(Archive::in_memory()), Moving::Nothing).await?.1)
    }

    /// Writes a snapshot and reads it back; whole and durable when this returns.
    pub(crate) async fn write(
        &self,
        mut frames: SnapshotWriter,
        meta: SnapshotMeta,
    ) -> io::Result<SnapshotFile> {
        let (index, term) = frames.applied();
        let temporary = self.temporary("building");
        let written = self.write_frames(&temporary, &mut frames).await;
        if written.is_err() {
            // It must not take the room that is needed.
            self.discard(&temporary).await;
        }
        let sum = written?;
        let path = self.keep(&temporary, index, term).await?;
        Ok(SnapshotFile { path, sum, meta })
    }

    /// Writes all frames, durably and verified.
    async fn write_frames(&self, temporary: &Path, frames: &mut SnapshotWriter) -> io::Result<Sum> {
        let file = self.env.disk().open(temporary, OpenMode::CreateNew).await?;
        let mut batch = Vec::with_capacity(IO_BYTES);
        let mut written = Sum::default();
        loop {
            let frame = frames.next().await.map_err(|error| match error {
                HistoryError::NoSpace => io::Error::new(io::ErrorKind::StorageFull, error),
                error => io::Error::other(error),
            })?;
            batch.extend_from_slice(frame.as_deref().unwrap_or_default());
            if batch.len() >= IO_BYTES || frame.is_none() {
                let offset = written.bytes;
                written.add(&batch);
                let piece = std::mem::replace(&mut batch, Vec::with_capacity(IO_BYTES));
                // Synced piece by piece: given all of it at once, the disk would let the log wait for it.
                file.write_at_and_sync(offset, Bytes::from(piece)).await?;
            }
            if frame.is_none() {
                break;
            }
        }
        self.verify(&file, written, Duration::ZERO).await?;
        Ok(written)
    }

    /// Begins to take in a snapshot from another member; one at a time.
    pub(crate) async fn arrive(&self, archive: &Arc<Archive>) -> io::Result<Arriving<E>> {
        let temporary = self.temporary("arriving");
        let file = self.env.disk().open(&temporary, OpenMode::CreateNew).await?;
        archive.begin_incoming();
        let (reader, archive) = (SnapshotReader::with_archive(archive.clone()), archive.clone());
        Ok(Arriving { file, temporary, reader, archive, is_declined: false, received: Sum::default() })
    }

    /// Gives a snapshot that arrived its final name: from now on a start begins with it.
    pub(crate) async fn adopt(
        &self,
        file: SnapshotFile,
        (index, term): (LogIndex, Term),
    ) -> io::Result<SnapshotFile> {
        let path = self.keep(&file.path, index, term).await?;
        Ok(SnapshotFile { path, ..file })
    }

    /// Removes a snapshot that arrived in part, or was not needed, if it is still there.
    pub(crate) async fn discard(&self, temporary: &Path) {
        match self.env.disk().remove(temporary).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "an unfinished snapshot stays until the next start");
            }
            _ => {}
        }
    }

    /// Opens a file to send it.
    pub(crate) async fn file(&self, path: &Path) -> io::Result<<E::Disk as Disk>::File> {
        self.env.disk().open(path, OpenMode::Read).await
    }

    /// The bytes of all files.
    pub(crate) async fn disk_bytes(&self) -> io::Result<u64> {
        let mut total = 0;
        for path in self.files().await? {
            total += self.env.disk().open(&path, OpenMode::Read).await?.size().await?;
        }
        Ok(total)
    }

    /// Compares a whole snapshot, as it is on the disk, with what was written. Leaves the disk to others for
    /// `pause` after each mebibyte.
    pub(crate) async fn scrub(&self, snapshot: &SnapshotFile, pause: Duration) -> io::Result<()> {
        let file = self.file(&snapshot.path).await?;
        file.drop_page_cache().await;
        self.verify(&file, snapshot.sum, pause).await
    }

    /// Compares what a file gives back with what was written.
    async fn verify(&self, file: &<E::Disk as Disk>::File, written: Sum, pause: Duration) -> io::Result<()> {
        let mut found = Sum::default();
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
            return Err(io::Error::other("the snapshot does not read as it was written"));
        }
        Ok(())
    }

    /// Gives a whole file its final name and removes all but the newest.
    async fn keep(&self, temporary: &Path, index: LogIndex, term: Term) -> io::Result<PathBuf> {
        let path = self.dir.join(format!("{:020}-{:020}.snapshot", index.0, term.0));
        let disk = self.env.disk();
        disk.rename(temporary, &path).await?;
        disk.sync_dir(&self.dir).await?;
        let files = self.files().await?;
        let surplus = files.len().saturating_sub(KEPT);
        for old in files.into_iter().take(surplus).filter(|old| *old != path) {
            disk.remove(&old).await?;
        }
        disk.sync_dir(&self.dir).await?;
        Ok(path)
    }

    /// The whole files, oldest first.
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

impl<E: Env> Arriving<E> {
    pub(crate) fn received(&self) -> u64 {
        self.received.bytes
    }

    /// Takes the next piece.
    pub(crate) async fn push(&mut self, data: Bytes) -> io::Result<()> {
        self.reader.push(&data).map_err(io::Error::other)?;
        let offset = self.received.bytes;
        self.received.add(&data);
        self.file.write_at(offset, data).await?;
        self.make_room().await;
        Ok(())
    }

    /// Has old values leave memory, as the present state's do.
    async fn make_room(&mut self) {
        if self.is_declined {
            return;
        }
        let (archive, view) = (self.archive.clone(), self.reader.view());
        // On a task of its own, which ends by itself: a caller that gives up must not leave it half done.
        let moved = E::Runtime::spawn(async move { archive.advance_incoming(view).await }).await;
        if !matches!(moved, Ok(Ok(_))) {
            tracing::warn!(
                "the old values of a snapshot that arrives stay in memory: history takes none now"
            );
            self.is_declined = true;
        }
    }

    /// All pieces are here: checks the whole and makes it durable, still under its temporary name.
    pub(crate) async fn finish(self) -> io::Result<SnapshotData> {
        if !self.archive.is_incoming_intact() {
            return Err(io::Error::other("the history, which had a part of it, was built anew meanwhile"));
        }
        let restored = Restored::of_reader(self.reader)?;
        self.file.sync_data().await?;
        let file = SnapshotFile { path: self.temporary, sum: self.received, meta: restored.meta() };
        Ok(SnapshotData { file, arrived: Some(Box::new(restored)) })
    }

    /// Where it is until it is installed.
    pub(crate) fn temporary(&self) -> &Path {
        &self.temporary
    }
}

/// Moves what history takes. A disk that is full or fails keeps values in memory, and nothing else.
async fn move_excess(archive: &Archive, view: View) -> Result<(), HistoryError> {
    loop {
        match archive.advance(view.clone()).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error @ HistoryError::Damaged(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "old values stay in memory");
                return Ok(());
            }
        }
    }
}

fn is_damaged_history(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<HistoryError>());
    matches!(inner, Some(HistoryError::Damaged(_)))
}

/// The last entry that a file covers, by its name; `None` for a file that is not a whole snapshot.
pub fn position_of(name: &Path) -> Option<LogIndex> {
    let (index, _term) = name.to_str()?.strip_suffix(".snapshot")?.split_once('-')?;
    index.parse().ok().map(LogIndex)
}
