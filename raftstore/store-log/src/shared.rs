//! What the handles and the writer share: the log as memory knows it.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use store_api::LogIndex;
use store_env::{Disk, Env};

use crate::entries::Entries;
use crate::segment::Segment;
use crate::syncs::SyncTimes;
use crate::types::{LogConfig, LogEntry, LogPosition, LogState, Vote, WriteError};

/// Completed with the outcome of a write.
pub(crate) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

pub(crate) type SegmentOf<E> = Arc<Segment<<<E as Env>::Disk as Disk>::File>>;

/// One call, on its way to the writer. They reach the disk in the order in which they changed [`View`].
pub(crate) enum Job {
    Append {
        entries: Vec<(u64, LogEntry)>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// Rides along with the next write: losing it costs only a slower start.
    Committed(LogPosition),
    Truncate {
        after: Option<LogIndex>,
        done: Done,
    },
    Purge {
        up_to: LogPosition,
        done: Done,
    },
    CaughtUp {
        done: Done,
    },
    Close,
}

/// The log as its readers see it.
pub(crate) struct View<E: Env> {
    pub(crate) entries: Entries,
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

    pub(crate) fn check_sound(&self) -> Result<(), WriteError> {
        match &self.poisoned {
            Some(why) => Err(WriteError::Poisoned(why.clone())),
            None => Ok(()),
        }
    }
}

pub(crate) struct Shared<E: Env> {
    pub(crate) env: E,
    pub(crate) dir: PathBuf,
    pub(crate) config: LogConfig,
    pub(crate) syncs: SyncTimes,
    /// The writer waits for room on the disk.
    starved: AtomicBool,
    /// Somebody closes the log: nothing is waited for any more.
    closing: AtomicBool,
    view: Mutex<View<E>>,
}

impl<E: Env> Shared<E> {
    pub(crate) fn new(env: E, dir: PathBuf, config: LogConfig, view: View<E>) -> Shared<E> {
        let (starved, closing) = (AtomicBool::new(false), AtomicBool::new(false));
        Shared { env, dir, config, syncs: SyncTimes::new(), starved, closing, view: Mutex::new(view) }
    }

    /// Notes whether the writer waits for room, and returns whether it did.
    pub(crate) fn set_starved(&self, starved: bool) -> bool {
        self.starved.swap(starved, Ordering::Relaxed)
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.starved.load(Ordering::Relaxed)
    }

    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// The log in memory. Never held across an await. A panic under it leaves it as it was: nothing in
    /// here changes it in two steps that can fail between.
    pub(crate) fn view(&self) -> MutexGuard<'_, View<E>> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
