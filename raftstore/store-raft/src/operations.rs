//! [`store_api::Operations`]: what an operator, or a service for clients, asks of a replica beside
//! reading and writing.

use std::time::Duration;

use async_trait::async_trait;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use store_api::{
    ChangeError, HistoryHash, Key, LeaseTtl, LogIndex, Member, MemberId, Operations, ReadError, Revision,
    Setting, MemberStatus, StoreLeaseId, Term, WriteError,
};
use store_env::Env;

use crate::replica::{self, Door, TransferError};
use crate::wire::MembershipCall;

#[async_trait]
impl<E: Env> Operations for Door<E> {
    fn member_status(&self) -> MemberStatus {
        let receiver = self.node.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        MemberStatus {
            term: Term(metrics.vote.leader_id.term),
            leader: self.node.heard_of(metrics.current_leader),
            revision: self.node.shared.reader.revision(),
            is_learner: metrics.state == ServerState::Learner,
        }
    }

    fn setting(&self, name: &str) -> Setting {
        self.node.shared.reader.setting(name)
    }

    fn committed(&self) -> LogIndex {
        self.node.committed()
    }

    fn stored_bytes(&self) -> u64 {
        self.node.shared.reader.stored_bytes()
    }

    fn quota_bytes(&self) -> u64 {
        self.node.shared.config.quota_bytes
    }

    fn full_disks(&self) -> Vec<MemberId> {
        self.node.full_disks().into_iter().collect()
    }

    fn is_compaction_done(&self) -> bool {
        self.node.shared.reader.view().is_reclaimed()
    }

    fn history_hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ReadError> {
        let view = self.node.shared.reader.view();
        let revision = revision.unwrap_or(view.revision());
        let hash = view.chain_hash_at(revision)?;
        Ok(HistoryHash { hash, revision, compacted: view.compacted() })
    }

    fn leases(&self) -> Vec<StoreLeaseId> {
        self.node.shared.reader.view().leases().into_iter().map(|lease| lease.id).collect()
    }

    fn lease_keys(&self, id: StoreLeaseId) -> Vec<Key> {
        self.node.shared.reader.view().lease_keys(id)
    }

    async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        self.node.keep_alive(id, timeout).await
    }

    async fn lease_ttl(&self, id: StoreLeaseId, timeout: Duration) -> Result<LeaseTtl, WriteError> {
        self.node.lease_ttl(id, timeout).await
    }

    async fn add_learner(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.change(MembershipCall::AddLearner(member), timeout).await
    }

    async fn promote(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.change(MembershipCall::Promote(id), timeout).await
    }

    async fn remove(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.change(MembershipCall::Remove(id), timeout).await
    }

    async fn update(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.change(MembershipCall::Update(member), timeout).await
    }

    fn request_progress(&self) -> Revision {
        self.node.shared.hub.progress()
    }

    async fn transfer_leader(&self, to: MemberId) -> Result<(), ChangeError> {
        replica::transfer(&self.node, to).await.map_err(|error| match error {
            TransferError::NotLeader => ChangeError::NotLeader,
            TransferError::NotVoter(id) => ChangeError::MemberNotFound(id),
            TransferError::Timeout => ChangeError::Unknown(error.to_string()),
        })
    }
}

impl<E: Env> Door<E> {
    async fn change(&self, call: MembershipCall, timeout: Duration) -> Result<(), ChangeError> {
        self.node.change_membership(call, timeout).await
    }
}
