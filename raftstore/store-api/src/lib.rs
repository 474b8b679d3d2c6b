//! The types and traits through which the rest of the system uses the store. The data model is etcd's:
//! revisions, transactions, leases and watches.
//!
//! # Invariants
//! - A [`Revision`] identifies one committed transaction across the whole store. Revisions only increase.
//! - An acknowledged write is durable on a quorum of members. [`WriteError::Unknown`] is the only error that
//!   leaves the outcome undetermined, and no layer retries it blindly.
//! - A watch delivers every event in its range exactly once, in revision order, and never splits a
//!   transaction.
//!
//! # Non-goals
//! This crate knows nothing about Raft, disks or Kubernetes. [`StoreHandle`] hides the implementation behind
//! the object-safe [`Store`] trait, so callers do not depend on the crates that implement it.
//!
//! Reading order: [`ids`], [`kv`], [`txn`], [`errors`], [`watch`], [`key_history`], [`status`], [`handle`],
//! [`operations`], [`metrics`].

mod counters;
pub mod errors;
pub mod handle;
pub mod ids;
pub mod key_history;
pub mod kv;
pub mod metrics;
pub mod operations;
pub mod sizes;
pub mod status;
pub mod transfer;
pub mod txn;
pub mod watch;

pub use errors::{ReadError, WatchError, WriteError};
pub use handle::{Store, StoreHandle};
pub use ids::{LogIndex, MemberId, Revision, StoreLeaseId, Term};
pub use key_history::{KeyHistory, KeyVersion, TimeError, WrittenAt};
pub use kv::{Event, EventKind, Key, KeyRange, KeyValue, Value};
pub use operations::{ChangeError, HistoryHash, LeaseTtl, MemberStatus, Operations};
pub use status::{LeaderLease, Member, MemberRole, StoreStatus};
pub use txn::{
    AUTH_SETTING, Author, Command, CommandOutcome, Compare, CompareTarget, Comparison, Consistency, Op,
    OpResult, Operand, Range, RangeResult, Relation, Setting, Txn, TxnError, TxnResult, WriteContext,
};
pub use watch::{Watch, WatchItem, WatchRequest};
