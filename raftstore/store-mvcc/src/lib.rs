//! The state machine of the store: pure, deterministic, in memory.
//!
//! [`Mvcc`] applies commands in log order, under one writer. What it has applied is visible to readers
//! at once: a [`Reader`] hands out [`View`]s, each a consistent state that never changes and costs a few
//! reference counts. A [`WatchHub`] turns the revisions into watches. A [`SnapshotWriter`] writes a view as framed chunks, a [`SnapshotReader`] builds an
//! [`Mvcc`] from them and verifies what it built.
//!
//! # Invariants
//! - Equal commands at equal indexes and terms give equal states, hashes and snapshot bytes on every
//!   member: nothing here reads a clock, a random number or an unordered map.
//! - A revision is one transaction that changed something. Each key changes at most once in it.
//! - `(applied index, effect)` is one step: a view shows both or neither.
//! - Readers and watchers never make the writer wait longer than a look at one key takes.
//! - Everything from the compacted revision on is in every snapshot. Live values and the index of the
//!   past are in memory; old values are, or are in a [`History`], which is never the only copy.
//!
//! # Deliberately absent
//! No disk, no consensus, no clock and no tasks. Leases do not expire here: somebody proposes their
//! revocation. Somebody else implements [`History`] over a disk.
//!
//! Reading order: [`mvcc`], `path`, `state` with `index` and `packed`, `old`, `origin`, [`view`], `past`, [`hub`],
//! [`snapshot`], [`history`], [`archive`].

pub mod archive;
mod codec;
mod hash;
pub mod history;
pub mod hub;
mod index;
pub mod mvcc;
mod old;
mod origin;
mod packed;
mod past;
mod path;
mod prefetch;
pub mod snapshot;
mod state;
pub mod view;

pub use archive::{Archive, ArchiveConfig, Pin};
pub use history::{BlockMark, History, HistoryError, MemoryHistory, verify_block};
pub use hub::WatchHub;
pub use mvcc::{Applied, Effect, Entry, LeaseChange, Mvcc};
pub use origin::Written;
pub use past::Search;
pub use snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
pub use state::{RevisionRecord, StoreLease};
pub use view::{Reader, View};
