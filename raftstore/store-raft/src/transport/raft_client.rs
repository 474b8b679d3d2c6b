//! Outgoing Raft RPCs: openraft's network traits, implemented over [`store_env::PeerNet`].

mod probing;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::{Either, select};
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use store_api::{LogIndex, Member, MemberId, Term};
use store_election::{Addressee, Timer};
use store_env::{DiskFile, Env, PeerCallError, PeerMethod};
use store_log::Log;
use store_probes::{Mutant, Probe};

use crate::config::ReplicaConfig;
use crate::deadline::{Deadline, unless};
use crate::election::{Election, PIPELINE_BYTES, PIPELINE_DEPTH};
use crate::encoding::raft_types::{Config, Payload, Peer, RaftVote, Snapshot};
use crate::encoding::raft_values::{PositionWire, VoteWire, log_index};
use crate::encoding::rpc::{
    self, Append, AppendReply, EntryWire, SnapshotChunk, SnapshotReply, StatusReply, Transfer, TransferReply,
    VoteCall, VoteReply,
};
use crate::leadership::monitor::MembershipSender;
use crate::storage::progress::Progress;
use crate::storage::snapshots::{SnapshotData, SnapshotStore};
use crate::storage::state_machine::LatestSnapshot;
use crate::transport::backlog::Backlog;
use crate::write::batching::ProposalQueue;
use crate::write::forwarded::ForwardedWrites;

/// Maximum time that a commit index update waits to be piggybacked on entries.
const COMMIT_WAIT: Duration = Duration::from_millis(10);

/// Delay that batches entries for a follower outside the fastest quorum. This also bounds the latency added
/// to a write when the faster follower fails.
const SPARE_WAIT: Duration = Duration::from_millis(4);
/// Payload size from which a message is never followed by a delay: its overhead is amortized, and the
/// follower may be catching up.
const FULL_MESSAGE_BYTES: usize = 128 << 10;

/// Number of consecutive timeouts of one snapshot chunk after which the transfer is handed back to openraft.
const CHUNK_TIMEOUTS_MAX: u32 = 5;

/// The state that the Raft clients share with the rest of the replica. openraft needs the clients at startup,
/// before the replica's other components exist.
pub(crate) struct ClientContext<E: Env> {
    pub(crate) env: E,
    pub(crate) config: Arc<ReplicaConfig>,
    pub(crate) snapshots: SnapshotStore<E>,
    pub(crate) latest_snapshot: LatestSnapshot,
    pub(crate) log: Log<E>,
    /// The last entry of each member that has answered this member's latest request for votes, by term and member.
    pub(crate) logs_of_voters: Mutex<BTreeMap<(Term, MemberId), PositionWire>>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) membership: MembershipSender,
    pub(crate) election: Arc<Election>,
    pub(crate) forwarded: Arc<ForwardedWrites>,
    pub(crate) queue: Arc<ProposalQueue>,
}

/// Creates a [`RaftClient`] for each peer.
pub(crate) struct RaftClients<E: Env> {
    pub(crate) context: Arc<ClientContext<E>>,
}

/// The RPC client for one peer.
pub(crate) struct RaftClient<E: Env> {
    context: Arc<ClientContext<E>>,
    id: MemberId,
    /// The peer as the membership had it when openraft created this client.
    peer: Peer,
    backlog: Backlog,
    /// The index up to which the peer's log is known to equal the leader's; see [`probing`].
    shared_prefix: Mutex<Option<LogIndex>>,
}

impl<E: Env> RaftNetworkFactory<Config<E>> for RaftClients<E> {
    type Network = RaftClient<E>;

    async fn new_client(&mut self, target: u64, node: &Peer) -> RaftClient<E> {
        RaftClient {
            context: self.context.clone(),
            id: MemberId(target),
            peer: node.clone(),
            backlog: Backlog::default(),
            shared_prefix: Mutex::default(),
        }
    }
}

impl<E: Env> RaftClient<E> {
    /// Returns the peer's current address, which can change while this client is in use.
    fn address(&self) -> Member {
        let membership = self.context.membership.borrow();
        self.context
            .config
            .resolve_member(self.id, &membership.get_node(&self.id.0).unwrap_or(&self.peer).member)
    }

    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        method: PeerMethod,
        message: &Q,
        timeout: Duration,
    ) -> Result<A, PeerCallError> {
        let reply = self
            .backlog
            .call(self.context.env.net(), &self.address(), method, rpc::encode(message), timeout)
            .await?;
        rpc::decode_reply(&reply)
    }

    /// Returns the timeout of a call, which is longer if the call `carries_data` that the peer must sync.
    fn timeout(&self, carries_data: bool) -> Duration {
        let timeout = self.context.election.timer.lock().call_timeout(self.context.env.now());
        if carries_data { self.context.config.timings.transfer_timeout.max(timeout * 2) } else { timeout }
    }

    /// Returns the incarnation that the leader of `term` replicates to. If none is named, it is the first to answer.
    async fn addressee(&self, term: Term) -> Result<Addressee, PeerCallError> {
        if let Some(named) = self.peer.incarnation {
            return Ok(Addressee::Named(named));
        }
        let election = &self.context.election;
        if let Some(introduced) = election.introduced(term, self.id) {
            return Ok(Addressee::Introduced(introduced));
        }
        let status: StatusReply = self.call(PeerMethod::Status, &(), self.timeout(false)).await?;
        election
            .introduce(term, self.id, status.incarnation)
            .map(Addressee::Introduced)
            .ok_or_else(|| rpc::refused("this member is no longer the leader"))
    }

    async fn append(
        &self,
        rpc: AppendEntriesRequest<Config<E>>,
        is_pipelined: bool,
    ) -> Result<AppendResult<Config<E>>, PeerCallError> {
        let timeout = self.timeout(!rpc.entries.is_empty());
        let vote = VoteWire::of(&rpc.vote);
        let append = Append {
            to: self.addressee(vote.term).await?,
            vote,
            previous: rpc.prev_log_id.as_ref().map(PositionWire::of),
            entries: rpc.entries.iter().map(EntryWire::of).collect(),
            committed: rpc.leader_commit.as_ref().map(PositionWire::of),
            is_pipelined,
        };
        // openraft awaits this call even after its shutdown, which would keep the data directory locked.
        let call = Box::pin(self.call(PeerMethod::Append, &append, timeout));
        let reply = unless::<E, _>(|| self.context.progress.is_stopped(), call).await;
        let reply = match reply.unwrap_or(Err(PeerCallError::Timeout)) {
            Err(_) if Mutant::SubQuorumCommit.is_active() && !rpc.entries.is_empty() => AppendReply::Success,
            replied => replied?,
        };
        Ok(match reply {
            AppendReply::Success => Ok(rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id)),
            AppendReply::Conflict => {
                let previous = append
                    .previous
                    .ok_or_else(|| rpc::refused("the follower rejected the start of the log"))?;
                // A follower can lose entries that it had not synced when it named them.
                self.shared_prefix.lock().take_if(|shared| previous.index <= *shared);
                Err(AppendError::Conflict { log_id: previous.log_id(), hint: None })
            }
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.vote())),
        })
    }

    /// Sends `requests` until one fails, and returns their results in order. To distant members, it does not wait
    /// for one before it sends the next.
    fn pipeline<'s>(
        &'s self,
        requests: BoxStream<'static, AppendEntriesRequest<Config<E>>>,
    ) -> impl Stream<Item = Appended<E>> + Send + 's {
        let mut requests = requests.fuse();
        let mut in_flight = FuturesOrdered::new();
        let (mut bytes_in_flight, mut is_first, mut has_failed) = (0, true, false);
        let mut first_missed_snapshot = None;
        stream::poll_fn(move |context| {
            if has_failed {
                return Poll::Ready(None);
            }
            let has_room = |count, bytes| {
                let is_within_limits = count < PIPELINE_DEPTH && bytes < PIPELINE_BYTES;
                count == 0 || (is_within_limits && self.context.election.pipeline_spacing().is_some())
            };
            while has_room(in_flight.len(), bytes_in_flight)
                && let Poll::Ready(Some(request)) = requests.poll_next_unpin(context)
            {
                let is_pipelined = !in_flight.is_empty();
                if is_pipelined {
                    Probe::AppendPipelined.hit();
                }
                let is_probe = std::mem::take(&mut is_first);
                let sent = request.prev_log_id.map_or(LogIndex(0), |previous| log_index(previous.index));
                let needs_snapshot = !is_probe && self.is_too_far_behind(sent, &mut first_missed_snapshot);
                let bytes = payload_bytes::<E>(&request);
                bytes_in_flight += bytes;
                in_flight.push_back(async move {
                    let response = if needs_snapshot {
                        Err(rpc::refused("the follower is too far behind for the log"))
                    } else if is_probe {
                        Box::pin(self.probe(request)).await
                    } else {
                        self.append(request, is_pipelined).await
                    };
                    (bytes, response)
                });
            }
            let Some((bytes, result)) = ready!(in_flight.poll_next_unpin(context)) else {
                return if requests.is_done() { Poll::Ready(None) } else { Poll::Pending };
            };
            bytes_in_flight -= bytes;
            has_failed = !matches!(result, Ok(Ok(_)));
            Poll::Ready(Some(result.map_err(|error| self.append_failed(error))))
        })
    }

    /// Returns whether a stream that has sent the entries up to `sent` must end, so that openraft sends a snapshot.
    ///
    /// openraft purges no entry that a stream has yet to send, so a link that is slower than the writes would fill
    /// the leader's disk. A stream therefore ends once it is two snapshots behind. `first_missed` is the earlier one.
    fn is_too_far_behind(&self, sent: LogIndex, first_missed: &mut Option<LogIndex>) -> bool {
        let latest = self.context.latest_snapshot.index();
        first_missed.take_if(|missed| *missed <= sent);
        if latest <= sent {
            return false;
        }
        // openraft can also forget a running stream and purge its entries. The stream would never end by itself.
        let is_purged = self.context.log.state().purged.is_some_and(|purged| purged.index > sent);
        is_purged || *first_missed.get_or_insert(latest) < latest
    }

    fn append_failed(&self, error: PeerCallError) -> RPCError<Config<E>> {
        self.failed(error, RPCTypes::AppendEntries, self.timeout(true))
    }

    fn failed(&self, error: PeerCallError, action: RPCTypes, timeout: Duration) -> RPCError<Config<E>> {
        match error {
            PeerCallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            PeerCallError::Timeout => RPCError::Timeout(Timeout {
                action,
                id: self.context.config.member.id.0,
                target: self.id.0,
                timeout,
            }),
            PeerCallError::Refused(_) => RPCError::Network(NetworkError::new(&error)),
        }
    }

    /// Sends the snapshot file one chunk at a time, waiting for each to be acknowledged. The follower names
    /// the next offset, so a transfer that failed resumes where it stopped.
    async fn send_snapshot(
        &self,
        vote: RaftVote,
        snapshot: Snapshot<SnapshotData>,
    ) -> Result<SnapshotResponse<Config<E>>, StreamingError<Config<E>>> {
        let timings = &self.context.config.timings;
        let disk_failed = |error: std::io::Error| {
            // Not fatal: the next attempt starts from the latest snapshot.
            StreamingError::Network(NetworkError::from_string(format!("failed to read snapshot: {error}")))
        };
        let Some(last) = snapshot.meta.last_log_id.as_ref().map(PositionWire::of) else {
            return Err(StreamingError::Network(NetworkError::from_string("snapshot is empty")));
        };
        let total = snapshot.snapshot.file.sum.bytes;
        let file = self.context.snapshots.file(&snapshot.snapshot.file.path).await.map_err(disk_failed)?;
        let (mut offset, mut timeouts) = (0, 0);
        let to = self.addressee(VoteWire::of(&vote).term).await;
        let to = to.map_err(|error| self.failed(error, RPCTypes::InstallSnapshot, self.timeout(false)))?;
        let mut deadline = self.context.env.now().plus(timings.install_timeout);
        loop {
            let bytes_max = self.context.config.snapshots.chunk_bytes;
            let data = file.read_at(offset, bytes_max).await.map_err(disk_failed)?;
            let is_last = offset + data.len() as u64 >= total;
            if data.is_empty() && offset < total {
                return Err(disk_failed(std::io::Error::other("snapshot file is truncated")));
            }
            let timeout = self.timeout(true);
            let crc = crc32c::crc32c(&data);
            let chunk = SnapshotChunk { to, vote: VoteWire::of(&vote), last, total, offset, crc, data };
            let reply = match self.call(PeerMethod::Snapshot, &chunk, timeout).await {
                // The request or reply was lost. Resending is safe, because the receiver knows what it has
                // installed or is installing.
                Err(PeerCallError::Timeout) if is_last && self.context.env.now() < deadline => continue,
                Err(PeerCallError::Timeout) if Mutant::SnapshotTransferRestarts.is_active() => {
                    SnapshotReply::Next(0)
                }
                // Keep to this snapshot: openraft's next attempt may pick a newer one, which starts over.
                Err(PeerCallError::Timeout) if timeouts < CHUNK_TIMEOUTS_MAX => {
                    Probe::SnapshotChunkResent.hit();
                    timeouts += 1;
                    continue;
                }
                reply => reply.map_err(|error| self.failed(error, RPCTypes::InstallSnapshot, timeout))?,
            };
            match reply {
                SnapshotReply::Installing if self.context.env.now() < deadline => {
                    E::Runtime::sleep(Timer::TICK).await;
                }
                SnapshotReply::Installing => {
                    let reason = "timed out waiting for the follower to install the snapshot";
                    return Err(StreamingError::Network(NetworkError::from_string(reason)));
                }
                SnapshotReply::Installed(vote) => return Ok(SnapshotResponse::new(vote.vote())),
                SnapshotReply::Next(next) if next < total => {
                    (offset, timeouts) = (next, 0);
                    deadline = self.context.env.now().plus(timings.install_timeout);
                }
                SnapshotReply::Next(next) => {
                    let reason = format!("follower requested offset {next} of a snapshot of {total} bytes");
                    return Err(StreamingError::Network(NetworkError::from_string(reason)));
                }
            }
        }
    }
}

/// Drops requests that only advance the commit index if entries, which also carry it, follow shortly. Under
/// sustained load this halves the number of messages.
///
/// A request is sent immediately if `awaits`, given the last commit index sent, reports that the follower is
/// waiting for it.
fn piggyback_commits<E: Env>(
    requests: impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + Unpin + 'static,
    awaits: impl Fn(LogIndex) -> bool + Send + Sync + 'static,
) -> impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + 'static {
    stream::unfold((requests.fuse(), awaits, LogIndex(0)), |(mut requests, awaits, sent_commit)| async move {
        let mut request = requests.next().await?;
        let deadline = Deadline::<E>::after(COMMIT_WAIT);
        while request.entries.is_empty()
            && !awaits(sent_commit)
            && let Some(Some(next)) = deadline.limit(requests.next()).await
        {
            request = next;
        }
        let sent_commit =
            request.leader_commit.as_ref().map_or(sent_commit, |committed| log_index(committed.index));
        Some((request, (requests, awaits, sent_commit)))
    })
}

/// Pauses after each small message for which `was_spare`, given its last index, reports that the commit did
/// not depend on this follower.
///
/// With three members, a quorum is the leader and the faster follower. The slower follower then receives
/// several rounds in one message with one fsync, and does not compete with the critical path (ADR 6).
fn delay_spare_follower<E: Env>(
    requests: impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + Unpin + 'static,
    was_spare: impl Fn(LogIndex) -> bool + Send + Sync + 'static,
) -> impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + 'static {
    // The stream is polled for the next request once the previous one has been acknowledged.
    stream::unfold((requests, was_spare, None), |(mut requests, was_spare, acked)| async move {
        if acked.is_some_and(&was_spare) {
            E::Runtime::sleep(SPARE_WAIT).await;
        }
        let request = requests.next().await?;
        let last = request.entries.last().filter(|_| payload_bytes::<E>(&request) < FULL_MESSAGE_BYTES);
        let last = last.map(|last| log_index(last.log_id.index));
        Some((request, (requests, was_spare, last)))
    })
}

fn payload_bytes<E: Env>(request: &AppendEntriesRequest<Config<E>>) -> usize {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        Payload::Normal(proposal) => proposal.bytes.len(),
        Payload::Blank | Payload::Membership(_) => 0,
    });
    sizes.sum()
}

/// The result of one request in an append stream.
type Appended<E> = Result<AppendResult<Config<E>>, RPCError<Config<E>>>;

impl<E: Env> RaftNetworkV2<Config<E>> for RaftClient<E> {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended<E>>, RPCError<Config<E>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Config<E>>> + OptionalSend + Unpin + 'static,
    {
        let (context, to) = (self.context.clone(), self.id);
        // If more entries are about to follow, they arrive no later than a separate commit message would
        // complete.
        let awaits = move |sent_commit| {
            context.forwarded.awaits(to, sent_commit) && !context.queue.next_round_is_ready()
        };
        let context = self.context.clone();
        let was_spare = move |last| {
            context.progress.applied() >= last && !context.forwarded.has_clients(to, context.env.now())
        };
        let requests = delay_spare_follower::<E>(Box::pin(piggyback_commits::<E>(input, awaits)), was_spare);
        Box::pin(std::future::ready(Ok(self.pipeline(Box::pin(requests)).boxed())))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Config<E>>,
        _option: RPCOption,
    ) -> Appended<E> {
        self.append(rpc, false).await.map_err(|error| self.append_failed(error))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config<E>>, RPCError<Config<E>>> {
        let call = VoteCall {
            to: self.peer.addressee(),
            vote: VoteWire::of(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(PositionWire::of),
            transfer: rpc.leadership_transfer_from.is_some(),
        };
        let timeout = option.hard_ttl();
        let reply: VoteReply = self
            .call(PeerMethod::Vote, &call, timeout)
            .await
            .map_err(|error| self.failed(error, RPCTypes::Vote, timeout))?;
        if let Some(last) = reply.last {
            let mut logs = self.context.logs_of_voters.lock();
            logs.retain(|(term, _), _| *term >= call.vote.term);
            logs.insert((call.vote.term, self.id), last);
        }
        Ok(VoteResponse {
            vote: reply.vote.vote(),
            vote_granted: reply.granted,
            last_log_id: reply.last.map(PositionWire::log_id),
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot<SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Config<E>>, StreamingError<Config<E>>> {
        let cancel = std::pin::pin!(cancel);
        let send = std::pin::pin!(self.send_snapshot(vote, snapshot));
        match select(cancel, send).await {
            Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
            Either::Right((sent, _)) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config<E>>, RPCError<Config<E>>> {
        let call = Transfer {
            from: VoteWire::of(req.from_leader()),
            to: MemberId(*req.to_node_id()),
            last: req.last_log_id().map(PositionWire::of),
        };
        // The term may have changed since the transfer was requested.
        self.context.election.release(call.from.term);
        let timeout = option.hard_ttl();
        let reply = self
            .call(PeerMethod::TransferLeader, &call, timeout)
            .await
            .map_err(|error| self.failed(error, RPCTypes::TransferLeader, timeout))?;
        let log_id = |position: Option<PositionWire>| position.map(PositionWire::log_id);
        Ok(match reply {
            TransferReply::Accepted => Ok(()),
            TransferReply::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.vote(), actual: actual.vote() })
            }
            TransferReply::LogNotFlushed { expected, actual } => {
                Err(TransferLeaderError::LogNotFlushed { expected: log_id(expected), actual: log_id(actual) })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use store_env::real::RealEnv;

    use super::*;

    use crate::encoding::raft_types::Entry;
    use crate::transport::grpc::TonicNet;

    type World = RealEnv<TonicNet>;
    type Request = AppendEntriesRequest<Config<World>>;

    /// Builds a request with commit index `committed` and, optionally, the next entry.
    fn request(committed: u64, with_entry: bool) -> Request {
        let at = |index| PositionWire { term: Term(1), index: LogIndex(index) }.log_id();
        let entry = with_entry.then(|| Entry { log_id: at(committed + 1), payload: Payload::Blank });
        Request {
            vote: VoteWire { term: Term(1), member: MemberId(1), committed: true }.vote(),
            prev_log_id: Some(at(committed)),
            entries: entry.into_iter().collect(),
            leader_commit: Some(at(committed)),
        }
    }

    /// Returns the entry count of each request sent to a follower that waits for commit index `awaited`.
    async fn sent_entry_counts(requests: &[bool], awaited: LogIndex) -> Vec<usize> {
        let requests: Vec<Request> =
            (1..).zip(requests).map(|(committed, with_entry)| request(committed, *with_entry)).collect();
        let out =
            piggyback_commits::<World>(stream::iter(requests), move |sent_commit| sent_commit < awaited);
        out.map(|request| request.entries.len()).collect().await
    }

    #[tokio::test]
    async fn commit_index_is_piggybacked_unless_the_follower_awaits_it() {
        let nothing = LogIndex(0);
        assert_eq!(sent_entry_counts(&[true, false, true, false, false, true], nothing).await, [1, 1, 1]);
        assert_eq!(sent_entry_counts(&[true, false], nothing).await, [1, 0], "no entries follow");
        assert_eq!(sent_entry_counts(&[false, false, false, true], LogIndex(2)).await, [0, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_spare_follower_is_delayed() {
        let requests = stream::iter([request(1, true), request(2, true), request(3, true)]);
        let started = tokio::time::Instant::now();
        let out =
            delay_spare_follower::<World>(requests, |last| last == LogIndex(3)).map(|_| started.elapsed());
        assert_eq!(out.collect::<Vec<_>>().await, [Duration::ZERO, Duration::ZERO, SPARE_WAIT]);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_delay_is_bounded() {
        let requests = stream::iter([request(1, false)]).chain(stream::pending());
        let mut out = std::pin::pin!(piggyback_commits::<World>(requests, |_| false));
        let started = tokio::time::Instant::now();
        assert!(out.next().await.is_some_and(|request| request.entries.is_empty()));
        assert!(started.elapsed() < 2 * COMMIT_WAIT);
    }
}
