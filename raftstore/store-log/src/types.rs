//! The WAL's public types: entries, state, configuration and errors.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use store_api::{LogIndex, MemberId, Term};

/// The identity of an entry: the term and leader that proposed it, and its index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The leader of that term.
    pub leader: MemberId,
    /// The entry's index.
    pub index: LogIndex,
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's identity.
    pub position: LogPosition,
    /// The payload, which is opaque to the WAL.
    pub payload: Bytes,
}

/// This member's persistent Raft vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    /// The term of the vote.
    pub term: Term,
    /// The candidate voted for, if any.
    pub voted_for: Option<MemberId>,
    /// Whether the candidate is known to have won a quorum.
    pub committed: bool,
}

/// A summary of the log. It may include writes that are not yet durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last purged entry, if any.
    pub purged: Option<LogPosition>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogPosition>,
    /// The most recently saved vote.
    pub vote: Option<Vote>,
    /// The most recently saved commit position. It may lag, and only serves to speed up startup.
    pub committed: Option<LogPosition>,
}

/// The result of recovery, returned by [`Log::open`](crate::Log::open).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The recovered state.
    pub state: LogState,
    /// The torn tail that this recovery truncated, if any.
    pub torn_tail: Option<TornTail>,
}

/// The location of a truncated torn tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub file: PathBuf,
    /// The offset at which the tail started.
    pub offset: u64,
}

/// The WAL configuration. The defaults are for production; tests and the simulator use small segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The segment size in bytes. An entry plus [`SEGMENT_OVERHEAD_BYTES`] must fit in one segment.
    pub segment_bytes: u64,
    /// The size of the first segment, whose preallocation delays a new member's startup.
    pub first_segment_bytes: u64,
    /// The number of preallocated segments to keep ready.
    pub spare_segments: usize,
    /// The size of the cache of recent payloads, in bytes. Payloads that are not yet durable are cached
    /// regardless.
    pub cache_bytes_max: u64,
    /// The batch size in bytes at which the writer stops draining the queue and syncs.
    pub batch_bytes_max: usize,
    /// The capacity of the writer's queue. Further callers wait.
    pub queue_calls_max: usize,
    /// The idle time after which the writer records the durable watermark.
    pub watermark_delay: Duration,
}

/// Space reserved in each segment for its header and initial metadata frame.
pub const SEGMENT_OVERHEAD_BYTES: u64 = 8 * 1024;

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            // Two segments of this size are zero-filled as soon as the first segment is half full.
            segment_bytes: 16 << 20,
            first_segment_bytes: 8 << 20,
            spare_segments: 2,
            cache_bytes_max: 8 << 20,
            batch_bytes_max: 4 << 20,
            queue_calls_max: 1024,
            watermark_delay: Duration::from_millis(100),
        }
    }
}

/// A failure to open the WAL.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Durable data is corrupt or missing. Starting without it could violate Raft's guarantees to other
    /// members.
    #[error(
        "WAL is corrupt: {file}, offset {offset}: {what}; this member must rejoin under a new ID", file = file.display()
    )]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The WAL was written by a newer release.
    #[error(
        "unsupported WAL format {found} in {file}: this release supports formats up to {known}",
        file = file.display()
    )]
    Format {
        /// The segment file.
        file: PathBuf,
        /// The file's format version.
        found: u32,
        /// The latest supported format version.
        known: u32,
    },
    /// An I/O error occurred.
    #[error("failed to open WAL: I/O error on {file}", file = file.display())]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// A failed WAL write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// This write or an earlier one failed. The WAL accepts no more writes until the member restarts.
    #[error("WAL is read-only after a failed write: {0}")]
    Poisoned(String),
    /// The WAL has been closed.
    #[error("WAL is closed")]
    Closed,
    /// The entry does not fit in a segment.
    #[error("entry of {bytes} bytes exceeds the WAL's limit of {bytes_max} bytes")]
    TooLarge {
        /// The payload size.
        bytes: u64,
        /// The maximum payload size.
        bytes_max: u64,
    },
    /// The entry's index does not follow the last entry's.
    #[error("entry {found} does not follow the last entry in the WAL ({last:?})")]
    Gap {
        /// The index of the entry.
        found: LogIndex,
        /// The last index in the log, if any.
        last: Option<LogIndex>,
    },
}

impl From<WriteError> for io::Error {
    fn from(error: WriteError) -> io::Error {
        io::Error::other(error)
    }
}

/// A corrupt segment, which would make the next startup fail.
#[derive(Debug)]
pub struct DamagedSegment {
    /// The index up to which entries must be purged to retire the segment.
    pub last: LogIndex,
    /// The error that locates the corruption.
    pub error: ReadError,
}

/// A failed WAL read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The range starts at a purged entry.
    #[error("entries up to {0} have been purged from the WAL")]
    Purged(LogIndex),
    /// A frame failed validation.
    #[error("WAL is corrupt: {file}, offset {offset}", file = file.display())]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The offset of the corruption.
        offset: u64,
    },
    /// An I/O error occurred.
    #[error("failed to read WAL segment {file}", file = file.display())]
    Io {
        /// The segment file.
        file: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}
