//! Adapter that exposes the write-ahead log (WAL) of `store-log` as openraft's log storage.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::Stream;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{AsyncRuntime, OptionalSend, RaftLogReader};
use store_api::LogIndex;
use store_env::Env;
use store_log::{Log, LogEntry, LogPosition, ReadError, WriteError};
use store_probes::Mutant;

use crate::election::{Election, VoteStart};
use crate::encoding::envelope::{payload_from_bytes, payload_to_bytes};
use crate::encoding::raft_types::{Config, Entry, Membership, Payload, Proposal, RaftLogId, RaftVote};
use crate::encoding::raft_values::{
    PositionWire, VoteWire, log_id_from_stored, log_index, stored_position, stored_vote, vote_from_stored,
};

/// Maximum payload bytes per read, for replication and apply.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A handle on the WAL that implements openraft's storage traits.
#[derive(Clone)]
pub(crate) struct LogStore<E: Env> {
    log: Log<E>,
    /// Bytes appended since the last snapshot, used to trigger the next one.
    growth: Arc<AtomicU64>,
    /// Set in a running member.
    election: Option<(E, Arc<Election>)>,
}

impl<E: Env> LogStore<E> {
    pub(crate) fn new(log: Log<E>, growth: Arc<AtomicU64>) -> LogStore<E> {
        LogStore { log, growth, election: None }
    }

    /// Makes every vote pass through `election`.
    pub(crate) fn with_election(self, env: E, election: Arc<Election>) -> LogStore<E> {
        LogStore { election: Some((env, election)), ..self }
    }

    /// Writes a vote once this member's promises have run out. openraft neither sends nor counts a vote before it
    /// is saved, its own included, so this is the one place that keeps those promises.
    async fn cast(&self, env: &E, election: &Election, vote: &RaftVote) -> Result<(), WriteError> {
        let ballot = VoteWire::of(vote).ballot();
        let VoteStart { is_saved, not_before } = election.begin_vote(ballot, vote.committed);
        if is_saved && vote.committed {
            return self.log.commit_vote().await;
        }
        while env.now() < not_before && !Mutant::PromiseIgnored.is_active() {
            E::Runtime::sleep(not_before.since(env.now())).await;
        }
        self.log.save_vote(stored_vote(vote)).await?;
        election.finish_vote(env.now(), self.log.sync_latency(), env.random());
        Ok(())
    }

    /// Returns the entries of `first..end` that exist, up to the size limit of one read.
    pub(crate) async fn read(&self, first: LogIndex, end: LogIndex) -> io::Result<Vec<Entry>> {
        let entries = match self.log.entries(first, end, READ_BYTES_MAX).await {
            Ok(entries) => entries,
            // A purge can race with this read; openraft tolerates the missing prefix.
            Err(ReadError::Purged(purged)) if purged.0 + 1 < end.0 => {
                let first = LogIndex(purged.0 + 1);
                self.log.entries(first, end, READ_BYTES_MAX).await.map_err(io::Error::other)?
            }
            Err(ReadError::Purged(_)) => Vec::new(),
            Err(error) => return Err(io::Error::other(error)),
        };
        entries.into_iter().map(to_entry).collect()
    }

    /// Returns all entries of `range` that exist. Each passes through `map` before further ones are read.
    async fn read_all(&self, range: Range<LogIndex>, map: fn(Entry) -> Entry) -> io::Result<Vec<Entry>> {
        let (mut first, mut all) = (range.start, Vec::new());
        while first < range.end {
            let read = self.read(first, range.end).await?;
            let Some(last) = read.last() else { break };
            first = LogIndex(log_index(last.log_id.index).0 + 1);
            all.extend(read.into_iter().map(map));
        }
        Ok(all)
    }

    /// Converts an openraft range to store indexes, clamped to the first retained entry.
    fn bounds<RB: RangeBounds<u64>>(&self, range: &RB) -> Range<LogIndex> {
        let oldest = self.log.first_index().unwrap_or(LogIndex(1));
        let first = match range.start_bound() {
            Bound::Included(first) => log_index(*first),
            Bound::Excluded(before) => log_index(before + 1),
            Bound::Unbounded => oldest,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => log_index(last + 1),
            Bound::Excluded(end) => log_index(*end),
            Bound::Unbounded => self.log.state().last.map_or(first, |last| LogIndex(last.index.0 + 1)),
        };
        first.max(oldest)..end
    }
}

fn to_entry(entry: LogEntry) -> io::Result<Entry> {
    let payload = payload_from_bytes(entry.payload)
        .map_err(|error| io::Error::other(format!("entry {}: {error}", entry.position.index)))?;
    Ok(Entry { log_id: log_id_from_stored(entry.position), payload })
}

impl<E: Env> RaftLogReader<Config<E>> for LogStore<E> {
    /// Returns the entries without the contents of their proposals. openraft calls this only to feed the state machine,
    /// and keeps thousands of entries in memory while that is behind. The state machine therefore reads the proposals
    /// itself, within [`READ_BYTES_MAX`] (ADR 43). Memberships stay, because openraft returns them to their proposer.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // An empty proposal cannot be decoded, so nothing can mistake it for the real one.
        let emptied = |entry: Entry| match entry.payload {
            Payload::Normal(_) => Entry { payload: Payload::Normal(Proposal::default()), ..entry },
            _ => entry,
        };
        futures::stream::iter(match self.read_all(self.bounds(&range), emptied).await {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read_all(self.bounds(&range), |entry| entry).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        Ok(self.log.state().vote.and_then(vote_from_stored))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let range = self.bounds(&(start..end));
        self.read(range.start, range.end).await
    }
}

impl<E: Env> RaftLogStorage<Config<E>> for LogStore<E> {
    type LogReader = LogStore<E>;

    async fn get_log_state(&mut self) -> io::Result<LogState<Config<E>>> {
        let state = self.log.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id_from_stored),
            last_log_id: state.last.map(log_id_from_stored),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore<E> {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        match &self.election {
            Some((env, election)) => Ok(self.cast(env, election, vote).await?),
            None => Ok(self.log.save_vote(stored_vote(vote)).await?),
        }
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        match committed {
            Some(committed) => Ok(self.log.save_committed(stored_position(&committed)).await?),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<RaftLogId>> {
        let state = self.log.state();
        // The commit index is written after the entries it covers, so it is never ahead of the log. A
        // snapshot may be.
        let last = state.last.map(|last| last.index);
        Ok(state.committed.filter(|committed| Some(committed.index) <= last).map(log_id_from_stored))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Config<E>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries
            .into_iter()
            .map(|entry| LogEntry {
                position: stored_position(&entry.log_id),
                payload: payload_to_bytes(&entry.payload),
            })
            .collect();
        let bytes: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
        self.growth.fetch_add(bytes, Ordering::Relaxed);
        Ok(self.log.append(entries, move |result| callback.io_completed(result)).await?)
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        Ok(self.log.truncate_after(last.map(|last| log_index(last.index))).await?)
    }

    async fn purge(&mut self, up_to: RaftLogId) -> io::Result<()> {
        Ok(self.log.purge(stored_position(&up_to)).await?)
    }
}

/// Durably writes `membership` as the first entry of an empty log. openraft's own initialization accepts only a
/// single set of voters.
pub(crate) async fn initialize<E: Env>(log: &Log<E>, membership: Membership) -> Result<(), WriteError> {
    let position = LogPosition { index: LogIndex(1), ..LogPosition::default() };
    let entry = LogEntry { position, payload: payload_to_bytes(&Payload::Membership(membership)) };
    // The flush reports a failure.
    log.append(vec![entry], drop).await?;
    log.flush().await
}

/// Returns whether the log is known to have, or to have had, an entry at `position`.
pub(crate) async fn contains<E: Env>(log: &Log<E>, position: PositionWire) -> bool {
    let found = match log.entries(position.index, LogIndex(position.index.0 + 1), 0).await {
        Ok(entries) => entries.first().map(|entry| entry.position),
        Err(_) => log.state().purged,
    };
    found.is_some_and(|found| (found.term, found.index) == (position.term, position.index))
}

/// Returns the position of the last entry.
pub(crate) fn last_position<E: Env>(log: &Log<E>) -> Option<PositionWire> {
    log.state().last.map(|last| PositionWire { term: last.term, index: last.index })
}
