//! Shortens a new leader's search for the end of a follower's log.
//!
//! openraft bisects its whole log, and each step sends up to a megabyte of entries that the follower mostly has. On
//! a slow link, that delays the first commit of a term by many round trips and transfers. The follower has named its
//! last entry when it voted, or does so when asked, and the steps below that entry are answered here.
//!
//! This cannot commit anything. Only entries of earlier terms are skipped, and Raft never commits those by counting
//! replicas. The first entry that is sent still passes the follower's consistency check.

use openraft::raft::{AppendEntriesRequest, AppendResult};
use store_api::{LogIndex, Term};
use store_env::{Env, PeerCallError, PeerMethod};
use store_probes::Probe;

use super::RaftClient;
use crate::encoding::raft_types::{Config, Entry};
use crate::encoding::raft_values::{PositionWire, VoteWire, log_index};
use crate::encoding::rpc::StatusReply;
use crate::storage::log_store;

impl<E: Env> RaftClient<E> {
    /// Sends the first request of a stream, without the entries that the follower is known to have.
    pub(super) async fn probe(
        &self,
        mut request: AppendEntriesRequest<Config<E>>,
    ) -> Result<AppendResult<Config<E>>, PeerCallError> {
        let term = VoteWire::of(&request.vote).term;
        let is_earlier = |entry: &Entry| PositionWire::of(&entry.log_id).term < term;
        if !request.entries.first().is_some_and(is_earlier) {
            return self.append(request, false).await;
        }
        let shared = self.shared_prefix(term).await?;
        let known = request
            .entries
            .partition_point(|entry| is_earlier(entry) && log_index(entry.log_id.index) <= shared);
        if let Some(last_known) = request.entries.drain(..known).next_back() {
            Probe::ProbeShortened.hit();
            request.prev_log_id = Some(last_known.log_id);
        }
        if request.entries.is_empty() {
            return Ok(Ok(request.prev_log_id));
        }
        if request.prev_log_id.is_some_and(|previous| log_index(previous.index) > shared) {
            // The follower probably lacks the previous entry, and would discard the payload.
            let empty = AppendEntriesRequest { entries: Vec::new(), ..request };
            let response = self.append(empty, false).await?;
            if response.is_err() {
                return Ok(response);
            }
        }
        self.append(request, false).await
    }

    /// Returns an index up to which the follower's log equals that of this member, which leads `term`.
    async fn shared_prefix(&self, term: Term) -> Result<LogIndex, PeerCallError> {
        if let Some(known) = *self.shared_prefix.lock() {
            return Ok(known);
        }
        let log = &self.context.log;
        let at_vote = self.context.logs_of_voters.lock().remove(&(term, self.id));
        // Two logs that have the same entry are equal up to it (Raft's Log Matching Property).
        let shared = if let Some(last) = at_vote
            && log_store::contains(log, last).await
        {
            last.index
        } else {
            let status: StatusReply = self.call(PeerMethod::Status, &(), self.timeout(false)).await?;
            match status.last {
                _ if Some(status.incarnation) != self.peer.incarnation => LogIndex(0),
                Some(last) if log_store::contains(log, last).await => last.index,
                // Every leader has the entries that any member has applied. The last one is sent all the same, so
                // that a follower whose committed entries are contradicted notices.
                _ => LogIndex(status.applied.0.saturating_sub(1)),
            }
        };
        *self.shared_prefix.lock() = Some(shared);
        Ok(shared)
    }
}
