//! [`Log`], the public handle to the WAL, and its read path.

use std::collections::VecDeque;
use std::fmt::{self, Debug, Formatter};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use store_api::LogIndex;
use store_api::metrics::HistogramSnapshot;
use store_env::{BootInstant, DiskFile, Env};
use store_probes::Probe;
use tokio::sync::{mpsc, oneshot, watch};

use crate::entry_index::{Location, Lookup, OnDisk};
use crate::frame::{Body, Header, body};
use crate::recovery::{self, Replayed, replay};
use crate::scrub::first_corrupt_segment;
use crate::segment::{Pace, begin, preallocate};
use crate::shared::{Done, Job, SegmentOf, Shared, View};
use crate::types::{
    DamagedSegment, LogConfig, LogEntry, LogPosition, LogState, OpenError, ReadError, Recovered,
    SEGMENT_OVERHEAD_BYTES, Vote, WriteError,
};
use crate::writer::{Cursor, Writer};

/// The write-ahead log of one member. Clones share the same log.
///
/// Calls take effect in the order in which they are made, both in memory and on disk. A single task does all
/// writing, and stops on [`Log::close`] or when the last handle is dropped.
#[derive(Clone)]
pub struct Log<E: Env> {
    inner: Arc<Inner<E>>,
}

struct Inner<E: Env> {
    shared: Arc<Shared<E>>,
    /// Bounded, to apply backpressure to callers.
    jobs: mpsc::Sender<Job>,
    writer: Mutex<Option<JoinHandleOf<E>>>,
}

type JoinHandleOf<E> = <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<()>;

impl<E: Env> Log<E> {
    /// Opens and recovers the WAL in the directory `dir`, or creates a new one.
    pub async fn open(env: &E, dir: &Path, config: LogConfig) -> Result<(Log<E>, Recovered), OpenError> {
        assert!(
            config.segment_bytes >= 2 * SEGMENT_OVERHEAD_BYTES
                && config.first_segment_bytes >= 2 * SEGMENT_OVERHEAD_BYTES
                && config.segment_bytes < 1 << 32,
            "invariant: a segment is larger than its overhead and its offsets fit in 32 bits"
        );
        let mut found = replay(env, dir, &config).await?;
        if let Some(tail) = &found.torn_tail {
            Probe::TornTail.hit();
            tracing::warn!(file = %tail.file.display(), offset = tail.offset, "truncated torn tail of WAL");
        }
        if found.segments.is_empty() {
            let bytes = config.first_segment_bytes;
            let (_, pace) = watch::channel(Pace::Urgent { bytes });
            let spare = preallocate(env.clone(), dir.to_owned(), found.next_spare, bytes, pace).await?;
            found.next_spare += 1;
            let header = Header { generation: 1, first_sequence: 1, length: spare.length };
            found.segments.insert(1, begin(env, dir, &spare.path, header).await?);
        }
        let recovered = recovered(&found);

        let (jobs, queue) = mpsc::channel(config.queue_calls_max.max(1));
        let active = found.segments.last_key_value().map(|(_, segment)| segment.clone());
        let cursor = Cursor {
            segment: active.expect("invariant: a log has a segment"),
            position: found.position,
            next_sequence: found.next_sequence,
            epoch: found.epoch + 1,
            meta: found.meta,
            spares: VecDeque::from(found.spares),
            next_spare: found.next_spare,
            extent: found.extent,
        };
        let view = View {
            entries: found.entries,
            purged: found.meta.purged,
            vote: found.meta.vote,
            committed: found.meta.committed,
            segments: found.segments,
            poisoned: None,
            next_ticket: 0,
        };
        let shared = Arc::new(Shared::new(env.clone(), dir.to_owned(), config, view));
        let mut writer = Writer::new(shared.clone(), queue, cursor);
        writer.open_epoch().await?;
        let writer = Mutex::new(Some(E::Runtime::spawn(writer.run())));
        Ok((Log { inner: Arc::new(Inner { shared, jobs, writer }) }, recovered))
    }

    /// Returns whether `dir` holds a WAL. If not, [`Log::open`] creates one.
    pub async fn exists(env: &E, dir: &Path) -> Result<bool, OpenError> {
        Ok(recovery::exists(env.disk(), dir).await?)
    }

    /// Returns the current state, including writes that are not yet durable.
    pub fn state(&self) -> LogState {
        self.inner.shared.view().state()
    }

    /// Returns the start time of the fsync in progress, if any.
    pub fn syncing_since(&self) -> Option<BootInstant> {
        self.inner.shared.syncs.running_since()
    }

    /// Returns how long an fsync is expected to take: as long as the latest ones, or the one in progress.
    pub fn sync_latency(&self) -> Duration {
        self.inner.shared.syncs.expected(self.inner.shared.env.now())
    }

    /// Returns the fsync latency histogram since the WAL was opened.
    pub fn syncs(&self) -> HistogramSnapshot {
        self.inner.shared.syncs.snapshot()
    }

    /// Returns the index of the first unpurged entry.
    pub fn first_index(&self) -> Option<LogIndex> {
        self.inner.shared.view().entries.first_index()
    }

    /// Returns the total payload size of the entries after `index`, in bytes. This visits every entry.
    pub fn payload_bytes_after(&self, index: LogIndex) -> u64 {
        self.inner.shared.view().entries.payload_bytes_after(index)
    }

    /// Returns the maximum payload size of an entry, in bytes.
    pub fn payload_bytes_max(&self) -> u64 {
        self.inner.shared.config.segment_bytes - SEGMENT_OVERHEAD_BYTES
    }

    /// Appends entries, which must directly follow the last entry or, if there is none, the last purged one.
    ///
    /// On `Ok` the entries are readable, and `done` is called exactly once, when they are durable or the
    /// write has failed. On error, or if the future is dropped before it completes, nothing is appended and
    /// `done` is dropped without being called.
    pub async fn append(
        &self,
        entries: Vec<LogEntry>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<(), WriteError> {
        let bytes_max = self.payload_bytes_max();
        for entry in &entries {
            let bytes = entry.payload.len() as u64;
            if bytes > bytes_max {
                return Err(WriteError::TooLarge { bytes, bytes_max });
            }
        }
        self.submit(|view| {
            let mut last = view.state().last.map(|last| last.index);
            for entry in &entries {
                let found = entry.position.index;
                if last.is_some_and(|last| last.0 + 1 != found.0) {
                    return Err(WriteError::Gap { found, last });
                }
                last = Some(found);
            }
            let mut queued = Vec::with_capacity(entries.len());
            for entry in entries {
                let ticket = view.next_ticket;
                view.next_ticket += 1;
                view.entries.push(entry.clone(), Location::Queued(ticket));
                queued.push((ticket, entry));
            }
            Ok(Job::Append { entries: queued, done: Box::new(done) })
        })
        .await
    }

    /// Durably saves the vote.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), WriteError> {
        self.durably(|view, done| {
            view.vote = Some(vote);
            Job::Vote { vote, done }
        })
        .await
    }

    /// Records that the candidate of the saved vote has won. Like the commit position, this can be lost in a crash.
    pub async fn commit_vote(&self) -> Result<(), WriteError> {
        self.submit(|view| {
            let vote = Vote { committed: true, ..view.vote.unwrap_or_default() };
            view.vote = Some(vote);
            Ok(Job::VoteCommitted(vote))
        })
        .await
    }

    /// Saves the commit position. It is written after all previously appended entries, with the next batch or
    /// when the writer is idle, so a crash may lose it.
    pub async fn save_committed(&self, committed: LogPosition) -> Result<(), WriteError> {
        self.submit(|view| {
            view.committed = Some(committed);
            Ok(Job::Committed(committed))
        })
        .await
    }

    /// Durably removes the entries after `after`, or all entries if it is `None`.
    pub async fn truncate_after(&self, after: Option<LogIndex>) -> Result<(), WriteError> {
        self.durably(|view, done| {
            Probe::LogTruncated.hit();
            view.entries.truncate_after(after);
            Job::Truncate { after, done }
        })
        .await
    }

    /// Durably removes the entries up to and including `up_to`, which a durable snapshot must cover. Segments
    /// that become empty are removed.
    pub async fn purge(&self, up_to: LogPosition) -> Result<(), WriteError> {
        self.durably(|view, done| {
            let up_to = view.purged.map_or(up_to, |purged| purged.max_by_index(up_to));
            view.entries.purge(up_to.index);
            view.purged = Some(up_to);
            Job::Purge { up_to, done }
        })
        .await
    }

    /// Waits until all earlier writes are durable.
    pub async fn flush(&self) -> Result<(), WriteError> {
        self.durably(|_, done| Job::Append { entries: Vec::new(), done }).await
    }

    /// Returns the available entries in `first..end`, limited to `payload_bytes_max` bytes of payload but at
    /// least one entry. Fails if `first` has been purged.
    pub async fn entries(
        &self,
        first: LogIndex,
        end: LogIndex,
        payload_bytes_max: u64,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let runs = self.find(first, end, payload_bytes_max)?;
        let mut entries = Vec::new();
        for run in runs {
            match run {
                Run::Cached(entry) => entries.push(entry),
                Run::OnDisk(run) => match run.read(&mut entries).await {
                    Ok(()) => {}
                    // The entries may have been purged during the read.
                    Err(error) => return Err(self.purged(first).unwrap_or(error)),
                },
            }
        }
        Ok(entries)
    }

    /// Verifies the sealed segments, bypassing the page cache, and returns the first corrupt one. Sleeps for
    /// `pause` after each MiB to limit disk bandwidth.
    pub async fn scrub(&self, pause: Duration) -> Option<DamagedSegment> {
        first_corrupt_segment(&self.inner.shared, pause).await
    }

    /// Returns the approximate number of bytes that [`Log::scrub`] reads.
    pub fn scrubbed_bytes(&self) -> u64 {
        let view = self.inner.shared.view();
        view.segments.values().rev().skip(1).map(|segment| segment.length).sum()
    }

    /// Announces [`Log::close`]. From now on, a write fails instead of waiting for disk space, which releases its caller.
    pub fn begin_close(&self) {
        self.inner.shared.close();
    }

    /// Flushes the queued writes and stops the writer. Later writes fail, but reads still work.
    pub async fn close(&self) {
        self.begin_close();
        self.inner.jobs.send(Job::Close).await.ok();
        let writer = self.inner.writer.lock().take();
        if let Some(writer) = writer
            && let Err(error) = writer.await
        {
            tracing::error!(%error, "WAL writer task failed");
        }
    }

    /// Returns whether writes are stalled because the disk is full.
    pub fn is_out_of_space(&self) -> bool {
        self.inner.shared.is_out_of_space()
    }

    fn purged(&self, first: LogIndex) -> Option<ReadError> {
        let purged = self.inner.shared.view().purged?;
        (first <= purged.index).then_some(ReadError::Purged(purged.index))
    }

    /// Plans a read, grouping entries that are adjacent on disk.
    fn find(&self, first: LogIndex, end: LogIndex, payload_bytes_max: u64) -> Result<Vec<Run<E>>, ReadError> {
        if first >= end {
            return Ok(Vec::new());
        }
        if let Some(error) = self.purged(first) {
            return Err(error);
        }
        let view = self.inner.shared.view();
        let mut runs = Vec::new();
        let mut total: u64 = 0;
        for index in first.0..end.0 {
            let Some(found) = view.entries.get(LogIndex(index)) else { break };
            total += match &found {
                Lookup::Cached(entry) => entry.payload.len() as u64,
                Lookup::OnDisk(at) => u64::from(at.payload_bytes),
            };
            if total > payload_bytes_max && !runs.is_empty() {
                break;
            }
            match (found, runs.last_mut()) {
                (Lookup::Cached(entry), _) => runs.push(Run::Cached(entry)),
                (Lookup::OnDisk(at), Some(Run::OnDisk(run))) if run.can_extend_to(&at) => {
                    run.entries.push(at)
                }
                (Lookup::OnDisk(at), _) => match view.segments.get(&at.segment) {
                    Some(segment) => {
                        runs.push(Run::OnDisk(DiskRun { segment: segment.clone(), entries: vec![at] }));
                    }
                    None => return Err(ReadError::Purged(at.position.index)),
                },
            }
        }
        Ok(runs)
    }

    /// Atomically updates the in-memory state and queues the matching disk write.
    async fn submit(
        &self,
        change: impl FnOnce(&mut View<E>) -> Result<Job, WriteError>,
    ) -> Result<(), WriteError> {
        let permit = match self.inner.jobs.reserve().await {
            Ok(permit) => permit,
            Err(_) => {
                self.inner.shared.view().check_not_poisoned()?;
                return Err(WriteError::Closed);
            }
        };
        let mut view = self.inner.shared.view();
        view.check_not_poisoned()?;
        permit.send(change(&mut view)?);
        Ok(())
    }

    async fn durably(&self, change: impl FnOnce(&mut View<E>, Done) -> Job) -> Result<(), WriteError> {
        let (done, outcome) = oneshot::channel();
        let done: Done = Box::new(move |result| {
            // The caller may have stopped waiting.
            done.send(result).ok();
        });
        self.submit(|view| Ok(change(view, done))).await?;
        match outcome.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(WriteError::Poisoned(error.to_string())),
            Err(_) => Err(WriteError::Closed),
        }
    }
}

impl LogPosition {
    fn max_by_index(self, other: LogPosition) -> LogPosition {
        if other.index > self.index { other } else { self }
    }
}

impl<E: Env> Debug for Log<E> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("dir", &self.inner.shared.dir).finish_non_exhaustive()
    }
}

fn recovered<F>(found: &Replayed<F>) -> Recovered {
    Recovered {
        state: LogState {
            purged: found.meta.purged,
            last: found.entries.last().or(found.meta.purged),
            vote: found.meta.vote,
            committed: found.meta.committed,
        },
        torn_tail: found.torn_tail.clone(),
    }
}

/// One step of a planned read.
enum Run<E: Env> {
    Cached(LogEntry),
    OnDisk(DiskRun<E>),
}

/// Entries that are close enough on disk to be fetched with one read.
struct DiskRun<E: Env> {
    segment: SegmentOf<E>,
    entries: Vec<OnDisk>,
}

/// Maximum size of one read, unless a single entry is larger.
const RUN_BYTES_MAX: u64 = 256 * 1024;

impl<E: Env> DiskRun<E> {
    fn start(&self) -> u64 {
        self.entries.first().map_or(0, |first| u64::from(first.offset))
    }

    fn can_extend_to(&self, next: &OnDisk) -> bool {
        next.segment == self.segment.generation && next.end() - self.start() <= RUN_BYTES_MAX
    }

    async fn read(&self, out: &mut Vec<LogEntry>) -> Result<(), ReadError> {
        let start = self.start();
        let end = self.entries.last().map_or(start, OnDisk::end);
        let file = self.segment.path.clone();
        let bytes = match self.segment.file.read_at(start, (end - start) as usize).await {
            Ok(bytes) => bytes,
            Err(source) => return Err(ReadError::Io { file, source }),
        };
        for at in &self.entries {
            let frame = bytes.get((u64::from(at.offset) - start) as usize..).unwrap_or(&[]);
            match body(frame, self.segment.generation) {
                // Copy the payload, so that a retained entry does not pin the whole read buffer.
                Some(Body::Entry { position, payload }) if position == at.position => {
                    out.push(LogEntry { position, payload: Bytes::copy_from_slice(payload) });
                }
                _ => return Err(ReadError::Corrupt { file, offset: u64::from(at.offset) }),
            }
        }
        Ok(())
    }
}
