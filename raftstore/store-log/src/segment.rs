//! Segments as files: their names, preparing one ahead, putting one in use, recycling it.
//!
//! A segment in use is `GENERATION.seg`. A spare is `NAME.spare`; it was filled (with zeroes, or with the
//! frames of its former use) and synced before it got that name. `NAME.new` is one being filled.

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

use crate::frame::{Body, Claim, FRAME_BYTES, FrameHead, HEADER_BYTES, Header, body, claim, frame_bytes};

/// How much of a new segment is filled in one turn to the disk.
const FILL_BYTES: u64 = 256 * 1024;

/// How much of one that is made ahead goes to the disk at a time: the log's own syncs must not wait behind all
/// of it.
const AHEAD_BYTES: u64 = 4 * FILL_BYTES;
/// The disk is left to others for so many times as long as that took.
const AHEAD_PAUSE: u32 = 3;
/// While there is time, so much goes to the disk between pauses that are so long: a sync of the log that meets such a
/// piece loses a millisecond, and five behind a large one.
const LEISURELY_BYTES: u64 = 64 * 1024;
const LEISURELY_PAUSE: Duration = Duration::from_millis(50);

/// A segment that is ready to be put in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    pub(crate) length: u64,
}

/// How a new segment is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Making {
    /// In small pieces, long before its use.
    Leisurely,
    /// Piece by piece, ahead of its use.
    Ahead,
    /// As fast as the disk takes it, since the log waits for it; and only so many bytes, if there are not more
    /// already.
    Awaited { bytes: u64 },
}

/// A segment in use.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) path: PathBuf,
    pub(crate) generation: u64,
    pub(crate) first_sequence: u64,
    pub(crate) length: u64,
    pub(crate) file: F,
    /// The highest index that was ever written to it, truncated entries included.
    last_index: AtomicU64,
}

impl<F> Segment<F> {
    pub(crate) fn new(path: PathBuf, header: Header, file: F) -> Segment<F> {
        let Header { generation, first_sequence, length } = header;
        Segment { path, generation, first_sequence, length, file, last_index: AtomicU64::new(0) }
    }

    /// What its header says.
    pub(crate) fn header(&self) -> Header {
        Header { generation: self.generation, first_sequence: self.first_sequence, length: self.length }
    }

    pub(crate) fn note_entry(&self, index: LogIndex) {
        self.last_index.fetch_max(index.0, Ordering::Relaxed);
    }

    /// With everything up to here purged, nothing in it is needed.
    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.last_index.load(Ordering::Relaxed))
    }
}

/// A disk call that failed, and on what.
#[derive(Debug)]
pub(crate) struct DiskFailure {
    pub(crate) file: PathBuf,
    pub(crate) source: io::Error,
}

/// Adds the path to the error of a disk call.
pub(crate) fn on<T>(file: &Path, result: io::Result<T>) -> Result<T, DiskFailure> {
    result.map_err(|source| DiskFailure { file: file.to_owned(), source })
}

/// What the name of a file says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment { generation: u64 },
    Spare { number: u64 },
    Unfinished,
    Foreign,
}

pub(crate) fn file_kind(name: &Path) -> FileKind {
    let number = || u64::from_str_radix(name.file_stem()?.to_str()?, 16).ok();
    match (name.extension().and_then(|extension| extension.to_str()), number()) {
        (Some("seg"), Some(generation)) => FileKind::Segment { generation },
        (Some("spare"), Some(number)) => FileKind::Spare { number },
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

/// Makes a spare of `length` bytes, or of fewer if the log comes to wait for it. Real zeroes, not a hole: a
/// write into a hole makes every sync wait for the file system's journal too.
pub(crate) async fn prepare<E: Env>(
    env: E,
    dir: PathBuf,
    number: u64,
    length: u64,
    making: watch::Receiver<Making>,
) -> Result<Spare, DiskFailure> {
    let unfinished = dir.join(format!("{number:016x}.new"));
    let prepared = fill(&env, &unfinished, length, making).await;
    if prepared.is_err() {
        // It must not take the room that is missing. The next start removes what this leaves.
        env.disk().remove(&unfinished).await.ok();
    }
    let length = prepared?;
    let path = spare_path(&dir, number);
    on(&unfinished, env.disk().rename(&unfinished, &path).await)?;
    Ok(Spare { path, length })
}

/// Fills a new file, and returns how long it became.
async fn fill<E: Env>(
    env: &E,
    unfinished: &Path,
    length: u64,
    mut making: watch::Receiver<Making>,
) -> Result<u64, DiskFailure> {
    let file = on(unfinished, env.disk().open(unfinished, OpenMode::Write).await)?;
    let mut begun = <E::Runtime as AsyncRuntime>::Instant::now();
    let mut filled = 0;
    while filled < length {
        let now = *making.borrow();
        if matches!(now, Making::Awaited { bytes } if filled >= bytes) {
            break;
        }
        let piece = if now == Making::Leisurely { LEISURELY_BYTES } else { FILL_BYTES - filled % FILL_BYTES };
        let count = (length - filled).min(piece);
        on(unfinished, file.write_zeroes(filled, count as usize).await)?;
        filled += count;
        let pauses = match now {
            Making::Leisurely => true,
            Making::Ahead => filled.is_multiple_of(AHEAD_BYTES),
            Making::Awaited { .. } => false,
        };
        if pauses && filled < length {
            on(unfinished, file.sync_data().await)?;
            let took = <E::Runtime as AsyncRuntime>::Instant::now() - begun;
            let pause = if now == Making::Leisurely { LEISURELY_PAUSE } else { took * AHEAD_PAUSE };
            let awaited = pin!(making.wait_for(|making| *making != now));
            // Whoever would wait may also be gone: then the rest is filled in peace.
            select(pin!(E::Runtime::sleep(pause)), awaited).await;
            begun = <E::Runtime as AsyncRuntime>::Instant::now();
        }
    }
    on(unfinished, file.sync_data().await)?;
    Ok(filled)
}

/// Makes a spare the segment of `header`. When this returns, it survives a crash.
pub(crate) async fn begin<E: Env>(
    env: &E,
    dir: &Path,
    spare: &Path,
    header: Header,
) -> Result<Arc<Segment<<E::Disk as Disk>::File>>, DiskFailure> {
    let disk = env.disk();
    let file = on(spare, disk.open(spare, OpenMode::Write).await)?;
    on(spare, file.write_at_and_sync(0, header.encode().freeze()).await)?;
    let path = segment_path(dir, header.generation);
    on(spare, disk.rename(spare, &path).await)?;
    on(dir, disk.sync_dir(dir).await)?;
    Ok(Arc::new(Segment::new(path, header, file)))
}

/// Takes a segment out of use: it becomes the spare `number`, or goes if there is none to become. One
/// after the other, oldest first, so that no crash leaves a hole in the row of generations.
pub(crate) async fn retire<E: Env>(
    env: &E,
    dir: &Path,
    path: &Path,
    number: Option<u64>,
) -> Result<Option<PathBuf>, DiskFailure> {
    let disk = env.disk();
    let spare = number.map(|number| spare_path(dir, number));
    match &spare {
        Some(spare) => on(path, disk.rename(path, spare).await)?,
        None => on(path, disk.remove(path).await)?,
    }
    on(dir, disk.sync_dir(dir).await)?;
    Ok(spare)
}

/// Reads a file front to back, a window at a time, so that a segment is never in memory whole.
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

    /// `count` bytes from `offset`; fewer at the end.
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

    /// The frame at `offset`, if there is a whole one, and where it ends.
    pub(crate) async fn frame(
        &mut self,
        offset: u64,
        generation: u64,
    ) -> io::Result<Option<(FrameHead, Body<'_>, u64)>> {
        let Some(Claim { body_bytes, head }) = claim(self.get(offset, FRAME_BYTES).await?) else {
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
