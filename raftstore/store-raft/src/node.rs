//! What a replica is made of, shared by its tasks and by those who call it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use serde::de::DeserializeOwned;
use store_api::metrics::{DurationHistogram, StoreCounters};
use store_api::status::MemberKind;
use store_api::{LeaderLease, LogIndex, Member, MemberId, MemberRole, StoreStatus, Term, election_timeout};
use store_env::{BootInstant, Env, PeerMethod, PeerNet};
use store_log::Log;
use store_mvcc::{Archive, Reader, WatchHub};
use tokio::sync::{Notify, oneshot, watch};

use crate::config::ReplicaConfig;
use crate::disk_health::DiskHealth;
use crate::forwarded::Forwarded;
use crate::lead::Proposals;
use crate::lease::LeaseBook;
use crate::levels::Levels;
use crate::progress::Progress;
use crate::snapshots::SnapshotStore;
use crate::state_machine::{Current, SharedMvcc};
use crate::types::{RaftHandle, RaftLogId, StoredMembership};
use crate::wire::{self, log_index};

/// What exists before openraft does.
pub(crate) struct Shared<E: Env> {
    pub(crate) env: E,
    pub(crate) config: ReplicaConfig,
    /// Random: names this run of this member in the ids of its proposals.
    pub(crate) boot: u64,
    pub(crate) log: Log<E>,
    pub(crate) snapshots: SnapshotStore<E>,
    pub(crate) current: Current,
    pub(crate) reader: Reader,
    /// The replicated state, to free what was compacted.
    pub(crate) mvcc: SharedMvcc,
    pub(crate) archive: Arc<Archive>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) progress: Arc<Progress>,
    /// Bytes appended to the log since the last snapshot.
    pub(crate) grown: Arc<AtomicU64>,
    pub(crate) lease_changes: watch::Sender<u64>,
    /// The membership, for links to other members, which outlast a change of it.
    pub(crate) membership: watch::Sender<Arc<StoredMembership>>,
    pub(crate) disk_bytes: AtomicU64,
    /// Why this member takes no writes that add: its disk is nearly full, or those of too many others are.
    pub(crate) no_room: Mutex<Option<String>>,
    /// How this member's disk was when it was last looked at.
    pub(crate) disk_health: Mutex<DiskHealth>,
    /// The other members whose disks were nearly full when they were last asked.
    pub(crate) full_peers: Mutex<BTreeSet<MemberId>>,
    /// There was no sign of a leader for so long that there is none, as far as this member can tell.
    pub(crate) leaderless: AtomicBool,
    /// Somebody waits for a snapshot.
    pub(crate) snapshot_wanted: AtomicBool,
    /// What all members understand.
    pub(crate) levels: Arc<Levels>,
    /// Which of the cluster's profiles this member runs; 0 if it was never told one.
    pub(crate) profile_version: u64,
    /// The leader said that it is this member's turn to take the present one.
    pub(crate) profile_turn: AtomicBool,
    /// Tells whoever runs the replica to start it again.
    pub(crate) restart: Notify,
    pub(crate) counters: Counters,
    /// What waits to be led here.
    pub(crate) proposals: Proposals,
    /// How many proposals were taken from there last.
    pub(crate) taken: AtomicUsize,
    /// The writes of other members that are led here.
    pub(crate) forwarded: Forwarded,
    next_sequence: AtomicU64,
    book: Mutex<LeaseBook>,
    told: Mutex<Told>,
    voting: Mutex<Voting>,
    stop: Mutex<Stop>,
}

/// What is counted since the start.
#[derive(Debug)]
pub(crate) struct Counters {
    pub(crate) leader_changes: AtomicU64,
    pub(crate) proposals_failed: AtomicU64,
    pub(crate) reads_failed: AtomicU64,
    pub(crate) history_commits: DurationHistogram,
}

impl Default for Counters {
    fn default() -> Counters {
        Counters {
            leader_changes: AtomicU64::new(0),
            proposals_failed: AtomicU64::new(0),
            reads_failed: AtomicU64::new(0),
            // As etcd has it.
            history_commits: DurationHistogram::new(Duration::from_millis(1)),
        }
    }
}

/// What the leader said about its lease when it was last heard.
#[derive(Clone, Copy, Debug, Default)]
struct Told {
    term: Term,
    until: BootInstant,
}

/// Whether this member may vote and seek votes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Voting {
    /// Not before this time: the member started, and may have acknowledged a leader before.
    pub(crate) not_before: Option<BootInstant>,
    /// It cut a tail off its log and may have forgotten what it acknowledged.
    pub(crate) must_catch_up: bool,
    /// All voters answered, and this was the last entry of the most advanced of them: nothing that was
    /// acknowledged, and that anybody still has, lies beyond it.
    pub(crate) floor: Option<Option<RaftLogId>>,
}

impl Voting {
    /// Whether a candidate whose log ends at `last` may have this member's vote.
    pub(crate) fn allows(&self, now: BootInstant, last: Option<&RaftLogId>) -> Result<(), &'static str> {
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return Err("it started a moment ago");
        }
        match &self.floor {
            _ if !self.must_catch_up => Ok(()),
            Some(floor) if last >= floor.as_ref() => Ok(()),
            _ => Err("it cut a tail off its log and has not caught up"),
        }
    }
}

#[derive(Debug, Default)]
struct Stop {
    reason: Option<String>,
    waiters: Vec<oneshot::Sender<()>>,
}

/// The parts of [`Shared`] that come from outside it.
pub(crate) struct Parts<E: Env> {
    pub(crate) env: E,
    pub(crate) config: ReplicaConfig,
    pub(crate) boot: u64,
    pub(crate) log: Log<E>,
    pub(crate) snapshots: SnapshotStore<E>,
    pub(crate) current: Current,
    pub(crate) reader: Reader,
    pub(crate) mvcc: SharedMvcc,
    pub(crate) archive: Arc<Archive>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) grown: Arc<AtomicU64>,
    pub(crate) levels: Arc<Levels>,
    pub(crate) profile_version: u64,
    pub(crate) voting: Voting,
    pub(crate) proposals: Proposals,
}

impl<E: Env> Shared<E> {
    pub(crate) fn new(parts: Parts<E>) -> Shared<E> {
        let mut book = LeaseBook::new(parts.config.member.id, parts.config.timings.lease());
        if parts.voting.not_before.is_some() {
            book.note_acknowledged(parts.env.now());
        }
        Shared {
            env: parts.env,
            config: parts.config,
            boot: parts.boot,
            log: parts.log,
            snapshots: parts.snapshots,
            current: parts.current,
            reader: parts.reader,
            mvcc: parts.mvcc,
            archive: parts.archive,
            hub: parts.hub,
            progress: parts.progress,
            grown: parts.grown,
            lease_changes: watch::Sender::new(0),
            membership: watch::Sender::default(),
            disk_bytes: AtomicU64::new(0),
            no_room: Mutex::new(None),
            disk_health: Mutex::default(),
            full_peers: Mutex::default(),
            leaderless: AtomicBool::new(false),
            snapshot_wanted: AtomicBool::new(false),
            levels: parts.levels,
            profile_version: parts.profile_version,
            profile_turn: AtomicBool::new(false),
            restart: Notify::new(),
            counters: Counters::default(),
            proposals: parts.proposals,
            taken: AtomicUsize::new(0),
            forwarded: Forwarded::default(),
            next_sequence: AtomicU64::new(1),
            book: Mutex::new(book),
            told: Mutex::new(Told::default()),
            voting: Mutex::new(parts.voting),
            stop: Mutex::new(Stop::default()),
        }
    }

    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn lease_book(&self) -> MutexGuard<'_, LeaseBook> {
        lock(&self.book)
    }

    /// The term in which this member holds the leader lease now, and until when. Whoever acts on it has seen
    /// before that the term's first entry is applied: so a change of the election time is known here.
    pub(crate) fn lease_held(&self, now: BootInstant) -> Option<(Term, BootInstant)> {
        let uneven = self.reader.setting(election_timeout::CURRENT_SETTING).version > 0;
        self.lease_book().held(now, uneven)
    }

    /// How long this member's leader lease goes on, for display; zero if it does not hold it.
    pub(crate) fn lease_left(&self, now: BootInstant) -> Duration {
        self.lease_book().held(now, false).map_or(Duration::ZERO, |(_, until)| until.since(now))
    }

    /// The leader of `term` was heard, and acknowledged; its lease goes on for `lease_left`.
    pub(crate) fn heard_leader(&self, term: Term, lease_left: Duration) {
        let now = self.env.now();
        self.lease_book().note_acknowledged(now);
        let mut told = lock(&self.told);
        if term >= told.term {
            *told = Told { term, until: now.plus(lease_left) };
        }
    }

    pub(crate) fn voting(&self) -> MutexGuard<'_, Voting> {
        lock(&self.voting)
    }

    /// Ends everything that waits on this replica. The first reason counts.
    pub(crate) fn stop(&self, reason: &str) {
        let waiters = {
            let mut stop = lock(&self.stop);
            if stop.reason.is_none() {
                stop.reason = Some(reason.to_owned());
            }
            std::mem::take(&mut stop.waiters)
        };
        self.hub.stop(reason);
        self.archive.close();
        self.progress.stop();
        for waiter in waiters {
            waiter.send(()).ok();
        }
    }

    pub(crate) fn stop_reason(&self) -> Option<String> {
        lock(&self.stop).reason.clone()
    }

    /// Ready when the replica has stopped.
    pub(crate) fn stopping(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut stop = lock(&self.stop);
        if stop.reason.is_some() {
            sender.send(()).ok();
        } else {
            stop.waiters.retain(|waiter| !waiter.is_closed());
            stop.waiters.push(sender);
        }
        receiver
    }
}

/// A running replica.
pub(crate) struct Node<E: Env> {
    pub(crate) shared: Arc<Shared<E>>,
    pub(crate) raft: RaftHandle<E>,
    pub(crate) reads: crate::read::ReadQueue,
    /// Held by the one change of the membership that this member makes at a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

/// The leader that this member knows.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) member: Member,
    pub(crate) term: Term,
    pub(crate) is_self: bool,
}

impl<E: Env> Node<E> {
    /// The leader's id, if one is known: what every write asks for.
    pub(crate) fn leader_id(&self) -> Option<MemberId> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let id = metrics.current_leader?;
        let is_member = metrics.membership_config.membership().get_node(&id).is_some();
        is_member.then_some(MemberId(id))
    }

    /// The leader, if one is known.
    pub(crate) fn leader(&self) -> Option<Leader> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let id = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&id)?;
        let member = self.shared.config.where_is(MemberId(id), &member.0);
        let is_self = id == self.shared.config.member.id.0;
        Some(Leader { member, term: Term(metrics.vote.leader_id.term), is_self })
    }

    /// Who leads, for those who are told: the leader that openraft `named`, unless nothing was heard of it for
    /// long. openraft itself goes on to name it, on whichever side of a cut it is.
    pub(crate) fn heard_of(&self, named: Option<u64>) -> Option<MemberId> {
        named.filter(|_| !self.shared.leaderless.load(Ordering::Relaxed)).map(MemberId)
    }

    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        let receiver = self.raft.server_metrics();
        receiver.borrow_watched().membership_config.clone()
    }

    /// All members, learners and this one among them.
    pub(crate) fn members(&self) -> BTreeSet<MemberId> {
        self.membership().nodes().map(|(id, _)| MemberId(*id)).collect()
    }

    /// Asks these members the same, all at once and itself left out, and returns the answers that came in time. One
    /// that is away, or of a release that does not know the question, is missing in them.
    pub(crate) async fn ask<A: DeserializeOwned>(
        &self,
        whom: &BTreeSet<MemberId>,
        method: PeerMethod,
        question: Bytes,
        timeout: Duration,
    ) -> BTreeMap<MemberId, A> {
        let (membership, config) = (self.membership(), &self.shared.config);
        let mut others = Vec::new();
        for id in whom.iter().filter(|id| **id != config.member.id) {
            let known = membership.membership().get_node(&id.0);
            others.extend(known.map(|peer| config.where_is(*id, &peer.0)));
        }
        let calls = others.into_iter().map(|peer| {
            let question = question.clone();
            async move {
                let answer = self.shared.env.net().call(&peer, method, question, timeout).await.ok()?;
                Some((peer.id, wire::decode_answer(&answer).ok()?))
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// The voters: one set, or two during a change.
    pub(crate) fn voters(&self) -> Vec<BTreeSet<MemberId>> {
        let membership = self.membership();
        let sets = membership.get_joint_config().iter();
        sets.map(|set| set.iter().copied().map(MemberId).collect()).collect()
    }

    /// Tells the links to other members where these are now.
    pub(crate) fn update_links(&self) {
        let now = self.membership();
        self.shared.membership.send_if_modified(|known| {
            let has_changed = known.log_id() != now.log_id();
            *known = now;
            has_changed
        });
    }

    /// Tells the lease's book who votes, and whether this member leads.
    pub(crate) fn update_lease_book(&self) {
        let voters = self.voters();
        let (state, vote) = {
            let receiver = self.raft.server_metrics();
            let metrics = receiver.borrow_watched();
            (metrics.state, metrics.vote)
        };
        let term = vote.leader_id.term;
        let mut book = self.shared.lease_book();
        book.set_voters(voters);
        if state == ServerState::Leader {
            book.lead(Term(term));
        } else if vote.leader_id.voted_for == self.shared.config.member.id.0 {
            // It seeks votes, or was elected a moment ago.
            book.step_down(Term(term.saturating_sub(1)));
        } else {
            book.step_down(Term(term));
        }
    }

    /// The leader lease as it is seen here.
    pub(crate) fn leader_lease(&self) -> Option<LeaderLease> {
        let leader = self.leader()?;
        // Before the term's first entry is applied here, nobody knows from which revision on it counts.
        let start = self.shared.progress.term_start();
        if start.term != leader.term || self.shared.stop_reason().is_some() {
            return None;
        }
        let now = self.shared.env.now();
        let remaining = if leader.is_self {
            let (term, until) = self.shared.lease_held(now)?;
            if term != leader.term {
                return None;
            }
            until.since(now)
        } else {
            let told = *lock(&self.shared.told);
            if told.term == leader.term { told.until.since(now) } else { Duration::ZERO }
        };
        Some(LeaderLease {
            holder: leader.member,
            term: leader.term,
            since_revision: start.revision,
            is_self: leader.is_self,
            remaining,
            expires_at: self.shared.env.wall_clock() + remaining,
        })
    }

    pub(crate) fn status(&self) -> StoreStatus {
        let view = self.shared.reader.view();
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        let role = match metrics.state {
            _ if self.shared.stop_reason().is_some() => MemberRole::Stopped,
            ServerState::Leader => MemberRole::Leader,
            ServerState::Follower => MemberRole::Follower,
            ServerState::Candidate => MemberRole::Candidate,
            ServerState::Learner => MemberRole::Learner,
            ServerState::Shutdown => MemberRole::Stopped,
        };
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let kind = |id: &u64| if voters.contains(id) { MemberKind::Voter } else { MemberKind::Learner };
        let matched = metrics.replication.iter().flatten();
        StoreStatus {
            id: self.shared.config.member.id,
            role,
            term: Term(metrics.current_term),
            leader: self.heard_of(metrics.current_leader),
            revision: view.revision(),
            compacted: view.compacted(),
            last_log: metrics.last_log_index.map_or(LogIndex(0), log_index),
            applied: view.applied().0,
            state_hash: view.state_hash(),
            members: membership
                .nodes()
                .map(|(id, peer)| (self.shared.config.where_is(MemberId(*id), &peer.0), kind(id)))
                .collect(),
            disk_bytes: self.shared.disk_bytes.load(Ordering::Relaxed),
            committed: self.committed(),
            keys: view.key_count(),
            stored_bytes: view.stored_bytes(),
            quota_bytes: self.shared.config.quota_bytes,
            election_millis: self.shared.config.timings.election_millis(),
            counters: self.counters(),
            matched: matched
                .map(|(id, at)| (MemberId(*id), at.as_ref().map_or(LogIndex(0), |at| log_index(at.index))))
                .collect(),
        }
    }

    fn counters(&self) -> StoreCounters {
        let Counters { leader_changes, proposals_failed, reads_failed, history_commits } =
            &self.shared.counters;
        StoreCounters {
            leader_changes: leader_changes.load(Ordering::Relaxed),
            proposals_pending: self.shared.progress.waiting(),
            proposals_failed: proposals_failed.load(Ordering::Relaxed),
            reads_failed: reads_failed.load(Ordering::Relaxed),
            slow_applies: self.shared.progress.slow_applies.load(Ordering::Relaxed),
            ops: self.shared.reader.op_counts(),
            log_syncs: self.shared.log.syncs(),
            history_commits: history_commits.snapshot(),
            peers: self.shared.env.net().traffic(),
        }
    }

    /// What is known to be committed by the cluster, as far as this member heard.
    pub(crate) fn committed(&self) -> LogIndex {
        let receiver = self.raft.data_metrics();
        let committed = receiver.borrow_watched().cluster_committed;
        let committed = committed.map_or(LogIndex(0), |committed| log_index(committed.index));
        committed.max(self.shared.progress.applied())
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What these guard is consistent between any two statements that could panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
