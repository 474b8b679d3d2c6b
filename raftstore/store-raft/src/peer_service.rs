//! What this member answers the others.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest,
};
use store_api::{Member, MemberId, Term};
use store_env::{Env, PeerCallError, PeerMethod, PeerService};

use crate::codec::CodecError;
use crate::divergence;
use crate::duties;
use crate::node::{Node, lock};
use crate::profile;
use crate::propose::Deadline;
use crate::snapshots::Arriving;
use crate::types::{Proposal, Snapshot};
use crate::wire::{
    self, Append, AppendAnswer, ClusterInfo, EntryWire, Forward, ForwardAnswer, MembershipAnswer,
    MembershipCall, PositionWire, SnapshotAnswer, SnapshotChunk, StatusAnswer, Transfer, TransferAnswer,
    VoteAnswer, VoteCall, VoteWire, log_id_of_stored,
};

/// The most that a forwarded write is waited for.
const FORWARD_WAIT_MAX: Duration = Duration::from_secs(30);

/// Answers calls for as long as its replica lives.
pub(crate) struct Service<E: Env> {
    node: Weak<Node<E>>,
    /// The snapshot that is arriving, if any: one at a time, and the latest to begin wins.
    arriving: Mutex<Option<Transferred<E>>>,
    /// The last entry of the snapshot that is being installed, if one is. Shared with the task that does.
    installing: Arc<Mutex<Option<PositionWire>>>,
}

/// A snapshot in transfer, and which one it is.
struct Transferred<E: Env> {
    from: MemberId,
    vote: VoteWire,
    last: PositionWire,
    total: u64,
    arriving: Arriving<E>,
}

impl<E: Env> Transferred<E> {
    fn is(&self, from: MemberId, chunk: &SnapshotChunk) -> bool {
        (self.from, self.vote, self.last, self.total) == (from, chunk.vote, chunk.last, chunk.total)
    }
}

impl<E: Env> Service<E> {
    pub(crate) fn new(node: &Arc<Node<E>>) -> Service<E> {
        Service { node: Arc::downgrade(node), arriving: Mutex::new(None), installing: Arc::default() }
    }

    async fn snapshot(
        &self,
        node: &Arc<Node<E>>,
        from: MemberId,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotAnswer, PeerCallError> {
        if let Some(answer) = self.known(node, &chunk) {
            return Ok(answer);
        }
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(refused("a piece of the snapshot was damaged on the way"));
        }
        let snapshots = &node.shared.snapshots;
        let disk_failed = |error: std::io::Error| refused(format!("the snapshot was not taken: {error}"));
        // Taken out while it is worked on, so that no lock is held over the disk.
        let before = lock(&self.arriving).take();
        let mut transferred = match before {
            Some(transferred) if transferred.is(from, &chunk) && chunk.offset > 0 => transferred,
            other => {
                if let Some(other) = other {
                    snapshots.discard(other.arriving.temporary()).await;
                }
                if chunk.offset > 0 {
                    return Ok(SnapshotAnswer::Next(0));
                }
                let (vote, last, total) = (chunk.vote, chunk.last, chunk.total);
                let arriving = snapshots.arrive(&node.shared.archive).await.map_err(disk_failed)?;
                Transferred { from, vote, last, total, arriving }
            }
        };
        if chunk.offset == transferred.arriving.received() {
            let pushed = transferred.arriving.push(chunk.data).await;
            if let Err(error) = pushed {
                snapshots.discard(transferred.arriving.temporary()).await;
                return Err(disk_failed(error));
            }
        }
        let received = transferred.arriving.received();
        if received < transferred.total {
            *lock(&self.arriving) = Some(transferred);
            return Ok(SnapshotAnswer::Next(received));
        }
        // On a task of its own, which ends by itself: a caller that gives up must not leave it half done.
        *lock(&self.installing) = Some(transferred.last);
        let (node, installing) = (node.clone(), self.installing.clone());
        let task = E::Runtime::spawn(async move {
            let temporary = transferred.arriving.temporary().to_owned();
            let installed = install(&node, transferred).await;
            node.shared.snapshots.discard(&temporary).await;
            *lock(&installing) = None;
            installed
        });
        task.await.unwrap_or_else(|error| Err(refused(error.to_string())))
    }

    /// The answer to the last piece of a snapshot that is being installed, or was.
    fn known(&self, node: &Node<E>, chunk: &SnapshotChunk) -> Option<SnapshotAnswer> {
        let is_last = chunk.offset > 0 && chunk.offset + chunk.data.len() as u64 >= chunk.total;
        if !is_last {
            return None;
        }
        if *lock(&self.installing) == Some(chunk.last) {
            return Some(SnapshotAnswer::Installing);
        }
        let arriving = lock(&self.arriving).is_some();
        if arriving || node.shared.progress.applied() < chunk.last.index {
            return None;
        }
        let receiver = node.raft.server_metrics();
        let vote = VoteWire::of(&receiver.borrow_watched().vote);
        Some(SnapshotAnswer::Installed(vote))
    }
}

/// Hands a whole snapshot to openraft.
async fn install<E: Env>(
    node: &Node<E>,
    transferred: Transferred<E>,
) -> Result<SnapshotAnswer, PeerCallError> {
    let Transferred { vote, last, arriving, .. } = transferred;
    let data =
        arriving.finish().await.map_err(|error| refused(format!("the snapshot was refused: {error}")))?;
    let meta = data.file.meta.clone();
    if meta.last_log_id.as_ref().map(PositionWire::of) != Some(last) || last.term > vote.term {
        return Err(refused("the snapshot is not the one that was announced"));
    }
    let response = node
        .raft
        .install_full_snapshot(vote.vote(), Snapshot { meta, snapshot: data })
        .await
        .map_err(|fatal| refused(fatal.to_string()))?;
    Ok(SnapshotAnswer::Installed(VoteWire::of(&response.vote)))
}

#[async_trait]
impl<E: Env> PeerService for Service<E> {
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        let node = self.node.upgrade().ok_or_else(|| refused("the replica is gone"))?;
        if let Some(reason) = node.shared.stop_reason() {
            return Err(refused(format!("the replica has stopped: {reason}")));
        }
        if matches!(method, PeerMethod::Forward | PeerMethod::ReadIndex) {
            node.shared.forwarded.note_client(from, node.shared.env.now());
        }
        match method {
            PeerMethod::Append => append(&node, wire::decode_call(&body)?).await.map(|a| wire::encode(&a)),
            PeerMethod::Vote => vote(&node, wire::decode_call(&body)?, false).await.map(|a| wire::encode(&a)),
            PeerMethod::PreVote => {
                vote(&node, wire::decode_call(&body)?, true).await.map(|a| wire::encode(&a))
            }
            PeerMethod::Snapshot => {
                self.snapshot(&node, from, wire::decode_call(&body)?).await.map(|a| wire::encode(&a))
            }
            PeerMethod::TransferLeader => {
                transfer(&node, wire::decode_call(&body)?).await.map(|a| wire::encode(&a))
            }
            PeerMethod::Forward => match wire::decode_call(&body)? {
                Forward::Propose { proposal, timeout_ms } => {
                    let answer = lead(&node, from, Proposal { bytes: proposal }, timeout_ms).await;
                    Ok(wire::encode(&answer))
                }
                Forward::KeepAlive(id) => Ok(wire::encode(&node.keep_alive_here(id).await)),
                Forward::LeaseLife(id) => Ok(wire::encode(&node.lease_life_here(id).await)),
            },
            PeerMethod::ReadIndex => Ok(wire::encode(&node.read_index_here().await)),
            PeerMethod::Status if !body.is_empty() => {
                Ok(wire::encode(&divergence::chain_hash(&node, wire::decode_call(&body)?)))
            }
            PeerMethod::Status => Ok(wire::encode(&status(&node))),
            PeerMethod::StateHash => {
                let answer = divergence::state_hash(&node, wire::decode_call(&body)?).await;
                Ok(wire::encode(&answer))
            }
            PeerMethod::DiskHealth => Ok(wire::encode(&*lock(&node.shared.disk_health))),
            PeerMethod::Profile => Ok(wire::encode(&profile::answer(&node, wire::decode_call(&body)?))),
            PeerMethod::Introduce => {
                // With the address for clients that a member has published, whatever is configured here.
                let membership = node.membership();
                let known = membership.nodes().map(|(id, recorded)| {
                    let member = node.shared.config.where_is(MemberId(*id), &recorded.0);
                    Member { client_url: recorded.0.client_url.clone(), ..member }
                });
                let members = known.collect();
                let cluster_id = node.shared.config.cluster_id.clone();
                Ok(wire::encode(&ClusterInfo { cluster_id, members }))
            }
            PeerMethod::Membership => {
                let call: MembershipCall = wire::decode_call(&body)?;
                let answer: MembershipAnswer = node.change_membership_here(call).await;
                Ok(wire::encode(&answer))
            }
        }
    }
}

fn refused(why: impl Into<String>) -> PeerCallError {
    PeerCallError::Refused(why.into())
}

async fn append<E: Env>(node: &Node<E>, call: Append) -> Result<AppendAnswer, PeerCallError> {
    let entries: Result<Vec<_>, CodecError> = call.entries.into_iter().map(EntryWire::into_entry).collect();
    let request = AppendEntriesRequest {
        vote: call.vote.vote(),
        prev_log_id: call.previous.map(PositionWire::log_id),
        entries: entries.map_err(|error| refused(format!("an entry was not understood: {error}")))?,
        leader_commit: call.committed.map(PositionWire::log_id),
    };
    let response = node.raft.append_entries(request).await.map_err(|error| refused(error.to_string()))?;
    if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
        // Noted before the leader learns of it: the lease's argument needs that order.
        node.shared.heard_leader(call.vote.term, Duration::from_millis(call.lease_left_ms));
        if call.committed.is_some_and(|committed| committed.term == call.vote.term) {
            duties::note_caught_up(node, call.committed).await;
        }
    }
    Ok(match response {
        AppendEntriesResponse::Success => AppendAnswer::Success,
        AppendEntriesResponse::PartialSuccess(last) => {
            AppendAnswer::PartialSuccess(last.as_ref().map(PositionWire::of))
        }
        AppendEntriesResponse::Conflict => AppendAnswer::Conflict,
        AppendEntriesResponse::HigherVote(vote) => AppendAnswer::HigherVote(VoteWire::of(&vote)),
    })
}

async fn vote<E: Env>(node: &Node<E>, call: VoteCall, pre: bool) -> Result<VoteAnswer, PeerCallError> {
    let last = call.last.map(PositionWire::log_id);
    let allowed = node.shared.voting().allows(node.shared.env.now(), last.as_ref());
    allowed.map_err(|why| refused(format!("the member does not vote: {why}")))?;
    let request =
        VoteRequest { vote: call.vote.vote(), last_log_id: last, leadership_transfer: call.transfer };
    let response = if pre { node.raft.pre_vote(request).await } else { node.raft.vote(request).await };
    let response = response.map_err(|error| refused(error.to_string()))?;
    Ok(VoteAnswer {
        vote: VoteWire::of(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(PositionWire::of),
    })
}

async fn transfer<E: Env>(node: &Node<E>, call: Transfer) -> Result<TransferAnswer, PeerCallError> {
    let last = call.last.map(PositionWire::log_id);
    let allowed = node.shared.voting().allows(node.shared.env.now(), last.as_ref());
    if call.to == node.shared.config.member.id {
        allowed.map_err(|why| refused(format!("the member does not seek votes: {why}")))?;
    }
    let request = TransferLeaderRequest::new(call.from.vote(), call.to.0, last);
    let response =
        node.raft.handle_transfer_leader(request).await.map_err(|error| refused(error.to_string()))?;
    let of = |id: Option<crate::types::RaftLogId>| id.as_ref().map(PositionWire::of);
    Ok(match response {
        Ok(()) => TransferAnswer::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            TransferAnswer::VoteChanged { expected: VoteWire::of(&expected), actual: VoteWire::of(&actual) }
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            TransferAnswer::LogNotFlushed { expected: of(expected), actual: of(actual) }
        }
    })
}

/// Leads a write of another member.
async fn lead<E: Env>(node: &Node<E>, from: MemberId, proposal: Proposal, timeout_ms: u64) -> ForwardAnswer {
    let open = node.shared.forwarded.open(from);
    let wait = Duration::from_millis(timeout_ms).min(FORWARD_WAIT_MAX);
    let led = Deadline::<E>::after(wait).limit(node.lead(proposal)).await;
    if let Some(ForwardAnswer::Applied(at)) = &led {
        open.answered(*at);
    }
    led.unwrap_or_else(|| ForwardAnswer::Unknown("it was not committed in time".to_owned()))
}

pub(crate) fn status<E: Env>(node: &Node<E>) -> StatusAnswer {
    let shared = &node.shared;
    let view = shared.reader.view();
    let log = shared.log.state();
    let must_catch_up = shared.voting().must_catch_up;
    StatusAnswer {
        member: shared.config.member.id,
        term: log.vote.map_or(Term(0), |vote| vote.term),
        last: log.last.map(|last| PositionWire::of(&log_id_of_stored(last))),
        applied: view.applied().0,
        revision: view.revision(),
        state_hash: view.state_hash(),
        feature_level: shared.config.feature_level,
        must_catch_up,
    }
}
