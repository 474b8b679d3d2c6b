//! What can be asked of the store: compare, then do one list of operations or the other.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{Revision, StoreLeaseId, Term};
use crate::kv::{Key, KeyRange, KeyValue, Value};

/// A condition on one key. A key that does not exist has revisions and version 0, as in etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key looked at.
    pub key: Key,
    /// What must hold.
    pub target: CompareTarget,
}

/// What a [`Compare`] demands of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The last change was this revision; `Revision(0)` means: the key does not exist.
    ModRevisionIs(Revision),
    /// The key came into being in this revision; `Revision(0)` means: it does not exist.
    CreateRevisionIs(Revision),
    /// The key has this version; 0 means: it does not exist.
    VersionIs(u64),
    /// The key exists and has this value.
    ValueIs(Value),
    /// The key exists.
    Exists,
    /// A comparison of any kind; see [`Relation`].
    Relation(Relation),
}

/// A comparison as etcd has it: of one property, of one key or of every key of a range.
///
/// Where no key exists, the properties are those of no key: 0, and a value compares with nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relation {
    /// The keys that must all hold; `None` is the one key of the compare.
    pub range: Option<KeyRange>,
    /// How the property must stand to the operand.
    pub is: Comparison,
    /// The property and what it is compared with.
    pub operand: Operand,
}

/// How a property stands to an operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// `property == operand`
    Equal,
    /// `property > operand`
    Greater,
    /// `property < operand`
    Less,
    /// `property != operand`
    NotEqual,
}

impl Comparison {
    /// Whether `property` stands to `operand` as wanted, given how it is ordered towards it.
    pub fn holds(self, ordering: Ordering) -> bool {
        match self {
            Comparison::Equal => ordering.is_eq(),
            Comparison::Greater => ordering.is_gt(),
            Comparison::Less => ordering.is_lt(),
            Comparison::NotEqual => ordering.is_ne(),
        }
    }
}

/// A property of a key and the number or bytes that it is compared with. Numbers are signed, as a
/// client may send any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// How many times it was written.
    Version(i64),
    /// When it came into being.
    CreateRevision(i64),
    /// When it was last changed.
    ModRevision(i64),
    /// The store lease that it is attached to.
    Lease(i64),
    /// Its value, compared bytewise.
    Value(Value),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Write a key.
    Put {
        /// The key.
        key: Key,
        /// The new value.
        value: Value,
        /// The store lease to attach the key to; 0 is none.
        lease: StoreLeaseId,
    },
    /// Delete every key of a range.
    Delete {
        /// The keys.
        range: KeyRange,
    },
    /// Read a range as the transaction sees it.
    Get {
        /// The keys.
        range: KeyRange,
        /// At most so many; 0 is no limit.
        limit: u64,
    },
    /// Write a key that exists, and keep a part of it. The whole transaction is refused with
    /// `KeyNotFound` if it does not exist.
    Update {
        /// The key.
        key: Key,
        /// The new value; `None` keeps the present one.
        value: Option<Value>,
        /// The store lease to attach the key to, 0 for none; `None` keeps the present one.
        lease: Option<StoreLeaseId>,
    },
    /// Read a range as the transaction sees it, or as of an old revision. The whole transaction is
    /// refused if that revision is compacted or lies in the future.
    Read(Range),
    /// A transaction within this one. Its compares, too, look at the state before the outermost one.
    Txn(Box<Txn>),
}

/// If every compare holds, `success`, else `failure`; atomically, under one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// All must hold; an empty list holds.
    pub compare: Vec<Compare>,
    /// Done when all compares hold.
    pub success: Vec<Op>,
    /// Done otherwise.
    pub failure: Vec<Op>,
}

/// What is wrong with the form of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// A write names no key.
    #[error("the key is empty")]
    EmptyKey,
    /// One way through the transaction would change a key twice.
    #[error("the key {:?} is given twice in one transaction", String::from_utf8_lossy(.0))]
    DuplicateKey(Key),
}

impl Txn {
    /// Refuses what etcd refuses: an empty key, and a key that is written twice, or both written and
    /// deleted, on one way through the transaction. It is what keeps a key to one event a revision.
    pub fn validate(&self) -> Result<(), TxnError> {
        validate(&self.success)?;
        validate(&self.failure)
    }

    /// Whether it changes nothing, whichever way it takes: then it need not be proposed.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Get { .. } | Op::Read(_) => true,
            Op::Txn(inner) => inner.is_read_only(),
            Op::Put { .. } | Op::Update { .. } | Op::Delete { .. } => false,
        })
    }
}

/// Checks one of the lists.
fn validate(ops: &[Op]) -> Result<(), TxnError> {
    match ops {
        // Most transactions: one write meets no other.
        [Op::Put { key, .. }] if !key.is_empty() => Ok(()),
        _ => touched(ops).map(drop),
    }
}

/// The keys that a list of operations may write, and the ranges it may delete.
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

/// The answer to one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The key as written, and what was there before.
    Put {
        /// As written.
        kv: Arc<KeyValue>,
        /// As it was.
        prev: Option<Arc<KeyValue>>,
    },
    /// What was deleted.
    Delete {
        /// The deleted keys as they were.
        prev: Vec<Arc<KeyValue>>,
    },
    /// What was read.
    Get(RangeResult),
    /// Of a transaction within the transaction.
    Txn {
        /// Whether its compares held.
        succeeded: bool,
        /// One per operation done, in order.
        results: Vec<OpResult>,
    },
}

/// The answer to a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether the compares held.
    pub succeeded: bool,
    /// The store's revision after the transaction; unchanged if it changed nothing.
    pub revision: Revision,
    /// One per operation done, in order.
    pub results: Vec<OpResult>,
}

/// A read of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The keys.
    pub range: KeyRange,
    /// As of this revision; `None` is the newest the consistency allows.
    pub revision: Option<Revision>,
    /// At most so many keys; 0 is no limit.
    pub limit: u64,
    /// Only count, return no keys.
    pub count_only: bool,
}

impl Range {
    /// Everything in `range`, as of now.
    pub fn now(range: KeyRange) -> Range {
        Range { range, revision: None, limit: 0, count_only: false }
    }
}

/// The answer to a [`Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// In key order.
    pub kvs: Vec<Arc<KeyValue>>,
    /// How many keys the range holds, whatever the limit.
    pub count: u64,
    /// Whether the limit left keys out.
    pub more: bool,
    /// The store's revision that the answer is taken at; for a read at an old revision, the
    /// current one.
    pub revision: Revision,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Not older than anything acknowledged before the read began (read index).
    Linearizable,
    /// At or after this revision; waits for it to be applied here.
    NotOlderThan(Revision),
    /// Whatever this member has applied.
    Local,
}

/// Who writes: kept with the revision, in the envelope of the proposal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The authenticated user.
    pub user: String,
    /// The API verb, or the store operation.
    pub verb: String,
    /// The field manager, if any.
    pub field_manager: String,
    /// The request's audit id.
    pub request_id: String,
}

/// What travels with a write beside its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteContext {
    /// Who writes.
    pub author: Author,
    /// The fence: apply refuses the write unless this is the term of the log entry it came in.
    pub fence: Option<Term>,
}

/// Everything that can be proposed to the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A transaction.
    Txn(Txn),
    /// Forget what was overwritten or deleted before this revision.
    Compact {
        /// Reads and watches below it fail with `Compacted` from then on.
        revision: Revision,
    },
    /// Create a store lease; granting an id that exists fails.
    LeaseGrant {
        /// The id, chosen by the proposer.
        id: StoreLeaseId,
        /// Seconds to live.
        ttl_seconds: u64,
    },
    /// Revoke a store lease and delete its keys, under one revision.
    LeaseRevoke {
        /// The id.
        id: StoreLeaseId,
    },
    /// Give a setting a new value; refused with `SettingChanged` unless it has the version expected.
    Set {
        /// Which.
        name: String,
        /// The version that the proposer knew; 0 is never set.
        expected: u64,
        /// The new value.
        value: Bytes,
    },
    /// A command that is refused with `SettingChanged` unless the setting still has this version: for
    /// a decision, such as an authorization, that rests on the setting.
    Guarded {
        /// Which setting.
        name: String,
        /// The version that the decision rests on; 0 is never set.
        version: u64,
        /// The command.
        command: Box<Command>,
    },
}

/// A setting: a few bytes under a name, replicated beside the keys. It has no revisions and no
/// watches, and no key range reaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Setting {
    /// How many times it was set; 0 is never.
    pub version: u64,
    /// Its value; empty if never set.
    pub value: Bytes,
}

/// The setting that holds users and roles, as a protobuf message: whether authentication is on (1), etcd's `User`s
/// (2) and `Role`s (3), each by name, and the key that signs tokens (4).
pub const AUTH_SETTING: &str = "etcd/auth";

/// The answer to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// To a transaction.
    Txn(TxnResult),
    /// To a compaction, with the revision now compacted.
    Compacted(Revision),
    /// To a grant or a revocation, with the store's revision.
    Lease(Revision),
    /// To a change of a setting, with its new version.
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
    fn a_key_changes_once_on_every_way_through() {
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
    fn one_that_may_write_on_some_way_does_not_only_read() {
        let get = || Op::Read(Range::now(KeyRange::all()));
        assert!(txn(vec![get(), inner(vec![get()], vec![])], vec![get()]).is_read_only());
        assert!(!txn(vec![get()], vec![put("a")]).is_read_only());
        assert!(!txn(vec![inner(vec![], vec![delete("a")])], vec![]).is_read_only());
    }
}
