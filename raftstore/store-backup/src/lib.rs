//! Backup and restore, including import and export of etcd snapshot files. The counterpart is
//! `etcdutl/snapshot`.
//!
//! An etcd snapshot is a bbolt database followed by its SHA-256. [`etcd::export`] writes one from a view,
//! with all uncompacted revisions, and [`etcd::import`] reads one. [`Content`] is the input of a restore: the
//! live keys at one revision.
//!
//! # Invariants
//! - A restored store never reuses a revision, and reports all earlier revisions as compacted to reads and
//!   watches, so no client sees the revision go backward.
//! - Files are validated as they are read, and no input can make the reader loop or panic.
//!
//! # Non-goals
//! This crate does not touch the network or data directories. `store-raft` writes a restored state to a data
//! directory.
//!
//! Reading order: [`content`], [`etcd`], `bolt`, `proto`.

mod bolt;
pub mod content;
pub mod etcd;
mod proto;

pub use content::{BackupError, Content};
