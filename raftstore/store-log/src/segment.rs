//! Segment files: naming, preallocation, activation and removal. The counterpart of the preallocation is
//! `file_pipeline.go` in etcd's `wal` package.
//!
//! A segment in use is named `GENERATION.seg`. A preallocated segment, or *spare*, is named `NUMBER.spare`
//! and was completely written with zeros and synced before it got that name.
//! `NUMBER.new` is a spare that is still being filled.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::select;
use openraft_rt::{AsyncRuntime, Instant};
use store_api::LogIndex;
use store_env::{Disk, DiskFile, Env, OpenMode};
use tokio::sync::watch;

use crate::frame::{
    Body, FRAME_BYTES, FrameHead, HEADER_BYTES, Header, UnverifiedHead, body, frame_bytes, parse_head,
};

/// Size of each write when a new segment is zero-filled.
const FILL_BYTES: u64 = 256 * 1024;

/// Bytes per sync at [`Pace::Throttled`], so that WAL fsyncs never queue behind a whole segment.
const THROTTLED_SYNC_BYTES: u64 = 4 * FILL_BYTES;
/// The pause after each such sync, as a multiple of the time that it took.
const THROTTLED_PAUSE_FACTOR: u32 = 3;
/// Bytes per sync, and the pause between syncs, at [`Pace::Background`]. A WAL fsync that queues behind a
/// chunk of this size is delayed by about 1 ms, compared with 5 ms behind a large one.
const BACKGROUND_SYNC_BYTES: u64 = 64 * 1024;
const BACKGROUND_PAUSE: Duration = Duration::from_millis(50);

/// A spare: a preallocated segment file that is ready for use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreallocatedSegment {
    pub(crate) path: PathBuf,
    pub(crate) length: u64,
}

/// The speed at which a segment is preallocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// In small chunks, because the segment is not needed soon.
    Background,
    /// In larger chunks with pauses, because the segment will be needed soon.
    Throttled,
    /// At full speed, because the writer is blocked on it. Filling stops once the file has at least `bytes`.
    Urgent { bytes: u64 },
}

/// A segment in use.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) path: PathBuf,
    pub(crate) generation: u64,
    pub(crate) first_sequence: u64,
    pub(crate) length: u64,
    pub(crate) file: F,
    /// The highest index ever written to the segment, including truncated entries.
    last_index: AtomicU64,
}

impl<F> Segment<F> {
    pub(crate) fn new(path: PathBuf, header: Header, file: F) -> Segment<F> {
        let Header { generation, first_sequence, length } = header;
        Segment { path, generation, first_sequence, length, file, last_index: AtomicU64::new(0) }
    }

    pub(crate) fn header(&self) -> Header {
        Header { generation: self.generation, first_sequence: self.first_sequence, length: self.length }
    }

    pub(crate) fn record_entry(&self, index: LogIndex) {
        self.last_index.fetch_max(index.0, Ordering::Relaxed);
    }

    /// Returns the highest index ever written. The segment can be removed once that index is purged.
    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.last_index.load(Ordering::Relaxed))
    }
}

/// An I/O error with the path that caused it.
#[derive(Debug)]
pub(crate) struct DiskFailure {
    pub(crate) file: PathBuf,
    pub(crate) source: io::Error,
}

/// Attaches a path to an I/O error.
pub(crate) fn with_path<T>(file: &Path, result: io::Result<T>) -> Result<T, DiskFailure> {
    result.map_err(|source| DiskFailure { file: file.to_owned(), source })
}

/// The type of a file in the WAL directory, judged by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment { generation: u64 },
    PreallocatedSegment { number: u64 },
    Unfinished,
    Foreign,
}

pub(crate) fn file_kind(name: &Path) -> FileKind {
    let number = || u64::from_str_radix(name.file_stem()?.to_str()?, 16).ok();
    match (name.extension().and_then(|extension| extension.to_str()), number()) {
        (Some("seg"), Some(generation)) => FileKind::Segment { generation },
        (Some("spare"), Some(number)) => FileKind::PreallocatedSegment { number },
        (Some("new"), Some(_)) => FileKind::Unfinished,
        _ => FileKind::Foreign,
    }
}

pub(crate) fn segment_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{generation:016x}.seg"))
}

pub(crate) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.spare"))
}

/// Preallocates a spare of `length` bytes, or fewer if the writer blocks on it. It writes real zeros, because
/// a write into a sparse file makes every fsync wait for the file system journal as well.
pub(crate) async fn preallocate<E: Env>(
    env: E,
    dir: PathBuf,
    number: u64,
    length: u64,
    pace: watch::Receiver<Pace>,
) -> Result<PreallocatedSegment, DiskFailure> {
    let unfinished = dir.join(format!("{number:016x}.new"));
    let prepared = fill(&env, &unfinished, length, pace).await;
    if prepared.is_err() {
        // Free the partial file, since the disk may be full. If that fails, the next startup removes it.
        env.disk().remove(&unfinished).await.ok();
    }
    let length = prepared?;
    let path = spare_path(&dir, number);
    with_path(&unfinished, env.disk().rename(&unfinished, &path).await)?;
    Ok(PreallocatedSegment { path, length })
}

/// Zero-fills a new file and returns its final length.
async fn fill<E: Env>(
    env: &E,
    unfinished: &Path,
    length: u64,
    mut pace: watch::Receiver<Pace>,
) -> Result<u64, DiskFailure> {
    let file = with_path(unfinished, env.disk().open(unfinished, OpenMode::Write).await)?;
    let mut started = <E::Runtime as AsyncRuntime>::Instant::now();
    let mut filled = 0;
    while filled < length {
        let now = *pace.borrow();
        if matches!(now, Pace::Urgent { bytes } if filled >= bytes) {
            break;
        }
        let chunk =
            if now == Pace::Background { BACKGROUND_SYNC_BYTES } else { FILL_BYTES - filled % FILL_BYTES };
        let count = (length - filled).min(chunk);
        with_path(unfinished, file.write_zeroes(filled, count as usize).await)?;
        filled += count;
        let pauses = match now {
            Pace::Background => true,
            Pace::Throttled => filled.is_multiple_of(THROTTLED_SYNC_BYTES),
            Pace::Urgent { .. } => false,
        };
        if pauses && filled < length {
            with_path(unfinished, file.sync_data().await)?;
            let elapsed = <E::Runtime as AsyncRuntime>::Instant::now() - started;
            let pause =
                if now == Pace::Background { BACKGROUND_PAUSE } else { elapsed * THROTTLED_PAUSE_FACTOR };
            let pace_changed = pin!(pace.wait_for(|pace| *pace != now));
            // Cut the pause short if the pace changes or the writer is gone.
            select(pin!(E::Runtime::sleep(pause)), pace_changed).await;
            started = <E::Runtime as AsyncRuntime>::Instant::now();
        }
    }
    with_path(unfinished, file.sync_data().await)?;
    Ok(filled)
}

/// Durably turns a spare into the active segment described by `header`.
pub(crate) async fn begin<E: Env>(
    env: &E,
    dir: &Path,
    spare: &Path,
    header: Header,
) -> Result<Arc<Segment<<E::Disk as Disk>::File>>, DiskFailure> {
    let disk = env.disk();
    let file = with_path(spare, disk.open(spare, OpenMode::Write).await)?;
    with_path(spare, file.write_at_and_sync(0, header.encode().freeze()).await)?;
    let path = segment_path(dir, header.generation);
    with_path(spare, disk.rename(spare, &path).await)?;
    with_path(dir, disk.sync_dir(dir).await)?;
    Ok(Arc::new(Segment::new(path, header, file)))
}

/// Durably removes a segment. Segments must be retired one at a time, oldest first, so that a crash cannot leave a
/// gap in the generations.
pub(crate) async fn retire<E: Env>(env: &E, dir: &Path, path: &Path) -> Result<(), DiskFailure> {
    with_path(path, env.disk().remove(path).await)?;
    with_path(dir, env.disk().sync_dir(dir).await)
}

/// A sequential reader that buffers one window at a time instead of a whole segment.
pub(crate) struct Window<'a, F> {
    file: &'a F,
    end: u64,
    start: u64,
    bytes: Bytes,
}

const WINDOW_BYTES: u64 = 256 * 1024;

impl<'a, F: DiskFile> Window<'a, F> {
    pub(crate) fn new(file: &'a F, end: u64) -> Window<'a, F> {
        Window { file, end, start: HEADER_BYTES, bytes: Bytes::new() }
    }

    /// Returns `count` bytes at `offset`, or fewer at the end of the file.
    pub(crate) async fn get(&mut self, offset: u64, count: usize) -> io::Result<&[u8]> {
        let wanted_end = offset.saturating_add(count as u64).min(self.end);
        if wanted_end <= offset {
            return Ok(&[]);
        }
        if offset < self.start || wanted_end > self.start + self.bytes.len() as u64 {
            let ahead = (wanted_end - offset).max(WINDOW_BYTES).min(self.end - offset);
            self.bytes = self.file.read_at(offset, ahead as usize).await?;
            self.start = offset;
        }
        let from = (offset - self.start) as usize;
        let to = ((wanted_end - self.start) as usize).min(self.bytes.len());
        Ok(self.bytes.get(from..to).unwrap_or(&[]))
    }

    /// Returns the frame at `offset` and its end offset, or `None` if there is no valid frame.
    pub(crate) async fn frame(
        &mut self,
        offset: u64,
        generation: u64,
    ) -> io::Result<Option<(FrameHead, Body<'_>, u64)>> {
        let Some(UnverifiedHead { body_bytes, head }) = parse_head(self.get(offset, FRAME_BYTES).await?)
        else {
            return Ok(None);
        };
        let end = offset + frame_bytes(body_bytes) as u64;
        if end > self.end {
            return Ok(None);
        }
        let bytes = self.get(offset, FRAME_BYTES + body_bytes).await?;
        Ok(body(bytes, generation).map(|body| (head, body, end)))
    }
}
