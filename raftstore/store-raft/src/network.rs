//! The calls that openraft makes to other members, over the environment's network.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use futures::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;
use store_api::{LogIndex, Member, MemberId, Term};
use store_env::{DiskFile, Env, PeerCallError, PeerMethod, PeerNet};
use tokio::sync::watch;

use crate::node::Shared;
use crate::propose::Deadline;
use crate::snapshots::SnapshotData;
use crate::types::{Config, Payload, Peer, RaftVote, Snapshot, StoredMembership};
use crate::wire::{
    self, Append, AppendAnswer, EntryWire, PositionWire, SnapshotAnswer, SnapshotChunk, Transfer,
    TransferAnswer, VoteAnswer, VoteCall, VoteWire,
};

/// How long the news of what is committed waits for entries to go with.
const COMMIT_WAIT: Duration = Duration::from_millis(10);

/// How long entries gather for a member that the quorum does not wait for: also the most that a write loses when
/// the member that it did wait for falls silent.
const SPARE_WAIT: Duration = Duration::from_millis(4);
/// A message with so many bytes of proposals is worth its cost, and its member may have much to catch up with.
const WORTH_BYTES: usize = 128 << 10;

/// Makes links to other members.
pub(crate) struct Links<E: Env> {
    pub(crate) shared: Arc<Shared<E>>,
}

/// The way to one other member.
pub(crate) struct Link<E: Env> {
    shared: Arc<Shared<E>>,
    to: Member,
    membership: watch::Receiver<Arc<StoredMembership>>,
}

impl<E: Env> RaftNetworkFactory<Config<E>> for Links<E> {
    type Network = Link<E>;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Link<E> {
        Link {
            shared: self.shared.clone(),
            to: self.shared.config.where_is(MemberId(target), &node.0),
            membership: self.shared.membership.subscribe(),
        }
    }
}

impl<E: Env> Link<E> {
    /// Follows the member if it has another address by now: openraft uses a link for as long as it leads.
    fn follow(&mut self) {
        if !self.membership.has_changed().unwrap_or(false) {
            return;
        }
        let membership = self.membership.borrow_and_update().clone();
        if let Some(peer) = membership.membership().get_node(&self.to.id.0) {
            self.to = self.shared.config.where_is(self.to.id, &peer.0);
        }
    }

    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        method: PeerMethod,
        message: &Q,
        timeout: Duration,
    ) -> Result<A, PeerCallError> {
        let answer = self.shared.env.net().call(&self.to, method, wire::encode(message), timeout).await?;
        wire::decode_answer(&answer)
    }

    fn failed(&self, error: PeerCallError, action: RPCTypes, timeout: Duration) -> RPCError<Config<E>> {
        match error {
            PeerCallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            PeerCallError::Timeout => RPCError::Timeout(Timeout {
                action,
                id: self.shared.config.member.id.0,
                target: self.to.id.0,
                timeout,
            }),
            PeerCallError::Refused(_) => RPCError::Network(NetworkError::new(&error)),
        }
    }

    async fn vote_call(
        &self,
        method: PeerMethod,
        rpc: VoteRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config<E>>, RPCError<Config<E>>> {
        let call = VoteCall {
            vote: VoteWire::of(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(PositionWire::of),
            transfer: rpc.leadership_transfer,
        };
        let timeout = option.hard_ttl();
        let answer: VoteAnswer = self
            .call(method, &call, timeout)
            .await
            .map_err(|error| self.failed(error, RPCTypes::Vote, timeout))?;
        Ok(VoteResponse {
            vote: answer.vote.vote(),
            vote_granted: answer.granted,
            last_log_id: answer.last.map(PositionWire::log_id),
        })
    }

    /// Sends the file piece by piece, each when the one before has arrived.
    async fn send_snapshot(
        &self,
        vote: RaftVote,
        snapshot: Snapshot<SnapshotData>,
    ) -> Result<SnapshotResponse<Config<E>>, StreamingError<Config<E>>> {
        let timings = &self.shared.config.timings;
        let disk_failed = |error: std::io::Error| {
            // Not fatal: the next attempt asks for the newest snapshot again.
            StreamingError::Network(NetworkError::from_string(format!(
                "the snapshot cannot be read: {error}"
            )))
        };
        let Some(last) = snapshot.meta.last_log_id.as_ref().map(PositionWire::of) else {
            return Err(StreamingError::Network(NetworkError::from_string("the snapshot is empty")));
        };
        let total = snapshot.snapshot.file.sum.bytes;
        let file = self.shared.snapshots.file(&snapshot.snapshot.file.path).await.map_err(disk_failed)?;
        let mut offset = 0;
        let mut give_up = self.shared.env.now().plus(timings.install_timeout);
        loop {
            let bytes_max = self.shared.config.snapshots.chunk_bytes;
            let data = file.read_at(offset, bytes_max).await.map_err(disk_failed)?;
            let is_last = offset + data.len() as u64 >= total;
            if data.is_empty() && offset < total {
                return Err(disk_failed(std::io::Error::other("the file is too short")));
            }
            let timeout = timings.transfer_timeout;
            let crc = crc32c::crc32c(&data);
            let chunk = SnapshotChunk { vote: VoteWire::of(&vote), last, total, offset, crc, data };
            let answer = match self.call(PeerMethod::Snapshot, &chunk, timeout).await {
                // Lost on the way there or back. The receiver knows what it has installed or is installing.
                Err(PeerCallError::Timeout) if is_last && self.shared.env.now() < give_up => continue,
                answer => answer.map_err(|error| self.failed(error, RPCTypes::InstallSnapshot, timeout))?,
            };
            match answer {
                SnapshotAnswer::Installing if self.shared.env.now() < give_up => {
                    E::Runtime::sleep(timings.heartbeat).await;
                }
                SnapshotAnswer::Installing => {
                    let why = "the receiver does not get done with installing the snapshot";
                    return Err(StreamingError::Network(NetworkError::from_string(why)));
                }
                SnapshotAnswer::Installed(vote) => return Ok(SnapshotResponse::new(vote.vote())),
                SnapshotAnswer::Next(next) if next < total => {
                    offset = next;
                    give_up = self.shared.env.now().plus(timings.install_timeout);
                }
                SnapshotAnswer::Next(next) => {
                    let why = format!("the receiver asks for byte {next} of a snapshot of {total}");
                    return Err(StreamingError::Network(NetworkError::from_string(why)));
                }
            }
        }
    }
}

/// What goes to a member, without the requests that only say what is committed, if the next entries come soon and
/// say it, too: half of all messages when one round of writes follows the other. But at once goes what the member
/// `awaits`, given up to which entry it was told.
fn with_entries<E: Env>(
    requests: impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + Unpin + 'static,
    awaits: impl Fn(LogIndex) -> bool + Send + Sync + 'static,
) -> impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + 'static {
    stream::unfold((requests.fuse(), awaits, LogIndex(0)), |(mut requests, awaits, told)| async move {
        let mut request = requests.next().await?;
        let patience = Deadline::<E>::after(COMMIT_WAIT);
        while request.entries.is_empty()
            && !awaits(told)
            && let Some(Some(next)) = patience.limit(requests.next()).await
        {
            request = next;
        }
        let told = request.leader_commit.as_ref().map_or(told, |committed| wire::log_index(committed.index));
        Some((request, (requests, awaits, told)))
    })
}

/// What goes to a member, with a pause behind each small message that it `was_spare` for, given its last entry.
///
/// A quorum of three is the leader and the faster of the others. The slower one then gets the entries of several rounds
/// in one message, with one sync, and is out of the way of those that a write waits for (ADR 6).
fn thrifty<E: Env>(
    requests: impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + Unpin + 'static,
    was_spare: impl Fn(LogIndex) -> bool + Send + Sync + 'static,
) -> impl Stream<Item = AppendEntriesRequest<Config<E>>> + Send + 'static {
    // It is asked for the next request when the one before is answered.
    stream::unfold((requests, was_spare, None), |(mut requests, was_spare, answered)| async move {
        if answered.is_some_and(&was_spare) {
            E::Runtime::sleep(SPARE_WAIT).await;
        }
        let request = requests.next().await?;
        let bytes = request.entries.iter().map(|entry| match &entry.payload {
            Payload::Normal(proposal) => proposal.bytes.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        });
        let last = request.entries.last().filter(|_| bytes.sum::<usize>() < WORTH_BYTES);
        let last = last.map(|last| wire::log_index(last.log_id.index));
        Some((request, (requests, was_spare, last)))
    })
}

/// What came of one request of a stream.
type Appended<E> = Result<StreamAppendResult<Config<E>>, RPCError<Config<E>>>;

impl<E: Env> RaftNetworkV2<Config<E>> for Link<E> {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended<E>>, RPCError<Config<E>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Config<E>>> + OptionalSend + Unpin + 'static,
    {
        let (shared, to) = (self.shared.clone(), self.to.id);
        // Entries that are about to follow are there as soon as the answer to a message before them would be.
        let awaits = move |told| shared.forwarded.awaits(to, told) && !shared.leads_on();
        let shared = self.shared.clone();
        let was_spare = move |last| {
            shared.progress.applied() >= last && !shared.forwarded.has_clients(to, shared.env.now())
        };
        let requests = thrifty::<E>(Box::pin(with_entries::<E>(input, awaits)), was_spare);
        stream_append_sequential(self, Box::pin(requests), option)
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Config<E>>, RPCError<Config<E>>> {
        self.follow();
        let sent = self.shared.env.now();
        let term = Term(rpc.vote.leader_id.term);
        let timeout = if rpc.entries.is_empty() {
            option.hard_ttl()
        } else {
            // openraft proposes the heartbeat's time, which a slow disk or link may exceed for ever.
            self.shared.config.timings.transfer_timeout
        };
        let append = Append {
            vote: VoteWire::of(&rpc.vote),
            previous: rpc.prev_log_id.as_ref().map(PositionWire::of),
            entries: rpc.entries.iter().map(EntryWire::of).collect(),
            committed: rpc.leader_commit.as_ref().map(PositionWire::of),
            lease_left_ms: self.shared.lease_left(sent).as_millis() as u64,
        };
        let answer: AppendAnswer = self
            .call(PeerMethod::Append, &append, timeout)
            .await
            .map_err(|error| self.failed(error, RPCTypes::AppendEntries, timeout))?;
        if !matches!(answer, AppendAnswer::HigherVote(_)) {
            self.shared.lease_book().note_ack(term, self.to.id, sent);
        }
        Ok(match answer {
            AppendAnswer::Success => AppendEntriesResponse::Success,
            AppendAnswer::PartialSuccess(last) => {
                AppendEntriesResponse::PartialSuccess(last.map(PositionWire::log_id))
            }
            AppendAnswer::Conflict => AppendEntriesResponse::Conflict,
            AppendAnswer::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote.vote()),
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config<E>>, RPCError<Config<E>>> {
        self.vote_call(PeerMethod::Vote, rpc, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Config<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config<E>>, RPCError<Config<E>>> {
        self.vote_call(PeerMethod::PreVote, rpc, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot<SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Config<E>>, StreamingError<Config<E>>> {
        self.follow();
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
        let timeout = option.hard_ttl();
        let answer = self
            .call(PeerMethod::TransferLeader, &call, timeout)
            .await
            .map_err(|error| self.failed(error, RPCTypes::TransferLeader, timeout))?;
        let log_id = |position: Option<PositionWire>| position.map(PositionWire::log_id);
        Ok(match answer {
            TransferAnswer::Accepted => Ok(()),
            TransferAnswer::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.vote(), actual: actual.vote() })
            }
            TransferAnswer::LogNotFlushed { expected, actual } => {
                Err(TransferLeaderError::LogNotFlushed { expected: log_id(expected), actual: log_id(actual) })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use store_env::real::RealEnv;

    use super::*;
    use crate::transport::grpc::TonicNet;
    use crate::types::Entry;

    type World = RealEnv<TonicNet>;
    type Request = AppendEntriesRequest<Config<World>>;

    /// A request that says that so many entries are committed, with the next one or without.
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

    /// How many entries the requests have that go out for these, to a member that waits for a commit.
    async fn going_out(requests: &[bool], awaited: LogIndex) -> Vec<usize> {
        let requests: Vec<Request> =
            (1..).zip(requests).map(|(committed, with_entry)| request(committed, *with_entry)).collect();
        let out = with_entries::<World>(stream::iter(requests), move |told| told < awaited);
        out.map(|request| request.entries.len()).collect().await
    }

    #[tokio::test]
    async fn what_is_committed_goes_with_the_next_entries_unless_the_member_waits_for_it() {
        let nothing = LogIndex(0);
        assert_eq!(going_out(&[true, false, true, false, false, true], nothing).await, [1, 1, 1]);
        assert_eq!(going_out(&[true, false], nothing).await, [1, 0], "nothing follows");
        assert_eq!(going_out(&[false, false, false, true], LogIndex(2)).await, [0, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_member_that_nobody_waited_for_is_left_alone_for_a_moment() {
        let requests = stream::iter([request(1, true), request(2, true), request(3, true)]);
        let begun = tokio::time::Instant::now();
        let out = thrifty::<World>(requests, |last| last == LogIndex(3)).map(|_| begun.elapsed());
        assert_eq!(out.collect::<Vec<_>>().await, [Duration::ZERO, Duration::ZERO, SPARE_WAIT]);
    }

    #[tokio::test(start_paused = true)]
    async fn it_does_not_wait_for_long() {
        let requests = stream::iter([request(1, false)]).chain(stream::pending());
        let mut out = std::pin::pin!(with_entries::<World>(requests, |_| false));
        let begun = tokio::time::Instant::now();
        assert!(out.next().await.is_some_and(|request| request.entries.is_empty()));
        assert!(begun.elapsed() < 2 * COMMIT_WAIT);
    }
}
