//! Builders for transactions. They follow `clientv3.Txn` and the `etcd-client` crate.

use store_api::{self as api, CompareTarget, Key, KeyRange, Revision, StoreLeaseId, Value};

/// An atomic if-then-else over keys. All of its writes share one revision, and it may write each key only once.
///
/// ```
/// use store::{Compare, Op, Txn};
///
/// // Take a lock if it is free; otherwise read its holder.
/// let txn = Txn::new()
///     .when([Compare::absent("lock")])
///     .and_then([Op::put("lock", "me")])
///     .or_else([Op::get("lock")]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "a transaction has no effect until it is passed to `Client::txn`"]
pub struct Txn(pub(crate) api::Txn);

impl Txn {
    /// Creates a transaction with no conditions and no operations.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds conditions. The transaction succeeds if all of them hold.
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Txn {
        self.0.compare.extend(conditions.into_iter().map(|condition| condition.0));
        self
    }

    /// Adds operations to run if all conditions hold.
    pub fn and_then(mut self, ops: impl IntoIterator<Item = Op>) -> Txn {
        self.0.success.extend(ops.into_iter().map(|op| op.0));
        self
    }

    /// Adds operations to run if any condition does not hold.
    pub fn or_else(mut self, ops: impl IntoIterator<Item = Op>) -> Txn {
        self.0.failure.extend(ops.into_iter().map(|op| op.0));
        self
    }
}

/// A condition of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare(api::Compare);

impl Compare {
    fn new(key: impl Into<Key>, target: CompareTarget) -> Compare {
        Compare(api::Compare { key: key.into(), target })
    }

    /// Holds if the key exists.
    pub fn exists(key: impl Into<Key>) -> Compare {
        Compare::new(key, CompareTarget::Exists)
    }

    /// Holds if the key does not exist.
    pub fn absent(key: impl Into<Key>) -> Compare {
        Compare::version(key, 0)
    }

    /// Holds if the key exists and has this value.
    pub fn value(key: impl Into<Key>, value: impl Into<Value>) -> Compare {
        Compare::new(key, CompareTarget::ValueIs(value.into()))
    }

    /// Holds if the key was last modified at this revision.
    pub fn mod_revision(key: impl Into<Key>, revision: Revision) -> Compare {
        Compare::new(key, CompareTarget::ModRevisionIs(revision))
    }

    /// Holds if the key was created at this revision.
    pub fn create_revision(key: impl Into<Key>, revision: Revision) -> Compare {
        Compare::new(key, CompareTarget::CreateRevisionIs(revision))
    }

    /// Holds if the key has been written `version` times since it was created.
    pub fn version(key: impl Into<Key>, version: u64) -> Compare {
        Compare::new(key, CompareTarget::VersionIs(version))
    }
}

/// An operation of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op(api::Op);

impl Op {
    /// Reads a key.
    pub fn get(key: impl Into<Key>) -> Op {
        Op::get_range(KeyRange::key(key))
    }

    /// Reads all keys in a range.
    pub fn get_range(range: KeyRange) -> Op {
        Op(api::Op::Get { range, limit: 0 })
    }

    /// Writes a key and detaches it from any lease.
    pub fn put(key: impl Into<Key>, value: impl Into<Value>) -> Op {
        Op::put_with_lease(key, value, StoreLeaseId(0))
    }

    /// Writes a key and attaches it to a lease.
    pub fn put_with_lease(key: impl Into<Key>, value: impl Into<Value>, lease: StoreLeaseId) -> Op {
        Op(api::Op::Put { key: key.into(), value: value.into(), lease })
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Key>) -> Op {
        Op::delete_range(KeyRange::key(key))
    }

    /// Deletes all keys in a range.
    pub fn delete_range(range: KeyRange) -> Op {
        Op(api::Op::Delete { range })
    }

    /// Runs a nested transaction. Its conditions see the state before the outermost transaction.
    pub fn txn(txn: Txn) -> Op {
        Op(api::Op::Txn(Box::new(txn.0)))
    }
}
