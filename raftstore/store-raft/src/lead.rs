//! The leader's side of a write: proposals on their way into the log, those of other members too.
//!
//! What comes while entries are under way waits, and then goes together: into as few entries as hold it, with
//! one message to each follower and one sync of each log. So the cost of an entry is shared by all who write at
//! the same time, and whoever writes alone waits for nobody.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::errors::ClientWriteError;
use openraft::impls::OneshotResponder;
use store_api::{Command, Op, Txn, WrittenAt};
use store_env::Env;
use tokio::sync::{mpsc, oneshot};

use crate::envelope::{Envelope, LENGTH_BYTES};
use crate::node::{Node, Shared, lock};
use crate::propose::{Deadline, PROPOSAL_TARGET};
use crate::types::Proposal;
use crate::wire::{ForwardAnswer, log_index};

/// How many proposals may wait; a proposer beyond that waits for room.
const QUEUE_MAX: usize = 4096;
/// How many are taken at a time: heartbeats must not wait for long behind the answers to them.
const ROUND_MAX: usize = 1024;
/// So many writers are a crowd, of which most come again as soon as they are answered: a round waits for them a
/// little, lest they go in two halves, each of which waits for the other.
const CROWD_MIN: usize = 8;
const CROWD_WAIT: Duration = Duration::from_millis(2);
/// How long others wait behind a round that is not committed. Its proposers try again, under the same ids.
const ROUND_WAIT: Duration = Duration::from_secs(1);
/// The most proposals of an entry. Readers wait while one is applied: for less than a millisecond.
pub(crate) const GATHERED_MAX: usize = 64;
/// The most bytes of an entry that has several.
const GATHERED_BYTES_MAX: usize = 64 << 10;

/// A proposal that waits to be led.
pub(crate) struct Waiting {
    proposal: Proposal,
    answer: oneshot::Sender<ForwardAnswer>,
}

pub(crate) type Proposals = mpsc::Sender<Waiting>;
pub(crate) type WaitingProposals = mpsc::Receiver<Waiting>;

pub(crate) fn queue() -> (Proposals, WaitingProposals) {
    mpsc::channel(QUEUE_MAX)
}

impl<E: Env> Shared<E> {
    /// Whether entries will follow as soon as the last ones are applied.
    pub(crate) fn leads_on(&self) -> bool {
        follow(&self.proposals, self.taken.load(Ordering::Relaxed))
    }
}

impl<E: Env> Node<E> {
    /// Appends a proposal to the log as its leader, and waits until it is applied.
    pub(crate) async fn lead(&self, proposal: Proposal) -> ForwardAnswer {
        if let Some(why) = self.over_quota(&proposal) {
            return ForwardAnswer::NoSpace(why);
        }
        let (sender, answer) = oneshot::channel();
        let stopped = || ForwardAnswer::Unknown("the leader stopped".to_owned());
        if self.shared.proposals.send(Waiting { proposal, answer: sender }).await.is_err() {
            return stopped();
        }
        answer.await.unwrap_or_else(|_| stopped())
    }

    /// Takes what waits, leads it and answers, again and again; ends when the replica stops.
    pub(crate) async fn lead_what_waits(&self, mut waiting: WaitingProposals) {
        let before = &self.shared.taken;
        loop {
            let crowd = crowd(before.load(Ordering::Relaxed), waiting.len());
            let take = take::<E>(&mut waiting, crowd.unwrap_or(1).min(ROUND_MAX));
            let mut taken = match select(self.shared.stopping(), std::pin::pin!(take)).await {
                Either::Right((taken, _)) if !taken.is_empty() => taken,
                _ => return,
            };
            // Whoever gave up has been told that it may or may not happen.
            taken.retain(|waiting| !waiting.answer.is_closed());
            before.store(taken.len(), Ordering::Relaxed);
            let mut under_way = Vec::new();
            while !taken.is_empty() {
                let rest = taken.split_off(self.fits_one_entry(&taken));
                under_way.push(self.enter(taken).await);
                taken = rest;
            }
            let deadline = Deadline::<E>::after(ROUND_WAIT);
            for (applied, answers) in under_way {
                let late = || ForwardAnswer::Unknown("it was not committed in time".to_owned());
                let answer = deadline.limit(applied).await.unwrap_or_else(late);
                for waiting in answers {
                    waiting.send(answer.clone()).ok();
                }
            }
        }
    }

    /// How many of the first proposals go into one entry: at least one.
    fn fits_one_entry(&self, taken: &[Waiting]) -> usize {
        if !self.shared.levels.gathers() {
            return 1;
        }
        let mut bytes = 0;
        let fits = taken.iter().take(GATHERED_MAX).take_while(|waiting| {
            bytes += LENGTH_BYTES + waiting.proposal.bytes.len();
            bytes <= GATHERED_BYTES_MAX
        });
        fits.count().max(1)
    }

    /// Hands one entry to openraft, and returns what tells when it is applied, and who wants to know.
    async fn enter(
        &self,
        proposers: Vec<Waiting>,
    ) -> (impl Future<Output = ForwardAnswer> + Send + use<E>, Vec<oneshot::Sender<ForwardAnswer>>) {
        let (proposals, answers): (Vec<_>, Vec<_>) =
            proposers.into_iter().map(|waiting| (waiting.proposal, waiting.answer)).unzip();
        let (responder, applied) = OneshotResponder::new_pair();
        let entered = self.raft.client_write_ff(self.stamp(&proposals), Some(responder)).await;
        let applied = async move {
            if let Err(fatal) = entered {
                return ForwardAnswer::Unknown(fatal.to_string());
            }
            match applied.await {
                Ok(Ok(response)) => {
                    let index = log_index(response.log_id.index);
                    tracing::debug!(target: PROPOSAL_TARGET, %index, "committed");
                    ForwardAnswer::Applied(index)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => ForwardAnswer::NotProposed,
                Ok(Err(error)) => ForwardAnswer::Unknown(error.to_string()),
                Err(_) => ForwardAnswer::Unknown("the leader stopped".to_owned()),
            }
        };
        (applied, answers)
    }

    /// Makes one of the proposals, and writes the time in front, once every member understands that.
    fn stamp(&self, proposals: &[Proposal]) -> Proposal {
        let now = || WrittenAt::of(self.shared.env.wall_clock());
        match proposals {
            [proposal] if !self.shared.levels.stamps() => proposal.clone(),
            [proposal] => proposal.stamped(now()),
            several => Proposal::gathered(several.iter(), now()),
        }
    }

    /// Why the quota refuses a proposal, if it does. What frees space always passes.
    fn over_quota(&self, proposal: &Proposal) -> Option<String> {
        let quota = self.shared.config.quota_bytes;
        let stored = self.shared.reader.stored_bytes();
        let no_room = lock(&self.shared.no_room).clone();
        if stored < quota && no_room.is_none() {
            return None;
        }
        let adds = adds(&Envelope::decode(&proposal.bytes).ok()?.command);
        adds.then(|| no_room.unwrap_or_else(|| format!("{stored} bytes are stored, the quota is {quota}")))
    }
}

/// How many write at the same time, if that is a crowd: `before` were in the last round, and `waiting` are there.
fn crowd(before: usize, waiting: usize) -> Option<usize> {
    Some(before + waiting).filter(|crowd| *crowd >= CROWD_MIN)
}

/// Whether the round after one of `before` proposals begins at once: some wait for it already, and it waits for nobody.
fn follow(proposals: &Proposals, before: usize) -> bool {
    let waiting = proposals.max_capacity() - proposals.capacity();
    waiting > 0 && crowd(before, waiting).is_none()
}

/// Waits for a proposal, then for `hoped` of them, but not for long; takes what there is. Nothing once all senders
/// are gone.
async fn take<E: Env>(waiting: &mut WaitingProposals, hoped: usize) -> Vec<Waiting> {
    let mut taken = Vec::new();
    waiting.recv_many(&mut taken, ROUND_MAX).await;
    let crowd = async {
        while taken.len() < hoped {
            let room = ROUND_MAX - taken.len();
            if waiting.recv_many(&mut taken, room).await == 0 {
                break;
            }
        }
    };
    // One timer for the whole crowd: each that becomes the next to go off costs a call of the system.
    Deadline::<E>::after(CROWD_WAIT).limit(crowd).await;
    taken
}

/// Whether a command may need space. Settings are few and small, and what frees space may rest on them.
fn adds(command: &Command) -> bool {
    fn puts(txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put { .. } | Op::Update { .. } => true,
            Op::Txn(inner) => puts(inner),
            Op::Delete { .. } | Op::Get { .. } | Op::Read(_) => false,
        })
    }
    match command {
        Command::Txn(txn) => puts(txn),
        Command::LeaseGrant { .. } => true,
        Command::Compact { .. } | Command::LeaseRevoke { .. } | Command::Set { .. } => false,
        Command::Guarded { command, .. } => adds(command),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_follows_at_once_if_some_wait_for_it_and_it_for_nobody() {
        let (proposals, mut waiting) = queue();
        assert!(!follow(&proposals, 1), "nobody waits");
        let proposal = Waiting { proposal: Proposal::default(), answer: oneshot::channel().0 };
        proposals.try_send(proposal).expect("there is room");
        assert!(follow(&proposals, 1));
        assert!(!follow(&proposals, CROWD_MIN - 1), "it waits for those who wrote before");
        assert!(waiting.try_recv().is_ok());
        assert!(!follow(&proposals, 1), "it has begun");
    }
}
