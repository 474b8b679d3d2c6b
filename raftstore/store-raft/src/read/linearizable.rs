//! Read barriers. A linearizable read uses Raft's ReadIndex protocol, and concurrent reads share one round.
//! The etcd counterpart is `linearizableReadLoop`.

use std::sync::Arc;
use std::time::Duration;

use openraft::AsyncRuntime;
use store_api::{Consistency, LogIndex, ReadError, Revision};
use store_env::{Env, PeerCallError, PeerMethod, PeerNet};
use store_probes::Mutant;
use tokio::sync::{mpsc, oneshot};

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::encoding::rpc::{self, ReadIndexReply};
use crate::read::confirmation::Confirmer;
use crate::read::local::stopped_error;
use crate::state::ReplicaState;

/// Capacity of the read queue. A full queue applies backpressure to readers.
const QUEUE_MAX: usize = 4096;

/// Why a ReadIndex round failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RoundError {
    #[error("no leader is known")]
    NoLeader,
    #[error("timed out waiting for the leader to confirm the read")]
    TimedOut,
    #[error("member {0} is not the leader")]
    NotLeader(String),
    #[error("leader {leader}: {error}")]
    Call { leader: String, error: PeerCallError },
    /// The leader failed to confirm its leadership, for the reason that it gave.
    #[error("{0}")]
    Unconfirmed(String),
}

/// The result of one ReadIndex round: the index to wait for.
type RoundResult = Result<LogIndex, RoundError>;

/// Readers waiting for the next round. A round serves all readers that were queued before it started.
type ReadQueue = mpsc::Sender<oneshot::Sender<RoundResult>>;
pub(crate) type ReadRequests = mpsc::Receiver<oneshot::Sender<RoundResult>>;

/// Makes reads wait until the local state is as recent as they require.
pub(crate) struct ReadBarrier<E: Env> {
    state: Arc<ReplicaState<E>>,
    confirmer: Arc<Confirmer<E>>,
    reads: ReadQueue,
}

impl<E: Env> ReadBarrier<E> {
    /// Returns the barrier and the queue to pass to [`Self::run`].
    pub(crate) fn new(state: Arc<ReplicaState<E>>, confirmer: Arc<Confirmer<E>>) -> (Self, ReadRequests) {
        let (reads, requests) = mpsc::channel(QUEUE_MAX);
        (ReadBarrier { state, confirmer, reads }, requests)
    }

    /// Waits until the local state satisfies `consistency` and returns its revision.
    pub(crate) async fn wait(
        &self,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Revision, ReadError> {
        let deadline = Deadline::<E>::after(timeout);
        match consistency {
            Consistency::Local if self.state.stop_reason().is_some() => {
                return Err(stopped_error(&self.state));
            }
            Consistency::Local => {}
            Consistency::NotOlderThan(requested) => {
                let reached = self.state.storage.progress.wait_for_revision(requested);
                match deadline.limit(reached).await {
                    Some(Ok(())) => {}
                    Some(Err(_)) => return Err(stopped_error(&self.state)),
                    None => {
                        let current = self.state.storage.reader.revision();
                        return Err(ReadError::FutureRevision { requested, current });
                    }
                }
            }
            Consistency::Linearizable => self.linearize(deadline).await?,
        }
        Ok(self.state.storage.reader.revision())
    }

    async fn linearize(&self, deadline: Deadline<E>) -> Result<(), ReadError> {
        let mut last_error = RoundError::TimedOut;
        loop {
            let (sender, receiver) = oneshot::channel();
            match deadline.limit(self.reads.send(sender)).await {
                Some(Ok(())) => {}
                Some(Err(_)) => return Err(stopped_error(&self.state)),
                None => return Err(ReadError::NoQuorum(last_error.to_string())),
            }
            match deadline.limit(receiver).await {
                Some(Ok(Ok(index))) if self.state.storage.progress.applied() >= index => return Ok(()),
                Some(Ok(Ok(index))) => {
                    return match deadline.limit(self.state.storage.progress.wait_for_index(index)).await {
                        Some(Ok(())) => Ok(()),
                        Some(Err(_)) => Err(stopped_error(&self.state)),
                        None => Err(ReadError::NoQuorum(format!(
                            "timed out waiting for read index {index} to be applied"
                        ))),
                    };
                }
                Some(Ok(Err(reason))) => last_error = reason,
                Some(Err(_)) => return Err(stopped_error(&self.state)),
                None => return Err(ReadError::NoQuorum(last_error.to_string())),
            }
            if self.state.stop_reason().is_some() {
                return Err(stopped_error(&self.state));
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(ReadError::NoQuorum(last_error.to_string()));
            }
        }
    }

    /// Serves queued reads one round at a time until the replica stops.
    pub(crate) async fn run(&self, mut requests: ReadRequests) {
        let mut waiting = Vec::new();
        loop {
            let stopping = self.state.stopping();
            let next =
                futures::future::select(stopping, Box::pin(requests.recv_many(&mut waiting, QUEUE_MAX)));
            match next.await {
                futures::future::Either::Right((1.., _)) => {}
                _ => return,
            }
            let found = self.read_index().await;
            if Mutant::ReusedReadIndex.is_active() {
                waiting.extend(std::iter::from_fn(|| requests.try_recv().ok()));
            }
            for reader in waiting.drain(..) {
                // Sending fails if the reader has timed out.
                reader.send(found.clone()).ok();
            }
        }
    }

    /// Runs one ReadIndex round: the leader confirms its leadership with a quorum and returns the index that
    /// reads must wait for.
    async fn read_index(&self) -> RoundResult {
        let leader = self.state.leader().ok_or(RoundError::NoLeader)?;
        let name = || self.state.member_name(leader.member.id);
        let reply = if leader.is_self {
            self.confirmer.read_index().await
        } else {
            // The leader's round may take one election timeout, and the call a third of one.
            let timeout = self.state.election_timeout() * 3 / 2;
            let nothing = bytes::Bytes::new();
            let call = self.state.env.net().call(&leader.member, PeerMethod::ReadIndex, nothing, timeout);
            let reply = call.await.and_then(|bytes| rpc::decode_reply(&bytes));
            reply.map_err(|error| RoundError::Call { leader: name(), error })?
        };
        match reply {
            ReadIndexReply::At(index) => Ok(index),
            ReadIndexReply::NotLeader => Err(RoundError::NotLeader(name())),
            ReadIndexReply::NoQuorum(reason) => Err(RoundError::Unconfirmed(reason)),
        }
    }
}
