//! The in-memory state shared by the WAL handles and the writer task.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use store_api::LogIndex;
use store_env::{Disk, Env};

use crate::entry_index::EntryIndex;
use crate::fsync_latency::FsyncLatency;
use crate::segment::Segment;
use crate::types::{LogConfig, LogEntry, LogPosition, LogState, Vote, WriteError};

/// A completion callback for a write.
pub(crate) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

pub(crate) type SegmentOf<E> = Arc<Segment<<<E as Env>::Disk as Disk>::File>>;

/// A request to the writer. Jobs are written in the order in which they modified the [`View`].
pub(crate) enum Job {
    Append {
        entries: Vec<(u64, LogEntry)>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// Piggybacked on the next write. The vote is already durable, and this only adds that its candidate won.
    VoteCommitted(Vote),
    /// Piggybacked on the next write. Losing it only slows down the next startup.
    Committed(LogPosition),
    Truncate {
        after: Option<LogIndex>,
        done: Done,
    },
    Purge {
        up_to: LogPosition,
        done: Done,
    },
    Close,
}

/// The state of the log as readers see it.
pub(crate) struct View<E: Env> {
    pub(crate) entries: EntryIndex,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) segments: BTreeMap<u64, SegmentOf<E>>,
    pub(crate) poisoned: Option<String>,
    pub(crate) next_ticket: u64,
}

impl<E: Env> View<E> {
    pub(crate) fn state(&self) -> LogState {
        LogState {
            purged: self.purged,
            last: self.entries.last().or(self.purged),
            vote: self.vote,
            committed: self.committed,
        }
    }

    pub(crate) fn check_not_poisoned(&self) -> Result<(), WriteError> {
        match &self.poisoned {
            Some(reason) => Err(WriteError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }
}

pub(crate) struct Shared<E: Env> {
    pub(crate) env: E,
    pub(crate) dir: PathBuf,
    pub(crate) config: LogConfig,
    pub(crate) syncs: FsyncLatency,
    /// Whether the writer is waiting for free disk space.
    out_of_space: AtomicBool,
    /// Whether the log is being closed, in which case the writer stops waiting for space.
    closing: AtomicBool,
    view: Mutex<View<E>>,
}

impl<E: Env> Shared<E> {
    pub(crate) fn new(env: E, dir: PathBuf, config: LogConfig, view: View<E>) -> Shared<E> {
        let (out_of_space, closing) = (AtomicBool::new(false), AtomicBool::new(false));
        Shared { env, dir, config, syncs: FsyncLatency::new(), out_of_space, closing, view: Mutex::new(view) }
    }

    /// Sets the out-of-space flag and returns its previous value.
    pub(crate) fn set_out_of_space(&self, out_of_space: bool) -> bool {
        self.out_of_space.swap(out_of_space, Ordering::Relaxed)
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.out_of_space.load(Ordering::Relaxed)
    }

    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Locks the in-memory state. The guard must not be held across an await.
    pub(crate) fn view(&self) -> MutexGuard<'_, View<E>> {
        self.view.lock()
    }
}
