//! The handler for incoming peer RPCs.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest};
use store_api::{Member, MemberId, Term};
use store_election::Addressee;
use store_env::{Env, PeerCallError, PeerMethod, PeerService};

use crate::components::Components;
use crate::deadline::Deadline;
use crate::encoding::codec::CodecError;
use crate::encoding::raft_types::{Proposal, RaftLogId};
use crate::encoding::raft_values::{PositionWire, VoteWire, incarnations};
use crate::encoding::rpc::{
    self, Append, AppendReply, ClusterInfo, EntryWire, Forward, ForwardReply, KeepAliveReply, LeaseTtlReply,
    MembershipCall, MembershipReply, ReadIndexReply, SnapshotChunk, StatusReply, Transfer, TransferReply,
    VoteCall, VoteReply, refused,
};
use crate::leadership::heartbeat;
use crate::maintenance::{contradiction, corruption_check};
use crate::storage::log_store::last_position;
use crate::transport::grpc::ANONYMOUS;
use crate::transport::snapshot_receiver::SnapshotReceiver;

/// Upper bound on the timeout of a forwarded write.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Interval at which an append that overtook its predecessor looks for it.
const REORDER_POLL: Duration = Duration::from_millis(1);

/// Handles peer RPCs for the lifetime of the replica.
pub(crate) struct PeerHandler<E: Env> {
    /// Weak, because the replica owns the network that owns this service.
    replica: Weak<Components<E>>,
    snapshots: SnapshotReceiver<E>,
}

impl<E: Env> PeerHandler<E> {
    pub(crate) fn new(replica: &Arc<Components<E>>) -> PeerHandler<E> {
        PeerHandler { replica: Arc::downgrade(replica), snapshots: SnapshotReceiver::new() }
    }
}

#[async_trait]
impl<E: Env> PeerService for PeerHandler<E> {
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        let replica = self.replica.upgrade().ok_or_else(|| refused("replica has shut down"))?;
        if let Some(reason) = replica.state.stop_reason() {
            return Err(refused(format!("replica has stopped: {reason}")));
        }
        // Anonymous callers may join, repair or remove a member. Raft RPCs and writes need a member ID.
        let is_administrative =
            matches!(method, PeerMethod::Introduce | PeerMethod::ReadIndex | PeerMethod::Membership);
        if from == ANONYMOUS && !is_administrative {
            return Err(refused(format!("a caller without a member ID cannot call {method:?}")));
        }
        if from != ANONYMOUS
            && !replica.state.is_member(from)
            && let Some(reply) = reject_non_member(&replica, from, method, &body)?
        {
            return Ok(reply);
        }
        if matches!(method, PeerMethod::Forward | PeerMethod::ReadIndex) {
            replica.forwarded.record_client(from, replica.state.env.now());
        }
        match method {
            PeerMethod::Append => {
                append(&replica, from, rpc::decode_call(&body)?).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::Heartbeat => {
                Ok(rpc::encode(&heartbeat::answer(&replica.leadership, from, rpc::decode_call(&body)?)))
            }
            PeerMethod::Vote => vote(&replica, from, rpc::decode_call(&body)?).await.map(|a| rpc::encode(&a)),
            PeerMethod::PreVote => {
                Ok(rpc::encode(&heartbeat::answer_poll(&replica.leadership, from, rpc::decode_call(&body)?)))
            }
            PeerMethod::Snapshot => {
                let chunk: SnapshotChunk = rpc::decode_call(&body)?;
                check_sender(from, chunk.vote)?;
                check_leader(&replica, chunk.to, chunk.vote, [chunk.last].into_iter()).await?;
                self.snapshots.receive(&replica.state, from, chunk).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::TransferLeader => {
                transfer(&replica, from, rpc::decode_call(&body)?).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::Forward => match rpc::decode_call(&body)? {
                Forward::Propose { proposal, timeout_ms } => {
                    let reply =
                        propose_forwarded(&replica, from, Proposal { bytes: proposal }, timeout_ms).await;
                    Ok(rpc::encode(&reply))
                }
                Forward::KeepAlive(id) => Ok(rpc::encode(&replica.leases.keep_alive_as_leader(id).await)),
                Forward::LeaseTtl(id) => Ok(rpc::encode(&replica.leases.lease_ttl_as_leader(id).await)),
            },
            PeerMethod::ReadIndex => Ok(rpc::encode(&read_index(&replica, from).await)),
            PeerMethod::Identify => {
                Ok(rpc::encode(&replica.clones.identify(rpc::decode_call(&body)?).await?))
            }
            PeerMethod::Stall => {
                replica.stalls.record_notice(from, rpc::decode_call(&body)?);
                Ok(rpc::encode(&()))
            }
            PeerMethod::Status => Ok(rpc::encode(&status(&replica))),
            PeerMethod::StateHash => {
                let reply = corruption_check::state_hash(&replica.state, rpc::decode_call(&body)?).await;
                Ok(rpc::encode(&reply))
            }
            PeerMethod::DiskHealth => Ok(rpc::encode(&replica.disks.health())),
            PeerMethod::Introduce => {
                // Report the client URL that each member published, even if another is configured here.
                let membership = replica.state.membership();
                let known = membership.nodes().map(|(id, recorded)| {
                    let member = replica.state.config.resolve_member(MemberId(*id), &recorded.member);
                    Member { client_url: recorded.member.client_url.clone(), ..member }
                });
                let started = incarnations(membership.membership()).into_keys().collect();
                let cluster_id = replica.state.config.cluster_id.clone();
                Ok(rpc::encode(&ClusterInfo { cluster_id, members: known.collect(), started }))
            }
            PeerMethod::Membership => {
                let call: MembershipCall = rpc::decode_call(&body)?;
                match replica.changer.spawn_change(call).await {
                    MembershipReply::Unknown(reason) => Err(refused(reason)),
                    reply => Ok(rpc::encode(&reply)),
                }
            }
        }
    }
}

/// Rejects a call that would let a removed member, whose certificate is still valid, change anything. Returns
/// `None` if the call may proceed.
///
/// The caller may instead be a new member that this one has not heard of. Requests for the leader therefore get
/// a reply after which they are retried, and Raft RPCs are rejected only while another member holds the lease.
fn reject_non_member<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    method: PeerMethod,
    body: &[u8],
) -> Result<Option<Bytes>, PeerCallError> {
    Ok(match method {
        PeerMethod::Forward => Some(match rpc::decode_call(body)? {
            Forward::Propose { .. } => rpc::encode(&ForwardReply::NotProposed),
            Forward::KeepAlive(_) => rpc::encode(&KeepAliveReply::NotLeader),
            Forward::LeaseTtl(_) => rpc::encode(&LeaseTtlReply::NotLeader),
        }),
        PeerMethod::Membership => match rpc::decode_call(body)? {
            // A member that removes itself may be retrying.
            MembershipCall::Remove(id) if id == from => None,
            _ => Some(rpc::encode(&MembershipReply::NotLeader)),
        },
        PeerMethod::Append
        | PeerMethod::Heartbeat
        | PeerMethod::Vote
        | PeerMethod::Snapshot
        | PeerMethod::TransferLeader => {
            if replica.leadership.leader_lease().is_some_and(|lease| !lease.remaining.is_zero()) {
                return Err(refused(format!(
                    "member {from} is not in this cluster; it may have been removed"
                )));
            }
            None
        }
        PeerMethod::Introduce
        | PeerMethod::ReadIndex
        | PeerMethod::Status
        | PeerMethod::StateHash
        | PeerMethod::DiskHealth
        | PeerMethod::Identify
        | PeerMethod::Stall
        | PeerMethod::PreVote => None,
    })
}

/// Checks that the leader or candidate that a message names is the member that the transport authenticated.
fn check_sender(from: MemberId, vote: VoteWire) -> Result<(), PeerCallError> {
    if vote.member == from {
        return Ok(());
    }
    Err(refused(format!("member {from} cannot act as member {}", vote.member)))
}

/// Checks that it is safe to accept data from a `leader` whose log has entries at `positions`.
async fn check_leader<E: Env>(
    replica: &Components<E>,
    to: Addressee,
    leader: VoteWire,
    positions: impl Iterator<Item = PositionWire>,
) -> Result<(), PeerCallError> {
    replica.state.election.check_addressee(to).map_err(|refusal| refused(refusal.to_string()))?;
    contradiction::check_entries(&replica.state, leader, positions).await
}

async fn append<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    call: Append,
) -> Result<AppendReply, PeerCallError> {
    check_sender(from, call.vote)?;
    // openraft can purge entries while it reads them for a request, and does not check what it receives.
    let first = call.previous.map_or(1, |previous| previous.index.0.saturating_add(1));
    if call.entries.first().is_some_and(|entry| entry.at.index.0 != first) {
        return Err(refused("the entries do not follow the previous one"));
    }
    // openraft reads the two separately, so a leader that is elected again can pair its old vote with a new commit.
    let committed = call.committed.filter(|committed| committed.term <= call.vote.term);
    let positions: Vec<_> =
        call.previous.into_iter().chain(call.entries.iter().map(|entry| entry.at)).collect();
    let last = positions.last().copied();
    check_leader(replica, call.to, call.vote, positions.into_iter()).await?;
    if call.is_pipelined {
        // A gap would make the leader start over from an earlier entry.
        let deadline = Deadline::<E>::after(replica.state.election_timeout());
        while last_position(&replica.state.storage.log) < call.previous
            && deadline.limit(E::Runtime::sleep(REORDER_POLL)).await.is_some()
        {}
    }
    let entries: Result<Vec<_>, CodecError> = call.entries.into_iter().map(EntryWire::into_entry).collect();
    let request = AppendEntriesRequest {
        vote: call.vote.vote(),
        prev_log_id: call.previous.map(PositionWire::log_id),
        entries: entries.map_err(|error| refused(format!("failed to decode entry: {error}")))?,
        leader_commit: committed.map(PositionWire::log_id),
    };
    let response =
        replica.state.raft.append_entries(request).await.map_err(|error| refused(error.to_string()))?;
    Ok(match response {
        Ok(accepted) if accepted == last.map(PositionWire::log_id) => AppendReply::Success,
        Ok(_) => return Err(refused("only some entries were appended")),
        Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
        Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(VoteWire::of(&vote)),
    })
}

async fn vote<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    call: VoteCall,
) -> Result<VoteReply, PeerCallError> {
    check_sender(from, call.vote)?;
    replica
        .state
        .election
        .admit_candidate(replica.state.env.now(), &call)
        .map_err(|refusal| refused(format!("member cannot vote: {refusal}")))?;
    let response =
        replica.state.request_vote(call.vote, call.last).await.map_err(|error| refused(error.to_string()))?;
    Ok(VoteReply {
        vote: VoteWire::of(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(PositionWire::of),
    })
}

async fn transfer<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    call: Transfer,
) -> Result<TransferReply, PeerCallError> {
    check_sender(from, call.from)?;
    let last = call.last.map(PositionWire::log_id);
    let election = &replica.state.election;
    if election.accept_transfer(call.from.ballot()) {
        election.timer.lock().record_transfer(replica.state.env.now());
    }
    if call.to == replica.state.config.member.id && replica.leadership.is_retiring.load(Ordering::Relaxed) {
        return Err(refused("member cannot campaign: it is shutting down"));
    }
    let request = TransferLeaderRequest::new(call.from.vote(), call.to.0, last);
    let response = replica
        .state
        .raft
        .handle_transfer_leader(request)
        .await
        .map_err(|error| refused(error.to_string()))?;
    let of = |id: Option<RaftLogId>| id.as_ref().map(PositionWire::of);
    Ok(match response {
        Ok(()) => TransferReply::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            TransferReply::VoteChanged { expected: VoteWire::of(&expected), actual: VoteWire::of(&actual) }
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            TransferReply::LogNotFlushed { expected: of(expected), actual: of(actual) }
        }
    })
}

/// Serves a follower's request for a read index.
async fn read_index<E: Env>(replica: &Components<E>, from: MemberId) -> ReadIndexReply {
    let reply = replica.confirmer.read_index().await;
    if let ReadIndexReply::At(index) = reply
        && replica.forwarded.record_read(from, index)
    {
        // The read waits until the follower learns of this commit index, which may be held back for the next entries.
        replica.state.raft.trigger().heartbeat().await.ok();
    }
    reply
}

/// Proposes a write forwarded by a follower.
async fn propose_forwarded<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    proposal: Proposal,
    timeout_ms: u64,
) -> ForwardReply {
    let in_flight = replica.forwarded.register(from);
    let wait = Duration::from_millis(timeout_ms).min(FORWARD_TIMEOUT_MAX);
    let reply = Deadline::<E>::after(wait).limit(replica.batcher.submit_forwarded(proposal)).await;
    if let Some(ForwardReply::Applied(at)) = &reply {
        in_flight.completed(*at);
    }
    reply.unwrap_or_else(|| ForwardReply::Unknown("timed out waiting for commit".to_owned()))
}

fn status<E: Env>(replica: &Components<E>) -> StatusReply {
    let view = replica.state.storage.reader.view();
    let log = replica.state.storage.log.state();
    StatusReply {
        member: replica.state.config.member.id,
        term: log.vote.map_or(Term(0), |vote| vote.term),
        last: last_position(&replica.state.storage.log),
        applied: view.applied().0,
        revision: view.revision(),
        state_hash: view.state_hash(),
        feature_level: replica.state.config.feature_level,
        incarnation: replica.state.election.incarnation(),
    }
}
