//! The one door to the store.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use tokio::sync::watch;

use crate::errors::{ReadError, WatchError, WriteError};
use crate::ids::Revision;
use crate::kv::Key;
use crate::key_history::{KeyHistory, TimeError};
use crate::status::{LeaderLease, StoreStatus};
use crate::txn::{Command, CommandOutcome, Consistency, Range, RangeResult, Txn, TxnResult, WriteContext};
use crate::watch::{Watch, WatchRequest};

/// What a replica offers to those above it. Any member answers: reads are made current by read
/// index, writes are forwarded to the leader.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Proposes a command and waits until it is applied on this member, so that a local read that
    /// follows sees it. `timeout` bounds the wait; past it the outcome is `Unknown`.
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<CommandOutcome, WriteError>;

    /// Makes reads here as fresh as `consistency` demands and returns the revision reached.
    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError>;

    /// Reads what this member has applied. Never waits: an old revision whose values are no longer in
    /// memory is refused with `Unavailable`.
    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError>;

    /// Reads what this member has applied; for an old revision it waits for the disk, at most `timeout`.
    async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError>;

    /// What a transaction that changes nothing answers, by what this member has applied; see
    /// [`Txn::is_read_only`]. It is not proposed. Waits as [`Store::read`] does.
    async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError>;

    /// What became of a key, as far as it is not compacted here: the newest `limit` changes, 0 is no limit.
    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError>;

    /// The newest revision applied here that was made no later than `time`.
    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError>;

    /// Starts a watch on this member's event stream.
    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError>;

    /// The newest revision applied here.
    fn revision(&self) -> Revision;

    /// The state of this member.
    fn status(&self) -> StoreStatus;

    /// The leader lease as this member sees it; `None` while no leader is known.
    fn leader_lease(&self) -> Option<LeaderLease>;

    /// Signals every change of holder or term of the leader lease, and its loss. The value is a
    /// counter; read [`Store::leader_lease`] after each change.
    fn leader_lease_changes(&self) -> watch::Receiver<u64>;
}

/// A cheap, cloneable handle to the store of this process.
#[derive(Clone)]
pub struct StoreHandle {
    store: Arc<dyn Store>,
}

impl StoreHandle {
    /// Wraps a replica.
    pub fn new(store: Arc<dyn Store>) -> StoreHandle {
        StoreHandle { store }
    }

    /// A transaction; see [`Store::propose`].
    pub async fn txn(
        &self,
        txn: Txn,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<TxnResult, WriteError> {
        match self.store.propose(Command::Txn(txn), context, timeout).await? {
            CommandOutcome::Txn(result) => Ok(result),
            other => Err(WriteError::Stopped(format!("a transaction was answered with {other:?}"))),
        }
    }

    /// A read at the wanted freshness.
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
