//! The in-process client: keys, transactions, watches, leases and membership. The etcd counterpart is `clientv3`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use store_api::status::MemberKind;
use store_api::{
    ChangeError, Command, Consistency, Key, KeyRange, KeyValue, LeaseTtl, Member, MemberId, OpResult,
    Operations, Range, RangeResult, ReadError, Revision, StoreHandle, StoreLeaseId, StoreStatus, TxnResult,
    Value, Watch, WatchError, WatchRequest, WriteContext, WriteError,
};

use crate::bootstrap::identity::random_id;
use crate::txn::{Op, Txn};

/// A cloneable client of the member in this process.
///
/// Every member accepts every operation and forwards it to the leader if necessary. A write returns after this
/// member has applied it. After the member shuts down, operations fail.
#[derive(Clone)]
pub struct Client {
    pub(crate) handle: StoreHandle,
    pub(crate) operations: Arc<dyn Operations>,
    pub(crate) timeout: Duration,
    /// Whether the member has no peer transport, so that the cluster cannot grow.
    pub(crate) standalone: bool,
}

/// Settings: a few small, replicated values outside the keys, which have neither revisions nor history.
impl Client {
    /// Returns a setting as this member has applied it. It is empty if it was never set.
    pub fn setting(&self, name: &str) -> Value {
        self.operations.setting(name).value
    }

    /// Changes a setting. Fails if it has a newer value than this member has applied.
    pub async fn set_setting(&self, name: &str, value: Value) -> Result<(), WriteError> {
        let expected = self.operations.setting(name).version;
        let command = Command::Set { name: name.to_owned(), expected, value };
        self.handle.propose(command, WriteContext::default(), self.timeout).await.map(drop)
    }
}

/// Keys and watches.
impl Client {
    /// Returns a key's current value and metadata, or `None` if it does not exist. The read is linearizable.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Arc<KeyValue>>, ReadError> {
        Ok(self.get_range(KeyRange::key(key)).await?.kvs.pop())
    }

    /// Returns all keys in a range, in key order. The read is linearizable.
    ///
    /// To mirror a range, read it and then call [`Client::watch_from`] with the next revision:
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let store = store::Store::builder(dir.path()).start().await?;
    /// # store.ready().await?;
    /// use store::{KeyRange, WatchItem};
    ///
    /// store.put("jobs/1", "queued").await?;
    /// let jobs = store.get_range(KeyRange::prefix("jobs/")).await?;
    /// store.put("jobs/2", "queued").await?;
    ///
    /// let mut watch = store.watch_from(KeyRange::prefix("jobs/"), jobs.revision.next())?;
    /// let WatchItem::Events { events, .. } = watch.next().await? else { unreachable!() };
    /// assert_eq!(jobs.kvs[0].key, "jobs/1");
    /// assert_eq!(events[0].kv.key, "jobs/2");
    /// # store.shutdown().await; Ok(()) }
    /// ```
    pub async fn get_range(&self, range: KeyRange) -> Result<RangeResult, ReadError> {
        self.read(&Range::now(range), Consistency::Linearizable).await
    }

    /// Reads a range with full control over the revision, limit and consistency level.
    pub async fn read(&self, range: &Range, consistency: Consistency) -> Result<RangeResult, ReadError> {
        self.handle.range(range, consistency, self.timeout).await
    }

    /// Writes a key and returns the revision of the write.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<Revision, WriteError> {
        Ok(self.apply(Op::put(key, value)).await?.revision)
    }

    /// Writes a key that is deleted when `lease` expires or is revoked, and returns the revision of the write.
    pub async fn put_with_lease(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        lease: StoreLeaseId,
    ) -> Result<Revision, WriteError> {
        Ok(self.apply(Op::put_with_lease(key, value, lease)).await?.revision)
    }

    /// Deletes a key and returns its last value, or `None` if it did not exist.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<Option<Arc<KeyValue>>, WriteError> {
        Ok(self.delete_range(KeyRange::key(key)).await?.pop())
    }

    /// Atomically deletes all keys in a range and returns their last values.
    pub async fn delete_range(&self, range: KeyRange) -> Result<Vec<Arc<KeyValue>>, WriteError> {
        match self.apply(Op::delete_range(range)).await?.results.pop() {
            Some(OpResult::Delete { prev }) => Ok(prev),
            other => Err(WriteError::Unknown(format!("unexpected result of a delete: {other:?}"))),
        }
    }

    /// Runs a transaction. A failed condition is not an error; check [`TxnResult::succeeded`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnResult, WriteError> {
        self.handle.txn(txn.0, WriteContext::default(), self.timeout).await
    }

    /// Watches a range for changes after the latest revision that this member has applied. Events arrive exactly
    /// once and in revision order.
    pub fn watch(&self, range: KeyRange) -> Result<Watch, WatchError> {
        self.handle.watch(WatchRequest { range, start: None })
    }

    /// Watches a range for changes at or after `revision`, replaying history if necessary.
    pub fn watch_from(&self, range: KeyRange, revision: Revision) -> Result<Watch, WatchError> {
        self.handle.watch(WatchRequest { range, start: Some(revision) })
    }

    /// Discards the history before `revision`. By default the store also compacts automatically.
    pub async fn compact(&self, revision: Revision) -> Result<(), WriteError> {
        self.propose(Command::Compact { revision }).await
    }

    async fn apply(&self, op: Op) -> Result<TxnResult, WriteError> {
        self.txn(Txn::new().and_then([op])).await
    }

    async fn propose(&self, command: Command) -> Result<(), WriteError> {
        self.handle.propose(command, WriteContext::default(), self.timeout).await.map(drop)
    }
}

/// Leases.
impl Client {
    /// Creates a lease that expires unless it is renewed within `ttl`, rounded up to whole seconds.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let store = store::Store::builder(dir.path()).start().await?;
    /// # store.ready().await?;
    /// let lease = store.grant_lease(std::time::Duration::from_secs(30)).await?;
    /// store.put_with_lease("instances/1", "10.0.0.1", lease).await?;
    /// store.keep_alive(lease).await?;
    ///
    /// store.revoke_lease(lease).await?;
    /// assert!(store.get("instances/1").await?.is_none());
    /// # store.shutdown().await; Ok(()) }
    /// ```
    pub async fn grant_lease(&self, ttl: Duration) -> Result<StoreLeaseId, WriteError> {
        /// etcd's `MaxLeaseTTL`.
        const TTL_SECONDS_MAX: u64 = 9_000_000_000;
        let ttl_seconds = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0)).max(1);
        if ttl_seconds > TTL_SECONDS_MAX {
            return Err(WriteError::Invalid(format!("the lease TTL exceeds {TTL_SECONDS_MAX} seconds")));
        }
        // etcd clients treat lease IDs as positive signed integers.
        let id = StoreLeaseId(rand::random_range(1..1 << 63));
        self.propose(Command::LeaseGrant { id, ttl_seconds }).await?;
        Ok(id)
    }

    /// Renews a lease once and returns its new time to live.
    pub async fn keep_alive(&self, lease: StoreLeaseId) -> Result<Duration, WriteError> {
        self.operations.keep_alive(lease, self.timeout).await.map(Duration::from_secs)
    }

    /// Returns a lease's granted and remaining time to live.
    pub async fn lease_ttl(&self, lease: StoreLeaseId) -> Result<LeaseTtl, WriteError> {
        self.operations.lease_ttl(lease, self.timeout).await
    }

    /// Revokes a lease and atomically deletes its keys.
    pub async fn revoke_lease(&self, lease: StoreLeaseId) -> Result<(), WriteError> {
        self.propose(Command::LeaseRevoke { id: lease }).await
    }
}

/// Membership and status.
impl Client {
    /// Returns the voters and learners as this member knows them.
    pub fn members(&self) -> Vec<(Member, MemberKind)> {
        self.status().members
    }

    /// Adds a non-voting member at a `host:port` peer address and returns its ID.
    ///
    /// Start the new member with [`Bootstrap::Join`](crate::Bootstrap::Join), then call
    /// [`Client::promote_member`].
    pub async fn add_learner(
        &self,
        name: impl Into<String>,
        peer_address: impl Into<String>,
    ) -> Result<MemberId, ChangeError> {
        if self.standalone {
            return Err(ChangeError::Rejected("a standalone store cannot have peers".to_owned()));
        }
        let id = MemberId(random_id());
        let member =
            Member { id, name: name.into(), peer_address: peer_address.into(), client_url: String::new() };
        self.operations.add_learner(member, self.timeout).await?;
        Ok(id)
    }

    /// Promotes a learner to a voter. Fails with [`ChangeError::NotReady`] until the learner has caught up.
    pub async fn promote_member(&self, id: MemberId) -> Result<(), ChangeError> {
        self.operations.promote(id, self.timeout).await
    }

    /// Removes a member, unless that would lose quorum. A leader transfers leadership first.
    pub async fn remove_member(&self, id: MemberId) -> Result<(), ChangeError> {
        self.operations.remove(id, self.timeout).await
    }

    /// Offers leadership to another voter, and waits for the election. This member must be the leader. A third member
    /// may win, for example if `to` is down; [`Self::status`] names the new leader.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), ChangeError> {
        self.operations.transfer_leader(to).await
    }

    /// Returns this member's role, term, revision and storage statistics.
    pub fn status(&self) -> StoreStatus {
        self.handle.status()
    }
}

/// Configuration and lower-level access.
impl Client {
    /// Returns a client whose operations time out after `timeout`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Returns the low-level handle that the Kubernetes API server is built on. It adds key history and the
    /// leader lease.
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
