//! When to send heartbeats and when to campaign.
//!
//! The leader chooses the election timeout from the latency of its fastest quorum, and names it in each heartbeat.
//! Heartbeats and pre-votes never wait for a disk. A follower that has had no heartbeat for that long polls the
//! voters (Raft's pre-vote), and campaigns once a quorum agrees. An election does wait for disks, so it is given
//! time from the moment at which the vote is synced, and twice as much after each failure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use store_api::{MemberId, Term};
use store_env::BootInstant;
use store_probes::{Mutant, Probe};

use crate::quorum::{Voters, is_quorum, reached_by_quorum};
use crate::voter::Refusal;

/// The longest election timeout that a member chooses by itself.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The time in which a raised timeout falls by half. Stalls that recur within about this time cause no election.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Heartbeats per election timeout. The lease survives the loss of three in a row. They are most of what an idle
/// member does.
const HEARTBEATS: u32 = 6;
/// Polls per election timeout. A refused poll delays an election until the next one.
const POLLS: u32 = 9;
/// How often the time for an election is doubled at most.
const DOUBLINGS_MAX: u32 = 3;
/// How often a member that has won a poll leaves the campaign to a rival. The rival may lose one turn by yielding.
const DEFERRALS_MAX: u32 = 2;
/// A longer gap between two ticks means that this process did not run.
const STALL: Duration = Duration::from_millis(150);

/// A fixed election timeout and heartbeat interval. The etcd counterparts are `--election-timeout` and
/// `--heartbeat-interval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimeoutOverride {
    election: Duration,
    heartbeat: Duration,
}

/// An election timeout or heartbeat interval that cannot work. The fields are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTimeout {
    /// The election timeout is out of range.
    #[error("the election timeout must be between 50 and 50000 ms, got {0}")]
    Election(u32),
    /// The heartbeat interval, the second field, does not suit the election timeout.
    #[error(
        "the heartbeat interval must be between 1 ms and a fifth of the election timeout of {0} ms, got {1}"
    )]
    Heartbeat(u32, u32),
}

impl TimeoutOverride {
    /// Valid election timeouts, in milliseconds. The upper limit is etcd's.
    pub const MILLIS_RANGE: RangeInclusive<u32> = 50..=50_000;

    /// Validates timeouts in milliseconds. A missing one follows from the other by etcd's default ratio of ten.
    /// Returns `None` if both are missing.
    pub fn from_millis(
        election: Option<u32>,
        heartbeat: Option<u32>,
    ) -> Result<Option<Self>, InvalidTimeout> {
        let derived = heartbeat
            .map(|heartbeat| heartbeat.saturating_mul(10).max(crate::DEFAULT_TIMEOUT.as_millis() as u32));
        let Some(election) = election.or(derived) else { return Ok(None) };
        let heartbeat = heartbeat.unwrap_or(election / 10);
        if !Self::MILLIS_RANGE.contains(&election) {
            return Err(InvalidTimeout::Election(election));
        }
        if !(1..=election / 5).contains(&heartbeat) {
            return Err(InvalidTimeout::Heartbeat(election, heartbeat));
        }
        let [election, heartbeat] = [election, heartbeat].map(|millis| Duration::from_millis(millis.into()));
        Ok(Some(TimeoutOverride { election, heartbeat }))
    }
}

/// What a member observes about itself.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The time.
    pub now: BootInstant,
    /// The voters in its latest membership.
    pub voters: &'a Voters,
    /// The term that it leads, unless it has given that up.
    pub leads: Option<Term>,
    /// Whether it could cast a vote at once.
    pub is_free: bool,
    /// Whether it may become the leader.
    pub is_candidate: bool,
    /// How long its next fsync is expected to take.
    pub sync_latency: Duration,
    /// For how long its Raft loop has not responded, as when it waits for a disk that hangs.
    pub blocked_for: Duration,
}

/// A peer's answer to a heartbeat or a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Answer {
    /// When the request was sent.
    pub sent: BootInstant,
    /// Whether the peer agreed.
    pub agrees: bool,
    /// How long its next fsync is expected to take.
    pub sync_latency: Duration,
}

/// What a member must do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Wait,
    /// Send a heartbeat to every member.
    Heartbeat {
        /// The term that the member leads.
        term: Term,
        /// The election timeout. It is zero if the leader cannot work, so that the others replace it.
        timeout: Duration,
    },
    /// Ask the voters whether they would vote for this member.
    Poll,
    /// Start an election.
    Campaign,
}

/// How a member has made way for other candidates since it last had a leader or voted. Its patience is limited,
/// because they may be unable to win. See ADR 41.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Contest {
    /// The members that outrank this one, and whose polls it has agreed to.
    rivals: BTreeSet<MemberId>,
    /// Whether it has postponed its poll because of another's.
    has_yielded: bool,
    /// How often it has won a poll and left the campaign to a rival.
    deferrals: u32,
}

/// The state of one member that liveness depends on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Timer {
    me: MemberId,
    timeout_min: Duration,
    fixed: Option<TimeoutOverride>,
    /// The timeout that latency last called for, and when.
    peak: Duration,
    peak_at: BootInstant,
    /// The round-trip time to a quorum without its outliers.
    distance: Duration,
    leads: Option<Term>,
    /// The latest answer of each peer since `leads` changed.
    answers: BTreeMap<MemberId, Answer>,
    /// When the latest request that a quorum has answered was sent.
    answered_round: BootInstant,
    /// The last time that this member knew of a working leader, which may be itself.
    contact: BootInstant,
    is_blocked: bool,
    /// The time until which a leader or an election is left undisturbed.
    busy_until: BootInstant,
    poll_from: BootInstant,
    failed_elections: u32,
    contest: Contest,
    last_tick: BootInstant,
    last_round: BootInstant,
}

impl Timer {
    /// The longest time that may pass between two calls of [`Timer::tick`]. It just exceeds the shortest interval
    /// of heartbeats, so that a leader wakes only for those.
    pub const TICK: Duration = Duration::from_millis(80);

    /// Creates the timer of a member that starts at `now`.
    pub fn start(
        me: MemberId,
        timeout_min: Duration,
        fixed: Option<TimeoutOverride>,
        now: BootInstant,
    ) -> Timer {
        Timer {
            me,
            timeout_min,
            fixed,
            peak: Duration::ZERO,
            peak_at: now,
            distance: Duration::ZERO,
            leads: None,
            answers: BTreeMap::new(),
            answered_round: now,
            contact: now,
            is_blocked: false,
            busy_until: now,
            poll_from: now,
            failed_elections: 0,
            contest: Contest::default(),
            last_tick: now,
            last_round: BootInstant(0),
        }
    }

    /// Returns the election timeout. A follower uses its leader's, unless it has a fixed one.
    pub fn timeout(&self, now: BootInstant) -> Duration {
        self.fixed.map_or_else(|| self.needed(now).max(self.timeout_min), |fixed| fixed.election)
    }

    /// Returns the election timeout that latency or the leader calls for, whether or not this member has a fixed one.
    pub fn needed(&self, now: BootInstant) -> Duration {
        self.peak.mul_f64(0.5_f64.powf(now.since(self.peak_at).div_duration_f64(HALF_LIFE)))
    }

    /// Returns the longest promise that this member makes. If its record of a shorter limit is damaged, it withholds
    /// its vote for this long after a restart.
    pub fn promise_max(&self) -> Duration {
        self.fixed.map_or(TIMEOUT_MAX, |fixed| fixed.election.max(TIMEOUT_MAX))
    }

    /// Returns the timeout of a heartbeat or a poll. It exceeds the election timeout, or a longer round trip could
    /// never be measured.
    pub fn call_timeout(&self, now: BootInstant) -> Duration {
        (self.timeout(now) * 2).max(Duration::from_secs(1))
    }

    /// Returns the usual round-trip time to a quorum.
    pub fn distance(&self) -> Duration {
        self.distance
    }

    /// Returns the time at which [`Timer::tick`] is due.
    pub fn next_tick(&self, now: BootInstant) -> BootInstant {
        let due = [self.last_round.plus(self.interval(now)), self.poll_from];
        due.into_iter().filter(|due| *due > now).fold(now.plus(Self::TICK), BootInstant::min)
    }

    fn interval(&self, now: BootInstant) -> Duration {
        let rounds = if self.leads.is_some() { HEARTBEATS } else { POLLS };
        self.fixed.map_or_else(|| self.timeout(now) / rounds, |fixed| fixed.heartbeat)
    }

    /// Returns the time since this member last knew of a working leader.
    pub fn leaderless_for(&self, now: BootInstant) -> Duration {
        now.since(self.contact)
    }

    /// Returns whether this member has heard neither from a leader nor from a quorum for `timeouts` election timeouts,
    /// and takes part in no election. It judges as of the latest tick, so a stall of this process is not silence.
    pub fn is_cut_off(&self, timeouts: u32) -> bool {
        let now = self.last_tick;
        now >= self.busy_until
            && now.since(self.contact.max(self.answered_round)) > self.timeout(now) * timeouts
    }

    /// Returns whether this member leads, hears from a quorum and is able to replicate.
    pub fn is_working_leader(&self, now: BootInstant) -> bool {
        self.leads.is_some() && !self.is_blocked && self.leaderless_for(now) < self.timeout(now)
    }

    /// Returns this member and the peers that agreed to a heartbeat sent at or after `since`. Empty unless this
    /// member leads.
    pub fn followers_since(&self, since: BootInstant) -> BTreeSet<MemberId> {
        if self.leads.is_none() {
            return BTreeSet::new();
        }
        let recent = self.answers.iter().filter(|(_, answer)| answer.sent >= since);
        recent.map(|(member, _)| *member).chain([self.me]).collect()
    }

    /// Advances to the present, and returns what to do. Call it after every answer and change of role too.
    pub fn tick(&mut self, situation: &Situation<'_>) -> Action {
        let now = situation.now;
        self.discount_stall(now);
        if situation.leads != self.leads {
            self.leads = situation.leads;
            self.answers.clear();
            self.last_round = BootInstant(0);
            self.wait_for_leader(now, self.timeout(now));
            // A leader that steps down must not stand in the way of its successor.
            self.busy_until = now;
        }
        let action = match self.leads {
            Some(term) => self.lead(situation, term),
            None if now < self.poll_from || !situation.is_free => return Action::Wait,
            None if situation.is_candidate && self.has_won_poll(situation) => {
                if self.should_defer(now) && !Mutant::RivalIgnored.is_active() {
                    Probe::CampaignDeferred.hit();
                    self.contest.deferrals += 1;
                    self.postpone_poll(now, situation.sync_latency);
                    return Action::Wait;
                }
                self.wait_for_election(now, situation.sync_latency, 0);
                return Action::Campaign;
            }
            None => Action::Poll,
        };
        if now < self.last_round.plus(self.interval(now)) {
            return Action::Wait;
        }
        self.last_round = now;
        action
    }

    /// Silence counts only while this process runs. What it has missed may be waiting in a socket.
    fn discount_stall(&mut self, now: BootInstant) {
        let gap = now.since(self.last_tick);
        if gap > STALL {
            let lost = gap - Self::TICK;
            self.contact = self.contact.plus(lost).min(now);
            if self.poll_from > self.last_tick {
                let latest = self.poll_from.max(now.plus(self.timeout(now)));
                self.poll_from = self.poll_from.plus(lost).min(latest);
            }
        }
        self.last_tick = now;
    }

    fn lead(&mut self, situation: &Situation<'_>, term: Term) -> Action {
        let now = situation.now;
        if is_quorum(situation.voters, |member| member == self.me) {
            self.contact = now;
        }
        // If the disks of the others are as slow, a new leader would do no better.
        let peers = self.sync_latency(situation, None).unwrap_or(TIMEOUT_MAX);
        self.is_blocked = situation.blocked_for > self.timeout(now) / 2 + peers * 3;
        let timeout = if self.is_working_leader(now) { self.timeout(now) } else { Duration::ZERO };
        Action::Heartbeat { term, timeout }
    }

    /// Returns whether `member` has agreed to the current poll.
    fn has_agreed(&self, now: BootInstant, member: MemberId) -> bool {
        let since = self.poll_from.max(now.minus(self.call_timeout(now)));
        self.answers.get(&member).is_some_and(|answer| answer.agrees && answer.sent >= since)
    }

    fn has_won_poll(&self, situation: &Situation<'_>) -> bool {
        is_quorum(situation.voters, |member| member == self.me || self.has_agreed(situation.now, member))
    }

    /// Returns whether a rival is about to win its poll too. Its agreement shows that it receives messages and is
    /// free to vote.
    fn should_defer(&self, now: BootInstant) -> bool {
        self.contest.deferrals < DEFERRALS_MAX
            && self.contest.rivals.iter().any(|rival| self.has_agreed(now, *rival))
    }

    /// Leaves another member time to win its poll and ask for votes. The answers so far no longer count.
    fn postpone_poll(&mut self, now: BootInstant, sync_latency: Duration) {
        let time = self.timeout(now) / 2 + sync_latency.min(TIMEOUT_MAX) * 2;
        self.poll_from = self.poll_from.max(now.plus(time));
    }

    /// Returns the fsync latency of the fastest quorum that answers, with this member's taken as `own`.
    fn sync_latency(&self, situation: &Situation<'_>, own: Option<Duration>) -> Option<Duration> {
        let since = situation.now.minus(self.call_timeout(situation.now));
        let latency = |member| match self.answers.get(&member) {
            Some(answer) if answer.sent >= since => Some(Reverse(answer.sync_latency)),
            _ if member == self.me => own.map(Reverse),
            _ => None,
        };
        reached_by_quorum(situation.voters, latency).map(|latency| latency.0)
    }

    /// Records an answer to a heartbeat of the term `led`, or to a poll if that is `None`.
    pub fn record_answer(
        &mut self,
        situation: &Situation<'_>,
        led: Option<Term>,
        from: MemberId,
        answer: Answer,
    ) {
        let now = situation.now;
        let is_late = self.answers.get(&from).is_some_and(|known| known.sent > answer.sent);
        if led != self.leads || is_late || (led.is_some() && !answer.agrees) {
            return;
        }
        self.answers.insert(from, answer);
        let sent = |member| if member == self.me { Some(now) } else { Some(self.answers.get(&member)?.sent) };
        if reached_by_quorum(situation.voters, sent) != Some(answer.sent)
            || answer.sent <= self.answered_round
        {
            return;
        }
        self.answered_round = answer.sent;
        if led.is_some() {
            self.contact = now;
        }
        // If this process was stopped, the answer has waited for it.
        let round_trip = now.since(answer.sent).min(self.call_timeout(now));
        self.distance = round_trip.min((self.distance * 7 + round_trip) / 8);
        // The lease must outlast a round trip and the time to the next heartbeat, with as much again to spare. The
        // slower the disks, the more a needless election costs.
        let sync = self.sync_latency(situation, Some(situation.sync_latency)).unwrap_or_default();
        let needed = (round_trip * 3 + sync.min(TIMEOUT_MAX) * 2).min(TIMEOUT_MAX);
        if needed > self.needed(now) && !Mutant::TimeoutIgnoresLatency.is_active() {
            self.peak = needed;
            self.peak_at = now;
        }
    }

    /// Records a heartbeat from a leader whose election timeout is `timeout`.
    pub fn record_heartbeat(&mut self, now: BootInstant, timeout: Duration) {
        if timeout.is_zero() {
            return;
        }
        self.peak = timeout;
        self.peak_at = now;
        self.wait_for_leader(now, timeout);
    }

    fn wait_for_leader(&mut self, now: BootInstant, timeout: Duration) {
        self.contact = now;
        self.busy_until = now.plus(timeout);
        self.poll_from = now.plus(timeout.max(self.timeout(now)));
        self.failed_elections = 0;
        self.contest = Contest::default();
    }

    /// Records that this member's vote is synced, and leaves time for the election to finish. `random` is any
    /// random number.
    pub fn record_vote(&mut self, now: BootInstant, sync_latency: Duration, random: u64) {
        self.wait_for_election(now, sync_latency, random);
        self.failed_elections += 1;
        self.contest = Contest::default();
    }

    fn wait_for_election(&mut self, now: BootInstant, sync_latency: Duration, random: u64) {
        // Another voter's fsync may have to wait for one that is in progress.
        let time = self.timeout(now).max(sync_latency.min(TIMEOUT_MAX) * 3);
        let time = time * (1 << self.failed_elections.min(DOUBLINGS_MAX));
        self.busy_until = now.plus(time);
        self.poll_from = self.busy_until.plus(time * (random % 128) as u32 / 256);
    }

    /// Records that the leader is handing over, so that nobody waits for it.
    pub fn record_transfer(&mut self, now: BootInstant) {
        self.busy_until = now;
    }

    /// Answers the poll of a candidate whose log is recent enough. `outranks` is whether it goes first if this member
    /// polls too; the two must agree on that.
    pub fn answer_poll(
        &mut self,
        now: BootInstant,
        from: MemberId,
        sync_latency: Duration,
        outranks: bool,
    ) -> Result<(), Refusal> {
        if self.is_working_leader(now) {
            return Err(Refusal::HasLeader);
        }
        if now < self.busy_until {
            return Err(if self.failed_elections == 0 { Refusal::HasLeader } else { Refusal::Electing });
        }
        // Avoid a split vote, which costs two fsyncs. Only once, because the candidate may not hear its answers.
        if !self.contest.has_yielded && (outranks || now < self.poll_from) {
            self.contest.has_yielded = true;
            self.postpone_poll(now, sync_latency);
        }
        if outranks {
            self.contest.rivals.insert(from);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
