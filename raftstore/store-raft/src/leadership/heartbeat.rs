//! Heartbeats and pre-votes: sends what the [`Timer`](store_election::Timer) asks for, and answers those of the
//! peers. Neither direction waits for openraft or for the disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use store_api::{LogIndex, MemberId, Term};
use store_election::{Action, Addressee, Answer, Ballot, Refusal, Situation, TimeoutOverride, Voters};
use store_env::{BootInstant, Env, PeerCallError, PeerMethod, PeerNet};
use store_probes::{Mutant, Probe};

use crate::election::HeartbeatAnswer;
use crate::encoding::raft_types::Peer;
use crate::encoding::raft_values::{VoteWire, log_index};
use crate::encoding::rpc::{self, Heartbeat, Poll, Verdict, millis};
use crate::leadership::clones::CloneDetector;
use crate::leadership::status::Leadership;
use crate::storage::log_store::last_position;

/// Interval of openraft's own heartbeats, which spread the commit index and find a later term or a shortened log.
const RAFT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);

/// The completion of something that [`Sender`] started.
pub(crate) enum Event {
    /// A peer has answered a heartbeat of the term `led`, or a poll.
    Reply { from: MemberId, led: Option<Term>, sent: BootInstant, verdict: Result<Verdict, PeerCallError> },
    /// openraft's loop has processed a request.
    RaftResponded,
    /// The peers have been asked whether this process is a clone.
    CloneChecked,
}

/// The sending side.
pub(crate) struct Sender<'a, E: Env> {
    leadership: &'a Leadership<E>,
    clones: &'a CloneDetector<E>,
    /// Bounded by the timeout of a call over the interval between two, and one request to openraft.
    pub(crate) pending: FuturesUnordered<BoxFuture<'a, Event>>,
    /// When the request that openraft has not processed yet was made.
    raft_asked: Option<BootInstant>,
    raft_heartbeat_due: BootInstant,
    member_since: Option<LogIndex>,
    /// Whether a peer has reported this member's removal.
    pub(crate) is_removed: bool,
}

impl<'a, E: Env> Sender<'a, E> {
    pub(crate) fn new(leadership: &'a Leadership<E>, clones: &'a CloneDetector<E>) -> Self {
        Sender {
            leadership,
            clones,
            pending: FuturesUnordered::new(),
            raft_asked: None,
            raft_heartbeat_due: BootInstant(0),
            member_since: None,
            is_removed: false,
        }
    }

    /// Takes in `event`, if any, and starts whatever is due.
    pub(crate) fn step(&mut self, event: Option<Event>) {
        let state = &*self.leadership.state;
        if let Some(Event::RaftResponded) = event {
            self.raft_asked = None;
        }
        self.update_member_since();
        let voters = state.voters();
        let situation = self.situation(&voters);
        if let Some(Event::Reply { from, led, sent, verdict }) = event {
            self.record(&situation, from, led, sent, verdict);
        }
        let action = state.election.timer.lock().tick(&situation);
        match action {
            Action::Wait => {}
            Action::Heartbeat { term, timeout } => self.send_heartbeats(situation.now, term, timeout),
            Action::Poll => self.send_polls(situation.is_candidate),
            Action::Campaign if self.clones.may_campaign() => {
                self.ask_raft(campaign(self.leadership).boxed())
            }
            Action::Campaign => {
                self.pending.push(self.clones.defer_campaign().map(|()| Event::CloneChecked).boxed())
            }
        }
    }

    fn update_member_since(&mut self) {
        let state = &self.leadership.state;
        let applied = state.storage.progress.membership.lock();
        if applied.get_node(&state.config.member.id.0).is_some() {
            self.member_since = applied.log_id().map(|id| log_index(id.index));
        }
    }

    fn situation<'v>(&self, voters: &'v Voters) -> Situation<'v> {
        let state = &*self.leadership.state;
        let (now, me, membership) = (state.env.now(), state.config.member.id, state.membership());
        let own = membership.get_node(&me.0).map(Peer::addressee);
        let standing = state.election.standing(now, own);
        let may_campaign = match own {
            Some(_) => voters.iter().any(|set| set.contains(&me)) && standing.is_addressee,
            // A voter whose removal is not committed may have the only log that can win.
            None => {
                membership.log_id().is_some_and(|id| log_index(id.index) > state.storage.progress.applied())
            }
        };
        Situation {
            now,
            voters,
            leads: self.leadership.raft_leads().filter(|term| standing.candidacy == Some(*term)),
            is_free: standing.is_free,
            is_candidate: may_campaign && !self.leadership.is_retiring.load(Ordering::Relaxed),
            sync_latency: state.storage.log.sync_latency(),
            blocked_for: self.raft_asked.map(|asked| now.since(asked)).unwrap_or_default(),
        }
    }

    fn record(
        &mut self,
        situation: &Situation<'_>,
        from: MemberId,
        led: Option<Term>,
        sent: BootInstant,
        verdict: Result<Verdict, PeerCallError>,
    ) {
        let election = &self.leadership.state.election;
        let objection = match &verdict {
            Ok(verdict) => verdict.promised_ms.err().map(|refusal| refusal.to_string()),
            Err(error) => Some(error.to_string()),
        };
        {
            let mut objections = self.leadership.objections.lock();
            objections.remove(&from);
            objections.extend(objection.map(|objection| (from, objection)));
            objections.retain(|id, _| situation.voters.iter().any(|set| set.contains(id)));
        }
        let Ok(Verdict { promised_ms, sync_latency_ms }) = verdict else { return };
        if let (Some(term), Ok(promised_ms)) = (led, promised_ms) {
            let sent = if Mutant::OldAnswerRenewsLease.is_active() { situation.now } else { sent };
            election.record_promise(term, from, sent, Duration::from_millis(promised_ms.into()));
        }
        self.is_removed |= promised_ms == Err(Refusal::SenderRemoved);
        let sync_latency = Duration::from_millis(sync_latency_ms.into());
        let answer = Answer { sent, agrees: promised_ms.is_ok(), sync_latency };
        election.timer.lock().record_answer(situation, led, from, answer);
    }

    fn send_heartbeats(&mut self, now: BootInstant, term: Term, timeout: Duration) {
        let state = &*self.leadership.state;
        let membership = state.membership();
        for (id, peer) in membership.nodes() {
            if let Some(heartbeat) = message(self.leadership, MemberId(*id), peer, term, timeout) {
                self.call(MemberId(*id), peer, Some(term), rpc::encode(&heartbeat));
            }
        }
        let is_due = now >= self.raft_heartbeat_due;
        if is_due {
            self.raft_heartbeat_due = now.plus(RAFT_HEARTBEAT_INTERVAL);
        }
        let request = async move {
            if is_due {
                // The monitor notices if openraft has stopped.
                state.raft.trigger().heartbeat().await.ok();
            }
        };
        self.ask_raft(request.boxed());
    }

    fn send_polls(&mut self, is_candidate: bool) {
        let state = &*self.leadership.state;
        let (membership, last) = (state.membership(), last_position(&state.storage.log));
        for id in membership.voter_ids() {
            let Some(peer) = membership.get_node(&id) else { continue };
            let poll = Poll { to: peer.addressee(), last, is_candidate, member_since: self.member_since };
            self.call(MemberId(id), peer, None, rpc::encode(&poll));
        }
    }

    fn call(&mut self, id: MemberId, peer: &Peer, led: Option<Term>, body: Bytes) {
        let state = &*self.leadership.state;
        if id == state.config.member.id {
            return;
        }
        let (to, sent) = (state.config.resolve_member(id, &peer.member), state.env.now());
        let timeout = state.election.timer.lock().call_timeout(sent);
        let method = if led.is_some() { PeerMethod::Heartbeat } else { PeerMethod::PreVote };
        self.pending.push(Box::pin(async move {
            let reply = state.env.net().call(&to, method, body, timeout).await;
            Event::Reply { from: id, led, sent, verdict: reply.and_then(|bytes| rpc::decode_reply(&bytes)) }
        }));
    }

    /// Runs `request` and times openraft's loop with it, unless the loop still owes a response.
    fn ask_raft(&mut self, request: BoxFuture<'a, ()>) {
        let state = &*self.leadership.state;
        if self.raft_asked.is_none() {
            self.raft_asked = Some(state.env.now());
            self.pending.push(Box::pin(async move {
                request.await;
                state.raft.with_raft_state(|_| ()).await.ok();
                Event::RaftResponded
            }));
        }
    }
}

/// Returns the heartbeat with which the leader of `term` asks member `id` for a promise of `timeout`, or `None` if
/// the incarnation of that member is not known yet.
pub(crate) fn message<E: Env>(
    leadership: &Leadership<E>,
    id: MemberId,
    peer: &Peer,
    term: Term,
    timeout: Duration,
) -> Option<Heartbeat> {
    let (state, now) = (&leadership.state, leadership.state.env.now());
    let to = match peer.incarnation {
        Some(named) => Addressee::Named(named),
        None => Addressee::Introduced(state.election.introduced(term, id)?),
    };
    let lease_left = leadership.lease_held(now).map(|(_, until)| until.since(now)).unwrap_or_default();
    Some(Heartbeat { to, term, timeout_ms: millis(timeout), lease_left_ms: millis(lease_left) })
}

/// Starts an election. The monitor notices if openraft has stopped.
async fn campaign<E: Env>(leadership: &Leadership<E>) {
    let state = &leadership.state;
    if let Some(term) = leadership.raft_leads() {
        if state.may_lead(term) {
            return;
        }
        // Nobody took over after this leader gave up. openraft lets it step down only by voting in a later term.
        let vote = VoteWire { term: Term(term.0 + 1), member: MemberId(0), committed: false };
        state.request_vote(vote, last_position(&state.storage.log)).await.ok();
    }
    state.raft.trigger().elect(false).await.ok();
}

/// Answers a heartbeat.
pub(crate) fn answer<E: Env>(leadership: &Leadership<E>, from: MemberId, heartbeat: Heartbeat) -> Verdict {
    let state = &leadership.state;
    let Heartbeat { to, term, timeout_ms, lease_left_ms } = heartbeat;
    let timeout = Duration::from_millis(timeout_ms.min(*TimeoutOverride::MILLIS_RANGE.end()).into());
    let now = state.env.now();
    let HeartbeatAnswer { promised, is_replaced } =
        state.election.answer_heartbeat(now, to, Ballot { term, member: from }, timeout);
    if is_replaced {
        Probe::OtherIncarnation.hit();
        leadership.is_replaced.store(true, Ordering::Relaxed);
    }
    if promised.is_ok() {
        *leadership.announced.lock() = (term, now.plus(Duration::from_millis(lease_left_ms.into())));
    }
    Verdict { promised_ms: promised.map(millis), sync_latency_ms: millis(state.storage.log.sync_latency()) }
}

/// Answers a poll.
pub(crate) fn answer_poll<E: Env>(leadership: &Leadership<E>, from: MemberId, poll: Poll) -> Verdict {
    let sync_latency = leadership.state.storage.log.sync_latency();
    let agreed = check_poll(leadership, from, poll, sync_latency);
    Verdict { promised_ms: agreed.map(|()| 0), sync_latency_ms: millis(sync_latency) }
}

fn check_poll<E: Env>(
    leadership: &Leadership<E>,
    from: MemberId,
    poll: Poll,
    sync_latency: Duration,
) -> Result<(), Refusal> {
    let (state, now) = (&leadership.state, leadership.state.env.now());
    {
        let applied = state.storage.progress.membership.lock();
        let is_later = |since| applied.log_id().is_some_and(|id| log_index(id.index) > since);
        if poll.member_since.is_some_and(is_later) && applied.get_node(&from.0).is_none() {
            return Err(Refusal::SenderRemoved);
        }
    }
    state.election.check_poll(now, poll.to)?;
    if Mutant::PromiseIgnored.is_active() {
        return Ok(());
    }
    let last = last_position(&state.storage.log);
    if poll.last < last {
        return Err(Refusal::HasNewerLog);
    }
    if !poll.is_candidate {
        return Ok(());
    }
    let outranks = (poll.last, from) > (last, state.config.member.id);
    state.election.timer.lock().answer_poll(now, from, sync_latency, outranks)
}
