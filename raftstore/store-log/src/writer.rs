//! The one task that writes: it takes everything queued, makes one write and one sync of it, and then
//! completes the calls.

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
use store_env::{DiskFile, Env};
use tokio::sync::{mpsc, watch};

use crate::frame::{Body, FrameHead, HEADER_BYTES, Header, Meta, TERMINATOR_BYTES, put_frame};
use crate::segment::{DiskFailure, Making, Spare, begin, on, prepare, retire};
use crate::shared::{Done, Job, SegmentOf, Shared};
use crate::types::{LogEntry, SEGMENT_OVERHEAD_BYTES};

/// How often it is looked whether a full disk has room again.
const ROOM_POLL: Duration = Duration::from_millis(500);
/// What the system has in memory of a file, it has in pages.
const PAGE_BYTES: u64 = 4096;
/// The least that a segment has which the log waited for, unless all have less.
const AWAITED_BYTES_MIN: u64 = 1 << 20;
/// A log that grows by more bytes than this in a second has its spares made without leisure.
const FAST_BYTES: u64 = 2 << 20;

type InstantOf<E> = <<E as Env>::Runtime as AsyncRuntime>::Instant;
type PreparingTask<E> = <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<Result<Spare, DiskFailure>>;

/// A spare on its way.
struct Preparing<E: Env> {
    task: PreparingTask<E>,
    /// Where the writer says that it waits for it.
    making: watch::Sender<Making>,
    /// Since when bytes that the log grows by are counted, for a second at most, and how many they are.
    grown: (InstantOf<E>, u64),
}

/// Where writing goes on.
pub(crate) struct Cursor<E: Env> {
    pub(crate) segment: SegmentOf<E>,
    pub(crate) position: u64,
    pub(crate) next_sequence: u64,
    pub(crate) epoch: u32,
    pub(crate) meta: Meta,
    pub(crate) spares: VecDeque<Spare>,
    pub(crate) next_spare: u64,
}

pub(crate) struct Writer<E: Env> {
    shared: Arc<Shared<E>>,
    jobs: mpsc::Receiver<Job>,
    at: Cursor<E>,
    /// Every frame up to this one is durable.
    durable: u64,
    /// When to record what is durable, unless a write does so before. `None` while nothing is to record.
    watermark_due: Option<InstantOf<E>>,
    committed_unwritten: bool,
    /// Owned here: awaited when the next segment needs it, and at the end.
    preparing: Option<Preparing<E>>,
    /// The last attempt to make a spare ahead failed, in this segment.
    preparing_failed: bool,
    batch: Batch,
    /// Of the call whose frames are being put into the batch.
    current: Option<Done>,
}

/// What goes to the disk with the next write.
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
            committed_unwritten: false,
            preparing: None,
            preparing_failed: false,
            batch: Batch::default(),
            current: None,
        }
    }

    /// Opens a new epoch behind what was recovered, so that what was cut off stays cut off.
    pub(crate) async fn open_epoch(&mut self) -> Result<(), DiskFailure> {
        self.put(&Body::Meta(self.at.meta)).await?;
        self.flush().await
    }

    /// Writes until the log is closed or dropped.
    pub(crate) async fn run(mut self) {
        if let Err(failure) = self.write_all().await {
            let why = format!("{}: {}", failure.file.display(), failure.source);
            tracing::error!(file = %failure.file.display(), error = %failure.source, "the Raft log failed");
            self.shared.view().poisoned = Some(why.clone());
            for done in self.batch.done.drain(..).chain(self.current.take()) {
                done(Err(io::Error::other(why.clone())));
            }
            while let Some(job) = self.jobs.recv().await
                && !matches!(job, Job::Close)
            {
                refuse(job, &why);
            }
        }
        self.jobs.close();
        while let Ok(job) = self.jobs.try_recv() {
            refuse(job, "the Raft log is closed");
        }
        if let Some(preparing) = self.preparing.take() {
            // Nobody needs the rest of it, and one that failed is no loss now.
            preparing.making.send_replace(Making::Awaited { bytes: 0 });
            preparing.task.await.ok();
        }
    }

    async fn write_all(&mut self) -> Result<(), DiskFailure> {
        loop {
            match self.next().await {
                Next::Job(job) => {
                    let mut next = Some(job);
                    while let Some(job) = next {
                        if matches!(job, Job::Close) {
                            return self.finish().await;
                        }
                        self.take(job).await?;
                        let room = self.batch.bytes.len() < self.shared.config.batch_bytes_max;
                        next = if room { self.jobs.try_recv().ok() } else { None };
                    }
                    self.flush().await?;
                }
                Next::WatermarkDue => self.write_watermark().await?,
                Next::Closed => return self.finish().await,
            }
        }
    }

    async fn next(&mut self) -> Next {
        if let Ok(job) = self.jobs.try_recv() {
            return Next::Job(job);
        }
        let received = match self.watermark_due {
            None => self.jobs.recv().await,
            Some(due) => match E::Runtime::timeout_at(due, self.jobs.recv()).await {
                Ok(received) => received,
                Err(_) => return Next::WatermarkDue,
            },
        };
        received.map_or(Next::Closed, Next::Job)
    }

    /// Puts the frames of one call into the batch.
    async fn take(&mut self, job: Job) -> Result<(), DiskFailure> {
        match job {
            Job::Append { entries, done } => {
                self.current = Some(done);
                for (ticket, LogEntry { position, payload }) in entries {
                    let offset = self.put(&Body::Entry { position, payload: &payload }).await?;
                    self.batch.entries.push(WrittenEntry { index: position.index, ticket, offset });
                    self.at.segment.note_entry(position.index);
                }
                self.complete_with_batch();
            }
            Job::Vote { vote, done } => {
                self.current = Some(done);
                self.at.meta.vote = Some(vote);
                self.put(&Body::Vote(vote)).await?;
                self.complete_with_batch();
            }
            Job::Committed(position) => {
                self.at.meta.committed = Some(position);
                self.committed_unwritten = true;
                if self.watermark_due.is_none() {
                    self.watermark_due = Some(self.watermark_time());
                }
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
                self.recycle().await?;
            }
            Job::CaughtUp { done } => {
                self.current = Some(done);
                self.at.meta.must_catch_up = false;
                self.put(&Body::Meta(self.at.meta)).await?;
                self.complete_with_batch();
            }
            Job::Close => {}
        }
        Ok(())
    }

    /// All frames of the current call are in the batch: it completes with it.
    fn complete_with_batch(&mut self) {
        self.batch.done.extend(self.current.take());
    }

    /// Adds a frame to the batch, in a new segment if this one has no room, and returns its offset.
    async fn put(&mut self, body: &Body<'_>) -> Result<u32, DiskFailure> {
        let needed = (body.frame_bytes() + TERMINATOR_BYTES) as u64;
        if self.at.position + self.batch.bytes.len() as u64 + needed > self.at.segment.length {
            self.flush().await?;
            self.begin_segment(needed).await?;
        }
        Ok(self.put_here(body))
    }

    fn put_here(&mut self, body: &Body<'_>) -> u32 {
        let offset = self.at.position + self.batch.bytes.len() as u64;
        let head =
            FrameHead { sequence: self.at.next_sequence, watermark: self.durable, epoch: self.at.epoch };
        put_frame(&mut self.batch.bytes, self.at.segment.generation, head, body);
        self.at.next_sequence += 1;
        self.batch.frames += 1;
        u32::try_from(offset).expect("invariant: a segment is shorter than 4 GiB")
    }

    /// Writes and syncs the batch, then completes its calls.
    async fn flush(&mut self) -> Result<(), DiskFailure> {
        if self.batch.frames == 0 {
            return Ok(());
        }
        if self.committed_unwritten
            && let Some(committed) = self.at.meta.committed
        {
            let body = Body::Committed(committed);
            let needed = (self.batch.bytes.len() + body.frame_bytes() + TERMINATOR_BYTES) as u64;
            if self.at.position + needed <= self.at.segment.length {
                self.put_here(&body);
                self.committed_unwritten = false;
            }
        }
        let written = self.batch.bytes.len() as u64;
        let segment = self.at.segment.clone();
        // Zeroes up to the end of the page: of a page that is written in part, the system would first have to read
        // the rest, if the segment was made so long ago that it has left memory.
        let end = self.at.position + written + TERMINATOR_BYTES as u64;
        let end = end.next_multiple_of(PAGE_BYTES).min(segment.length);
        self.batch.bytes.resize((end - self.at.position) as usize, 0);
        let bytes = self.batch.bytes.split().freeze();
        let begun = InstantOf::<E>::now();
        self.shared.syncs.begin(self.shared.env.now());
        on(&segment.path, segment.file.write_at_and_sync(self.at.position, bytes).await)?;
        self.shared.syncs.note(InstantOf::<E>::now() - begun);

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
        self.prepare_ahead();
        self.hurry(written);
        Ok(())
    }

    fn watermark_time(&self) -> InstantOf<E> {
        InstantOf::<E>::now() + self.shared.config.watermark_delay
    }

    /// Records that everything before is durable. The frame itself needs no such record: nobody was
    /// promised it.
    async fn write_watermark(&mut self) -> Result<(), DiskFailure> {
        self.put(&Body::Watermark).await?;
        self.flush().await?;
        if !self.committed_unwritten {
            self.watermark_due = None;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), DiskFailure> {
        self.flush().await?;
        if self.watermark_due.is_some() { self.write_watermark().await } else { Ok(()) }
    }

    /// Goes on in a new segment, which has room for `needed` bytes. Everything before is durable by now.
    ///
    /// Where the log has caught up with the making of its next segment, that one becomes as short as it is: all
    /// who write would wait for the rest of it.
    async fn begin_segment(&mut self, needed: u64) -> Result<(), DiskFailure> {
        self.preparing_failed = false;
        while self.at.spares.is_empty() {
            self.prepare_one();
            if let Some(preparing) = self.preparing.take() {
                let bytes = (needed + SEGMENT_OVERHEAD_BYTES).max(AWAITED_BYTES_MIN);
                preparing.making.send_replace(Making::Awaited { bytes });
                match joined::<E>(preparing.task.await) {
                    Ok(spare) => self.at.spares.push_back(spare),
                    Err(failure) if is_full(&failure.source) && !self.shared.is_closing() => {
                        wait_for_room(self.shared.clone(), failure).await;
                    }
                    Err(failure) => return Err(failure),
                }
            }
        }
        if self.shared.set_starved(false) {
            tracing::info!("the disk has room again: the Raft log goes on");
        }
        let spare = self.at.spares.pop_front().expect("invariant: a spare was prepared above");
        let header = Header {
            generation: self.at.segment.generation + 1,
            first_sequence: self.at.next_sequence,
            length: spare.length,
        };
        self.at.segment = begin(&self.shared.env, &self.shared.dir, &spare.path, header).await?;
        self.at.position = HEADER_BYTES;
        self.shared.view().segments.insert(header.generation, self.at.segment.clone());
        self.put_here(&Body::Meta(self.at.meta));
        Ok(())
    }

    /// Once the segment is half full, has spares made until there are as many as wanted, one at a time.
    fn prepare_ahead(&mut self) {
        if let Some(preparing) = &mut self.preparing
            && let Poll::Ready(outcome) =
                Pin::new(&mut preparing.task).poll(&mut Context::from_waker(Waker::noop()))
        {
            self.preparing = None;
            match joined::<E>(outcome) {
                Ok(spare) => self.at.spares.push_back(spare),
                // Not fatal yet: tried again when the next segment begins, and then it is.
                Err(DiskFailure { file, source }) => {
                    self.preparing_failed = true;
                    tracing::warn!(file = %file.display(), error = %source, "cannot prepare a segment");
                }
            }
        }
        let half_full = self.at.position > self.at.segment.length / 2;
        if half_full && self.wants_spare() && !self.preparing_failed {
            self.prepare_one();
        }
    }

    /// Ends the leisure of the spare that is being made, if the log, which has just `written` more, may soon need it.
    fn hurry(&mut self, written: u64) {
        let Some(Preparing { making, grown: (since, bytes), .. }) = &mut self.preparing else { return };
        if since.elapsed() >= Duration::from_secs(1) {
            (*since, *bytes) = (InstantOf::<E>::now(), 0);
        }
        *bytes += written;
        let is_near = self.at.spares.is_empty() && self.at.position > self.at.segment.length / 4 * 3;
        if is_near || *bytes > FAST_BYTES {
            making.send_if_modified(|making| std::mem::replace(making, Making::Ahead) != Making::Ahead);
        }
    }

    fn wants_spare(&self) -> bool {
        let coming = usize::from(self.preparing.is_some());
        self.at.spares.len() + coming < self.shared.config.spare_segments
    }

    fn prepare_one(&mut self) {
        if self.preparing.is_some() {
            return;
        }
        let shared = &self.shared;
        let (env, dir) = (shared.env.clone(), shared.dir.clone());
        let (making, told) = watch::channel(Making::Leisurely);
        let work = prepare(env, dir, self.at.next_spare, shared.config.segment_bytes, told);
        self.at.next_spare += 1;
        self.preparing =
            Some(Preparing { task: E::Runtime::spawn(work), making, grown: (InstantOf::<E>::now(), 0) });
    }

    /// Recycles the oldest segments that hold nothing beyond what was purged. The purge is durable; what
    /// the handles have purged or truncated since is not, and does not count.
    async fn recycle(&mut self) -> Result<(), DiskFailure> {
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
            let shared = self.shared.clone();
            let number = (self.wants_spare() && oldest.length == shared.config.segment_bytes)
                .then_some(self.at.next_spare);
            self.at.next_spare += 1;
            shared.view().segments.remove(&oldest.generation);
            if let Some(path) = retire(&shared.env, &shared.dir, &oldest.path, number).await? {
                self.at.spares.push_back(Spare { path, length: oldest.length });
            }
        }
    }
}

/// A full disk is not the end: what is queued waits, and goes on when there is room.
async fn wait_for_room<E: Env>(shared: Arc<Shared<E>>, failure: DiskFailure) {
    if !shared.set_starved(true) {
        tracing::error!(
            file = %failure.file.display(), error = %failure.source,
            "the disk is full: the Raft log waits for room"
        );
    }
    E::Runtime::sleep(ROOM_POLL).await;
}

/// Whether the disk failed for want of room.
fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

enum Next {
    Job(Job),
    WatermarkDue,
    Closed,
}

/// Answers a call that comes too late.
fn refuse(job: Job, why: &str) {
    match job {
        Job::Append { done, .. }
        | Job::Vote { done, .. }
        | Job::Truncate { done, .. }
        | Job::Purge { done, .. }
        | Job::CaughtUp { done } => done(Err(io::Error::other(why.to_owned()))),
        Job::Committed(_) | Job::Close => {}
    }
}

/// The outcome of a task that prepared a spare; a task that did not end is a failure of the disk.
fn joined<E: Env>(
    outcome: Result<Result<Spare, DiskFailure>, <E::Runtime as AsyncRuntime>::JoinError>,
) -> Result<Spare, DiskFailure> {
    outcome.unwrap_or_else(|error| {
        Err(DiskFailure { file: PathBuf::new(), source: io::Error::other(error.to_string()) })
    })
}
