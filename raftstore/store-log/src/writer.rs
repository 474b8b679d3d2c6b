//! The WAL writer task. It does group commit: drains the queue into one write and one fsync, then completes
//! the requests. It also rotates, preallocates and retires segments.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use openraft_rt::{AsyncRuntime, Instant};
use store_api::LogIndex;
use store_env::{Disk, DiskFile, Env};
use store_probes::{Mutant, Probe};
use tokio::sync::{mpsc, watch};

use crate::extent::{Extent, ExtentFile};
use crate::frame::{Body, FrameHead, HEADER_BYTES, Header, Meta, TERMINATOR_BYTES, put_frame};
use crate::segment::{DiskFailure, Pace, PreallocatedSegment, begin, preallocate, retire, with_path};
use crate::shared::{Done, Job, SegmentOf, Shared};
use crate::types::{LogEntry, SEGMENT_OVERHEAD_BYTES};

/// Retry interval while the disk is full.
const DISK_FULL_RETRY: Duration = Duration::from_millis(500);
/// Size of a page in the page cache.
const PAGE_BYTES: u64 = 4096;
/// Minimum size of a segment whose preallocation is cut short, unless the configured size is smaller.
const URGENT_BYTES_MIN: u64 = 1 << 20;
/// Write rate in bytes per second above which preallocation speeds up.
const FAST_BYTES_PER_SECOND: u64 = 2 << 20;

type InstantOf<E> = <<E as Env>::Runtime as AsyncRuntime>::Instant;
type PreallocationTask<E> =
    <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<Result<PreallocatedSegment, DiskFailure>>;

/// A preallocation in progress.
struct Preallocation<E: Env> {
    task: PreallocationTask<E>,
    /// Lets the writer speed up the preallocation.
    pace: watch::Sender<Pace>,
    /// The start of the current one-second window, and the bytes appended to the log in it.
    growth: (InstantOf<E>, u64),
}

/// The append position, and the state needed to continue from it.
pub(crate) struct Cursor<E: Env> {
    pub(crate) segment: SegmentOf<E>,
    pub(crate) position: u64,
    pub(crate) next_sequence: u64,
    pub(crate) epoch: u32,
    pub(crate) meta: Meta,
    pub(crate) spares: VecDeque<PreallocatedSegment>,
    pub(crate) next_spare: u64,
    pub(crate) extent: ExtentFile<<E::Disk as Disk>::File>,
}

pub(crate) struct Writer<E: Env> {
    shared: Arc<Shared<E>>,
    jobs: mpsc::Receiver<Job>,
    at: Cursor<E>,
    /// The highest durable sequence number.
    durable: u64,
    /// The deadline for recording the watermark, unless another write records it first. `None` if it is up to
    /// date.
    watermark_due: Option<InstantOf<E>>,
    /// Whether the metadata has changed in a way that need not be durable, and no frame records that yet.
    meta_unwritten: bool,
    /// Awaited when the next segment is needed, and at shutdown.
    preallocation: Option<Preallocation<E>>,
    /// Whether preallocation has failed since the current segment was started.
    preallocation_failed: bool,
    batch: Batch,
    /// The callback of the job that is being added to the batch.
    current: Option<Done>,
}

/// The frames and callbacks of the next write.
#[derive(Default)]
struct Batch {
    bytes: BytesMut,
    frames: u64,
    entries: Vec<WrittenEntry>,
    done: Vec<Done>,
}

struct WrittenEntry {
    index: LogIndex,
    ticket: u64,
    offset: u32,
}

impl<E: Env> Writer<E> {
    pub(crate) fn new(shared: Arc<Shared<E>>, jobs: mpsc::Receiver<Job>, at: Cursor<E>) -> Writer<E> {
        Writer {
            shared,
            jobs,
            durable: at.next_sequence - 1,
            at,
            watermark_due: None,
            meta_unwritten: false,
            preallocation: None,
            preallocation_failed: false,
            batch: Batch::default(),
            current: None,
        }
    }

    /// Starts a new epoch after the recovered frames, so that discarded frames are never replayed.
    pub(crate) async fn open_epoch(&mut self) -> Result<(), DiskFailure> {
        self.put(&Body::Meta(self.at.meta)).await?;
        self.flush().await?;
        self.record_extent().await
    }

    /// Records the current segment in the extent file. Nothing in a segment is acknowledged before that.
    async fn record_extent(&mut self) -> Result<(), DiskFailure> {
        self.at.extent.write(Extent { generation: self.at.segment.generation, sequence: self.durable }).await
    }

    /// Runs the writer until the log is closed or dropped.
    pub(crate) async fn run(mut self) {
        if let Err(failure) = self.write_all().await {
            let reason = format!("{}: {}", failure.file.display(), failure.source);
            tracing::error!(file = %failure.file.display(), error = %failure.source, "WAL write failed");
            self.shared.view().poisoned = Some(reason.clone());
            for done in self.batch.done.drain(..).chain(self.current.take()) {
                done(Err(io::Error::other(reason.clone())));
            }
            // Check the flag instead of waiting for `Job::Close`: the failed write may have been that job's own.
            while !self.shared.is_closing()
                && let Some(job) = self.jobs.recv().await
            {
                reject(job, &reason);
            }
        }
        self.jobs.close();
        while let Ok(job) = self.jobs.try_recv() {
            reject(job, "WAL is closed");
        }
        if let Some(preallocation) = self.preallocation.take() {
            // The spare is no longer needed, so stop filling it and ignore any error.
            preallocation.pace.send_replace(Pace::Urgent { bytes: 0 });
            preallocation.task.await.ok();
        }
    }

    async fn write_all(&mut self) -> Result<(), DiskFailure> {
        loop {
            let Some(first) = self.next().await else {
                self.write_watermark().await?;
                continue;
            };
            let mut next = Some(first);
            while let Some(job) = next {
                if matches!(job, Job::Close) {
                    return self.finish().await;
                }
                self.take(job).await?;
                let has_capacity = self.batch.bytes.len() < self.shared.config.batch_bytes_max;
                next = if has_capacity { self.jobs.try_recv().ok() } else { None };
            }
            self.flush().await?;
        }
    }

    /// Returns the next job, or `None` if the watermark becomes due first. Dropping the log counts as [`Job::Close`].
    async fn next(&mut self) -> Option<Job> {
        if let Ok(job) = self.jobs.try_recv() {
            return Some(job);
        }
        let received = match self.watermark_due {
            None => self.jobs.recv().await,
            Some(due) => E::Runtime::timeout_at(due, self.jobs.recv()).await.ok()?,
        };
        Some(received.unwrap_or(Job::Close))
    }

    /// Adds the frames of one job to the batch.
    async fn take(&mut self, job: Job) -> Result<(), DiskFailure> {
        match job {
            Job::Append { entries, done } => {
                self.current = Some(done);
                for (ticket, LogEntry { position, payload }) in entries {
                    let offset = self.put(&Body::Entry { position, payload: &payload }).await?;
                    self.batch.entries.push(WrittenEntry { index: position.index, ticket, offset });
                    self.at.segment.record_entry(position.index);
                }
                self.complete_with_batch();
            }
            Job::Vote { vote, done } => {
                self.current = Some(done);
                self.at.meta.vote = Some(vote);
                self.put(&Body::Vote(vote)).await?;
                self.complete_with_batch();
            }
            Job::VoteCommitted(vote) => {
                self.at.meta.vote = Some(vote);
                self.write_meta_soon();
            }
            Job::Committed(position) => {
                self.at.meta.committed = Some(position);
                self.write_meta_soon();
            }
            Job::Truncate { after, done } => {
                self.current = Some(done);
                self.put(&Body::TruncateAfter(after)).await?;
                self.complete_with_batch();
            }
            Job::Purge { up_to, done } => {
                self.current = Some(done);
                self.at.meta.purged = Some(up_to);
                self.put(&Body::Purged(up_to)).await?;
                self.complete_with_batch();
                self.flush().await?;
                self.retire_purged().await?;
            }
            Job::Close => {}
        }
        Ok(())
    }

    fn write_meta_soon(&mut self) {
        self.meta_unwritten = true;
        if self.watermark_due.is_none() {
            self.watermark_due = Some(self.watermark_time());
        }
    }

    /// Ties the completion of the current job to the batch, once all its frames have been added.
    fn complete_with_batch(&mut self) {
        self.batch.done.extend(self.current.take());
    }

    /// Adds a frame to the batch, rotating the segment first if it is full, and returns the frame's offset.
    async fn put(&mut self, body: &Body<'_>) -> Result<u32, DiskFailure> {
        let needed = (body.frame_bytes() + TERMINATOR_BYTES) as u64;
        if self.at.position + self.batch.bytes.len() as u64 + needed > self.at.segment.length {
            self.flush().await?;
            self.rotate_segment(needed).await?;
        }
        Ok(self.put_in_current_segment(body))
    }

    fn put_in_current_segment(&mut self, body: &Body<'_>) -> u32 {
        let offset = self.at.position + self.batch.bytes.len() as u64;
        let head =
            FrameHead { sequence: self.at.next_sequence, watermark: self.durable, epoch: self.at.epoch };
        put_frame(&mut self.batch.bytes, self.at.segment.generation, offset, head, body);
        self.at.next_sequence += 1;
        self.batch.frames += 1;
        u32::try_from(offset).expect("invariant: a segment is shorter than 4 GiB")
    }

    /// Writes and syncs the batch, then completes its jobs.
    async fn flush(&mut self) -> Result<(), DiskFailure> {
        if self.batch.frames == 0 {
            // A job without frames waits only for earlier writes, which are synced.
            self.batch.done.drain(..).for_each(|done| done(Ok(())));
            return Ok(());
        }
        if self.meta_unwritten {
            let body = Body::Meta(self.at.meta);
            let needed = (self.batch.bytes.len() + body.frame_bytes() + TERMINATOR_BYTES) as u64;
            if self.at.position + needed <= self.at.segment.length {
                self.put_in_current_segment(&body);
                self.meta_unwritten = false;
            }
        }
        let written = self.batch.bytes.len() as u64;
        let segment = self.at.segment.clone();
        // Pad with zeros to a page boundary. A partial page write would force the kernel to read the page
        // first if it has been evicted since the segment was preallocated.
        let end = self.at.position + written + TERMINATOR_BYTES as u64;
        let end = end.next_multiple_of(PAGE_BYTES).min(segment.length);
        self.batch.bytes.resize((end - self.at.position) as usize, 0);
        let bytes = self.batch.bytes.split().freeze();
        if Mutant::AckBeforeFsync.is_active() {
            self.batch.done.drain(..).for_each(|done| done(Ok(())));
        }
        let started = InstantOf::<E>::now();
        self.shared.syncs.begin(self.shared.env.now());
        with_path(&segment.path, segment.file.write_at_and_sync(self.at.position, bytes).await)?;
        self.shared.syncs.observe(InstantOf::<E>::now() - started);

        self.at.position += written;
        self.durable = self.at.next_sequence - 1;
        self.batch.frames = 0;
        self.watermark_due = Some(self.watermark_time());
        {
            let mut view = self.shared.view();
            for entry in self.batch.entries.drain(..) {
                view.entries.stored(entry.index, entry.ticket, segment.generation, entry.offset);
            }
            view.entries.evict(self.shared.config.cache_bytes_max);
        }
        for done in self.batch.done.drain(..) {
            done(Ok(()));
        }
        self.preallocate_ahead();
        self.adjust_pace(written);
        Ok(())
    }

    fn watermark_time(&self) -> InstantOf<E> {
        InstantOf::<E>::now() + self.shared.config.watermark_delay
    }

    /// Writes a frame that marks all earlier frames as durable. It needs no watermark of its own, because it
    /// is never acknowledged.
    async fn write_watermark(&mut self) -> Result<(), DiskFailure> {
        self.put(&Body::Watermark).await?;
        self.flush().await?;
        if !self.meta_unwritten {
            self.watermark_due = None;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), DiskFailure> {
        self.flush().await?;
        if self.watermark_due.is_some() { self.write_watermark().await } else { Ok(()) }
    }

    /// Rotates to a new segment with space for at least `needed` bytes. All earlier frames must be durable.
    ///
    /// If the next segment is still being preallocated, it is cut short, because all writes would otherwise
    /// stall until it is complete.
    async fn rotate_segment(&mut self, needed: u64) -> Result<(), DiskFailure> {
        self.preallocation_failed = false;
        while self.at.spares.is_empty() {
            self.start_preallocation();
            if let Some(preallocation) = self.preallocation.take() {
                let bytes = (needed + SEGMENT_OVERHEAD_BYTES).max(URGENT_BYTES_MIN);
                preallocation.pace.send_replace(Pace::Urgent { bytes });
                match joined::<E>(preallocation.task.await) {
                    Ok(spare) => self.at.spares.push_back(spare),
                    Err(failure) if is_full(&failure.source) && !self.shared.is_closing() => {
                        wait_for_space(self.shared.clone(), failure).await;
                    }
                    Err(failure) => return Err(failure),
                }
            }
        }
        if self.shared.set_out_of_space(false) {
            tracing::info!("disk space is available again; resuming WAL writes");
        }
        let spare = self.at.spares.pop_front().expect("invariant: a spare was prepared above");
        let header = Header {
            generation: self.at.segment.generation + 1,
            first_sequence: self.at.next_sequence,
            length: spare.length,
        };
        self.at.segment = begin(&self.shared.env, &self.shared.dir, &spare.path, header).await?;
        self.at.position = HEADER_BYTES;
        self.record_extent().await?;
        self.shared.view().segments.insert(header.generation, self.at.segment.clone());
        self.put_in_current_segment(&Body::Meta(self.at.meta));
        Ok(())
    }

    /// Once the segment is half full, preallocates spares one at a time up to the configured number.
    fn preallocate_ahead(&mut self) {
        if let Some(preallocation) = &mut self.preallocation
            && let Poll::Ready(outcome) =
                Pin::new(&mut preallocation.task).poll(&mut Context::from_waker(Waker::noop()))
        {
            self.preallocation = None;
            match joined::<E>(outcome) {
                Ok(spare) => self.at.spares.push_back(spare),
                // Not fatal yet. It is retried at the next rotation, where a failure is fatal.
                Err(DiskFailure { file, source }) => {
                    self.preallocation_failed = true;
                    tracing::warn!(file = %file.display(), error = %source, "failed to preallocate WAL segment");
                }
            }
        }
        let half_full = self.at.position > self.at.segment.length / 2;
        if half_full && self.wants_spare() && !self.preallocation_failed {
            self.start_preallocation();
        }
    }

    /// Speeds up the running preallocation if the log, which just grew by `written` bytes, may need it soon.
    fn adjust_pace(&mut self, written: u64) {
        let Some(Preallocation { pace, growth: (since, bytes), .. }) = &mut self.preallocation else {
            return;
        };
        if since.elapsed() >= Duration::from_secs(1) {
            (*since, *bytes) = (InstantOf::<E>::now(), 0);
        }
        *bytes += written;
        let is_near = self.at.spares.is_empty() && self.at.position > self.at.segment.length / 4 * 3;
        if is_near || *bytes > FAST_BYTES_PER_SECOND {
            pace.send_if_modified(|pace| std::mem::replace(pace, Pace::Throttled) != Pace::Throttled);
        }
    }

    fn wants_spare(&self) -> bool {
        let preallocating = usize::from(self.preallocation.is_some());
        self.at.spares.len() + preallocating < self.shared.config.spare_segments
    }

    fn start_preallocation(&mut self) {
        if self.preallocation.is_some() {
            return;
        }
        let shared = &self.shared;
        let (env, dir) = (shared.env.clone(), shared.dir.clone());
        let (pace, pace_receiver) = watch::channel(Pace::Background);
        let work = preallocate(env, dir, self.at.next_spare, shared.config.segment_bytes, pace_receiver);
        self.at.next_spare += 1;
        self.preallocation =
            Some(Preallocation { task: E::Runtime::spawn(work), pace, growth: (InstantOf::<E>::now(), 0) });
    }

    /// Removes the oldest segments whose entries are all purged. Only the durable purge position counts, not
    /// later purges or truncations that exist only in memory.
    async fn retire_purged(&mut self) -> Result<(), DiskFailure> {
        let Some(purged) = self.at.meta.purged else { return Ok(()) };
        loop {
            let oldest = match self.shared.view().segments.first_key_value() {
                Some((generation, oldest))
                    if *generation < self.at.segment.generation && oldest.last_index() <= purged.index =>
                {
                    oldest.clone()
                }
                _ => return Ok(()),
            };
            self.shared.view().segments.remove(&oldest.generation);
            Probe::SegmentRetired.hit();
            retire(&self.shared.env, &self.shared.dir, &oldest.path).await?;
        }
    }
}

/// Waits before retrying on a full disk. Queued writes stall and resume once space is available.
async fn wait_for_space<E: Env>(shared: Arc<Shared<E>>, failure: DiskFailure) {
    if !shared.set_out_of_space(true) {
        tracing::error!(
            file = %failure.file.display(), error = %failure.source,
            "disk is full; WAL writes are stalled until space is freed"
        );
    }
    E::Runtime::sleep(DISK_FULL_RETRY).await;
}

/// Returns whether an error means that the disk or the user's quota is full.
fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Fails a job that arrives after the writer has stopped.
fn reject(job: Job, reason: &str) {
    match job {
        Job::Append { done, .. }
        | Job::Vote { done, .. }
        | Job::Truncate { done, .. }
        | Job::Purge { done, .. } => done(Err(io::Error::other(reason.to_owned()))),
        Job::VoteCommitted(_) | Job::Committed(_) | Job::Close => {}
    }
}

/// Flattens the result of a preallocation task, treating a panic or cancellation as a disk failure.
fn joined<E: Env>(
    outcome: Result<Result<PreallocatedSegment, DiskFailure>, <E::Runtime as AsyncRuntime>::JoinError>,
) -> Result<PreallocatedSegment, DiskFailure> {
    outcome.unwrap_or_else(|error| {
        Err(DiskFailure { file: PathBuf::new(), source: io::Error::other(error.to_string()) })
    })
}
