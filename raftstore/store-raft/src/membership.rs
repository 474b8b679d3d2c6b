//! Requests that only the leader can grant, besides writes: changes of the membership and of leadership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{AsyncRuntime, ChangeMembers};
use store_api::{ChangeError, MemberId, Term};
use store_env::{Env, PeerCallError, PeerMethod, PeerNet};

use crate::levels;
use crate::node::Node;
use crate::propose::{Deadline, RETRY_DELAY};
use crate::quorum::{self, Refusal};
use crate::types::{Config, Peer, RaftLogId};
use crate::wire::{self, MembershipAnswer, MembershipCall, log_index};

/// A member that acknowledges nothing within so many of the longest election timeouts is not there.
const ANSWER_WITHIN: u32 = 2;
/// How long the end of a change that was left half done is waited for, before it is tried again.
const FINISH_WAIT: Duration = Duration::from_secs(1);

impl<E: Env> Node<E> {
    /// Has the leader change the membership.
    pub(crate) async fn change_membership(
        self: &Arc<Self>,
        call: MembershipCall,
        timeout: Duration,
    ) -> Result<(), ChangeError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let answer = match self.leader() {
                None => MembershipAnswer::NotLeader,
                Some(leader) if leader.is_self => deadline
                    .limit(self.change_membership_here(call.clone()))
                    .await
                    .ok_or_else(|| ChangeError::Unknown("it was not committed in time".to_owned()))?,
                Some(leader) => {
                    let body = wire::encode(&call);
                    let peer = self.shared.env.net().call(
                        &leader.member,
                        PeerMethod::Membership,
                        body,
                        deadline.left(),
                    );
                    match peer.await.and_then(|bytes| wire::decode_answer(&bytes)) {
                        Ok(answer) => answer,
                        Err(PeerCallError::Unreachable(_)) => MembershipAnswer::NotLeader,
                        Err(error) => return Err(ChangeError::Unknown(error.to_string())),
                    }
                }
            };
            match answer {
                MembershipAnswer::Done => return Ok(()),
                MembershipAnswer::Failed(why) => return Err(ChangeError::Rejected(why)),
                MembershipAnswer::NotReady => return Err(ChangeError::NotReady(call.member())),
                MembershipAnswer::NoVoterLeft => return Err(ChangeError::LastVoter(call.member())),
                MembershipAnswer::QuorumLost(why) => return Err(ChangeError::QuorumLost(why)),
                MembershipAnswer::NoMember => return Err(ChangeError::MemberNotFound(call.member())),
                MembershipAnswer::NotLearner => return Err(ChangeError::NotLearner(call.member())),
                MembershipAnswer::AddressTaken(taken) => return Err(ChangeError::AddressTaken(taken)),
                MembershipAnswer::NotLeader => {}
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(ChangeError::NoLeader);
            }
        }
    }

    /// Changes the membership as its leader. On a task of its own, which ends with the change: a caller
    /// that gives up must leave neither a change nor a handing over of leadership half done.
    pub(crate) async fn change_membership_here(self: &Arc<Self>, call: MembershipCall) -> MembershipAnswer {
        let node = self.clone();
        let task = E::Runtime::spawn(async move { node.change_membership_as_leader(call).await });
        task.await.unwrap_or_else(|error| MembershipAnswer::Failed(error.to_string()))
    }

    /// Ends a change whose leader was lost between its two steps, if there is one. Until then a quorum of
    /// both sets of voters is needed.
    pub(crate) async fn finish_change(&self) {
        // A change of this very member is between its steps at times, and takes the second itself.
        if let Ok(_alone) = self.changing.try_lock() {
            self.end_half_done_change().await;
        }
    }

    async fn end_half_done_change(&self) {
        let membership = self.membership();
        let leads = self.leader().is_some_and(|leader| leader.is_self);
        let committed = membership.log_id().as_ref().is_none_or(|id| log_index(id.index) <= self.committed());
        if !leads || !committed || membership.get_joint_config().len() < 2 {
            return;
        }
        let me = self.shared.config.member.id;
        if membership.get_joint_config().last().is_some_and(|voters| !voters.contains(&me.0)) {
            // It would be a leader whom nobody knows: one that stays ends the change.
            if let Some(to) = self.most_advanced_other_voter() {
                self.hand_over(to).await;
            }
            return;
        }
        let nobody = ChangeMembers::AddVoterIds(BTreeSet::new());
        let ended = Deadline::<E>::after(FINISH_WAIT).limit(self.raft.change_membership(nobody, false));
        match ended.await {
            Some(Ok(_)) => tracing::info!("a change of the membership that was left half done is ended"),
            Some(Err(error)) => tracing::debug!(%error, "a change of the membership is not ended yet"),
            None => tracing::debug!("no quorum ended a change of the membership yet"),
        }
    }

    async fn change_membership_as_leader(&self, call: MembershipCall) -> MembershipAnswer {
        let me = self.shared.config.member.id;
        // What others know of the membership may be old.
        if !self.leader().is_some_and(|leader| leader.is_self) {
            return MembershipAnswer::NotLeader;
        }
        let Ok(_alone) = self.changing.try_lock() else { return MembershipAnswer::NotLeader };
        // One at a time; openraft would refuse the second, and complain of it.
        let latest = self.membership();
        let under_way = |id: &RaftLogId| log_index(id.index) > self.committed();
        if latest.log_id().as_ref().is_some_and(under_way) {
            return MembershipAnswer::NotLeader;
        }
        if latest.get_joint_config().len() > 1 {
            self.end_half_done_change().await;
            return MembershipAnswer::NotLeader;
        }
        let is_known = latest.nodes().any(|(id, _)| *id == call.member().0);
        let voters: BTreeSet<MemberId> = latest.voter_ids().map(MemberId).collect();
        let change = match &call {
            MembershipCall::AddLearner(member) | MembershipCall::Update(member) => {
                let mut others = latest.nodes().filter(|(id, _)| **id != member.id.0);
                if others.any(|(_, peer)| peer.0.shares_address(member)) {
                    return MembershipAnswer::AddressTaken(member.peer_address.clone());
                }
                if matches!(call, MembershipCall::AddLearner(_)) {
                    if let Some(why) = levels::refuses(self, member).await {
                        return MembershipAnswer::Failed(why);
                    }
                    let added = self.raft.add_learner(member.id.0, Peer(member.clone()), false).await;
                    return answer::<E>(added.map(drop));
                }
                if !is_known {
                    return MembershipAnswer::NoMember;
                }
                if latest.nodes().any(|(_, recorded)| recorded.0 == *member) {
                    return MembershipAnswer::Done;
                }
                ChangeMembers::SetNodes([(member.id.0, Peer(member.clone()))].into())
            }
            MembershipCall::Promote(_) | MembershipCall::Remove(_) if !is_known => {
                return MembershipAnswer::NoMember;
            }
            MembershipCall::Promote(id) => {
                if voters.contains(id) {
                    return MembershipAnswer::NotLearner;
                }
                if !self.is_caught_up(*id) {
                    return MembershipAnswer::NotReady;
                }
                match self.runs_present_profile(*id).await {
                    Some(true) => {}
                    Some(false) => return MembershipAnswer::NotReady,
                    None => return MembershipAnswer::NotLeader,
                }
                let after = voters.iter().chain([id]).copied().collect();
                if let Some(refused) = self.refuse(&voters, &after).await {
                    return refused;
                }
                ChangeMembers::AddVoterIds([id.0].into())
            }
            MembershipCall::Remove(id) if voters.contains(id) => {
                let after = voters.iter().filter(|voter| *voter != id).copied().collect();
                if let Some(refused) = self.refuse(&voters, &after).await {
                    return refused;
                }
                if *id == me {
                    // Another one leads first, and removes this member; who asked comes again until then.
                    if let Some(to) = self.most_advanced_other_voter() {
                        self.hand_over(to).await;
                    }
                    return MembershipAnswer::NotLeader;
                }
                ChangeMembers::RemoveVoters([id.0].into())
            }
            MembershipCall::Remove(id) => ChangeMembers::RemoveNodes([id.0].into()),
        };
        let retain = !matches!(call, MembershipCall::Remove(_));
        answer::<E>(self.raft.change_membership(change, retain).await.map(drop))
    }

    /// Why the voters must not become `after`. Only who acknowledges something sent from now on counts as
    /// there, which heartbeats show soon; this member may be a new leader, or may itself have been stopped
    /// for a while.
    async fn refuse(
        &self,
        voters: &BTreeSet<MemberId>,
        after: &BTreeSet<MemberId>,
    ) -> Option<MembershipAnswer> {
        let timings = &self.shared.config.timings;
        let asked = self.shared.env.now();
        let deadline = Deadline::<E>::after(timings.election_max * ANSWER_WITHIN);
        loop {
            let live = self.shared.lease_book().heard_since(asked);
            let refusal = quorum::may_become(voters, after, &live).err()?;
            if !self.leader().is_some_and(|leader| leader.is_self) {
                return Some(MembershipAnswer::NotLeader);
            }
            if deadline.limit(E::Runtime::sleep(timings.heartbeat / 2)).await.is_none() {
                return Some(match refusal {
                    Refusal::NoVoterLeft => MembershipAnswer::NoVoterLeft,
                    Refusal::QuorumLost(why) => MembershipAnswer::QuorumLost(why),
                });
            }
        }
    }

    /// Whether a member has nearly all of the log, as its leader knows: nine tenths, as etcd wants it.
    fn is_caught_up(&self, id: MemberId) -> bool {
        let status = self.status();
        let matched = status.matched.iter().find(|(member, _)| *member == id);
        matched.is_some_and(|(_, at)| at.0.saturating_mul(10) >= status.last_log.0.saturating_mul(9))
    }

    /// Who answers this member as their leader, itself too; nobody if it does not lead.
    pub(crate) fn live(&self) -> BTreeSet<MemberId> {
        let timings = &self.shared.config.timings;
        let since = self.shared.env.now().minus(timings.election_max * ANSWER_WITHIN);
        self.shared.lease_book().heard_since(since)
    }

    /// The voter beside this member that answers and whose log goes furthest, as its leader knows.
    pub(crate) fn most_advanced_other_voter(&self) -> Option<MemberId> {
        let me = self.shared.config.member.id;
        let voters: Vec<u64> = self.membership().voter_ids().collect();
        let live = self.live();
        let matched = self.status().matched.into_iter();
        let others = matched.filter(|(id, _)| *id != me && live.contains(id) && voters.contains(&id.0));
        others.max_by_key(|(_, at)| *at).map(|(id, _)| id)
    }

    /// Stops this member, for a reason that is its own: leadership, if it has it, goes to another one first.
    pub(crate) async fn stop_alone(&self, why: &str) {
        let leads = self.leader().is_some_and(|leader| leader.is_self);
        if let Some(to) = self.most_advanced_other_voter().filter(|_| leads) {
            self.hand_over(to).await;
        }
        self.shared.stop(why);
    }

    /// Drops the leader lease and has openraft give leadership to `to`. Whether that was begun.
    pub(crate) async fn hand_over(&self, to: MemberId) -> bool {
        self.shared.lease_book().hand_over();
        if self.raft.trigger().transfer_leader(to.0).await.is_err() {
            return false;
        }
        // Answered behind the trigger: whatever term it was begun in, it was not a later one.
        match self.raft.with_raft_state(|state| state.vote_ref().leader_id().term).await {
            Ok(term) => {
                self.shared.lease_book().handed_over(Term(term));
                true
            }
            Err(_) => false,
        }
    }
}

fn answer<E: Env>(
    changed: Result<(), RaftError<Config<E>, ClientWriteError<Config<E>>>>,
) -> MembershipAnswer {
    match changed {
        Ok(()) => MembershipAnswer::Done,
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => MembershipAnswer::NotLeader,
        // Both pass by themselves: the change before this one, and the term's first entry.
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ))) => MembershipAnswer::NotLeader,
        Err(error) => MembershipAnswer::Failed(error.to_string()),
    }
}
