//! The vocabulary of the store: what everything above it may say and what it may answer.
//!
//! # Invariants
//! - A [`Revision`] names one committed transaction of the whole store; it only rises.
//! - An acknowledged write is on disk on a quorum of members. [`WriteError::Unknown`] is the only
//!   answer after which the outcome is open, and no layer retries it blindly.
//! - A watch delivers every event of its range exactly once, in revision order, never half a
//!   transaction.
//!
//! # Deliberately absent
//! No Raft, no disk, no Kubernetes: [`StoreHandle`] hides an implementation behind one object-safe
//! trait, [`Store`], so that nothing above the store names the crates that make it.
//!
//! Reading order: [`ids`], [`kv`], [`txn`], [`errors`], [`watch`], [`key_history`], [`status`], [`metrics`], [`handle`],
//! [`operations`], [`election_timeout`].

pub mod election_timeout;
pub mod errors;
pub mod handle;
pub mod ids;
pub mod kv;
pub mod metrics;
pub mod operations;
pub mod key_history;
pub mod status;
pub mod txn;
pub mod watch;

pub use errors::{ReadError, WatchError, WriteError};
pub use handle::{Store, StoreHandle};
pub use ids::{LogIndex, MemberId, Revision, StoreLeaseId, Term};
pub use kv::{Event, EventKind, Key, KeyRange, KeyValue, Value};
pub use operations::{ChangeError, HistoryHash, LeaseTtl, Operations, MemberStatus};
pub use key_history::{KeyHistory, KeyVersion, TimeError, WrittenAt};
pub use status::{LeaderLease, Member, MemberRole, StoreStatus};
pub use txn::{
    AUTH_SETTING, Author, Command, CommandOutcome, Compare, CompareTarget, Comparison, Consistency, Op,
    OpResult, Operand, Range, RangeResult, Relation, Setting, Txn, TxnError, TxnResult, WriteContext,
};
pub use watch::{Watch, WatchItem, WatchRequest};
