//! Proposal batching on the leader, for both local and forwarded writes.
//!
//! Proposals that arrive while a round is in flight are queued and then appended together in as few entries
//! as possible, with one message per follower and one fsync per log. Concurrent writers thus share the cost
//! of an entry, and a lone writer sees no added latency. Between distant members, rounds overlap. See ADR 5.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, pending, select};
use futures::stream::FuturesUnordered;
use openraft::AsyncRuntime;
use openraft::errors::ClientWriteError;
use openraft::impls::OneshotResponder;
use store_api::WrittenAt;
use store_env::Env;
use store_probes::Probe;
use tokio::sync::{mpsc, oneshot};

use crate::deadline::Deadline;
use crate::encoding::envelope::{BATCH_PROPOSALS_MAX, LENGTH_BYTES, PROPOSAL_TARGET};
use crate::encoding::raft_types::Proposal;
use crate::encoding::raft_values::log_index;
use crate::encoding::rpc::ForwardReply;
use crate::state::ReplicaState;
use crate::write::quota::Quota;

/// Capacity of the proposal queue. A full queue applies backpressure to proposers.
const QUEUE_MAX: usize = 4096;
/// Maximum number of proposals per round, so that completing a round does not delay heartbeats.
const ROUND_MAX: usize = 1024;
/// Number of concurrent writers from which a round lingers for stragglers. Most writers submit again as soon
/// as they get a response; without lingering they would split into two groups that wait for each other.
const LINGER_WRITERS_MIN: usize = 8;
const LINGER: Duration = Duration::from_millis(2);
/// Maximum time that an uncommitted round blocks the queue. Its proposers then retry with the same IDs.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a batched entry, in bytes.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A queued proposal.
pub(crate) struct QueuedProposal {
    proposal: Proposal,
    reply: oneshot::Sender<ForwardReply>,
}

pub(crate) type ProposalReceiver = mpsc::Receiver<QueuedProposal>;

/// The sending side of the proposal queue.
pub(crate) struct ProposalQueue {
    sender: mpsc::Sender<QueuedProposal>,
    /// Number of proposals in the latest round.
    last_round: AtomicUsize,
}

impl ProposalQueue {
    pub(crate) fn new() -> (ProposalQueue, ProposalReceiver) {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        (ProposalQueue { sender, last_round: AtomicUsize::new(0) }, receiver)
    }

    /// Returns whether the next round will start without delay: the queue is not empty and the round will
    /// not linger.
    pub(crate) fn next_round_is_ready(&self) -> bool {
        let waiting = self.sender.max_capacity() - self.sender.capacity();
        waiting > 0 && concurrent_writers(self.last_round.load(Ordering::Relaxed), waiting).is_none()
    }
}

/// Appends queued proposals to the log in batches.
pub(crate) struct Batcher<E: Env> {
    pub(crate) state: Arc<ReplicaState<E>>,
    pub(crate) quota: Arc<Quota<E>>,
    pub(crate) queue: Arc<ProposalQueue>,
}

impl<E: Env> Batcher<E> {
    /// Appends a proposal to the log and waits until it is applied. Succeeds only on the leader.
    pub(crate) async fn submit(&self, proposal: Proposal) -> ForwardReply {
        if let Some(reason) = self.quota.check(&proposal) {
            Probe::NoSpace.hit();
            return ForwardReply::NoSpace(reason);
        }
        let (sender, reply) = oneshot::channel();
        let stopped = || ForwardReply::Unknown("leader stopped".to_owned());
        if self.queue.sender.send(QueuedProposal { proposal, reply: sender }).await.is_err() {
            return stopped();
        }
        reply.await.unwrap_or_else(|_| stopped())
    }

    /// Drains the queue in rounds until the replica stops.
    pub(crate) async fn run(&self, mut waiting: ProposalReceiver) {
        let before = &self.queue.last_round;
        let mut rounds = FuturesUnordered::new();
        loop {
            let writers = match self.state.election.pipeline_spacing() {
                // The writers of the previous round are still waiting for it, so lingering would gain none.
                Some(_) => None,
                None => concurrent_writers(before.load(Ordering::Relaxed), waiting.len()),
            };
            let take = take::<E>(&mut waiting, writers.unwrap_or(1).min(ROUND_MAX));
            let mut taken =
                match select(self.state.stopping(), pin!(while_completing(&mut rounds, take))).await {
                    Either::Right((taken, _)) if !taken.is_empty() => taken,
                    _ => return,
                };
            // Skip proposals whose callers have timed out with an unknown outcome.
            taken.retain(|waiting| !waiting.reply.is_closed());
            before.store(taken.len(), Ordering::Relaxed);
            if !self.is_able_to_commit() {
                for waiting in taken.drain(..) {
                    waiting.reply.send(ForwardReply::NotProposed).ok();
                }
            }
            let mut in_flight = Vec::new();
            while !taken.is_empty() {
                let rest = taken.split_off(self.batch_len(&taken));
                in_flight.push(self.append_entry(taken).await);
                taken = rest;
            }
            let deadline = Deadline::<E>::after(self.state.scaled(ROUND_TIMEOUT));
            rounds.push(async move {
                for (applied, replies) in in_flight {
                    let timed_out = || ForwardReply::Unknown("timed out waiting for commit".to_owned());
                    let reply = deadline.limit(applied).await.unwrap_or_else(timed_out);
                    for waiting in replies {
                        waiting.send(reply.clone()).ok();
                    }
                }
            });
            if let Some(spacing) = self.state.election.pipeline_spacing() {
                while_completing(&mut rounds, E::Runtime::sleep(spacing)).await;
            }
            while rounds.len() >= self.state.election.rounds_max() {
                rounds.next().await;
            }
        }
    }

    /// Returns whether a write is likely to commit. If not, a rejection is better than an unknown outcome. A new
    /// cluster accepts none while it would not survive the loss of a member.
    fn is_able_to_commit(&self) -> bool {
        let is_working = self.state.election.timer.lock().is_working_leader(self.state.env.now());
        is_working && !self.state.is_founding()
    }

    /// Returns how many leading proposals fit into one entry (at least one).
    fn batch_len(&self, taken: &[QueuedProposal]) -> usize {
        if !self.state.storage.feature_gate.allows_batching() {
            return 1;
        }
        let mut bytes = 0;
        let fits = taken.iter().take(BATCH_PROPOSALS_MAX).take_while(|waiting| {
            bytes += LENGTH_BYTES + waiting.proposal.bytes.len();
            bytes <= BATCH_BYTES_MAX
        });
        fits.count().max(1)
    }

    /// Submits one entry to openraft. Returns a future that resolves when the entry is applied, and the reply
    /// channels of its proposers.
    async fn append_entry(
        &self,
        proposers: Vec<QueuedProposal>,
    ) -> (impl Future<Output = ForwardReply> + Send + use<E>, Vec<oneshot::Sender<ForwardReply>>) {
        let (proposals, replies): (Vec<_>, Vec<_>) =
            proposers.into_iter().map(|waiting| (waiting.proposal, waiting.reply)).unzip();
        let (responder, applied) = OneshotResponder::new_pair();
        let submitted = self.state.raft.client_write_ff(self.encode_entry(&proposals), Some(responder)).await;
        let applied = async move {
            if let Err(fatal) = submitted {
                return ForwardReply::Unknown(fatal.to_string());
            }
            match applied.await {
                Ok(Ok(response)) => {
                    let index = log_index(response.log_id.index);
                    tracing::debug!(target: PROPOSAL_TARGET, %index, "committed");
                    ForwardReply::Applied(index)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => ForwardReply::NotProposed,
                Ok(Err(error)) => ForwardReply::Unknown(error.to_string()),
                Err(_) => ForwardReply::Unknown("leader stopped".to_owned()),
            }
        };
        (applied, replies)
    }

    /// Encodes `proposals` as one entry, with a timestamp if every member supports that.
    fn encode_entry(&self, proposals: &[Proposal]) -> Proposal {
        let now = || WrittenAt::of(self.state.env.wall_clock());
        match proposals {
            [proposal] if !self.state.storage.feature_gate.allows_timestamps() => proposal.clone(),
            [proposal] => proposal.stamped(now()),
            several => Proposal::batched(several.iter(), now()),
        }
    }
}

/// Waits for `work`, and meanwhile answers the proposers of the `rounds` in flight.
async fn while_completing<R: Future, W: Future>(rounds: &mut FuturesUnordered<R>, work: W) -> W::Output {
    let completing = async {
        while rounds.next().await.is_some() {}
        pending().await
    };
    select(pin!(work), pin!(completing)).await.factor_first().0
}

/// Returns the estimated number of concurrent writers if it is high enough to linger. `before` is the size of
/// the previous round and `waiting` the current queue length.
fn concurrent_writers(before: usize, waiting: usize) -> Option<usize> {
    Some(before + waiting).filter(|writers| *writers >= LINGER_WRITERS_MIN)
}

/// Waits for one proposal, lingers briefly until there are `expected`, and returns all that arrived. Returns
/// an empty vector once the queue is closed.
async fn take<E: Env>(waiting: &mut ProposalReceiver, expected: usize) -> Vec<QueuedProposal> {
    let mut taken = Vec::new();
    waiting.recv_many(&mut taken, ROUND_MAX).await;
    let linger = async {
        while taken.len() < expected {
            let capacity = ROUND_MAX - taken.len();
            if waiting.recv_many(&mut taken, capacity).await == 0 {
                break;
            }
        }
    };
    // Use one timer for the whole wait: each new earliest timer costs a system call.
    Deadline::<E>::after(LINGER).limit(linger).await;
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_round_is_ready_when_queued_and_not_lingering() {
        let (queue, mut waiting) = ProposalQueue::new();
        let ready_after = |last_round| {
            queue.last_round.store(last_round, Ordering::Relaxed);
            queue.next_round_is_ready()
        };
        assert!(!ready_after(1), "the queue is empty");
        let proposal = QueuedProposal { proposal: Proposal::default(), reply: oneshot::channel().0 };
        queue.sender.try_send(proposal).expect("the queue has capacity");
        assert!(ready_after(1));
        assert!(!ready_after(LINGER_WRITERS_MIN - 1), "the round lingers for the previous writers");
        assert!(waiting.try_recv().is_ok());
        assert!(!ready_after(1), "the round has started");
    }
}
