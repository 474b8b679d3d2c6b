//! The forwarded proposals that the leader has appended in its term. A follower repeats a proposal whose reply is
//! late. The repetition waits for the original, because a second copy would only load the link that delays the first.
//!
//! Safety does not depend on this: [`crate::storage::proposal_dedup`] applies only one copy in any case.

use std::collections::{BTreeMap, VecDeque};

use futures::future::{BoxFuture, Shared};
use store_api::Term;

use crate::encoding::envelope::ProposalId;
use crate::encoding::rpc::ForwardReply;

/// The number of proposals that are remembered. It is what two followers can have in flight.
const PROPOSALS_MAX: usize = 8192;

/// The result of appending one entry, which all of its proposers share.
pub(crate) type EntryResult = Shared<BoxFuture<'static, ForwardReply>>;

/// The latest forwarded proposals of one term.
#[derive(Default)]
pub(crate) struct AppendedProposals {
    term: Term,
    results: BTreeMap<ProposalId, EntryResult>,
    oldest_first: VecDeque<ProposalId>,
}

impl AppendedProposals {
    /// Forgets the proposals of other terms, whose entries another leader may have overwritten.
    pub(crate) fn enter(&mut self, term: Term) {
        if term != self.term {
            *self = AppendedProposals { term, ..AppendedProposals::default() };
        }
    }

    /// Returns the result of the entry that holds proposal `id`, unless that entry has failed.
    pub(crate) fn get(&self, id: ProposalId) -> Option<EntryResult> {
        let result = self.results.get(&id)?;
        matches!(result.peek(), None | Some(ForwardReply::Applied(_))).then(|| result.clone())
    }

    pub(crate) fn insert(&mut self, id: ProposalId, result: EntryResult) {
        if self.results.insert(id, result).is_none() {
            self.oldest_first.push_back(id);
        }
        if self.oldest_first.len() > PROPOSALS_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.results.remove(&oldest);
        }
    }
}
