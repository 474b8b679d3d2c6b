//! Membership changes: adding learners, and promoting, updating and removing members, through joint
//! consensus. Any member accepts a request and forwards it to the leader. The etcd counterpart is runtime
//! reconfiguration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{AsyncRuntime, ChangeMembers, Precondition};
use store_api::{ChangeError, MemberId};
use store_election::Timer;
use store_env::{Env, PeerCallError, PeerMethod, PeerNet};
use store_probes::Probe;

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::encoding::raft_types::{
    CommittedLeaderId, Config, Membership, Payload, Peer, RaftLogId, StoredMembership,
};
use crate::encoding::raft_values::log_index;
use crate::encoding::rpc::{self, MembershipCall, MembershipReply, ReadIndexReply};
use crate::leadership::status::{Leadership, UNREACHABLE_AFTER};
use crate::leadership::transfer;
use crate::membership::feature_negotiation;
use crate::membership::quorum::{self, Rejection};
use crate::read::confirmation::Confirmer;
use crate::state::ReplicaState;

/// Interval between two attempts to complete the membership, and the timeout of each.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// openraft's result of a membership change.
type Changed<E> = Result<(), RaftError<Config<E>, ClientWriteError<Config<E>>>>;

/// Forwards membership changes to the leader, and validates and applies them as the leader.
pub(crate) struct MembershipChanger<E: Env> {
    state: Arc<ReplicaState<E>>,
    leadership: Arc<Leadership<E>>,
    confirmer: Arc<Confirmer<E>>,
    /// Held for the duration of a change, so that this member makes one at a time.
    changing: tokio::sync::Mutex<()>,
}

impl<E: Env> MembershipChanger<E> {
    pub(crate) fn new(leadership: Arc<Leadership<E>>, confirmer: Arc<Confirmer<E>>) -> Self {
        let state = leadership.state.clone();
        MembershipChanger { state, leadership, confirmer, changing: tokio::sync::Mutex::new(()) }
    }

    /// Requests a membership change from the leader, retrying until `timeout`.
    pub(crate) async fn change_membership(
        self: &Arc<Self>,
        call: MembershipCall,
        timeout: Duration,
    ) -> Result<(), ChangeError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let reply = match self.state.leader() {
                None => MembershipReply::NotLeader,
                Some(leader) if leader.is_self => deadline
                    .limit(self.spawn_change(call.clone()))
                    .await
                    .ok_or_else(|| ChangeError::Unknown("timed out waiting for commit".to_owned()))?,
                Some(leader) => {
                    let body = rpc::encode(&call);
                    let peer = self.state.env.net().call(
                        &leader.member,
                        PeerMethod::Membership,
                        body,
                        deadline.left(),
                    );
                    match peer.await.and_then(|bytes| rpc::decode_reply(&bytes)) {
                        Ok(reply) => reply,
                        Err(PeerCallError::Unreachable(_)) => MembershipReply::NotLeader,
                        Err(error) => return Err(ChangeError::Unknown(error.to_string())),
                    }
                }
            };
            match reply {
                MembershipReply::Done => return Ok(()),
                MembershipReply::Failed(reason) => return Err(ChangeError::Rejected(reason)),
                MembershipReply::NotReady => return Err(ChangeError::NotReady(call.member())),
                MembershipReply::NoVoterLeft => return Err(ChangeError::LastVoter(call.member())),
                MembershipReply::QuorumLost(reason) => return Err(ChangeError::QuorumLost(reason)),
                MembershipReply::MemberNotFound => return Err(ChangeError::MemberNotFound(call.member())),
                MembershipReply::NotLearner => return Err(ChangeError::NotLearner(call.member())),
                MembershipReply::AddressTaken(taken) => return Err(ChangeError::AddressTaken(taken)),
                MembershipReply::Unknown(reason) => return Err(ChangeError::Unknown(reason)),
                MembershipReply::NotLeader => {}
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(ChangeError::NoLeader);
            }
        }
    }

    /// Changes the membership if this member is the leader. Runs in its own task, so that a canceled caller
    /// cannot leave a change or a leadership transfer half done.
    pub(crate) async fn spawn_change(self: &Arc<Self>, call: MembershipCall) -> MembershipReply {
        let this = self.clone();
        let task = E::Runtime::spawn(async move { this.change_membership_as_leader(call).await });
        task.await.unwrap_or_else(|error| MembershipReply::Unknown(error.to_string()))
    }

    /// Completes the membership whenever this member leads, until the replica stops.
    pub(crate) async fn run(&self) {
        loop {
            // If this member is making a change itself, that change completes it.
            if let Ok(_guard) = self.changing.try_lock() {
                self.complete().await;
            }
            // A new cluster accepts no writes until then.
            let pause = if self.state.is_founding() { RETRY_DELAY } else { FINISH_TIMEOUT };
            if self.state.sleep_or_stop(pause).await.is_break() {
                return;
            }
        }
    }

    /// Names the incarnations that this leader has met, and leaves a joint configuration: that of a new cluster, or
    /// one whose leader failed between the two steps of a change. Returns whether nothing was left to do.
    async fn complete(&self) -> bool {
        let (state, membership) = (&self.state, self.state.membership());
        let Some(term) = self.leadership.raft_leads() else { return false };
        let is_pending = |id: &RaftLogId| log_index(id.index) > state.committed();
        // In a new cluster, the first entry of the term proves that every founder has been met and has the log.
        if membership.log_id().as_ref().is_some_and(is_pending)
            || state.storage.progress.term_start().term != term
        {
            return false;
        }
        let mut named = BTreeMap::new();
        for (id, peer) in membership.nodes().filter(|(_, peer)| peer.incarnation.is_none()) {
            if let Some(met) = state.election.introduced(term, MemberId(*id)) {
                named.insert(*id, Peer { member: peer.member.clone(), incarnation: Some(met) });
            }
        }
        let voters = membership.get_joint_config();
        if named.is_empty() && voters.len() < 2 {
            return true;
        }
        if voters.last().is_some_and(|voters| !voters.contains(&state.config.member.id.0)) {
            // This member is being removed; let a remaining voter complete the change.
            if let Some(to) = transfer::best_target(&self.leadership) {
                transfer::start(&self.leadership, to).await;
            }
            return false;
        }
        if membership.voter_ids().any(|id| !named.contains_key(&id) && state.is_founding()) {
            return false;
        }
        let was_interrupted = named.is_empty();
        // The names must come from the term that writes them.
        let leader = CommittedLeaderId::new(term.0);
        let unchanged = [
            Precondition::CommittedLeaderId { committed_leader_id: leader },
            Precondition::LastMembershipLogId { last_membership_log_id: *membership.log_id() },
        ];
        let leave_joint = ChangeMembers::ReplaceAllVoters(voters.last().cloned().unwrap_or_default());
        let change = ChangeMembers::Batch(vec![ChangeMembers::SetNodes(named), leave_joint]);
        let change = state.raft.change_membership_if(change, false, unchanged);
        match Deadline::<E>::after(state.scaled(FINISH_TIMEOUT)).limit(change).await {
            Some(Ok(_)) if was_interrupted => {
                Probe::JointConfigCompleted.hit();
                tracing::info!("completed an interrupted membership change");
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => tracing::debug!(%error, "failed to complete the membership"),
            None => tracing::debug!("timed out completing the membership"),
        }
        false
    }

    async fn change_membership_as_leader(&self, call: MembershipCall) -> MembershipReply {
        let me = self.state.config.member.id;
        // A follower's view of the membership may be stale.
        if !self.state.is_leader() {
            return MembershipReply::NotLeader;
        }
        let Ok(_guard) = self.changing.try_lock() else { return MembershipReply::NotLeader };
        // Allow one change at a time; openraft would reject a second one and log an error.
        if !self.complete().await {
            return MembershipReply::NotLeader;
        }
        let latest = self.state.membership();
        let confirmed = |reply| self.confirm(reply, *latest.log_id());
        let incarnation = latest.get_node(&call.member().0).and_then(|peer| peer.incarnation);
        let is_known = latest.nodes().any(|(id, _)| *id == call.member().0);
        let voters: BTreeSet<MemberId> = latest.voter_ids().map(MemberId).collect();
        let change = match &call {
            MembershipCall::AddLearner(member) | MembershipCall::Update(member) => {
                let mut others = latest.nodes().filter(|(id, _)| **id != member.id.0);
                if others.any(|(_, peer)| peer.member.shares_address(member)) {
                    return confirmed(MembershipReply::AddressTaken(member.peer_address.clone())).await;
                }
                if matches!(call, MembershipCall::AddLearner(_)) {
                    if let Some(reason) = feature_negotiation::check_new_member(&self.state, member).await {
                        return MembershipReply::Failed(reason);
                    }
                    if !is_known {
                        self.state.election.forget(member.id);
                    }
                    let learner = Peer { member: member.clone(), incarnation: None };
                    let added = self.state.raft.add_learner(member.id.0, learner, false).await;
                    return to_reply::<E>(added.map(drop), false);
                }
                if !is_known {
                    return confirmed(MembershipReply::MemberNotFound).await;
                }
                if latest.nodes().any(|(_, recorded)| recorded.member == *member) {
                    return confirmed(MembershipReply::Done).await;
                }
                ChangeMembers::SetNodes([(member.id.0, Peer { member: member.clone(), incarnation })].into())
            }
            MembershipCall::Promote(_) | MembershipCall::Remove(_) if !is_known => {
                return confirmed(MembershipReply::MemberNotFound).await;
            }
            MembershipCall::Promote(id) => {
                if voters.contains(id) {
                    return confirmed(MembershipReply::NotLearner).await;
                }
                if incarnation.is_none() || !self.is_caught_up(*id) {
                    return MembershipReply::NotReady;
                }
                let after = voters.iter().chain([id]).copied().collect();
                if let Some(rejected) = self.check_quorum(&voters, &after).await {
                    return rejected;
                }
                ChangeMembers::ReplaceAllVoters(after.iter().map(|voter| voter.0).collect())
            }
            MembershipCall::Remove(id) if voters.contains(id) => {
                let after = voters.iter().filter(|voter| *voter != id).copied().collect();
                if let Some(rejected) = self.check_quorum(&voters, &after).await {
                    return rejected;
                }
                if *id == me {
                    // Transfer leadership first. The caller retries, and the new leader removes this member.
                    if let Some(to) = transfer::best_target(&self.leadership) {
                        transfer::start(&self.leadership, to).await;
                    }
                    return MembershipReply::NotLeader;
                }
                ChangeMembers::ReplaceAllVoters(after.iter().map(|voter| voter.0).collect())
            }
            MembershipCall::Remove(id) => ChangeMembers::RemoveNodes([id.0].into()),
        };
        let changed = self.commit(&latest, change).await;
        to_reply::<E>(changed, self.state.membership().log_id() != latest.log_id())
    }

    /// Commits `change`, unless another leader has replaced the membership `latest`, for example to name an incarnation.
    ///
    /// A change of the voters passes through a joint configuration. openraft would skip that if only one voter
    /// changes, but the arguments for leases and reads assume it.
    #[expect(clippy::result_large_err, reason = "the error is openraft's, and changes are rare")]
    async fn commit(&self, latest: &StoredMembership, change: ChangeMembers<u64, Peer>) -> Changed<E> {
        let follows = |last_membership_log_id| [Precondition::LastMembershipLogId { last_membership_log_id }];
        let (raft, mut previous) = (&self.state.raft, *latest.log_id());
        if let ChangeMembers::ReplaceAllVoters(voters) = &change {
            let nodes = latest.nodes().map(|(id, peer)| (*id, peer.clone())).collect::<BTreeMap<_, _>>();
            let joint = Membership::new(vec![latest.voter_ids().collect(), voters.clone()], nodes)
                .expect("invariant: every voter is a member");
            previous = Some(raft.append_membership(joint, Payload::Blank, follows(previous)).await?.log_id);
        }
        raft.change_membership_if(change, false, follows(previous)).await.map(drop)
    }

    /// Returns `reply`, which was read from the membership at `log_id`, if a quorum confirms that it is current.
    /// A deposed leader would otherwise report a newer member as not found, which callers take for a removal.
    async fn confirm(&self, reply: MembershipReply, log_id: Option<RaftLogId>) -> MembershipReply {
        match self.confirmer.read_index().await {
            ReadIndexReply::At(_) if *self.state.membership().log_id() == log_id => reply,
            _ => MembershipReply::NotLeader,
        }
    }

    /// Returns the rejection if changing the voters to `after` would lose quorum.
    ///
    /// Only members that acknowledge a message sent after this call starts count as reachable, because this
    /// member may be a new leader or may have been stalled. Heartbeats provide those acknowledgments quickly.
    async fn check_quorum(
        &self,
        voters: &BTreeSet<MemberId>,
        after: &BTreeSet<MemberId>,
    ) -> Option<MembershipReply> {
        let started = self.state.env.now();
        let deadline = Deadline::<E>::after(self.state.election_timeout() * UNREACHABLE_AFTER);
        loop {
            let live = self.state.election.timer.lock().followers_since(started);
            let rejection =
                quorum::check_change(voters, after, &live, |id| self.state.member_name(id)).err()?;
            if !self.state.is_leader() {
                return Some(MembershipReply::NotLeader);
            }
            if deadline.limit(E::Runtime::sleep(Timer::TICK / 2)).await.is_none() {
                return Some(match rejection {
                    Rejection::NoVoterLeft => MembershipReply::NoVoterLeft,
                    Rejection::QuorumLost(reason) => MembershipReply::QuorumLost(reason),
                });
            }
        }
    }

    /// Returns whether a member has replicated at least 90% of the leader's log, the same threshold as
    /// etcd's.
    fn is_caught_up(&self, id: MemberId) -> bool {
        let status = self.state.replication();
        let matched = status.matched.iter().find(|(member, _)| *member == id);
        matched.is_some_and(|(_, at)| at.0.saturating_mul(10) >= status.last_log.0.saturating_mul(9))
    }
}

/// Converts openraft's result. `has_begun` is whether the log may hold the first of the change's two steps,
/// which the next leader would complete.
fn to_reply<E: Env>(changed: Changed<E>, has_begun: bool) -> MembershipReply {
    match changed {
        Ok(()) => MembershipReply::Done,
        Err(error) if has_begun => MembershipReply::Unknown(error.to_string()),
        // An entry that this member discarded can still be committed from another member's log.
        Err(error @ (RaftError::Fatal(_) | RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
            MembershipReply::Unknown(error.to_string())
        }
        Err(RaftError::APIError(
            ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_),
        )) => MembershipReply::NotLeader,
        // Both are transient: an earlier change, or the first entry of the term, is not yet committed.
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ))) => MembershipReply::NotLeader,
        Err(error) => MembershipReply::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::{Fatal, ForwardToLeader};
    use store_env::real::RealEnv;

    use super::*;
    use crate::transport::grpc::TonicNet;

    #[test]
    fn change_that_may_be_in_the_log_is_not_reported_as_rejected() {
        let reply = |error, has_begun| to_reply::<RealEnv<TonicNet>>(Err(error), has_begun);
        let deposed = || RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader::empty()));
        let discarded = RaftError::APIError(ClientWriteError::LogEntryDiscarded(ForwardToLeader::empty()));
        assert!(matches!(reply(deposed(), false), MembershipReply::NotLeader));
        assert!(matches!(reply(deposed(), true), MembershipReply::Unknown(_)));
        assert!(matches!(reply(discarded, false), MembershipReply::Unknown(_)));
        assert!(matches!(reply(RaftError::Fatal(Fatal::Stopped), false), MembershipReply::Unknown(_)));
    }
}
