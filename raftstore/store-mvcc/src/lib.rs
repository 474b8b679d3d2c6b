//! The store's multi-version (MVCC) state machine: pure, deterministic and in memory. The counterpart is
//! etcd's `server/storage/mvcc`.
//!
//! [`Mvcc`] has a single writer and applies commands in log order. Applied entries are immediately visible
//! through a [`Reader`], which hands out [`View`]s: immutable, consistent states that cost a few reference
//! counts. A [`WatchHub`] turns revisions into watch events. A [`SnapshotWriter`] serializes a view into
//! frames, and a [`SnapshotReader`] rebuilds and verifies an [`Mvcc`] from them.
//!
//! A value is *live* until a later revision overwrites or deletes it. It is then *superseded*, and is kept as
//! an *old value* until compaction.
//!
//! # Invariants
//! - The same commands at the same indexes and terms produce the same state, hashes and snapshot bytes on
//!   every member. Nothing here reads a clock, draws a random number or iterates over an unordered map.
//! - A revision is one transaction that changed something. Each key changes at most once per revision.
//! - The applied index and an entry's effects advance atomically: a view shows both or neither.
//! - Readers and watchers never block the writer for longer than a single-key lookup.
//! - Every snapshot contains all revisions from the compacted one on. Live values and the index of old values
//!   are in memory. Old values are in memory or in a [`History`], which is never the only copy.
//!
//! # Non-goals
//! There is no disk I/O, consensus, clock or background task. Leases do not expire here: `store-raft`
//! proposes their revocation. `store-sled` implements [`History`] on disk.
//!
//! Reading order: [`state_machine`], `txn`, `state` (with `key_index`, `packed` and `revisions`), [`view`],
//! [`watch`], [`snapshot`], [`history`], [`archive`], then `provenance` and `key_history`.

pub mod archive;
mod codec;
mod fields;
mod hash;
pub mod history;
mod key_history;
mod key_index;
mod lease;
mod packed;
mod prefetch;
mod provenance;
mod revisions;
mod sizes;
pub mod snapshot;
mod state;
pub mod state_machine;
mod txn;
pub mod view;
pub mod watch;
mod yield_now;

pub use archive::{Archive, ArchiveConfig, Pin};
pub use history::{BlockError, BlockMark, History, HistoryError, MemoryHistory, verify_block};
pub use key_history::Search;
pub use lease::StoreLease;
pub use provenance::Written;
pub use snapshot::{Corruption, SnapshotError, SnapshotReader, SnapshotWriter};
pub use state::RevisionRecord;
pub use state_machine::{Applied, ContentsError, Effect, Entry, LeaseChange, Mvcc};
pub use view::{Reader, View};
pub use watch::WatchHub;
