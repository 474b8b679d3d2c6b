//! Transactions, range reads and the commands that are proposed to Raft. The counterparts are etcd's
//! `TxnRequest`, `RangeRequest` and `InternalRaftRequest`.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{Revision, StoreLeaseId, Term};
use crate::kv::{Key, KeyRange, KeyValue, Value};

/// A condition on a key. As in etcd, the revisions and version of a missing key are 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key to test.
    pub key: Key,
    /// The condition.
    pub target: CompareTarget,
}

/// The condition of a [`Compare`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The key was last modified at this revision. `Revision(0)` matches a missing key.
    ModRevisionIs(Revision),
    /// The key was created at this revision. `Revision(0)` matches a missing key.
    CreateRevisionIs(Revision),
    /// The key has this version. 0 matches a missing key.
    VersionIs(u64),
    /// The key exists and has this value.
    ValueIs(Value),
    /// The key exists.
    Exists,
    /// A general comparison. See [`Relation`].
    Relation(Relation),
}

/// An etcd-style comparison on one field of a key, or of every key in a range.
///
/// If no key exists, numeric fields are 0 and any comparison on the value fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relation {
    /// The keys that must all satisfy the comparison, or `None` for the key of the [`Compare`].
    pub range: Option<KeyRange>,
    /// The comparison operator.
    pub is: Comparison,
    /// The field and the value to compare it with.
    pub operand: Operand,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// `field == operand`
    Equal,
    /// `field > operand`
    Greater,
    /// `field < operand`
    Less,
    /// `field != operand`
    NotEqual,
}

impl Comparison {
    /// Returns whether the comparison holds, given the ordering of the field relative to the operand.
    pub fn holds(self, ordering: Ordering) -> bool {
        match self {
            Comparison::Equal => ordering.is_eq(),
            Comparison::Greater => ordering.is_gt(),
            Comparison::Less => ordering.is_lt(),
            Comparison::NotEqual => ordering.is_ne(),
        }
    }
}

/// A field of a key and the value to compare it with. Numbers are signed because etcd clients may send
/// negative ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// The key's version.
    Version(i64),
    /// The key's create revision.
    CreateRevision(i64),
    /// The key's mod revision.
    ModRevision(i64),
    /// The ID of the key's store lease.
    Lease(i64),
    /// The key's value, compared lexicographically.
    Value(Value),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: Key,
        /// The new value.
        value: Value,
        /// The store lease to attach the key to, or 0 for none.
        lease: StoreLeaseId,
    },
    /// Deletes every key in a range.
    Delete {
        /// The keys to delete.
        range: KeyRange,
    },
    /// Reads a range, including the transaction's earlier writes.
    Get {
        /// The keys to read.
        range: KeyRange,
        /// The maximum number of keys, or 0 for no limit.
        limit: u64,
    },
    /// Writes an existing key, optionally keeping its value or lease. The whole transaction fails with
    /// `KeyNotFound` if the key does not exist.
    Update {
        /// The key.
        key: Key,
        /// The new value, or `None` to keep the current one.
        value: Option<Value>,
        /// The store lease to attach the key to (0 for none), or `None` to keep the current one.
        lease: Option<StoreLeaseId>,
    },
    /// Reads a range, either including the transaction's earlier writes or at an old revision. The whole
    /// transaction fails if that revision is compacted or in the future.
    Read(Range),
    /// A nested transaction. Its compares are evaluated against the state before the outermost transaction.
    Txn(Box<Txn>),
}

/// A transaction: runs `success` if every compare holds and `failure` otherwise, atomically and under one
/// revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions. An empty list holds.
    pub compare: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// A malformed transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// A write has an empty key.
    #[error("key is empty")]
    EmptyKey,
    /// Some path through the transaction would modify a key twice.
    #[error("duplicate key {:?} in transaction", String::from_utf8_lossy(.0))]
    DuplicateKey(Key),
}

impl Txn {
    /// Validates the transaction by etcd's rules: rejects an empty key, and a key that is written twice, or
    /// both written and deleted, on any path. This guarantees at most one event per key and revision.
    pub fn validate(&self) -> Result<(), TxnError> {
        validate(&self.success)?;
        validate(&self.failure)
    }

    /// Returns whether no path through the transaction writes. Such a transaction need not be proposed.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Get { .. } | Op::Read(_) => true,
            Op::Txn(inner) => inner.is_read_only(),
            Op::Put { .. } | Op::Update { .. } | Op::Delete { .. } => false,
        })
    }
}

/// Validates one branch.
fn validate(ops: &[Op]) -> Result<(), TxnError> {
    match ops {
        // Fast path: a single put cannot conflict.
        [Op::Put { key, .. }] if !key.is_empty() => Ok(()),
        _ => touched(ops).map(drop),
    }
}

/// Returns the keys that `ops` may write and the ranges that they may delete.
fn touched(ops: &[Op]) -> Result<(BTreeSet<&[u8]>, Vec<&KeyRange>), TxnError> {
    let mut written: BTreeSet<&[u8]> = BTreeSet::new();
    let mut deleted: Vec<&KeyRange> = ops
        .iter()
        .filter_map(|op| match op {
            Op::Delete { range } => Some(range),
            _ => None,
        })
        .collect();
    for op in ops {
        let Op::Txn(inner) = op else { continue };
        let (then, then_deleted) = touched(&inner.success)?;
        let (otherwise, otherwise_deleted) = touched(&inner.failure)?;
        let before = |range: &&KeyRange| written.iter().find(|key| range.contains(key));
        if let Some(key) = then_deleted.iter().chain(&otherwise_deleted).find_map(before) {
            return Err(TxnError::DuplicateKey(Key::copy_from_slice(key)));
        }
        // Only one of the two branches is taken, so they may write the same key.
        for key in then.union(&otherwise) {
            if !written.insert(*key) || deleted.iter().any(|range| range.contains(key)) {
                return Err(TxnError::DuplicateKey(Key::copy_from_slice(key)));
            }
        }
        deleted.extend(then_deleted);
        deleted.extend(otherwise_deleted);
    }
    for op in ops {
        let (Op::Put { key, .. } | Op::Update { key, .. }) = op else { continue };
        if key.is_empty() {
            return Err(TxnError::EmptyKey);
        }
        if !written.insert(key.as_ref()) || deleted.iter().any(|range| range.contains(key)) {
            return Err(TxnError::DuplicateKey(key.clone()));
        }
    }
    Ok((written, deleted))
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The result of a put or update.
    Put {
        /// The key after the write.
        kv: Arc<KeyValue>,
        /// The key before the write, if it existed.
        prev: Option<Arc<KeyValue>>,
    },
    /// The result of a delete.
    Delete {
        /// The deleted keys with their last values.
        prev: Vec<Arc<KeyValue>>,
    },
    /// The result of a read.
    Get(RangeResult),
    /// The result of a nested transaction.
    Txn {
        /// Whether its compares held.
        succeeded: bool,
        /// One result per executed operation, in order.
        results: Vec<OpResult>,
    },
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether the compares held.
    pub succeeded: bool,
    /// The store's revision after the transaction. It does not advance if nothing was modified.
    pub revision: Revision,
    /// One result per executed operation, in order.
    pub results: Vec<OpResult>,
}

/// A range read request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The keys to read.
    pub range: KeyRange,
    /// The revision to read at, or `None` for the latest one.
    pub revision: Option<Revision>,
    /// The maximum number of keys, or 0 for no limit.
    pub limit: u64,
    /// Whether to return only the count.
    pub count_only: bool,
}

impl Range {
    /// Returns a request for all keys in `range` at the latest revision.
    pub fn now(range: KeyRange) -> Range {
        Range { range, revision: None, limit: 0, count_only: false }
    }
}

/// The result of a [`Range`] read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The matching keys, in key order.
    pub kvs: Vec<Arc<KeyValue>>,
    /// The number of keys in the range, regardless of the limit.
    pub count: u64,
    /// Whether keys were omitted because of the limit.
    pub more: bool,
    /// The store's current revision at the time of the read, even if an old revision was requested.
    pub revision: Revision,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Reflects every write acknowledged before the read started. Uses a Raft read index.
    Linearizable,
    /// Waits until this member has applied at least this revision.
    NotOlderThan(Revision),
    /// Reads this member's applied state, which may be stale. etcd calls this serializable.
    Local,
}

/// The author of a write. It travels in the proposal envelope and is stored with the revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The authenticated user.
    pub user: String,
    /// The API verb, or the store operation.
    pub verb: String,
    /// The field manager, if any.
    pub field_manager: String,
    /// The request's audit ID.
    pub request_id: String,
}

/// Metadata that accompanies a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteContext {
    /// The author of the write.
    pub author: Author,
    /// The fencing token. If set, the write is rejected at apply time unless its log entry has this term.
    pub fence: Option<Term>,
}

/// A command that can be proposed to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Runs a transaction.
    Txn(Txn),
    /// Discards values that were overwritten or deleted before a revision.
    Compact {
        /// The new compacted revision. Reads and watches below it fail with `Compacted`.
        revision: Revision,
    },
    /// Grants a store lease. Fails if the ID is in use.
    LeaseGrant {
        /// The lease ID, chosen by the proposer.
        id: StoreLeaseId,
        /// The TTL in seconds.
        ttl_seconds: u64,
    },
    /// Revokes a store lease and deletes its keys in one revision.
    LeaseRevoke {
        /// The lease ID.
        id: StoreLeaseId,
    },
    /// Updates a setting by compare-and-swap. Fails with `SettingChanged` unless it has the expected version.
    Set {
        /// The setting's name.
        name: String,
        /// The version that the proposer read, or 0 if the setting was unset.
        expected: u64,
        /// The new value.
        value: Bytes,
    },
    /// Runs a command only if a setting still has the given version, and fails with `SettingChanged`
    /// otherwise. Used when a decision, such as authorization, was based on the setting.
    Guarded {
        /// The setting's name.
        name: String,
        /// The version that the decision was based on, or 0 if the setting was unset.
        version: u64,
        /// The guarded command.
        command: Box<Command>,
    },
}

/// A small named value that is replicated outside the key space. It has no revisions and is invisible to
/// ranges and watches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Setting {
    /// The number of times it has been set.
    pub version: u64,
    /// The value. Empty if never set.
    pub value: Bytes,
}

/// Name of the setting that holds users and roles. The value is a protobuf message with these fields: whether
/// authentication is enabled (1), etcd `User`s (2) and `Role`s (3) sorted by name, and the token signing key
/// (4).
pub const AUTH_SETTING: &str = "etcd/auth";

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The result of a transaction.
    Txn(TxnResult),
    /// The new compacted revision.
    Compacted(Revision),
    /// The store's revision after a lease grant or revocation.
    Lease(Revision),
    /// The new version of a setting.
    Set(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put { key: Bytes::from(key), value: Bytes::new(), lease: StoreLeaseId(0) }
    }

    fn delete(key: &'static str) -> Op {
        Op::Delete { range: KeyRange::key(key) }
    }

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> Txn {
        Txn { success, failure, ..Txn::default() }
    }

    fn inner(success: Vec<Op>, failure: Vec<Op>) -> Op {
        Op::Txn(Box::new(txn(success, failure)))
    }

    #[test]
    fn duplicate_key_on_any_path_is_rejected() {
        let twice = Err(TxnError::DuplicateKey(Bytes::from("a")));
        assert_eq!(txn(vec![put("a"), put("b")], vec![put("a")]).validate(), Ok(()));
        assert_eq!(txn(vec![put("a"), put("a")], vec![]).validate(), twice);
        assert_eq!(txn(vec![put("a"), delete("a")], vec![]).validate(), twice);
        assert_eq!(txn(vec![delete("a"), delete("a")], vec![]).validate(), Ok(()));
        assert_eq!(txn(vec![inner(vec![put("a")], vec![put("a")])], vec![]).validate(), Ok(()));
        assert_eq!(txn(vec![inner(vec![put("a")], vec![]), put("a")], vec![]).validate(), twice);
        assert_eq!(txn(vec![inner(vec![], vec![put("a")]), delete("a")], vec![]).validate(), twice);
        assert_eq!(txn(vec![inner(vec![delete("a")], vec![]), put("a")], vec![]).validate(), twice);
        let later = inner(vec![], vec![delete("a")]);
        assert_eq!(txn(vec![inner(vec![put("a")], vec![]), later], vec![]).validate(), twice);
        assert_eq!(txn(vec![put("")], vec![]).validate(), Err(TxnError::EmptyKey));
    }

    #[test]
    fn txn_with_a_write_on_any_path_is_not_read_only() {
        let get = || Op::Read(Range::now(KeyRange::all()));
        assert!(txn(vec![get(), inner(vec![get()], vec![])], vec![get()]).is_read_only());
        assert!(!txn(vec![get()], vec![put("a")]).is_read_only());
        assert!(!txn(vec![inner(vec![], vec![delete("a")])], vec![]).is_read_only());
    }
}
