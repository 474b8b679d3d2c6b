//! The [`Store`] trait and [`StoreHandle`], the in-process client interface of the store. The closest etcd
//! counterpart is `etcdserver.RaftKV`.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use tokio::sync::watch;

use crate::errors::{ReadError, WatchError, WriteError};
use crate::ids::Revision;
use crate::key_history::{KeyHistory, TimeError};
use crate::kv::Key;
use crate::sizes::Sizes;
use crate::status::{LeaderLease, StoreStatus};
use crate::txn::{Command, CommandOutcome, Consistency, Range, RangeResult, Txn, TxnResult, WriteContext};
use crate::watch::{Watch, WatchRequest};

/// The key-value interface of a replica. Any member can serve requests: linearizable reads use a read index,
/// and writes are forwarded to the leader.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Proposes a command and waits until this member has applied it, so that a subsequent local read sees
    /// it. If `timeout` expires after the command was proposed, the outcome is `Unknown`.
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<CommandOutcome, WriteError>;

    /// Waits until local reads satisfy `consistency`, and returns the revision reached.
    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError>;

    /// Reads from this member's applied state without blocking. Fails with `Unavailable` for an old revision
    /// whose values are no longer in memory.
    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError>;

    /// Reads from this member's applied state. For an old revision, waits up to `timeout` for the disk.
    async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError>;

    /// Like [`Store::read`], but may stop counting at the first key beyond the limit, so that a page costs the same
    /// in a range of any size. A page of large values may end before the limit.
    async fn read_page(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        self.read(range, timeout).await
    }

    /// Evaluates a read-only transaction (see [`Txn::is_read_only`]) against this member's applied state,
    /// without proposing it. Waits like [`Store::read`].
    async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError>;

    /// Returns the latest `limit` uncompacted changes of a key. A `limit` of 0 means no limit.
    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError>;

    /// Returns the latest locally applied revision that was written at or before `time`.
    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError>;

    /// Returns the sizes of the keys and changes in this member's applied state.
    fn sizes(&self) -> Box<dyn Sizes>;

    /// Starts a watch on this member's event stream.
    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError>;

    /// Returns the latest revision applied on this member.
    fn revision(&self) -> Revision;

    /// Returns this member's detailed status.
    fn status(&self) -> StoreStatus;

    /// Returns whether this member knows that it cannot reach a quorum, so that a write or a linearizable read would
    /// only wait for its timeout. It is `false` during an election that can succeed.
    fn has_lost_quorum(&self) -> bool {
        false
    }

    /// Returns this member's view of the leader lease, or `None` if no leader is known.
    fn leader_lease(&self) -> Option<LeaderLease>;

    /// Returns a receiver that is notified when the leader lease is lost or its holder or term changes. The
    /// value is only a counter: call [`Store::leader_lease`] after each notification.
    fn leader_lease_changes(&self) -> watch::Receiver<u64>;
}

/// A cheaply cloneable handle to the local replica.
#[derive(Clone)]
pub struct StoreHandle {
    store: Arc<dyn Store>,
}

impl StoreHandle {
    /// Wraps a replica.
    pub fn new(store: Arc<dyn Store>) -> StoreHandle {
        StoreHandle { store }
    }

    /// Proposes a transaction. See [`Store::propose`].
    pub async fn txn(
        &self,
        txn: Txn,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<TxnResult, WriteError> {
        match self.store.propose(Command::Txn(txn), context, timeout).await? {
            CommandOutcome::Txn(result) => Ok(result),
            other => Err(WriteError::Stopped(format!("unexpected outcome for a transaction: {other:?}"))),
        }
    }

    /// Reads a range at the given consistency level.
    pub async fn range(
        &self,
        range: &Range,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<RangeResult, ReadError> {
        self.store.barrier(consistency, timeout).await?;
        self.store.read(range, timeout).await
    }
}

impl Deref for StoreHandle {
    type Target = dyn Store;

    fn deref(&self) -> &Self::Target {
        self.store.as_ref()
    }
}
