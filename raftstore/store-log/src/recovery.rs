//! Crash recovery: replays the WAL at startup, truncates a torn tail, and fails if durable data is corrupt.
//! The counterparts are `WAL.ReadAll` and `Repair` in etcd's `wal` package.
//!
//! The log ends at the first invalid frame, if a crash explains it: a sector of that frame was never written, and
//! nothing records it as durable. Evidence of durability is a later segment whose header starts at a higher
//! sequence number, a later valid frame whose watermark covers it, or the [`crate::extent`] file. In every other
//! case the WAL is corrupt.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use store_api::LogIndex;
use store_env::{Disk, DiskFile, Env, OpenMode};
use store_probes::Mutant;

use crate::entry_index::{EntryIndex, Location};
use crate::extent::{Extent, ExtentFile};
use crate::frame::{
    BadHeader, Body, FORMAT, FRAME_BYTES, HEADER_BYTES, Header, Meta, SECTOR_BYTES, UnverifiedHead, body,
    is_blank, is_unfinished, parse_head,
};
use crate::segment::{DiskFailure, FileKind, PreallocatedSegment, Segment, Window, file_kind, with_path};
use crate::types::{LogConfig, LogEntry, OpenError, TornTail};

/// Chunk size for scanning the tail. It must be a multiple of the frame alignment, 8.
const SCAN_BYTES: usize = 64 * 1024;

/// Number of the spare that becomes the first segment. Any other spare proves that a log existed.
const FIRST_SPARE: u64 = 0;

/// Why an entry with a valid checksum cannot be part of the log.
#[derive(Debug, thiserror::Error)]
enum InvalidEntry {
    #[error("entry {index} does not follow entry {last}")]
    Gap { index: LogIndex, last: LogIndex },
    #[error("the segment is too long")]
    SegmentTooLong,
}

/// The state recovered from the segment files.
pub(crate) struct Replayed<F> {
    pub(crate) entries: EntryIndex,
    pub(crate) meta: Meta,
    pub(crate) segments: BTreeMap<u64, Arc<Segment<F>>>,
    pub(crate) spares: Vec<PreallocatedSegment>,
    /// The next unused spare number.
    pub(crate) next_spare: u64,
    /// The append offset in the last segment.
    pub(crate) position: u64,
    pub(crate) next_sequence: u64,
    /// The highest epoch of any valid frame, including discarded ones.
    pub(crate) epoch: u32,
    pub(crate) torn_tail: Option<TornTail>,
    pub(crate) extent: ExtentFile<F>,
}

impl From<DiskFailure> for OpenError {
    fn from(failure: DiskFailure) -> OpenError {
        OpenError::Io { file: failure.file, source: failure.source }
    }
}

/// Replays the WAL in `dir`. Removes only the leftovers of a crash and surplus spares.
pub(crate) async fn replay<E: Env>(
    env: &E,
    dir: &Path,
    config: &LogConfig,
) -> Result<Replayed<<E::Disk as Disk>::File>, OpenError> {
    let disk = env.disk();
    with_path(dir, disk.create_dir_all(dir).await)?;
    let extent = ExtentFile::open(disk, dir).await?;
    let reached =
        if Mutant::LostSegmentIgnored.is_active() { Extent::default() } else { extent.read().await? };
    // A killed process may have left directory entries that were never synced. Make them durable before
    // relying on them.
    let parent = dir.parent().unwrap_or(Path::new(""));
    with_path(parent, disk.sync_dir(parent).await)?;
    with_path(dir, disk.sync_dir(dir).await)?;
    let mut replay = Replay::new(config.cache_bytes_max);
    let mut generations = Vec::new();
    let mut spares = Vec::new();
    let mut next_spare = FIRST_SPARE;
    for name in with_path(dir, disk.list(dir).await)? {
        let path = dir.join(&name);
        match file_kind(&name) {
            FileKind::Segment { generation } => generations.push((generation, path)),
            FileKind::PreallocatedSegment { number } => {
                next_spare = next_spare.max(number + 1);
                spares.push(path);
            }
            FileKind::Unfinished => with_path(&path, disk.remove(&path).await)?,
            FileKind::Foreign => {}
        }
    }
    if generations.iter().all(|(generation, _)| *generation < reached.generation) && reached.generation > 0 {
        let what = format!("the newest segment, {:x}, is missing", reached.generation);
        return Err(OpenError::Corrupt { file: dir.to_owned(), offset: 0, what });
    }
    if generations.is_empty() && next_spare > FIRST_SPARE + 1 {
        let what = "found preallocated segments but no active ones".to_owned();
        return Err(OpenError::Corrupt { file: dir.to_owned(), offset: 0, what });
    }
    if generations.is_empty() {
        // The WAL's creation was interrupted, so start over.
        for spare in spares.drain(..) {
            with_path(&spare, disk.remove(&spare).await)?;
        }
        next_spare = FIRST_SPARE;
    } else {
        next_spare = next_spare.max(FIRST_SPARE + 1);
    }
    let spares = keep_usable_spares(env, spares, config).await?;

    generations.sort();
    let mut segments = BTreeMap::new();
    let mut before: Option<End> = None;
    let count = generations.len();
    for (at, (generation, path)) in generations.into_iter().enumerate() {
        let segment = Arc::new(open_segment(env, generation, path).await?);
        match &before {
            Some(before) => before.check_followed_by(&segment.header())?,
            None => replay.begin(&segment.header()),
        }
        let is_newest = at + 1 == count;
        if is_newest {
            settle(&segment).await?;
        }
        before = Some(replay.read(&segment, is_newest).await?);
        segments.insert(generation, segment);
    }
    let position = before.as_ref().map_or(HEADER_BYTES, |end| end.offset);
    let oldest = segments.first_key_value().map(|(_, segment)| segment.clone());
    if let Some(oldest) = oldest {
        replay.check_complete(&oldest.path, oldest.generation)?;
    }
    if replay.next_sequence <= reached.sequence {
        let what = format!("it ends before frame {}, which was durable", reached.sequence);
        return Err(OpenError::Corrupt { file: dir.to_owned(), offset: 0, what });
    }
    let torn_end = before.filter(|end| end.written_to > end.offset);
    if let (Some(end), Some((_, segment))) = (&torn_end, segments.last_key_value()) {
        // The next crash can only be recognized if it leaves zeros too.
        let count = (end.written_to - end.offset) as usize;
        with_path(&end.path, segment.file.write_zeroes(end.offset, count).await)?;
        with_path(&end.path, segment.file.sync_data().await)?;
    }
    Ok(Replayed {
        entries: replay.entries,
        meta: replay.meta,
        segments,
        spares,
        next_spare,
        position,
        next_sequence: replay.next_sequence,
        epoch: replay.epoch_seen,
        torn_tail: torn_end.map(|end| TornTail { file: end.path, offset: end.offset }),
        extent,
    })
}

/// Returns whether `dir` has a segment.
pub(crate) async fn exists<D: Disk>(disk: &D, dir: &Path) -> Result<bool, DiskFailure> {
    with_path(dir, disk.create_dir_all(dir).await)?;
    let names = with_path(dir, disk.list(dir).await)?;
    Ok(names.iter().any(|name| matches!(file_kind(name), FileKind::Segment { .. })))
}

/// Ensures that whatever is read from the newest segment is durable, because the next frame or segment header
/// declares it so.
async fn settle<F: DiskFile>(segment: &Segment<F>) -> Result<(), DiskFailure> {
    // A killed process may have left frames that were never synced.
    if !Mutant::RecoverySkipsFsync.is_active() {
        with_path(&segment.path, segment.file.sync_data().await)?;
    }
    // After a failed fsync, Linux keeps the unwritten pages in its cache and marks them clean.
    if !Mutant::RecoveryTrustsPageCache.is_active() {
        segment.file.drop_page_cache().await;
    }
    Ok(())
}

/// Keeps up to the configured number of spares that have the configured size and start blank, and removes the rest.
async fn keep_usable_spares<E: Env>(
    env: &E,
    found: Vec<PathBuf>,
    config: &LogConfig,
) -> Result<Vec<PreallocatedSegment>, OpenError> {
    let disk = env.disk();
    let mut kept = Vec::new();
    for path in found {
        let file = with_path(&path, disk.open(&path, OpenMode::Read).await)?;
        let length = with_path(&path, file.size().await)?;
        let start = with_path(&path, file.read_at(0, SECTOR_BYTES).await)?;
        if length == config.segment_bytes && is_blank(&start) && kept.len() < config.spare_segments {
            kept.push(PreallocatedSegment { path, length });
        } else {
            drop(file);
            with_path(&path, disk.remove(&path).await)?;
        }
    }
    Ok(kept)
}

async fn open_segment<E: Env>(
    env: &E,
    generation: u64,
    path: PathBuf,
) -> Result<Segment<<E::Disk as Disk>::File>, OpenError> {
    let file = with_path(&path, env.disk().open(&path, OpenMode::Write).await)?;
    let size = with_path(&path, file.size().await)?;
    let bytes = with_path(&path, file.read_at(0, HEADER_BYTES as usize).await)?;
    let corrupt = |what: String| OpenError::Corrupt { file: path.clone(), offset: 0, what };
    let header = match Header::decode(&bytes) {
        Ok(header) => header,
        Err(BadHeader::Damaged) => return Err(corrupt("invalid segment header".to_owned())),
        Err(BadHeader::Format(found)) => {
            return Err(OpenError::Format { file: path, found, known: FORMAT });
        }
    };
    if header.generation != generation {
        return Err(corrupt(format!("the header belongs to segment {:x}", header.generation)));
    }
    if header.length != size {
        return Err(corrupt(format!("the file has {size} bytes, expected {}", header.length)));
    }
    Ok(Segment::new(path, header, file))
}

/// The end of the valid frames in a segment.
struct End {
    path: PathBuf,
    generation: u64,
    offset: u64,
    next_sequence: u64,
    /// The offset from which the segment has only zeros.
    written_to: u64,
}

impl End {
    /// Checks that `next` continues this segment. A segment is started only once all earlier frames are
    /// durable.
    fn check_followed_by(&self, next: &Header) -> Result<(), OpenError> {
        let what = if next.generation != self.generation + 1 {
            format!("segments are missing before segment {:x}", next.generation)
        } else if next.first_sequence != self.next_sequence {
            format!(
                "frame {} is invalid, but the next segment starts at frame {}",
                self.next_sequence, next.first_sequence
            )
        } else {
            return Ok(());
        };
        Err(OpenError::Corrupt { file: self.path.clone(), offset: self.offset, what })
    }
}

/// The state accumulated from the frames replayed so far.
struct Replay {
    entries: EntryIndex,
    meta: Meta,
    next_sequence: u64,
    epoch: u32,
    epoch_seen: u32,
    cache_bytes_max: u64,
}

impl Replay {
    fn new(cache_bytes_max: u64) -> Replay {
        Replay {
            entries: EntryIndex::default(),
            meta: Meta::default(),
            next_sequence: 1,
            epoch: 0,
            epoch_seen: 0,
            cache_bytes_max,
        }
    }

    fn begin(&mut self, oldest: &Header) {
        self.next_sequence = oldest.first_sequence;
    }

    /// Replays the valid frames of a segment.
    async fn read<F: DiskFile>(&mut self, segment: &Segment<F>, last: bool) -> Result<End, OpenError> {
        let mut window = Window::new(&segment.file, segment.length);
        let mut offset = HEADER_BYTES;
        while let Some(next) = self.take_frame(segment, &mut window, offset).await? {
            offset = next;
        }
        let written_to = if last { self.check_tail(segment, &mut window, offset).await? } else { offset };
        Ok(End {
            path: segment.path.clone(),
            generation: segment.generation,
            offset,
            next_sequence: self.next_sequence,
            written_to,
        })
    }

    /// Replays the frame at `offset` if it is valid and next in sequence, and returns its end offset.
    async fn take_frame<F: DiskFile>(
        &mut self,
        segment: &Segment<F>,
        window: &mut Window<'_, F>,
        offset: u64,
    ) -> Result<Option<u64>, OpenError> {
        let frame = with_path(&segment.path, window.frame(offset, segment.generation).await)?;
        let Some((head, body, end)) = frame else { return Ok(None) };
        if head.sequence != self.next_sequence || head.epoch < self.epoch {
            return Ok(None);
        }
        if let Body::Entry { position, .. } = body {
            segment.record_entry(position.index);
        }
        self.apply(body, segment.generation, offset).map_err(|invalid| OpenError::Corrupt {
            file: segment.path.clone(),
            offset,
            what: invalid.to_string(),
        })?;
        self.next_sequence += 1;
        self.epoch = head.epoch;
        self.epoch_seen = self.epoch_seen.max(head.epoch);
        Ok(Some(end))
    }

    fn apply(&mut self, body: Body<'_>, segment: u64, offset: u64) -> Result<(), InvalidEntry> {
        match body {
            Body::Entry { position, payload } => {
                let index = position.index;
                if let Some(last) = self.entries.last()
                    && last.index.0 + 1 != index.0
                {
                    return Err(InvalidEntry::Gap { index, last: last.index });
                }
                let offset = u32::try_from(offset).map_err(|_| InvalidEntry::SegmentTooLong)?;
                let payload = Bytes::copy_from_slice(payload);
                self.entries.push(LogEntry { position, payload }, Location::Stored { segment, offset });
                self.entries.evict(self.cache_bytes_max);
            }
            Body::Vote(vote) => self.meta.vote = Some(vote),
            Body::Committed(position) => self.meta.committed = Some(position),
            Body::TruncateAfter(index) => self.entries.truncate_after(index),
            Body::Purged(position) => {
                self.entries.purge(position.index);
                self.meta.purged = Some(position);
            }
            Body::Watermark => {}
            Body::Meta(meta) => {
                if let Some(purged) = meta.purged {
                    self.entries.purge(purged.index);
                }
                self.meta = meta;
            }
        }
        Ok(())
    }

    /// Scans the bytes after the last valid frame, and returns the offset from which all are zero. Fails unless a
    /// crash explains them.
    async fn check_tail<F: DiskFile>(
        &mut self,
        segment: &Segment<F>,
        window: &mut Window<'_, F>,
        end: u64,
    ) -> Result<u64, OpenError> {
        let corrupt = |what| OpenError::Corrupt { file: segment.path.clone(), offset: end, what };
        let head = parse_head(with_path(&segment.path, window.get(end, FRAME_BYTES).await)?);
        let announced = FRAME_BYTES + head.map_or(0, |head| head.body_bytes);
        let invalid = with_path(&segment.path, window.get(end, announced + SECTOR_BYTES).await)?;
        if !is_unfinished(invalid, end) && !Mutant::DamagePassesForTornTail.is_active() {
            return Err(corrupt(format!(
                "frame {} was written completely, but is invalid",
                self.next_sequence
            )));
        }
        let mut written_to = end;
        let sequences_max = self.next_sequence + (segment.length - end) / FRAME_BYTES as u64;
        let mut start = end;
        while start < segment.length {
            let chunk = with_path(&segment.path, window.get(start, SCAN_BYTES + FRAME_BYTES - 8).await)?;
            if is_blank(chunk) {
                start += SCAN_BYTES as u64;
                continue;
            }
            written_to = start + chunk.len() as u64;
            let candidates: Vec<(u64, UnverifiedHead)> = (0..chunk.len().saturating_sub(FRAME_BYTES - 8))
                .step_by(8)
                .filter_map(|at| Some((start + at as u64, parse_head(&chunk[at..])?)))
                .filter(|(at, candidate)| {
                    candidate.head.sequence >= self.next_sequence
                        && candidate.head.sequence <= sequences_max
                        && candidate.head.epoch >= self.epoch
                        && at + (FRAME_BYTES + candidate.body_bytes) as u64 <= segment.length
                })
                .collect();
            for (at, UnverifiedHead { body_bytes, head }) in candidates {
                let bytes = with_path(&segment.path, window.get(at, FRAME_BYTES + body_bytes).await)?;
                if body(bytes, segment.generation).is_none() {
                    continue;
                }
                self.epoch_seen = self.epoch_seen.max(head.epoch);
                if head.watermark >= self.next_sequence {
                    return Err(corrupt(format!(
                        "frame {} is invalid, but frame {} at offset {at} records it as durable",
                        self.next_sequence, head.sequence
                    )));
                }
            }
            start += SCAN_BYTES as u64;
        }
        Ok(written_to)
    }

    /// Checks that the first entry follows the last purged one, which detects missing leading segments.
    fn check_complete(&mut self, oldest: &Path, generation: u64) -> Result<(), OpenError> {
        let corrupt =
            |what: String| Err(OpenError::Corrupt { file: oldest.to_owned(), offset: HEADER_BYTES, what });
        match (self.meta.purged, self.entries.first_index()) {
            (Some(purged), Some(first)) if first.0 != purged.index.0 + 1 => {
                corrupt(format!("entries between {} and {first} are missing", purged.index))
            }
            (None, Some(LogIndex(first))) if generation > 1 => {
                corrupt(format!("segments before entry {first} are missing, but nothing was purged"))
            }
            _ => Ok(()),
        }
    }
}
