//! The write-ahead log (WAL) that stores a member's Raft log. The counterpart is etcd's `server/storage/wal`.
//!
//! It records entries, the vote, the commit position, truncations and purges in checksummed, preallocated
//! segment files. A single writer task does group commit: one write and one fsync for all queued requests.
//!
//! # Invariants
//! - A call completes only once its data is durable, except for [`Log::save_committed`] and [`Log::commit_vote`].
//! - Recovery either restores every completed call or fails. It truncates only a tail that has a sector of zeros
//!   where data was due, which is what a crash leaves. It is misled only by a disk that loses a sector of the
//!   very last write (within [`LogConfig::watermark_delay`]) after reporting it as synced.
//! - A missing newest segment or WAL directory fails recovery, and so does a segment that was replaced by a copy
//!   from an earlier run. The evidence is a file next to the directory, `NAME.extent`.
//! - Discarded frames never reappear: recovery overwrites them with zeros, and segments are never reused.
//! - [`Log::scrub`] detects corruption in sealed segments. It is repaired by purging the segment's entries.
//! - After a failed write the WAL accepts no further writes, because the state of the disk is unknown.
//! - Every format version since 1 stays readable.
//!
//! # Non-goals
//! The WAL knows nothing about openraft or the contents of entries. It never rewrites a segment: purged
//! entries are freed when their whole segment is. It has no repair tool: a corrupt member is replaced.
//!
//! Reading order: [`types`], [`wal`], then the internals: `shared`, `entry_index`, `writer`, `segment`,
//! `frame`, `extent`, `recovery`, `scrub`.

mod entry_index;
mod extent;
mod frame;
mod fsync_latency;
mod recovery;
mod scrub;
mod segment;
mod shared;
pub mod types;
pub mod wal;
mod writer;

pub use types::{
    DamagedSegment, LogConfig, LogEntry, LogPosition, LogState, OpenError, ReadError, Recovered,
    SEGMENT_OVERHEAD_BYTES, TornTail, Vote, WriteError,
};
pub use wal::Log;
