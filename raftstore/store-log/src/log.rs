//! The handle on the log.

use std::collections::VecDeque;
use std::fmt::{self, Debug, Formatter};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use store_api::LogIndex;
use store_api::metrics::HistogramSnapshot;
use store_env::{BootInstant, DiskFile, Env};
use tokio::sync::{mpsc, oneshot, watch};

use crate::entries::{Found, OnDisk, Place};
use crate::frame::{Body, Header, body};
use crate::recover::{Replayed, replay};
use crate::scrub::first_damage;
use crate::segment::{Making, begin, prepare};
use crate::shared::{Done, Job, SegmentOf, Shared, View};
use crate::types::{
    DamagedSegment, LogConfig, LogEntry, LogPosition, LogState, OpenError, ReadError, Recovered,
    SEGMENT_OVERHEAD_BYTES, Vote, WriteError,
};
use crate::writer::{Cursor, Writer};

/// The durable Raft log of one member. Clones are handles on the same log.
///
/// Calls take effect, in memory and on disk, in the order in which they were made. One task writes; it
/// ends with [`Log::close`], or when the last handle is dropped.
pub struct Log<E: Env> {
    inner: Arc<Inner<E>>,
}

struct Inner<E: Env> {
    shared: Arc<Shared<E>>,
    /// Bounded: a caller waits for room.
    jobs: mpsc::Sender<Job>,
    writer: Mutex<Option<JoinHandleOf<E>>>,
}

type JoinHandleOf<E> = <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<()>;

impl<E: Env> Log<E> {
    /// Opens the log in the folder `dir` of the member's disk, or begins one there.
    pub async fn open(env: &E, dir: &Path, config: LogConfig) -> Result<(Log<E>, Recovered), OpenError> {
        assert!(
            config.segment_bytes >= 2 * SEGMENT_OVERHEAD_BYTES
                && config.first_segment_bytes >= 2 * SEGMENT_OVERHEAD_BYTES
                && config.segment_bytes < 1 << 32,
            "invariant: a segment holds more than its own header, and offsets fit 32 bits"
        );
        let mut found = replay(env, dir, &config).await?;
        let torn = found.torn_tail.is_some();
        found.meta.must_catch_up |= torn;
        if let Some(tail) = &found.torn_tail {
            tracing::warn!(file = %tail.file.display(), offset = tail.offset, "cut a torn tail off the Raft log");
        }
        if found.segments.is_empty() {
            let bytes = config.first_segment_bytes;
            let (_, awaited) = watch::channel(Making::Awaited { bytes });
            let spare = prepare(env.clone(), dir.to_owned(), found.next_spare, bytes, awaited).await?;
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

    /// Where the log stands, what is still being written included.
    pub fn state(&self) -> LogState {
        self.inner.shared.view().state()
    }

    /// Since when the batch that is being made durable is; `None` if none is.
    pub fn syncing_since(&self) -> Option<BootInstant> {
        self.inner.shared.syncs.running_since()
    }

    /// What making it durable took since it was opened.
    pub fn syncs(&self) -> HistogramSnapshot {
        self.inner.shared.syncs.read()
    }

    /// The first entry that is left.
    pub fn first_index(&self) -> Option<LogIndex> {
        self.inner.shared.view().entries.first_index()
    }

    /// The most bytes that the payload of an entry may have.
    pub fn payload_bytes_max(&self) -> u64 {
        self.inner.shared.config.segment_bytes - SEGMENT_OVERHEAD_BYTES
    }

    /// Adds entries, which must follow the last one; on an empty log they must follow what was purged.
    ///
    /// When this returns `Ok`, they can be read, and `done` will be called once: when they are durable,
    /// or when writing them failed. Dropped before that, nothing has happened. After an error nothing has
    /// happened either, and `done` is dropped.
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
                view.entries.push(entry.clone(), Place::Queued(ticket));
                queued.push((ticket, entry));
            }
            Ok(Job::Append { entries: queued, done: Box::new(done) })
        })
        .await
    }

    /// Saves the vote. Durable when this returns.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), WriteError> {
        self.durably(|view, done| {
            view.vote = Some(vote);
            Job::Vote { vote, done }
        })
        .await
    }

    /// Saves how far the log is known to be committed. It reaches the disk behind the entries appended
    /// before, with the next write or when the writer is idle: a crash may lose it.
    pub async fn save_committed(&self, committed: LogPosition) -> Result<(), WriteError> {
        self.submit(|view| {
            view.committed = Some(committed);
            Ok(Job::Committed(committed))
        })
        .await
    }

    /// Removes the entries behind `after`; all of them if there is none. Durable when this returns.
    pub async fn truncate_after(&self, after: Option<LogIndex>) -> Result<(), WriteError> {
        self.durably(|view, done| {
            view.entries.truncate_after(after);
            Job::Truncate { after, done }
        })
        .await
    }

    /// Removes the entries up to `up_to`, which must be in a snapshot that is durable. Segments in which
    /// nothing is left are recycled. Durable when this returns.
    pub async fn purge(&self, up_to: LogPosition) -> Result<(), WriteError> {
        self.durably(|view, done| {
            let up_to = view.purged.map_or(up_to, |purged| purged.max_by_index(up_to));
            view.entries.purge(up_to.index);
            view.purged = Some(up_to);
            Job::Purge { up_to, done }
        })
        .await
    }

    /// Records that the member has caught up with a leader, so that a tail that was cut off no longer
    /// keeps it from voting. Durable when this returns.
    pub async fn caught_up(&self) -> Result<(), WriteError> {
        self.durably(|_, done| Job::CaughtUp { done }).await
    }

    /// Waits until everything asked for before is durable.
    pub async fn flush(&self) -> Result<(), WriteError> {
        self.durably(|_, done| Job::Append { entries: Vec::new(), done }).await
    }

    /// The entries from `first` on and before `end`, as many as there are, and no more than fit into
    /// `payload_bytes_max` but at least one. Entries before the first that is left are an error.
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
                    // The segment may have been recycled under our hands.
                    Err(error) => return Err(self.purged(first).unwrap_or(error)),
                },
            }
        }
        Ok(entries)
    }

    /// Reads the segments that are written no more as they are on the disk, and returns the first damage.
    /// Leaves the disk to others for `pause` after each mebibyte.
    pub async fn scrub(&self, pause: Duration) -> Option<DamagedSegment> {
        first_damage(&self.inner.shared, pause).await
    }

    /// About how many bytes [`Log::scrub`] reads.
    pub fn scrubbed_bytes(&self) -> u64 {
        let view = self.inner.shared.view();
        view.segments.values().rev().skip(1).map(|segment| segment.length).sum()
    }

    /// Writes what is queued, then ends the writer. Later calls fail; reads go on.
    pub async fn close(&self) {
        self.inner.shared.close();
        self.inner.jobs.send(Job::Close).await.ok();
        let writer = self.inner.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(writer) = writer
            && let Err(error) = writer.await
        {
            tracing::error!(%error, "the writer of the Raft log did not end well");
        }
    }

    /// Whether the disk is full and what is queued waits for room.
    pub fn is_out_of_space(&self) -> bool {
        self.inner.shared.is_out_of_space()
    }

    fn purged(&self, first: LogIndex) -> Option<ReadError> {
        let purged = self.inner.shared.view().purged?;
        (first <= purged.index).then_some(ReadError::Purged(purged.index))
    }

    /// What to read, runs of neighbours on the disk together.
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
                Found::Cached(entry) => entry.payload.len() as u64,
                Found::OnDisk(at) => u64::from(at.payload_bytes),
            };
            if total > payload_bytes_max && !runs.is_empty() {
                break;
            }
            match (found, runs.last_mut()) {
                (Found::Cached(entry), _) => runs.push(Run::Cached(entry)),
                (Found::OnDisk(at), Some(Run::OnDisk(run))) if run.takes(&at) => run.entries.push(at),
                (Found::OnDisk(at), _) => match view.segments.get(&at.segment) {
                    Some(segment) => {
                        runs.push(Run::OnDisk(DiskRun { segment: segment.clone(), entries: vec![at] }));
                    }
                    None => return Err(ReadError::Purged(at.position.index)),
                },
            }
        }
        Ok(runs)
    }

    /// Changes the log in memory and queues the job that does the same on disk, as one step.
    async fn submit(
        &self,
        change: impl FnOnce(&mut View<E>) -> Result<Job, WriteError>,
    ) -> Result<(), WriteError> {
        let room = match self.inner.jobs.reserve().await {
            Ok(room) => room,
            Err(_) => {
                self.inner.shared.view().check_sound()?;
                return Err(WriteError::Closed);
            }
        };
        let mut view = self.inner.shared.view();
        view.check_sound()?;
        room.send(change(&mut view)?);
        Ok(())
    }

    async fn durably(&self, change: impl FnOnce(&mut View<E>, Done) -> Job) -> Result<(), WriteError> {
        let (done, outcome) = oneshot::channel();
        let done: Done = Box::new(move |result| {
            // A caller that gave up does not need to hear it.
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

impl<E: Env> Clone for Log<E> {
    fn clone(&self) -> Log<E> {
        Log { inner: self.inner.clone() }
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
        must_catch_up: found.meta.must_catch_up,
    }
}

/// Entries to give back, in order.
enum Run<E: Env> {
    Cached(LogEntry),
    OnDisk(DiskRun<E>),
}

/// Entries that lie so close together that one read brings them all.
struct DiskRun<E: Env> {
    segment: SegmentOf<E>,
    entries: Vec<OnDisk>,
}

/// The most that one read brings, unless a single entry is larger.
const RUN_BYTES_MAX: u64 = 256 * 1024;

impl<E: Env> DiskRun<E> {
    fn start(&self) -> u64 {
        self.entries.first().map_or(0, |first| u64::from(first.offset))
    }

    fn takes(&self, next: &OnDisk) -> bool {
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
                // A copy, so that one entry that is kept does not keep the whole read.
                Some(Body::Entry { position, payload }) if position == at.position => {
                    out.push(LogEntry { position, payload: Bytes::copy_from_slice(payload) });
                }
                _ => return Err(ReadError::Corrupt { file, offset: u64::from(at.offset) }),
            }
        }
        Ok(())
    }
}
