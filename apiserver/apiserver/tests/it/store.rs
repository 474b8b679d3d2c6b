//! A single-member store without disk or consensus: the real MVCC state machine behind a mutex.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use parking_lot::Mutex;
use store_api::sizes::Sizes;
use store_api::status::MemberKind;
use store_api::watch::WatchSource;
use store_api::{
    Command, CommandOutcome, Consistency, Key, KeyHistory, LeaderLease, LogIndex, Member, MemberId,
    MemberRole, Range, RangeResult, ReadError, Revision, Store, StoreStatus, Term, TimeError, Txn, TxnResult,
    Watch, WatchError, WatchItem, WatchRequest, WriteContext, WriteError, WrittenAt,
};
use store_mvcc::{Mvcc, Search, WatchHub, Written};
use tokio::sync::watch;

use crate::gate::Gate;

pub(crate) struct TestStore {
    mvcc: Mutex<Mvcc>,
    reader: store_mvcc::Reader,
    hub: WatchHub,
    lease_changes: watch::Sender<u64>,
    /// While this is false, linearizable reads time out.
    pub(crate) has_quorum: AtomicBool,
    /// Whether this member holds the leader lease.
    pub(crate) is_leader: AtomicBool,
    /// The writes of [`GATED_USER`] pass this gate before they are applied.
    pub(crate) proposed: Gate,
    /// They pass this one before their outcome is reported.
    pub(crate) applied: Gate,
    /// While this is true, their outcome is reported as unknown.
    pub(crate) loses_outcomes: AtomicBool,
    /// While this is true, all watches end with an error.
    pub(crate) fails_watches: watch::Sender<bool>,
    pub(crate) watches_started: AtomicUsize,
}

pub(crate) const GATED_USER: &str = "gated";
pub(crate) const TERM: Term = Term(3);

impl TestStore {
    pub(crate) fn new() -> TestStore {
        let mvcc = Mvcc::new();
        let reader = mvcc.reader();
        TestStore {
            hub: WatchHub::new(reader.clone()),
            reader,
            mvcc: Mutex::new(mvcc),
            lease_changes: watch::Sender::new(0),
            has_quorum: AtomicBool::new(true),
            is_leader: AtomicBool::new(true),
            proposed: Gate::default(),
            applied: Gate::default(),
            loses_outcomes: AtomicBool::new(false),
            fails_watches: watch::Sender::new(false),
            watches_started: AtomicUsize::new(0),
        }
    }

    fn apply(&self, command: &Command, context: &WriteContext) -> Result<CommandOutcome, WriteError> {
        let mut mvcc = self.mvcc.lock();
        let at = LogIndex(mvcc.applied().0.0 + 1);
        let written = Written { at: WrittenAt::of(SystemTime::now()), author: Some(&context.author) };
        let applied = mvcc.entry(at, TERM, |entry| entry.apply(command, context.fence, written));
        self.hub.publish([&applied.effect]);
        applied.outcome
    }

    fn member() -> Member {
        Member {
            id: MemberId(1),
            name: "master-1".into(),
            peer_address: "127.0.0.1:2380".into(),
            client_url: "https://127.0.0.1:6443".into(),
        }
    }
}

/// A watch that [`TestStore::fails_watches`] ends.
struct Breakable {
    watch: Watch,
    fails: watch::Receiver<bool>,
}

#[async_trait]
impl WatchSource for Breakable {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        tokio::select! {
            biased;
            true = async { self.fails.wait_for(|fails| *fails).await.is_ok() } => {
                Err(WatchError::Stopped("broken by the test".into()))
            }
            item = self.watch.next() => item,
        }
    }

    fn mute_progress(&mut self) {
        self.watch.mute_progress();
    }

    fn request_progress(&mut self) {
        self.watch.request_progress();
    }
}

#[async_trait]
impl Store for TestStore {
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        _: Duration,
    ) -> Result<CommandOutcome, WriteError> {
        if context.author.user != GATED_USER {
            return self.apply(&command, &context);
        }
        self.proposed.pass().await;
        let outcome = self.apply(&command, &context);
        self.applied.pass().await;
        if self.loses_outcomes.load(Ordering::Relaxed) {
            return Err(WriteError::Unknown("timed out".into()));
        }
        outcome
    }

    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError> {
        let deadline = tokio::time::Instant::now() + timeout;
        while matches!(consistency, Consistency::Linearizable) && !self.has_quorum.load(Ordering::Relaxed) {
            if tokio::time::Instant::now() >= deadline {
                return Err(ReadError::NoQuorum("timed out".into()));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(self.revision())
    }

    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.reader.view().range(range)
    }

    async fn read(&self, range: &Range, _: Duration) -> Result<RangeResult, ReadError> {
        self.reader.view().read(range).await
    }

    async fn read_page(&self, range: &Range, _: Duration) -> Result<RangeResult, ReadError> {
        self.reader.view().read_page(range).await
    }

    async fn read_txn(&self, txn: &Txn, _: Duration) -> Result<TxnResult, ReadError> {
        self.reader.view().read_txn(txn).await
    }

    fn sizes(&self) -> Box<dyn Sizes> {
        Box::new(self.reader.view())
    }

    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError> {
        Ok(self.reader.view().key_history(key, limit))
    }

    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        match self.reader.view().revision_at(WrittenAt::of(time), None, usize::MAX)? {
            Search::Found(revision) => Ok(revision),
            Search::Before(_) => Err(TimeError::Stopped("unbounded search ended early".into())),
        }
    }

    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        self.watches_started.fetch_add(1, Ordering::Relaxed);
        Ok(Watch::new(Box::new(Breakable {
            watch: self.hub.watch(request)?,
            fails: self.fails_watches.subscribe(),
        })))
    }

    fn revision(&self) -> Revision {
        self.reader.view().revision()
    }

    fn status(&self) -> StoreStatus {
        StoreStatus {
            id: MemberId(1),
            role: MemberRole::Leader,
            term: TERM,
            leader: Some(MemberId(1)),
            revision: self.revision(),
            compacted: self.reader.view().compacted(),
            last_log: LogIndex(0),
            applied: LogIndex(0),
            state_hash: 0,
            members: vec![(TestStore::member(), MemberKind::Voter)],
            disk_bytes: 0,
            committed: LogIndex(0),
            keys: self.reader.view().key_count(),
            stored_bytes: self.reader.view().stored_bytes(),
            quota_bytes: 1 << 30,
            election_millis: 450,
            needed_election_millis: 0,
            no_leader: None,
            write_stall: None,
            has_nospace_alarm: false,
            counters: store_api::metrics::StoreCounters::default(),
            matched: Vec::new(),
        }
    }

    fn leader_lease(&self) -> Option<LeaderLease> {
        Some(LeaderLease {
            holder: TestStore::member(),
            term: TERM,
            since_revision: Revision(1),
            is_self: self.is_leader.load(Ordering::Relaxed),
            remaining: Duration::from_millis(100),
            expires_at: SystemTime::UNIX_EPOCH,
        })
    }

    fn leader_lease_changes(&self) -> watch::Receiver<u64> {
        self.lease_changes.subscribe()
    }
}
