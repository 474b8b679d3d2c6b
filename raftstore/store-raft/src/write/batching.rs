//! Proposal batching on the leader, for both local and forwarded writes.
//!
//! Proposals that arrive while a round is in flight are queued and then appended together in as few entries
//! as possible, with one message per follower and one fsync per log. Concurrent writers thus share the cost
//! of an entry, and a lone writer sees no added latency. Between distant members, rounds overlap. See ADR 5.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{Either, pending, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::AsyncRuntime;
use openraft::errors::ClientWriteError;
use openraft::impls::OneshotResponder;
use store_api::{Term, WrittenAt};
use store_env::Env;
use store_probes::Probe;
use tokio::sync::{mpsc, oneshot};

use crate::deadline::{Deadline, unless};
use crate::election::PIPELINE_BYTES;
use crate::encoding::envelope::{BATCH_PROPOSALS_MAX, LENGTH_BYTES, PROPOSAL_TARGET, ProposalId};
use crate::encoding::raft_types::Proposal;
use crate::encoding::raft_values::log_index;
use crate::encoding::rpc::ForwardReply;
use crate::state::ReplicaState;
use crate::write::appended::{AppendedProposals, EntryResult};
use crate::write::quota::Quota;

/// Capacity of the proposal queue. A full queue applies backpressure to proposers.
const QUEUE_MAX: usize = 4096;
/// Maximum number of proposals per round, so that completing a round does not delay heartbeats.
const ROUND_MAX: usize = 1024;
/// Number of concurrent writers from which a round lingers for stragglers. Most writers submit again as soon
/// as they get a response; without lingering they would split into two groups that wait for each other.
const LINGER_WRITERS_MIN: usize = 8;
const LINGER: Duration = Duration::from_millis(2);
/// Maximum size of a batched entry, in bytes.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A queued proposal.
pub(crate) struct QueuedProposal {
    proposal: Proposal,
    /// The ID of a forwarded proposal, which may be a repetition. The leader's own proposers do not repeat theirs.
    forwarded_id: Option<ProposalId>,
    reply: oneshot::Sender<ForwardReply>,
}

/// The entries of one round, each with the reply channels of its proposers.
#[derive(Default)]
struct Round {
    entries: Vec<(EntryResult, Vec<oneshot::Sender<ForwardReply>>)>,
    /// The size of the proposals that it has appended.
    bytes: usize,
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
        self.enqueue(proposal, None).await
    }

    /// Like [`Self::submit`], but if the proposal is in the log already, waits for that copy.
    pub(crate) async fn submit_forwarded(&self, proposal: Proposal) -> ForwardReply {
        let id = proposal.id();
        self.enqueue(proposal, id).await
    }

    async fn enqueue(&self, proposal: Proposal, forwarded_id: Option<ProposalId>) -> ForwardReply {
        if let Some(reason) = self.quota.check(&proposal) {
            Probe::NoSpace.hit();
            return ForwardReply::NoSpace(reason);
        }
        let (sender, reply) = oneshot::channel();
        let stopped = || ForwardReply::Unknown("leader stopped or changed".to_owned());
        if self.queue.sender.send(QueuedProposal { proposal, forwarded_id, reply: sender }).await.is_err() {
            return stopped();
        }
        reply.await.unwrap_or_else(|_| stopped())
    }

    /// Drains the queue in rounds until the replica stops.
    pub(crate) async fn run(&self, mut waiting: ProposalReceiver) {
        let before = &self.queue.last_round;
        let (mut appended, bytes_in_flight) = (AppendedProposals::default(), &AtomicUsize::new(0));
        let mut rounds = FuturesUnordered::new();
        loop {
            let writers = match self.state.election.pipeline_spacing() {
                // The writers of the previous round are still waiting for it, so lingering would gain none.
                Some(_) => None,
                None => concurrent_writers(before.load(Ordering::Relaxed), waiting.len()),
            };
            let take = take::<E>(&mut waiting, writers.unwrap_or(1).min(ROUND_MAX));
            let is_full = |rounds| {
                rounds >= self.state.election.rounds_max()
                    || bytes_in_flight.load(Ordering::Relaxed) >= PIPELINE_BYTES
            };
            let mut taken =
                match select(self.state.stopping(), pin!(while_completing(&mut rounds, take))).await {
                    Either::Right((taken, _)) if !taken.is_empty() => taken,
                    _ => return,
                };
            // Skip proposals whose callers have timed out with an unknown outcome.
            taken.retain(|waiting| !waiting.reply.is_closed());
            before.store(taken.len(), Ordering::Relaxed);
            let Some(term) = self.committing_term() else {
                for waiting in taken {
                    waiting.reply.send(ForwardReply::NotProposed).ok();
                }
                continue;
            };
            appended.enter(term);
            let round = self.append_round(taken, &mut appended).await;
            bytes_in_flight.fetch_add(round.bytes, Ordering::Relaxed);
            rounds.push(async move {
                let bytes = round.bytes;
                self.complete(term, round).await;
                bytes_in_flight.fetch_sub(bytes, Ordering::Relaxed);
            });
            if let Some(spacing) = self.state.election.pipeline_spacing() {
                while_completing(&mut rounds, E::Runtime::sleep(spacing)).await;
            }
            // A leader that cannot commit goes on, in order to reject what is queued.
            let is_unable = || self.committing_term().is_none();
            while is_full(rounds.len()) && unless::<E, _>(is_unable, rounds.next()).await.is_some() {}
        }
    }

    /// Returns the term that this member leads if a write is likely to commit. If not, a rejection is better than an
    /// unknown outcome. A new cluster accepts no write while it would not survive the loss of a member.
    fn committing_term(&self) -> Option<Term> {
        let state = &self.state;
        let is_working = state.election.timer.lock().is_working_leader(state.env.now());
        let term = state.leader_ballot()?.term;
        (is_working && state.may_lead(term) && !state.is_founding()).then_some(term)
    }

    /// Appends those of the `taken` proposals that are not in the log yet.
    async fn append_round(&self, taken: Vec<QueuedProposal>, appended: &mut AppendedProposals) -> Round {
        let (mut round, mut new) = (Round::default(), Vec::with_capacity(taken.len()));
        for waiting in taken {
            if let Some(result) = waiting.forwarded_id.and_then(|id| appended.get(id)) {
                Probe::RetryJoined.hit();
                round.entries.push((result, vec![waiting.reply]));
            } else {
                round.bytes += waiting.proposal.bytes.len();
                new.push(waiting);
            }
        }
        while !new.is_empty() {
            let rest = new.split_off(self.batch_len(&new));
            let result = self.append_entry(&new).await;
            for id in new.iter().filter_map(|waiting| waiting.forwarded_id) {
                appended.insert(id, result.clone());
            }
            round.entries.push((result, new.into_iter().map(|waiting| waiting.reply).collect()));
            new = rest;
        }
        round
    }

    /// Answers the proposers of a `round`. It has no timeout, because within `term` its entries are only delayed.
    async fn complete(&self, term: Term, round: Round) {
        let answer_all = async {
            for (result, proposers) in round.entries {
                let reply = result.await;
                for proposer in proposers {
                    proposer.send(reply.clone()).ok();
                }
            }
        };
        // A proposer whose channel is dropped reports an unknown outcome.
        let is_over = || !self.state.may_lead(term) || self.state.stop_reason().is_some();
        unless::<E, _>(is_over, answer_all).await;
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

    /// Submits one entry to openraft. Returns a future that resolves when the entry is applied.
    async fn append_entry(&self, batch: &[QueuedProposal]) -> EntryResult {
        let (responder, applied) = OneshotResponder::new_pair();
        let submitted = self.state.raft.client_write_ff(self.encode_entry(batch), Some(responder)).await;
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
        applied.boxed().shared()
    }

    /// Encodes `batch` as one entry, with a timestamp if every member supports that.
    fn encode_entry(&self, batch: &[QueuedProposal]) -> Proposal {
        let now = || WrittenAt::of(self.state.env.wall_clock());
        match batch {
            [only] if !self.state.storage.feature_gate.allows_timestamps() => only.proposal.clone(),
            [only] => only.proposal.stamped(now()),
            several => Proposal::batched(several.iter().map(|waiting| &waiting.proposal), now()),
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
        let proposal =
            QueuedProposal { proposal: Proposal::default(), forwarded_id: None, reply: oneshot::channel().0 };
        queue.sender.try_send(proposal).expect("the queue has capacity");
        assert!(ready_after(1));
        assert!(!ready_after(LINGER_WRITERS_MIN - 1), "the round lingers for the previous writers");
        assert!(waiting.try_recv().is_ok());
        assert!(!ready_after(1), "the round has started");
    }
}
