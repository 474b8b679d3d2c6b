//! The client side of a write: proposes a command locally or forwards it to the leader, retries, and waits
//! until it is applied on this member. The etcd counterpart is `processInternalRaftRequestOnce` in
//! `server/etcdserver/v3_server.go`.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
use openraft::AsyncRuntime;
use store_api::transfer::transfer_time;
use store_api::{Command, CommandOutcome, LogIndex, MemberId, Op, Term, Txn, WriteContext, WriteError};
use store_election::Ballot;
use store_env::{Env, PeerCallError, PeerMethod};
use store_probes::Mutant;
use tracing::Instrument;

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::encoding::envelope::{ENVELOPE_LEVEL, Envelope, PROPOSAL_TARGET, ProposalId, STAMP_BYTES};
use crate::encoding::raft_types::Proposal;
use crate::encoding::rpc::{self, Forward, ForwardReply};
use crate::state::ReplicaState;
use crate::storage::progress::{ApplyResult, Pending};
use crate::storage::proposal_dedup::{Outcome, Seen, WINDOW_ENTRIES};
use crate::storage::state_machine::outcome_of;
use crate::transport::backlog::Backlog;
use crate::write::batching::Batcher;

/// Timeout of one attempt to forward a proposal, apart from its transfer. A lost proposal is retried with the same ID.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of one attempt to propose.
enum Attempt {
    /// The state machine's result, which holds for every copy of the proposal.
    Outcome(Outcome),
    /// This copy was rejected before it reached the log. That says nothing about earlier copies.
    Rejected(WriteError),
    /// This copy was appended after its `not_after` index and had no effect.
    Expired,
    /// Nothing was proposed.
    NotProposed { leader: Option<MemberId> },
    /// The proposal may have been appended. A retry must use the same ID.
    Unknown(String),
}

/// Proposes commands on behalf of this member's clients.
pub(crate) struct Proposer<E: Env> {
    state: Arc<ReplicaState<E>>,
    batcher: Arc<Batcher<E>>,
    /// The random ID of this run, the first half of every proposal ID.
    boot: u64,
    next_sequence: AtomicU64,
    /// The proposals on their way to the leader.
    backlog: Backlog,
}

impl<E: Env> Proposer<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>, batcher: Arc<Batcher<E>>, boot: u64) -> Self {
        Proposer { state, batcher, boot, next_sequence: AtomicU64::new(1), backlog: Backlog::default() }
    }

    /// Proposes a command and waits until it is applied locally. Retries reuse the proposal ID, so the
    /// command takes effect at most once even if several copies reach the log.
    pub(crate) async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Outcome {
        let deadline = Deadline::<E>::after(timeout);
        let mut envelope = self.envelope(command, context)?;
        // The proposal ID and request ID correlate this span with the apply spans on every member.
        let (id, request) = (envelope.id, envelope.author.request_id.as_str());
        let span = tracing::debug_span!(target: PROPOSAL_TARGET, "propose", boot = id.boot, sequence = id.sequence, request);
        self.propose_envelope(&mut envelope, deadline).instrument(span).await
    }

    async fn propose_envelope(&self, envelope: &mut Envelope, deadline: Deadline<E>) -> Outcome {
        loop {
            match self.propose_with_id(envelope, deadline).await {
                Attempt::Outcome(Ok(outcome)) if reads_history(&envelope.command) => {
                    return Box::pin(self.complete(&envelope.command, outcome, deadline)).await;
                }
                Attempt::Outcome(outcome) => return outcome,
                Attempt::Rejected(error) => return Err(error),
                // The only copy had no effect, so it is safe to propose again under a new ID.
                Attempt::Expired => self.renew(envelope),
                Attempt::NotProposed { leader } => return Err(WriteError::NoLeader { leader }),
                Attempt::Unknown(reason) => return Err(WriteError::Unknown(reason)),
            }
        }
    }

    /// Fills in the results of the command's reads at historical revisions.
    async fn complete(
        &self,
        command: &Command,
        mut outcome: CommandOutcome,
        deadline: Deadline<E>,
    ) -> Outcome {
        match deadline.limit(self.state.storage.reader.complete(command, &mut outcome)).await {
            Some(Ok(())) => Ok(outcome),
            Some(Err(error)) => Err(WriteError::Unknown(format!(
                "write was applied, but its historical read failed: {error}"
            ))),
            None => {
                Err(WriteError::Unknown("write was applied, but its historical read timed out".to_owned()))
            }
        }
    }

    /// Retries under one proposal ID until there is an outcome or the deadline passes.
    ///
    /// Once a copy may have been appended, only the state machine can tell what became of the proposal, so
    /// the result is either its outcome or `Unknown`.
    async fn propose_with_id(&self, envelope: &Envelope, deadline: Deadline<E>) -> Attempt {
        let proposal = match self.encode(envelope) {
            Ok(proposal) => proposal,
            Err(error) => return Attempt::Rejected(error),
        };
        let mut pending = self.state.storage.progress.register(envelope.id.sequence);
        let mut maybe_appended: Option<String> = None;
        let mut appended_by: Option<Ballot> = None;
        let mut leader = None;
        let last = loop {
            let mut delay = RETRY_DELAY;
            let current = self.state.leader_ballot();
            let attempt = match current {
                None => Attempt::NotProposed { leader: None },
                Some(now) if self.may_have_inherited(now, appended_by) => {
                    Attempt::NotProposed { leader: None }
                }
                Some(now) => {
                    leader = Some(now.member);
                    if now.member == self.state.config.member.id {
                        self.attempt_local(&proposal, &mut pending, deadline).await
                    } else {
                        // The RPC future is several kilobytes; boxing it keeps local proposals small.
                        Box::pin(self.attempt_forwarded(&proposal, &mut pending, deadline)).await
                    }
                }
            };
            match attempt {
                Attempt::Rejected(_) if Mutant::RejectionAfterUnknown.is_active() => return attempt,
                // The earlier copy may itself have used up the space, so wait for its result.
                Attempt::Rejected(_) if maybe_appended.is_some() => delay = self.forward_timeout(),
                Attempt::Outcome(_) | Attempt::Rejected(_) | Attempt::Expired => break attempt,
                Attempt::NotProposed { leader: named } => leader = named.or(leader),
                Attempt::Unknown(reason) => (maybe_appended, appended_by) = (Some(reason), current),
            }
            if let Some(reason) = self.state.stop_reason() {
                break Attempt::Rejected(WriteError::Stopped(reason));
            }
            // The result of an earlier attempt may arrive during the retry delay.
            match first_of(&mut pending, E::Runtime::sleep(delay), deadline).await {
                First::Applied(result) => break resolve(result),
                First::Other(()) => {}
                // The channel is closed and must not be polled again.
                First::Stopped => break self.stopped_attempt(),
                First::Deadline => break Attempt::NotProposed { leader },
            }
        };
        match (last, maybe_appended) {
            (last @ Attempt::Outcome(_), _) | (last, None) => last,
            (_, Some(reason)) => Attempt::Unknown(reason),
        }
    }

    /// Returns whether the log of `leader` may hold a copy that a predecessor has appended. Once this member has
    /// applied the first entry of the new term, such a copy has delivered its result, or never will.
    fn may_have_inherited(&self, leader: Ballot, appended_by: Option<Ballot>) -> bool {
        appended_by.is_some_and(|earlier| earlier != leader)
            && self.state.storage.progress.term_start().term < leader.term
    }

    /// Proposes a command fenced to `term`, without forwarding. Fails unless this member is that term's
    /// leader.
    pub(crate) async fn propose_as_leader(&self, term: Term, command: Command, verb: &str) -> Outcome {
        let author =
            store_api::Author { user: "system:store".into(), verb: verb.into(), ..Default::default() };
        let context = WriteContext { author, fence: Some(term) };
        if Mutant::FollowerRevokesLeases.is_active() {
            return Box::pin(self.propose(command, context, self.forward_timeout())).await;
        }
        let deadline = Deadline::<E>::after(self.forward_timeout());
        let envelope = self.envelope(command, context)?;
        let proposal = self.encode(&envelope)?;
        let mut pending = self.state.storage.progress.register(envelope.id.sequence);
        match self.attempt_local(&proposal, &mut pending, deadline).await {
            Attempt::Outcome(outcome) => outcome,
            Attempt::Rejected(error) => Err(error),
            Attempt::NotProposed { leader } => Err(WriteError::NoLeader { leader }),
            Attempt::Expired => {
                Err(WriteError::Unknown("proposal expired before it was appended".to_owned()))
            }
            Attempt::Unknown(reason) => Err(WriteError::Unknown(reason)),
        }
    }

    fn forward_timeout(&self) -> Duration {
        self.state.scaled(FORWARD_TIMEOUT)
    }

    fn envelope(&self, command: Command, context: WriteContext) -> Result<Envelope, WriteError> {
        if let Some(reason) = self.state.stop_reason() {
            return Err(WriteError::Stopped(reason));
        }
        let id = ProposalId { boot: self.boot, sequence: self.next_sequence.fetch_add(1, Ordering::Relaxed) };
        let not_after = LogIndex(self.state.committed().0 + WINDOW_ENTRIES);
        let WriteContext { author, fence } = context;
        Ok(Envelope { feature_level: ENVELOPE_LEVEL, id, not_after, fence, author, command })
    }

    /// Assigns a new ID and validity range to a proposal.
    fn renew(&self, envelope: &mut Envelope) {
        envelope.id.sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        envelope.not_after = LogIndex(self.state.committed().0 + WINDOW_ENTRIES);
    }

    fn encode(&self, envelope: &Envelope) -> Result<Proposal, WriteError> {
        let proposal = envelope.encode();
        let log_max = usize::try_from(self.state.storage.log.payload_bytes_max()).unwrap_or(usize::MAX);
        let bytes_max = self.state.config.command_bytes_max.min(log_max.saturating_sub(STAMP_BYTES));
        if proposal.bytes.len() > bytes_max {
            return Err(WriteError::Invalid(format!(
                "command is {} bytes, which exceeds the limit of {bytes_max}",
                proposal.bytes.len()
            )));
        }
        Ok(proposal)
    }

    /// Makes one attempt on this member, which is the leader.
    async fn attempt_local(
        &self,
        proposal: &Proposal,
        pending: &mut Pending<'_>,
        deadline: Deadline<E>,
    ) -> Attempt {
        let first = first_of(pending, std::pin::pin!(self.batcher.submit(proposal.clone())), deadline).await;
        match first {
            First::Applied(result) => resolve(result),
            First::Stopped => self.stopped_attempt(),
            First::Other(reply) => self.handle_leader_reply(reply, pending, deadline).await,
            First::Deadline => Attempt::Unknown("timed out waiting for commit".to_owned()),
        }
    }

    /// Makes one attempt by forwarding to the leader.
    async fn attempt_forwarded(
        &self,
        proposal: &Proposal,
        pending: &mut Pending<'_>,
        deadline: Deadline<E>,
    ) -> Attempt {
        let Some(leader) = self.state.leader().filter(|leader| !leader.is_self) else {
            return Attempt::NotProposed { leader: None };
        };
        let timeout = self.forward_timeout();
        // The leader has to send the proposal on, and a repetition would only compete with that.
        let timeout_ms =
            deadline.left().min(timeout + transfer_time(proposal.bytes.len())).as_millis() as u64;
        let body = rpc::encode(&Forward::Propose { proposal: proposal.bytes.clone(), timeout_ms });
        let call =
            self.backlog.call(self.state.env.net(), &leader.member, PeerMethod::Forward, body, timeout);
        let call = std::pin::pin!(call);
        let call = self.state.while_leading(&leader, call);
        match first_of(pending, call, deadline).await {
            First::Applied(result) => resolve(result),
            First::Stopped => self.stopped_attempt(),
            First::Other(Ok(bytes)) => match rpc::decode_reply(&bytes) {
                Ok(result) => self.handle_leader_reply(result, pending, deadline).await,
                Err(error) => Attempt::Unknown(error.to_string()),
            },
            First::Other(Err(PeerCallError::Unreachable(_))) => {
                Attempt::NotProposed { leader: Some(leader.member.id) }
            }
            First::Other(Err(error)) => Attempt::Unknown(format!("failed to forward to the leader: {error}")),
            First::Deadline => Attempt::Unknown("timed out waiting for the leader".to_owned()),
        }
    }

    async fn handle_leader_reply(
        &self,
        result: ForwardReply,
        pending: &mut Pending<'_>,
        deadline: Deadline<E>,
    ) -> Attempt {
        match result {
            ForwardReply::Applied(index) => {
                let reached = self.state.storage.progress.wait_for_index(index);
                match first_of(pending, reached, deadline).await {
                    First::Applied(result) => resolve(result),
                    First::Stopped => self.stopped_attempt(),
                    // Either the index advanced just before the result is delivered, or this member has skipped
                    // the entry by installing a snapshot that no longer remembers the proposal.
                    First::Other(_) => {
                        match first_of(pending, E::Runtime::sleep(FORWARD_TIMEOUT), deadline).await {
                            First::Applied(result) => resolve(result),
                            _ => resolve(ApplyResult::Seen(Seen::Evicted)),
                        }
                    }
                    First::Deadline => Attempt::Unknown(
                        "write was applied on the leader, but timed out on this member".to_owned(),
                    ),
                }
            }
            ForwardReply::NotProposed => Attempt::NotProposed { leader: None },
            ForwardReply::Unknown(reason) => Attempt::Unknown(reason),
            ForwardReply::NoSpace(reason) => Attempt::Rejected(WriteError::NoSpace(reason)),
        }
    }

    fn stopped_attempt(&self) -> Attempt {
        Attempt::Unknown(self.state.stop_reason().unwrap_or_else(|| "replica has shut down".to_owned()))
    }
}

/// The event that ended a [`first_of`] wait.
enum First<T> {
    Applied(ApplyResult),
    Other(T),
    /// The replica stopped, so no result will arrive.
    Stopped,
    Deadline,
}

/// Waits for a proposal's result, `other` or the deadline. Pass large futures pinned: a future passed by
/// value takes up space both here and in the caller.
async fn first_of<E: Env, F: Future + Send>(
    pending: &mut Pending<'_>,
    other: F,
    deadline: Deadline<E>,
) -> First<F::Output> {
    let other = std::pin::pin!(other);
    match deadline.limit(select(&mut pending.result, other)).await {
        Some(Either::Left((Ok(result), _))) => First::Applied(result),
        Some(Either::Left((Err(_), _))) => First::Stopped,
        Some(Either::Right((output, _))) => First::Other(output),
        None => First::Deadline,
    }
}

/// Returns whether a command reads at a historical revision.
fn reads_history(command: &Command) -> bool {
    fn reads(txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Read(range) => range.revision.is_some(),
            Op::Txn(inner) => reads(inner),
            Op::Put { .. } | Op::Update { .. } | Op::Delete { .. } | Op::Get { .. } => false,
        })
    }
    match command {
        Command::Txn(txn) => reads(txn),
        Command::Guarded { command, .. } => reads_history(command),
        Command::Compact { .. }
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::Set { .. } => false,
    }
}

fn resolve(result: ApplyResult) -> Attempt {
    match result {
        ApplyResult::Seen(seen) => Attempt::Outcome(outcome_of(seen)),
        ApplyResult::Expired => Attempt::Expired,
    }
}
