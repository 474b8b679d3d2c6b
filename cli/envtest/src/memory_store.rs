//! The store's state machine without a log, consensus or a disk.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use parking_lot::Mutex;
use store_api::metrics::StoreCounters;
use store_api::sizes::Sizes;
use store_api::status::MemberKind;
use store_api::{
    Author, Command, CommandOutcome, Consistency, Key, KeyHistory, LeaderLease, LogIndex, Member, MemberId,
    MemberRole, Op, Range, RangeResult, ReadError, Revision, Store, StoreStatus, Term, TimeError, Txn,
    TxnResult, Watch, WatchError, WatchRequest, WriteContext, WriteError, WrittenAt,
};
use store_mvcc::{Applied, Mvcc, Reader, Search, View, WatchHub, Written};
use tokio::sync::watch;
use tokio::time::Instant;

/// The name of the only member.
pub(crate) const MEMBER: &str = "envtest";
/// Revisions are kept for at least this time, as in a cluster, and for at most twice as long.
const RETENTION: Duration = Duration::from_secs(600);
/// etcd's default. It keeps a controller that writes in a loop from taking all memory.
const QUOTA_BYTES: u64 = 2 << 30;
/// The interval at which idle watches learn the current revision, as in a cluster.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// What the leader lease, which cannot be lost, is reported to have left.
const LEASE_REMAINING: Duration = Duration::from_secs(60);

/// A store with one member, which always holds the leader lease.
pub(crate) struct MemoryStore {
    writer: Mutex<Writer>,
    reader: Reader,
    hub: WatchHub,
    member: Member,
    revisions: watch::Sender<Revision>,
    lease_changes: watch::Sender<u64>,
}

struct Writer {
    mvcc: Mvcc,
    term: Term,
    term_start: Revision,
}

impl Writer {
    /// Applies commands so that readers see the effects of all or none.
    fn apply<const N: usize>(&mut self, commands: [Command; N], context: &WriteContext) -> [Applied; N] {
        let (LogIndex(last), _) = self.mvcc.applied();
        let at = WrittenAt::of(SystemTime::now());
        let author = Some(&context.author);
        self.mvcc.entry(LogIndex(last + 1), self.term, |entry| {
            commands.map(|command| entry.apply(&command, context.fence, Written { at, author }))
        })
    }
}

impl MemoryStore {
    /// Creates an empty store for the API server at `client_url`.
    pub(crate) fn new(client_url: String) -> MemoryStore {
        let mvcc = Mvcc::new();
        MemoryStore {
            reader: mvcc.reader(),
            hub: WatchHub::new(mvcc.reader()),
            member: Member {
                id: MemberId(1),
                name: MEMBER.to_owned(),
                peer_address: String::new(),
                client_url,
            },
            revisions: watch::Sender::new(mvcc.revision()),
            lease_changes: watch::Sender::new(0),
            writer: Mutex::new(Writer { term: Term(1), term_start: mvcc.revision(), mvcc }),
        }
    }

    /// Returns the current state, which stays readable whatever is compacted later.
    pub(crate) fn view(&self) -> View {
        self.reader.view()
    }

    /// Starts a new term with the transactions that `plan` derives from the current state. No write comes between, and
    /// those that carry an earlier term are fenced. `announce` gets the resulting revision before any watch is woken.
    pub(crate) fn start_term(
        &self,
        author: Author,
        plan: impl FnOnce(&View) -> [Txn; 2],
        announce: impl FnOnce(Revision),
    ) -> Result<Revision, WriteError> {
        let mut writer = self.writer.lock();
        let commands = plan(&self.view()).map(Command::Txn);
        writer.term.0 += 1;
        let applied = writer.apply(commands, &WriteContext { author, fence: None });
        writer.term_start = self.revision();
        announce(writer.term_start);
        self.publish(&applied);
        // The controllers wait until even their idle caches have reached the start of the term.
        self.hub.progress();
        self.lease_changes.send_replace(writer.term.0);
        for transaction in applied {
            transaction.outcome?;
        }
        Ok(writer.term_start)
    }

    /// Reports progress to watches, expires store leases and compacts. Returns only on failure.
    pub(crate) async fn maintain(&self) -> Result<(), WriteError> {
        let context = WriteContext::default();
        // The API server never renews a store lease.
        let mut granted = BTreeMap::new();
        let mut checkpoint = self.revision();
        let mut compact_at = Instant::now() + RETENTION;
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            self.hub.tick();
            for lease in self.view().leases() {
                if granted.entry(lease.id).or_insert_with(Instant::now).elapsed().as_secs()
                    >= lease.ttl_seconds
                {
                    self.write(Command::LeaseRevoke { id: lease.id }, &context)?;
                    granted.remove(&lease.id);
                }
            }
            if Instant::now() >= compact_at {
                if checkpoint > self.reader.compacted() {
                    self.write(Command::Compact { revision: checkpoint }, &context)?;
                    self.writer.lock().mvcc.reclaim(usize::MAX);
                }
                checkpoint = self.revision();
                compact_at = Instant::now() + RETENTION;
            }
        }
    }

    fn write(&self, command: Command, context: &WriteContext) -> Result<CommandOutcome, WriteError> {
        let mut writer = self.writer.lock();
        let applied = writer.apply([command], context);
        self.publish(&applied);
        let [Applied { outcome, .. }] = applied;
        outcome
    }

    /// The caller holds the writer's lock, which keeps the revisions in order.
    fn publish(&self, applied: &[Applied]) {
        self.hub.publish(applied.iter().map(|applied| &applied.effect));
        self.revisions.send_replace(self.revision());
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        _: Duration,
    ) -> Result<CommandOutcome, WriteError> {
        if let Command::Txn(txn) = &command
            && txn.success.iter().any(|op| matches!(op, Op::Put { .. }))
            && self.reader.used_bytes() > QUOTA_BYTES
        {
            return Err(WriteError::NoSpace(format!("objects and their history exceed {QUOTA_BYTES} bytes")));
        }
        self.write(command, &context)
    }

    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError> {
        if let Consistency::NotOlderThan(requested) = consistency {
            let mut revisions = self.revisions.subscribe();
            if tokio::time::timeout(timeout, revisions.wait_for(|current| *current >= requested))
                .await
                .is_err()
            {
                return Err(ReadError::FutureRevision { requested, current: self.revision() });
            }
        }
        Ok(self.revision())
    }

    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.reader.range(range)
    }

    async fn read(&self, range: &Range, _: Duration) -> Result<RangeResult, ReadError> {
        self.reader.range(range)
    }

    async fn read_txn(&self, txn: &Txn, _: Duration) -> Result<TxnResult, ReadError> {
        self.view().read_txn(txn).await
    }

    fn sizes(&self) -> Box<dyn Sizes> {
        Box::new(self.view())
    }

    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError> {
        Ok(self.view().key_history(key, limit))
    }

    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        // A search without a limit does not stop early.
        let (Search::Found(revision) | Search::Before(revision)) =
            self.view().revision_at(WrittenAt::of(time), None, usize::MAX)?;
        Ok(revision)
    }

    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        self.hub.watch(request)
    }

    fn revision(&self) -> Revision {
        self.reader.revision()
    }

    fn status(&self) -> StoreStatus {
        let view = self.view();
        let (applied, term) = view.applied();
        StoreStatus {
            id: self.member.id,
            role: MemberRole::Leader,
            term,
            leader: Some(self.member.id),
            revision: view.revision(),
            compacted: view.compacted(),
            last_log: applied,
            applied,
            committed: applied,
            state_hash: view.state_hash(),
            members: vec![(self.member.clone(), MemberKind::Voter)],
            disk_bytes: 0,
            keys: view.key_count(),
            stored_bytes: view.used_bytes(),
            quota_bytes: QUOTA_BYTES,
            election_millis: 0,
            needed_election_millis: 0,
            no_leader: None,
            write_stall: None,
            has_nospace_alarm: false,
            counters: StoreCounters::default(),
            matched: Vec::new(),
        }
    }

    fn leader_lease(&self) -> Option<LeaderLease> {
        let writer = self.writer.lock();
        Some(LeaderLease {
            holder: self.member.clone(),
            term: writer.term,
            since_revision: writer.term_start,
            is_self: true,
            remaining: LEASE_REMAINING,
            expires_at: SystemTime::now() + LEASE_REMAINING,
        })
    }

    fn leader_lease_changes(&self) -> watch::Receiver<u64> {
        self.lease_changes.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use store_api::{KeyRange, StoreLeaseId};

    use super::*;

    fn put(key: &'static str, lease: StoreLeaseId) -> Command {
        Command::Txn(Txn {
            success: vec![Op::Put { key: key.into(), value: "".into(), lease }],
            ..Txn::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn history_and_leases_expire_but_a_view_does_not() -> anyhow::Result<()> {
        let store = MemoryStore::new(String::new());
        let context = WriteContext::default();
        store.write(Command::LeaseGrant { id: StoreLeaseId(7), ttl_seconds: 60 }, &context)?;
        store.write(put("event", StoreLeaseId(7)), &context)?;
        let view = store.view();
        let all = Range::now(KeyRange::all());
        let past = Range { revision: Some(view.revision()), ..all.clone() };
        let mut maintenance = Box::pin(store.maintain());

        assert!(tokio::time::timeout(RETENTION * 3 / 2, &mut maintenance).await.is_err());
        assert_eq!(store.range_local(&all)?.count, 0);
        assert_eq!(store.range_local(&past)?.count, 1);

        assert!(tokio::time::timeout(RETENTION * 3, &mut maintenance).await.is_err());
        assert!(matches!(store.range_local(&past), Err(ReadError::Compacted { .. })));
        assert_eq!(view.range(&all)?.count, 1);
        Ok(())
    }

    #[test]
    fn a_new_term_fences_the_writes_of_the_former() -> anyhow::Result<()> {
        let store = MemoryStore::new(String::new());
        let context =
            WriteContext { fence: store.leader_lease().map(|lease| lease.term), ..WriteContext::default() };
        store.write(put("pod", StoreLeaseId(0)), &context)?;
        store.start_term(Author::default(), |_| Default::default(), drop)?;
        assert!(matches!(store.write(put("pod", StoreLeaseId(0)), &context), Err(WriteError::Fenced { .. })));
        Ok(())
    }
}
