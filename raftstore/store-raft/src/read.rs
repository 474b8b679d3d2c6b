//! Reads as fresh as they are asked to be.

use std::time::Duration;

use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{AsyncRuntime, ReadPolicy};
use store_api::{
    Consistency, LogIndex, Range, RangeResult, ReadError, Revision, TimeError, Txn, TxnResult, WrittenAt,
};
use store_env::{Env, PeerMethod, PeerNet};
use store_mvcc::Search;
use tokio::sync::{mpsc, oneshot};

use crate::node::Node;
use crate::propose::{Deadline, RETRY_DELAY};
use crate::wire::{self, ReadIndexAnswer, log_index};

/// How many reads may wait for a read index; a reader beyond that waits for room.
const QUEUE_MAX: usize = 4096;

/// How many revisions a search looks through before others get their turn: a fraction of a millisecond.
const SEARCHED_AT_ONCE: usize = 16 * 1024;
/// How long they have.
const SEARCH_BREATH: Duration = Duration::from_millis(1);

/// What one round found: the entry to wait for, or why there is none.
type Found = Result<LogIndex, String>;

/// Readers that wait for the next round. One round serves all who came before it began.
pub(crate) type ReadQueue = mpsc::Sender<oneshot::Sender<Found>>;
pub(crate) type ReadRequests = mpsc::Receiver<oneshot::Sender<Found>>;

pub(crate) fn queue() -> (ReadQueue, ReadRequests) {
    mpsc::channel(QUEUE_MAX)
}

impl<E: Env> Node<E> {
    pub(crate) async fn barrier(
        &self,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Revision, ReadError> {
        let deadline = Deadline::<E>::after(timeout);
        match consistency {
            Consistency::Local if self.shared.stop_reason().is_some() => return Err(self.read_stopped()),
            Consistency::Local => {}
            Consistency::NotOlderThan(requested) => {
                let reached = self.shared.progress.reach_revision(requested);
                match deadline.limit(reached).await {
                    Some(Ok(())) => {}
                    Some(Err(_)) => return Err(self.read_stopped()),
                    None => {
                        let current = self.shared.reader.revision();
                        return Err(ReadError::FutureRevision { requested, current });
                    }
                }
            }
            Consistency::Linearizable => self.linearize(deadline).await?,
        }
        Ok(self.shared.reader.revision())
    }

    /// Reads what is applied here, for an old revision perhaps from the disk.
    pub(crate) async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        if self.shared.stop_reason().is_some() {
            return Err(self.read_stopped());
        }
        match self.shared.reader.range(range) {
            Err(ReadError::Unavailable(why)) => {
                let view = self.shared.reader.view();
                let read = Deadline::<E>::after(timeout).limit(view.read(range)).await;
                read.unwrap_or(Err(ReadError::Unavailable(why)))
            }
            read => read,
        }
    }

    /// What a transaction that changes nothing answers by what is applied here.
    pub(crate) async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError> {
        if self.shared.stop_reason().is_some() {
            return Err(self.read_stopped());
        }
        let view = self.shared.reader.view();
        let read = Deadline::<E>::after(timeout).limit(view.read_txn(txn)).await;
        if let Some(Ok(result)) = &read {
            self.shared.reader.record_read_txn(txn.compare.len() + result.results.len());
        }
        read.unwrap_or_else(|| Err(ReadError::Unavailable("what it reads came too late".to_owned())))
    }

    /// The newest revision made no later than `time`; lets others work between the pieces of its search.
    pub(crate) async fn revision_at(&self, time: WrittenAt) -> Result<Revision, TimeError> {
        let view = self.shared.reader.view();
        let mut before = None;
        loop {
            if let Some(reason) = self.shared.stop_reason() {
                return Err(TimeError::Stopped(reason));
            }
            match view.revision_at(time, before, SEARCHED_AT_ONCE)? {
                Search::Found(revision) => return Ok(revision),
                Search::Before(revision) => before = Some(revision),
            }
            E::Runtime::sleep(SEARCH_BREATH).await;
        }
    }

    async fn linearize(&self, deadline: Deadline<E>) -> Result<(), ReadError> {
        let mut why = String::from("no leader is known");
        loop {
            let (sender, receiver) = oneshot::channel();
            match deadline.limit(self.reads.send(sender)).await {
                Some(Ok(())) => {}
                Some(Err(_)) => return Err(self.read_stopped()),
                None => return Err(ReadError::NoQuorum(why)),
            }
            match deadline.limit(receiver).await {
                Some(Ok(Ok(index))) if self.shared.progress.applied() >= index => return Ok(()),
                Some(Ok(Ok(index))) => {
                    return match deadline.limit(self.shared.progress.reach_index(index)).await {
                        Some(Ok(())) => Ok(()),
                        Some(Err(_)) => Err(self.read_stopped()),
                        None => Err(ReadError::NoQuorum(format!(
                            "entry {index}, which the read must see, was not applied here in time"
                        ))),
                    };
                }
                Some(Ok(Err(reason))) => why = reason,
                Some(Err(_)) => return Err(self.read_stopped()),
                None => return Err(ReadError::NoQuorum(why)),
            }
            if self.shared.stop_reason().is_some() {
                return Err(self.read_stopped());
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(ReadError::NoQuorum(why));
            }
        }
    }

    /// Serves the queue, one round at a time; ends when the replica stops.
    pub(crate) async fn serve_reads(&self, mut requests: ReadRequests) {
        let mut waiting = Vec::new();
        loop {
            let stopping = self.shared.stopping();
            let next =
                futures::future::select(stopping, Box::pin(requests.recv_many(&mut waiting, QUEUE_MAX)));
            match next.await {
                futures::future::Either::Right((1.., _)) => {}
                _ => return,
            }
            let found = self.read_index().await;
            for reader in waiting.drain(..) {
                // A reader that gave up does not need to hear it.
                reader.send(found.clone()).ok();
            }
        }
    }

    /// One round: the leader, proven by a quorum, says what a read must have seen.
    async fn read_index(&self) -> Found {
        let Some(leader) = self.leader() else { return Err("no leader is known".to_owned()) };
        let answer = if leader.is_self {
            self.read_index_here().await
        } else {
            // openraft gives a round as long as its lease.
            let timeout = self.shared.config.timings.election_max + self.shared.config.timings.heartbeat;
            let nothing = bytes::Bytes::new();
            let call = self.shared.env.net().call(&leader.member, PeerMethod::ReadIndex, nothing, timeout);
            match call.await.and_then(|bytes| wire::decode_answer(&bytes)) {
                Ok(answer) => answer,
                Err(error) => ReadIndexAnswer::NoQuorum(format!("the leader {}: {error}", leader.member.id)),
            }
        };
        match answer {
            ReadIndexAnswer::At(index) => Ok(index),
            ReadIndexAnswer::NotLeader => Err(format!("member {} does not lead", leader.member.id)),
            ReadIndexAnswer::NoQuorum(why) => Err(why),
        }
    }

    /// The read index of this member, which must lead.
    pub(crate) async fn read_index_here(&self) -> ReadIndexAnswer {
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => ReadIndexAnswer::At(log_index(read.index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => ReadIndexAnswer::NotLeader,
            Err(error) => ReadIndexAnswer::NoQuorum(error.to_string()),
        }
    }

    fn read_stopped(&self) -> ReadError {
        ReadError::Stopped(self.shared.stop_reason().unwrap_or_else(|| "the replica is gone".to_owned()))
    }
}
