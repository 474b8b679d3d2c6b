//! An etcd client that is pinned to one member, never retries, and records what it does.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use checker::{Action, Condition, Kv, Operation, Outcome, Span, Write};
use etcd_client::{
    Client as Etcd, Compare, CompareOp, ConnectOptions, GetOptions, KeyValue, ResponseHeader, Txn, TxnOp,
    TxnOpResponse,
};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::recorder::{Recorder, member_id};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) async fn connect(endpoint: &str) -> Result<Etcd> {
    Ok(Box::pin(Etcd::connect([endpoint], Some(ConnectOptions::new().with_connect_timeout(REQUEST_TIMEOUT))))
        .await?)
}

/// Returns the response to a request, or `None` if it failed or timed out.
pub(super) async fn attempt<T>(request: impl Future<Output = Result<T, etcd_client::Error>>) -> Option<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(request)).await.ok()?.ok();
    if response.is_none() {
        // A member that is down fails requests at once.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    response
}

pub(super) fn revision(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision().cast_unsigned())
}

/// What the clients of one run share.
pub(super) struct Shared {
    pub(super) recorder: Arc<Recorder>,
    /// The prefix of all of the run's keys.
    pub(super) root: String,
    /// The revision at which the run began.
    pub(super) since: u64,
    /// The highest revision that a watch on all keys has delivered. Compaction stays at or below it.
    pub(super) watched: AtomicU64,
    /// The revision of the last compaction that succeeded.
    pub(super) compacted: AtomicU64,
    /// The source of unique values.
    pub(super) counter: AtomicU64,
    /// The number of times that the lock has been acquired.
    pub(super) acquisitions: AtomicU64,
    /// The set that the unfenced lock protects.
    pub(super) resource: Mutex<Vec<u64>>,
}

impl Shared {
    /// Returns the store's key for a key of the history.
    pub(super) fn key(&self, key: &str) -> String {
        format!("{}data/{key}", self.root)
    }

    /// Returns a key outside the recorded keyspace.
    pub(super) fn side_key(&self, key: &str) -> String {
        format!("{}side/{key}", self.root)
    }

    /// Returns the store's key range for a span of the history.
    pub(super) fn range(&self, span: &Span) -> (String, String) {
        (self.key(&span.start), span.end.as_ref().map_or(format!("{}data0", self.root), |end| self.key(end)))
    }

    pub(super) fn kv(&self, kv: &KeyValue) -> Kv {
        let key = String::from_utf8_lossy(kv.key());
        Kv {
            key: key.strip_prefix(&self.key("")).unwrap_or(&key).to_owned(),
            value: String::from_utf8_lossy(kv.value()).into_owned(),
            create_revision: kv.create_revision().cast_unsigned(),
            mod_revision: kv.mod_revision().cast_unsigned(),
            version: kv.version().cast_unsigned(),
        }
    }

    pub(super) fn unique(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Compacts the revisions that have been watched.
    pub(super) async fn compact(&self, etcd: &mut Etcd) {
        let revision = self.watched.load(Ordering::Relaxed);
        {
            let mut history = self.recorder.history();
            history.compacted = history.compacted.max(Some(revision));
        }
        if attempt(etcd.compact(revision.cast_signed(), None)).await.is_some() {
            self.compacted.fetch_max(revision, Ordering::Relaxed);
        }
    }
}

/// One sequential client.
pub(super) struct Client {
    pub(super) id: u64,
    member: usize,
    pub(super) etcd: Etcd,
    pub(super) shared: Arc<Shared>,
    pub(super) random: StdRng,
}

/// Returns a condition that `key` is still as it was read.
pub(super) fn unchanged(key: &str, read: Option<&Kv>) -> Condition {
    Condition {
        key: key.to_owned(),
        mod_revision: read.map_or(0, |kv| kv.mod_revision),
        value: read.map(|kv| kv.value.clone()),
    }
}

pub(super) fn put(key: &str, value: String) -> Write {
    Write { key: key.to_owned(), value: Some(value) }
}

impl Client {
    pub(super) fn new(shared: &Arc<Shared>, member: usize, etcd: &Etcd, random: &mut StdRng) -> Client {
        let mut history = shared.recorder.history();
        let id = history.clients.len() as u64;
        history.clients.insert(id, member_id(member));
        Client { id, member, etcd: etcd.clone(), shared: shared.clone(), random: StdRng::from_rng(random) }
    }

    pub(super) fn now(&self) -> u64 {
        self.shared.recorder.now()
    }

    pub(super) fn record(&self, called: u64, action: Action, outcome: Outcome) {
        let now = self.now();
        let returned = (outcome != Outcome::Open).then_some(now);
        let operation = Operation { client: self.id, called, returned, action, outcome };
        if matches!(&operation.action, Action::Txn { writes, .. } if !writes.is_empty()) {
            self.shared.recorder.observe(self.member, called..now, true, operation.is_acknowledged());
        }
        self.shared.recorder.history().operations.push(operation);
    }

    /// Applies `writes` if `conditions` hold.
    pub(super) async fn txn(&mut self, conditions: Vec<Condition>, writes: Vec<Write>) -> Outcome {
        let compare = |Condition { key, mod_revision, .. }: &Condition| {
            Compare::mod_revision(self.shared.key(key), CompareOp::Equal, mod_revision.cast_signed())
        };
        let op = |Write { key, value }: &Write| match value {
            Some(value) => TxnOp::put(self.shared.key(key), value.as_str(), None),
            None => TxnOp::delete(self.shared.key(key), None),
        };
        let txn = Txn::new().when(conditions.iter().map(compare).collect::<Vec<_>>());
        let txn = txn.and_then(writes.iter().map(op).collect::<Vec<_>>());
        // etcd evaluates a transaction that has no operation on the member's own state, which may be stale.
        let read = conditions.first().filter(|_| writes.is_empty());
        let txn = txn.or_else(Vec::from_iter(read.map(|read| TxnOp::get(self.shared.key(&read.key), None))));
        let called = self.now();
        let outcome = attempt(self.etcd.txn(txn)).await.map_or(Outcome::Open, |response| {
            let changed = response.op_responses().iter().any(|response| match response {
                TxnOpResponse::Delete(delete) => delete.deleted() > 0,
                TxnOpResponse::Get(_) => false,
                _ => true,
            });
            Outcome::Txn { succeeded: response.succeeded(), changed, revision: revision(response.header()) }
        });
        self.record(called, Action::Txn { conditions, writes }, outcome.clone());
        outcome
    }

    pub(super) async fn read(&mut self, span: Span, at: Option<u64>, linearizable: bool) -> Option<Vec<Kv>> {
        let (start, end) = self.shared.range(&span);
        let options = GetOptions::new().with_range(end).with_revision(at.unwrap_or(0).cast_signed());
        let options = if linearizable { options } else { options.with_serializable() };
        let called = self.now();
        let response = attempt(self.etcd.get(start, Some(options))).await;
        let read = response.map(|response| {
            let kvs: Vec<Kv> = response.kvs().iter().map(|kv| self.shared.kv(kv)).collect();
            (at.unwrap_or(revision(response.header())), kvs)
        });
        let outcome =
            read.clone().map_or(Outcome::Refused, |(revision, kvs)| Outcome::Read { revision, kvs });
        self.record(called, Action::Read { span, at, linearizable }, outcome);
        read.map(|(_, kvs)| kvs)
    }

    /// Reads one key linearizably. The outer `None` means that the request failed.
    pub(super) async fn get(&mut self, key: &str) -> Option<Option<Kv>> {
        Some(self.read(Span::key(key), None, true).await?.pop())
    }
}
