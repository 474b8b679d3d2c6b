//! The on-disk history database, built on sled. It holds the old values that exceed the memory budget.
//!
//! Unlike etcd's bbolt backend, it is only a cache of data that snapshots and the WAL also contain.
//!
//! # Invariants
//! - The database is never the only copy. The owner can rebuild it from a snapshot and the WAL, so invalid
//!   contents are logged and wiped.
//! - Blocks survive a power failure once [`store_mvcc::History::append`] returns. sled's `flush` does not
//!   fsync, so this crate syncs all files and directories afterward.
//! - Each block's digest is verified when the database is opened, and again by the archive on every read.
//! - A panic in sled is caught and treated as corruption. It does not terminate the process.
//! - Disk space is reclaimed. sled reuses space but never shrinks, so blocks are written to a sequence of
//!   directories (*generations*), and a generation is deleted once all its blocks are compacted.
//!
//! # Non-goals
//! Block contents are opaque to this crate, and nothing is deleted within a generation.
//!
//! Reading order: [`history`], `generation`, `files`.

mod files;
mod generation;
pub mod history;

pub use history::{SledConfig, SledHistory};
