//! The key-value workload: puts, compare-and-swaps, deletes and reads on a few contended keys, sent to random
//! members.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use checker::{Action, Condition, Finding, Kv, Outcome, Span, Write};
use futures::future::join_all;
use store_api::{
    Author, Command, Compare, CompareTarget, Consistency, KeyRange, MemberId, Op, OpResult, Range,
    RangeResult, ReadError, Revision, StoreHandle, StoreLeaseId, Term, Txn, TxnResult, WriteContext,
    WriteError,
};

use crate::cluster::{Cluster, REQUEST_TIMEOUT, Retry};
use crate::coverage::Event;
use crate::env::SimRng;
use crate::parameters::VALUE_BYTES_LIMIT;
use crate::{recorder, rules};

/// The number of writers in a burst.
const BURST_WRITERS: u64 = 64;
/// The number of reads in a volley, which lasts about as long as a write.
const VOLLEY_READS: u64 = 8;

/// The keys: few enough to cause contention, and under two prefixes so that a prefix watch excludes some.
pub(crate) const KEYS: [&str; 7] = ["a/1", "a/2", "a/3", "a/33", "b/1", "b/2", "c"];

/// A read-write client.
pub(crate) struct Client {
    id: u64,
    cluster: Cluster,
    rng: SimRng,
    keys: Vec<String>,
    /// The last observed state of each key, which compare-and-swaps are conditioned on.
    known: BTreeMap<String, Option<Kv>>,
    /// The last observed term of the leader lease, which fenced writes carry.
    term: Option<Term>,
    writes: u64,
    /// The timeout of a write.
    pub(crate) timeout: Duration,
}

impl Client {
    /// Creates a client of the contended [`KEYS`].
    pub(crate) fn new(cluster: &Cluster) -> Client {
        Client::with_keys(cluster, KEYS.map(str::to_owned).into())
    }

    /// Creates a client of the one key that may hold a large value.
    pub(crate) fn of_large_values(cluster: &Cluster) -> Client {
        Client::with_keys(cluster, vec!["large".to_owned()])
    }

    pub(crate) fn with_keys(cluster: &Cluster, keys: Vec<String>) -> Client {
        Client::with_id(cluster.recorder.new_client(), cluster, keys)
    }

    fn with_id(id: u64, cluster: &Cluster, keys: Vec<String>) -> Client {
        let rng = cluster.world().rng(&format!("client {id}"));
        Client {
            id,
            cluster: cluster.clone(),
            rng,
            keys,
            known: BTreeMap::new(),
            term: None,
            writes: 0,
            timeout: REQUEST_TIMEOUT,
        }
    }

    /// Issues random operations until fault injection ends.
    pub(crate) async fn run(mut self) {
        while self.cluster.world().now() < self.cluster.parameters.faults_end {
            let pause = self.rng.duration(Duration::ZERO, Duration::from_millis(30));
            self.cluster.sleep(pause).await;
            match self.rng.below(100) {
                0..15 => self.put().await,
                15..45 => self.compare_and_set().await,
                45..55 => self.write_several().await,
                55..60 => self.delete().await,
                60..80 => self.read(true).await,
                80..88 => self.read(false).await,
                88..96 => self.read_old().await,
                _ => self.read_key_history().await,
            }
        }
    }

    /// Returns a globally unique value.
    fn value(&mut self) -> String {
        self.writes += 1;
        format!("{}.{}", self.id, self.writes)
    }

    fn key(&mut self) -> String {
        self.keys[self.rng.below(self.keys.len() as u64) as usize].clone()
    }

    async fn put(&mut self) {
        let write = Write { key: self.key(), value: Some(self.value()) };
        self.write(vec![], vec![write]).await;
    }

    /// Writes through `member` and returns whether the write was acknowledged.
    pub(crate) async fn put_on(&mut self, member: MemberId) -> bool {
        self.set_on(member, Some(0)).await
    }

    /// Like [`Client::put_on`], with a value that is padded to `value_bytes`. `None` deletes the key.
    pub(crate) async fn set_on(&mut self, member: MemberId, value_bytes: Option<usize>) -> bool {
        if value_bytes == Some(VALUE_BYTES_LIMIT) {
            Event::LargestValue.hit();
        }
        let value = value_bytes.map(|bytes| {
            let value = self.value();
            let padding = " ".repeat(bytes.saturating_sub(value.len()));
            value + &padding
        });
        let write = Write { key: self.key(), value };
        self.write_on(member, vec![], vec![write], None).await
    }

    /// Makes a linearizable read through `member` and returns whether it succeeded.
    pub(crate) async fn read_on(&mut self, member: MemberId) -> bool {
        let span = Span::key(&self.key());
        self.read_at(member, span, Consistency::Linearizable, None).await
    }

    async fn delete(&mut self) {
        let write = Write { key: self.key(), value: None };
        self.write(vec![], vec![write]).await;
    }

    async fn compare_and_set(&mut self) {
        let key = self.key();
        let condition = self.unchanged(&key);
        let value = if self.rng.chance(1, 8) { None } else { Some(self.value()) };
        self.write(vec![condition], vec![Write { key, value }]).await;
    }

    /// Writes several keys in one revision, which must be atomic.
    async fn write_several(&mut self) {
        let first = self.key();
        let conditions = if self.rng.chance(1, 2) { vec![self.unchanged(&first)] } else { vec![] };
        let mut writes = Vec::new();
        for key in self.keys.clone() {
            if key == first || self.rng.chance(1, 3) {
                let value = if self.rng.chance(1, 4) { None } else { Some(self.value()) };
                writes.push(Write { key, value });
            }
        }
        self.write(conditions, writes).await;
    }

    /// Returns the condition that `key` is unchanged since this client last observed it.
    fn unchanged(&self, key: &str) -> Condition {
        let known = self.known.get(key).cloned().flatten();
        Condition {
            key: key.to_owned(),
            mod_revision: known.as_ref().map_or(0, |kv| kv.mod_revision),
            value: known.map(|kv| kv.value),
        }
    }

    async fn write(&mut self, conditions: Vec<Condition>, writes: Vec<Write>) {
        let Some(&member) = self.rng.pick(&self.cluster.ready()) else { return };
        let is_fenced = self.rng.chance(1, 5);
        if is_fenced && self.rng.chance(1, 2) {
            self.term =
                self.cluster.handle(member).and_then(|store| store.leader_lease()).map(|lease| lease.term);
        }
        self.write_on(member, conditions, writes, self.term.filter(|_| is_fenced)).await;
    }

    async fn write_on(
        &mut self,
        member: MemberId,
        conditions: Vec<Condition>,
        mut writes: Vec<Write>,
        fence: Option<Term>,
    ) -> bool {
        let txn = Txn {
            compare: conditions.iter().map(compare).collect(),
            success: writes.iter().map(op).collect(),
            // A failed compare-and-swap reads the current value.
            failure: conditions
                .iter()
                .map(|c| Op::Get { range: key_range(&Span::key(&c.key)), limit: 0 })
                .collect(),
        };
        let author = Author {
            user: self.id.to_string(),
            verb: "txn".to_owned(),
            request_id: format!("{}.{}", self.id, self.writes),
            ..Author::default()
        };
        let (called, timeout) = (self.cluster.recorder.now(), self.timeout);
        let result =
            self.cluster
                .on(member, move |store| async move {
                    store.txn(txn, WriteContext { author, fence }, timeout).await
                })
                .await;
        let outcome = match &result {
            Some(Ok(TxnResult { succeeded, revision, results })) => {
                self.check_fence(fence, called);
                self.learn(*succeeded, called, &conditions, results);
                Outcome::Txn {
                    succeeded: *succeeded,
                    changed: results.iter().any(changes),
                    revision: revision.0,
                }
            }
            Some(Err(error)) => self.failed(error),
            None => Outcome::Open,
        };
        for value in writes.iter_mut().flat_map(|write| &mut write.value) {
            *value = recorder::text(value.as_bytes());
        }
        let action = Action::Txn { conditions, writes };
        let acknowledged = matches!(outcome, Outcome::Txn { .. });
        self.cluster.recorder.operation(self.id, called, action, outcome);
        acknowledged
    }

    /// Checks an acknowledged write: no later term may have had the leader lease before it was invoked.
    fn check_fence(&self, fence: Option<Term>, called: u64) {
        let Some(Term(fence)) = fence else { return };
        let recorder = &self.cluster.recorder;
        let current =
            recorder.history().lease_claims.iter().rfind(|claim| claim.from < called).map(|claim| claim.term);
        if let Some(current) = current.filter(|current| *current > fence) {
            let what = format!("a write fenced to term {fence} was accepted in term {current}");
            recorder.report(rules::violation(rules::FENCES, what, format!("client {} at {called}", self.id)));
        }
    }

    fn failed(&self, error: &WriteError) -> Outcome {
        match error {
            WriteError::Unknown(_) | WriteError::Stopped(_) => Outcome::Open,
            WriteError::NoLeader { .. }
            | WriteError::Fenced { .. }
            | WriteError::Compacted { .. }
            | WriteError::FutureRevision { .. }
            | WriteError::LeaseNotFound(_)
            | WriteError::LeaseExists(_)
            | WriteError::KeyNotFound
            | WriteError::SettingChanged { .. }
            | WriteError::Invalid(_)
            | WriteError::NoSpace(_) => Outcome::Refused,
        }
    }

    fn learn(&mut self, succeeded: bool, called: u64, conditions: &[Condition], results: &[OpResult]) {
        for (at, result) in results.iter().enumerate() {
            match result {
                OpResult::Put { kv, .. } => {
                    let kv = recorder::kv(kv);
                    self.known.insert(kv.key.clone(), Some(kv));
                }
                OpResult::Delete { prev } => {
                    self.known.extend(prev.iter().map(|kv| (recorder::text(&kv.key), None)));
                }
                OpResult::Get(read) => {
                    // A read inside a transaction is checked like any other.
                    assert!(!succeeded, "invariant: only the failure branch reads");
                    self.record_read(called, Span::key(&conditions[at].key), None, true, read);
                }
                OpResult::Txn { .. } => {}
            }
        }
    }

    fn record_read(
        &mut self,
        called: u64,
        span: Span,
        at: Option<Revision>,
        linearizable: bool,
        read: &RangeResult,
    ) {
        let kvs: Vec<Kv> = read.kvs.iter().map(|kv| recorder::kv(kv)).collect();
        if at.is_none() {
            for key in self.keys.iter().filter(|key| span.contains(key)) {
                let found = kvs.iter().find(|kv| kv.key == *key).cloned();
                self.known.insert(key.clone(), found);
            }
        }
        let revision = at.unwrap_or(read.revision).0;
        let action = Action::Read { span, at: at.map(|at| at.0), linearizable };
        self.cluster.recorder.operation(self.id, called, action, Outcome::Read { revision, kvs });
    }

    fn span(&mut self) -> Span {
        match self.rng.below(4) {
            0 => Span::all(),
            1 => Span { start: "a/".into(), end: Some("a0".into()) },
            _ => Span::key(&self.key()),
        }
    }

    async fn read(&mut self, linearizable: bool) {
        let consistency = if linearizable { Consistency::Linearizable } else { Consistency::Local };
        let span = self.span();
        if let Some(&member) = self.rng.pick(&self.cluster.ready()) {
            self.read_at(member, span, consistency, None).await;
        }
    }

    /// Reads at a historical revision, as a paginated list does.
    async fn read_old(&mut self) {
        let Some(&member) = self.rng.pick(&self.cluster.ready()) else { return };
        let Some(store) = self.cluster.handle(member) else { return };
        let now = store.revision().0;
        let at = Revision(now.saturating_sub(self.rng.below(30)).max(1));
        let span = self.span();
        self.read_at(member, span, Consistency::NotOlderThan(at), Some(at)).await;
    }

    /// Reads the history of a key from a random member.
    async fn read_key_history(&mut self) {
        let Some(&member) = self.rng.pick(&self.cluster.ready()) else { return };
        let key = self.key();
        let requested = Bytes::from(key.clone());
        let reply = self.cluster.on(member, move |store| async move { store.key_history(&requested, 0) });
        if let Some(Ok(key_history)) = reply.await {
            self.cluster.recorder.history().key_histories.push(recorder::key_history(key, &key_history));
        }
    }

    async fn read_at(
        &mut self,
        member: MemberId,
        span: Span,
        consistency: Consistency,
        revision: Option<Revision>,
    ) -> bool {
        let range = Range { revision, ..Range::now(key_range(&span)) };
        let in_transaction = self.rng.chance(1, 4);
        let called = self.cluster.recorder.now();
        let result = self.cluster.on(member, move |store| async move {
            if in_transaction {
                return read_in_transaction(&store, range, consistency).await;
            }
            store.range(&range, consistency, REQUEST_TIMEOUT).await
        });
        match result.await {
            Some(Ok(read)) => {
                let linearizable = consistency == Consistency::Linearizable;
                self.record_read(called, span, revision, linearizable, &read);
                true
            }
            // A failed read provides no information.
            None
            | Some(Err(
                ReadError::NoQuorum(_)
                | ReadError::Unavailable(_)
                | ReadError::Stopped(_)
                | ReadError::Compacted { .. }
                | ReadError::FutureRevision { .. },
            )) => false,
        }
    }
}

/// Reads through a read-only transaction, which bypasses the log.
async fn read_in_transaction(
    store: &StoreHandle,
    range: Range,
    consistency: Consistency,
) -> Result<RangeResult, ReadError> {
    store.barrier(consistency, REQUEST_TIMEOUT).await?;
    let txn = Txn { success: vec![Op::Read(range)], ..Txn::default() };
    match store.read_txn(&txn, REQUEST_TIMEOUT).await?.results.pop() {
        Some(OpResult::Get(read)) => Ok(read),
        other => panic!("unexpected result for a read: {other:?}"),
    }
}

/// Runs 64 writers at once, so that entries hold large batches. Each shares its key with one other, which keeps
/// the search for a linearization tractable.
pub(crate) async fn burst(cluster: &Cluster) {
    Event::WriteBurst.hit();
    let writers = (0..BURST_WRITERS).map(|number| {
        let mut client = Client::with_keys(cluster, vec![format!("w/{}", number / 2)]);
        cluster.world().spawn(async move {
            client.put().await;
            client.compare_and_set().await;
            client.put().await;
        })
    });
    join_all(writers).await;
}

/// Sends linearizable reads to all members without waiting for the responses. The other clients are often blocked
/// when a read is most likely to be stale, and they avoid paused members.
pub(crate) async fn read_everywhere(cluster: Cluster) {
    let (world, mut rng) = (cluster.world(), cluster.world().rng("reader"));
    let id = cluster.recorder.new_client();
    while world.now() < cluster.parameters.faults_end {
        cluster.sleep(rng.millis(1, 200)).await;
        let member = rng.one_of(&cluster.members());
        // A volley of reads around a write shows whether a read joins a round that began before it.
        let is_volley = rng.chance(1, 12);
        if let Some(leader) = cluster.leader().filter(|_| is_volley) {
            let mut client = Client::new(&cluster);
            cluster.recorder.add_client(world.spawn(async move {
                client.put_on(leader).await;
            }));
        }
        for _ in 0..if is_volley { VOLLEY_READS } else { 1 } {
            let mut client = Client::with_id(id, &cluster, vec![rng.one_of(&KEYS).to_owned()]);
            cluster.recorder.add_client(world.spawn(async move {
                client.read_on(member).await;
            }));
            cluster.sleep(rng.millis(0, 2)).await;
        }
    }
}

/// Keeps reading from each leader that does not know of its successor, while writing through the successor. The
/// other clients are mostly blocked at such a time.
pub(crate) async fn read_from_deposed_leaders(cluster: Cluster) {
    let (world, mut rng) = (cluster.world(), cluster.world().rng("deposed reader"));
    while world.now() < cluster.parameters.faults_end {
        cluster.sleep(rng.millis(20, 150)).await;
        let [.., deposed, successor] = cluster.leaders()[..] else { continue };
        let mut client = Client::with_keys(&cluster, vec![rng.one_of(&KEYS).to_owned()]);
        if client.put_on(successor).await {
            Event::DeposedRead.hit();
            cluster.recorder.add_client(world.spawn(async move {
                client.read_on(deposed).await;
            }));
        }
    }
}

/// Periodically compacts to a random revision at or below `recorded()`.
pub(crate) async fn compact(cluster: Cluster, recorded: impl Fn() -> Revision) {
    let mut rng = cluster.world().rng("compactor");
    while cluster.world().now() < cluster.parameters.faults_end {
        cluster.sleep(rng.millis(200, 1500)).await;
        let revision = Revision(recorded().0.saturating_sub(rng.below(40)));
        if let Some(&member) = rng.pick(&cluster.ready()) {
            // Failures are ignored; only the effect on reads and watches is checked.
            cluster.propose(member, Command::Compact { revision }).await;
        }
    }
}

pub(crate) fn key_range(span: &Span) -> KeyRange {
    KeyRange { start: Bytes::from(span.start.clone()), end: span.end.clone().map(Bytes::from) }
}

fn compare(condition: &Condition) -> Compare {
    Compare {
        key: Bytes::from(condition.key.clone()),
        target: CompareTarget::ModRevisionIs(Revision(condition.mod_revision)),
    }
}

fn op(write: &Write) -> Op {
    match &write.value {
        Some(value) => Op::Put {
            key: Bytes::from(write.key.clone()),
            value: Bytes::from(value.clone()),
            lease: StoreLeaseId(0),
        },
        None => Op::Delete { range: key_range(&Span::key(&write.key)) },
    }
}

fn changes(result: &OpResult) -> bool {
    match result {
        OpResult::Put { .. } => true,
        OpResult::Delete { prev } => !prev.is_empty(),
        OpResult::Get(_) => false,
        OpResult::Txn { results, .. } => results.iter().any(changes),
    }
}

/// Starts the members that are down, and writes through every member before `retry` ends.
pub(crate) async fn write_through_all(cluster: &Cluster, retry: &mut Retry<'_>) -> Result<(), Finding> {
    cluster.members().into_iter().for_each(|id| cluster.start(id));
    let mut client = Client::new(cluster);
    for id in cluster.members() {
        while !client.put_on(id).await {
            if !retry.attempt().await {
                return Err(cluster.violation(rules::CONVERGES, format!("member {id} accepts no writes")));
            }
        }
    }
    Ok(())
}
