//! The handler for incoming peer RPCs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest,
};
use store_api::{Member, MemberId, Term};
use store_env::{Env, PeerCallError, PeerMethod, PeerService};

use crate::components::Components;
use crate::config::TimeoutOverride;
use crate::deadline::Deadline;
use crate::encoding::codec::CodecError;
use crate::encoding::raft_types::{Proposal, RaftLogId};
use crate::encoding::raft_values::{PositionWire, VoteWire, log_id_from_stored};
use crate::encoding::rpc::{
    self, Append, AppendReply, ClusterInfo, EntryWire, Forward, ForwardReply, KeepAliveReply, LeaseTtlReply,
    MembershipCall, MembershipReply, SnapshotChunk, StatusReply, Transfer, TransferReply, VoteCall,
    VoteReply, refused,
};
use crate::leadership::bootstrap;
use crate::leadership::catch_up::Stage;
use crate::maintenance::{contradiction, corruption_check};
use crate::transport::grpc::ANONYMOUS;
use crate::transport::snapshot_receiver::SnapshotReceiver;

/// Upper bound on the timeout of a forwarded write.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(30);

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
                let (call, election_millis) = Append::decode(&body)?;
                let timeout = match election_millis {
                    None => replica.promises.cluster_timeout(),
                    Some(millis) if TimeoutOverride::MILLIS_RANGE.contains(&millis) => {
                        Duration::from_millis(millis.into())
                    }
                    Some(_) => return Err(refused("election timeout is out of range")),
                };
                append(&replica, from, call, timeout).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::Vote => {
                vote(&replica, from, rpc::decode_call(&body)?, false).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::PreVote => {
                vote(&replica, from, rpc::decode_call(&body)?, true).await.map(|a| rpc::encode(&a))
            }
            PeerMethod::Snapshot => {
                let chunk: SnapshotChunk = rpc::decode_call(&body)?;
                check_sender(from, chunk.vote)?;
                check_leader(&replica, chunk.vote, [chunk.last].into_iter()).await?;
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
            PeerMethod::ReadIndex => Ok(rpc::encode(&replica.reads.read_index_as_leader().await)),
            PeerMethod::Status => Ok(rpc::encode(&status(&replica))),
            PeerMethod::StateHash => {
                let reply = corruption_check::state_hash(&replica.state, rpc::decode_call(&body)?).await;
                Ok(rpc::encode(&reply))
            }
            PeerMethod::DiskHealth => Ok(rpc::encode(&replica.disks.health())),
            PeerMethod::Profile => Ok(rpc::encode(&replica.timeouts.handle(rpc::decode_call(&body)?))),
            PeerMethod::Introduce => {
                // Report the client URL that each member published, even if another is configured here.
                let membership = replica.state.membership();
                let known = membership.nodes().map(|(id, recorded)| {
                    let member = replica.state.config.resolve_member(MemberId(*id), &recorded.0);
                    Member { client_url: recorded.0.client_url.clone(), ..member }
                });
                let members = match replica.votes.stage() {
                    // The other initial members may need the list to start, and the bootstrap waits for them.
                    Stage::Empty => bootstrap::initial_members(&replica.state.config).collect(),
                    Stage::Joining | Stage::Initialized | Stage::Done => known.collect(),
                };
                let cluster_id = replica.state.config.cluster_id.clone();
                Ok(rpc::encode(&ClusterInfo { cluster_id, members }))
            }
            PeerMethod::Voters => Ok(rpc::encode(&replica.state.voting_members())),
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
        | PeerMethod::Vote
        | PeerMethod::PreVote
        | PeerMethod::Snapshot
        | PeerMethod::TransferLeader
        | PeerMethod::Profile => {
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
        | PeerMethod::Voters => None,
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
    leader: VoteWire,
    positions: impl Iterator<Item = PositionWire>,
) -> Result<(), PeerCallError> {
    replica
        .votes
        .may_follow(leader.term)
        .map_err(|reason| refused(format!("member cannot follow: {reason}")))?;
    contradiction::check_entries(&replica.state, leader, positions).await
}

/// Handles an append from a leader whose lease relies on the election `timeout`.
async fn append<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    call: Append,
    timeout: Duration,
) -> Result<AppendReply, PeerCallError> {
    check_sender(from, call.vote)?;
    let positions: Vec<_> =
        call.previous.into_iter().chain(call.entries.iter().map(|entry| entry.at)).collect();
    check_leader(replica, call.vote, positions.into_iter()).await?;
    replica.promises.make(timeout).map_err(|reason| refused(format!("member cannot follow: {reason}")))?;
    let entries: Result<Vec<_>, CodecError> = call.entries.into_iter().map(EntryWire::into_entry).collect();
    let request = AppendEntriesRequest {
        vote: call.vote.vote(),
        prev_log_id: call.previous.map(PositionWire::log_id),
        entries: entries.map_err(|error| refused(format!("failed to decode entry: {error}")))?,
        leader_commit: call.committed.map(PositionWire::log_id),
    };
    let response =
        replica.state.raft.append_entries(request).await.map_err(|error| refused(error.to_string()))?;
    if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
        // Record the contact before replying: the leader lease's safety depends on this order.
        replica.leadership.record_leader_append(call.vote.term, Duration::from_millis(call.lease_left_ms));
    }
    Ok(match response {
        AppendEntriesResponse::Success => AppendReply::Success,
        AppendEntriesResponse::PartialSuccess(last) => {
            AppendReply::PartialSuccess(last.as_ref().map(PositionWire::of))
        }
        AppendEntriesResponse::Conflict => AppendReply::Conflict,
        AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(VoteWire::of(&vote)),
    })
}

async fn vote<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    call: VoteCall,
    pre: bool,
) -> Result<VoteReply, PeerCallError> {
    check_sender(from, call.vote)?;
    let cannot_vote = |reason| refused(format!("member cannot vote: {reason}"));
    // A leader gives up its lease before a transfer.
    let check_promises = || if call.transfer { Ok(()) } else { replica.promises.allow_vote() };
    let last = call.last.map(PositionWire::log_id);
    let allowed = replica.votes.allows(last.as_ref());
    allowed.and_then(|()| check_promises()).map_err(cannot_vote)?;
    let request =
        VoteRequest { vote: call.vote.vote(), last_log_id: last, leadership_transfer: call.transfer };
    let response =
        if pre { replica.state.raft.pre_vote(request).await } else { replica.state.raft.vote(request).await };
    let response = response.map_err(|error| refused(error.to_string()))?;
    // An append may have overtaken this request.
    check_promises().map_err(cannot_vote)?;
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
    let allowed = replica.votes.allows(last.as_ref());
    if call.to == replica.state.config.member.id {
        allowed.map_err(|reason| refused(format!("member cannot campaign: {reason}")))?;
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

/// Proposes a write forwarded by a follower.
async fn propose_forwarded<E: Env>(
    replica: &Components<E>,
    from: MemberId,
    proposal: Proposal,
    timeout_ms: u64,
) -> ForwardReply {
    let in_flight = replica.forwarded.register(from);
    let wait = Duration::from_millis(timeout_ms).min(FORWARD_TIMEOUT_MAX);
    let reply = Deadline::<E>::after(wait).limit(replica.batcher.submit(proposal)).await;
    if let Some(ForwardReply::Applied(at)) = &reply {
        in_flight.completed(*at);
    }
    reply.unwrap_or_else(|| ForwardReply::Unknown("timed out waiting for commit".to_owned()))
}

fn status<E: Env>(replica: &Components<E>) -> StatusReply {
    let view = replica.state.storage.reader.view();
    let log = replica.state.storage.log.state();
    let must_catch_up = replica.votes.must_catch_up();
    // The bootstrap relies on the first entry being durable once it is reported.
    let last = log.last.filter(|_| replica.votes.stage() != Stage::Empty);
    StatusReply {
        member: replica.state.config.member.id,
        term: log.vote.map_or(Term(0), |vote| vote.term),
        last: last.map(|last| PositionWire::of(&log_id_from_stored(last))),
        applied: view.applied().0,
        revision: view.revision(),
        state_hash: view.state_hash(),
        feature_level: replica.state.config.feature_level,
        must_catch_up,
    }
}
