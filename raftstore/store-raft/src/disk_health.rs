//! Leadership leaves a disk that is slow or full.
//!
//! A leader's own disk is not on the way of a write: a quorum of the others suffices. But a member whose
//! disk is slow reads, snapshots and starts slowly, and one whose disk is full takes no writes at all, while
//! the others could. So each member measures how long making its log durable takes, and a leader that finds
//! its disk bad for a while gives leadership to a voter whose disk is far better.
//!
//! While the disks of so many others are full that every quorum needs one of them, the leader refuses what
//! adds: the room that is left is for deletes and compactions.
//!
//! It must not flap. Where all disks are bad, which is so where they are one disk, nobody is far better; a
//! measure has to be bad for several looks in a row; and a member that gave leadership away keeps it for a
//! minute when it comes back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use openraft::AsyncRuntime;
use serde::{Deserialize, Serialize};
use store_api::MemberId;
use store_api::metrics::HistogramSnapshot;
use store_env::{BootInstant, Env, PeerMethod};

use crate::node::{Node, lock};
use crate::quorum;

/// How often it is looked.
const LOOK: Duration = Duration::from_secs(1);
/// Over how many looks the mean is taken.
const WINDOW_LOOKS: usize = 5;
/// A disk whose syncs take longer than this, in the mean, is slow: a leader that cannot write a batch in the
/// time of a heartbeat falls behind its own followers.
const SLOW: Duration = Duration::from_millis(100);
/// How many looks in a row a disk has to be bad.
const BAD_LOOKS: u32 = 5;
/// A disk that takes over syncs so many times faster, and is not slow by half.
const FAR_BETTER: u32 = 4;
/// How long after it gave leadership away a member does not do so again.
const PAUSE: Duration = Duration::from_secs(60);
/// How far behind the leader's log that of a voter that takes over may be.
const BEHIND_MAX: u64 = 1_000;

/// What a member knows of its disk; told to the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskHealth {
    /// What a sync took lately in the mean, in microseconds; `None` while nothing is written.
    pub(crate) sync_micros: Option<u64>,
    /// Whether its disk is nearly full: as the leader, it would refuse writes that add.
    pub(crate) full: bool,
}

impl DiskHealth {
    fn sync(&self) -> Option<Duration> {
        self.sync_micros.map(Duration::from_micros)
    }

    fn is_slow(&self) -> bool {
        self.sync().is_some_and(|sync| sync > SLOW)
    }
}

/// Takes the mean of the last looks.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// What was counted at the last looks, oldest first.
    looks: VecDeque<(u64, Duration)>,
}

impl Meter {
    /// The mean time of the syncs since some looks ago. `running` is how long the one under way takes so
    /// far: a disk that hangs completes none.
    pub(crate) fn look(&mut self, syncs: &HistogramSnapshot, running: Option<Duration>) -> Option<Duration> {
        let (before, total_before) = self.looks.front().copied().unwrap_or((syncs.count, syncs.total));
        self.looks.push_back((syncs.count, syncs.total));
        if self.looks.len() > WINDOW_LOOKS {
            self.looks.pop_front();
        }
        let count = u32::try_from(syncs.count.saturating_sub(before)).unwrap_or(u32::MAX);
        let mean = syncs.total.saturating_sub(total_before).checked_div(count);
        let running = running.filter(|running| *running > SLOW);
        mean.max(running)
    }
}

/// What a leader makes of its disk over time.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    bad_looks: u32,
    gave_away: Option<BootInstant>,
}

impl Patience {
    /// Whether it is time to look for another leader.
    pub(crate) fn is_over(&mut self, now: BootInstant, leads: bool, mine: DiskHealth) -> bool {
        let bad = leads && (mine.full || mine.is_slow());
        self.bad_looks = if bad { self.bad_looks.saturating_add(1) } else { 0 };
        let paused = self.gave_away.is_some_and(|at| now < at.plus(PAUSE));
        self.bad_looks >= BAD_LOOKS && !paused
    }

    /// Leadership is being given away.
    pub(crate) fn note_given_away(&mut self, now: BootInstant) {
        self.gave_away = Some(now);
        self.bad_looks = 0;
    }
}

/// The voter that should lead instead, of those that answered and have nearly all of the log: the one with
/// the fastest disk, if that is far better than this member's.
pub(crate) fn heir(mine: DiskHealth, others: &BTreeMap<MemberId, DiskHealth>) -> Option<MemberId> {
    let better = |theirs: &DiskHealth| {
        if theirs.full || theirs.is_slow() {
            return false;
        }
        // A full disk is bad whatever it takes; a slow one only beside another that is known to be fast.
        let faster = theirs
            .sync()
            .zip(mine.sync())
            .is_some_and(|(theirs, mine)| theirs <= SLOW / 2 && theirs.saturating_mul(FAR_BETTER) <= mine);
        mine.full || faster
    };
    let fit = others.iter().filter(|(_, theirs)| better(theirs));
    fit.min_by_key(|(id, theirs)| (theirs.sync_micros.unwrap_or(u64::MAX), **id)).map(|(id, _)| *id)
}

impl<E: Env> Node<E> {
    /// The members whose disks are nearly full, as far as this one knows.
    pub(crate) fn full_disks(&self) -> BTreeSet<MemberId> {
        let mut full = lock(&self.shared.full_peers).clone();
        if lock(&self.shared.disk_health).full {
            full.insert(self.shared.config.member.id);
        }
        full
    }

    /// Why this member, as the leader, has nothing added although its own disk has room.
    pub(crate) fn why_no_quorum_has_room(&self) -> Option<String> {
        let full = lock(&self.shared.full_peers).clone();
        if full.is_empty() || !quorum::needs_full_disks(&self.voters(), &self.live(), &full) {
            return None;
        }
        let full: Vec<String> = full.iter().map(ToString::to_string).collect();
        Some(format!("no quorum has room: the disks of members {} are nearly full", full.join(", ")))
    }
}

/// Measures this member's disk, asks how those of the others are, and gives leadership away where its own is
/// bad. Ends when the replica stops.
pub(crate) async fn attend<E: Env>(node: Arc<Node<E>>) {
    let (mut meter, mut patience) = (Meter::default(), Patience::default());
    loop {
        let sleep = std::pin::pin!(E::Runtime::sleep(LOOK));
        if let Either::Left(_) = select(node.shared.stopping(), sleep).await {
            return;
        }
        let now = node.shared.env.now();
        let log = &node.shared.log;
        let sync = meter.look(&log.syncs(), log.syncing_since().map(|since| now.since(since)));
        let mine = {
            let mut mine = lock(&node.shared.disk_health);
            mine.sync_micros = sync.map(|sync| u64::try_from(sync.as_micros()).unwrap_or(u64::MAX));
            *mine
        };
        // One that does not answer, or is of a version without this, does not take over, and holds nothing up.
        let (members, timeout) = (node.members(), node.shared.config.timings.election_max);
        let mut others: BTreeMap<MemberId, DiskHealth> =
            node.ask(&members, PeerMethod::DiskHealth, Bytes::new(), timeout).await;
        let full = others.iter().filter(|(_, theirs)| theirs.full).map(|(id, _)| *id).collect();
        *lock(&node.shared.full_peers) = full;
        let leads = node.leader().is_some_and(|leader| leader.is_self);
        if !patience.is_over(now, leads, mine) {
            continue;
        }
        let fit = may_lead(&node);
        others.retain(|id, _| fit.contains(id));
        if let Some(to) = heir(mine, &others) {
            tracing::warn!(%to, ?mine, theirs = ?others.get(&to), "leadership leaves this member's disk");
            patience.note_given_away(now);
            node.hand_over(to).await;
        }
    }
}

/// The voters that have nearly all of the log, as their leader knows.
fn may_lead<E: Env>(node: &Node<E>) -> BTreeSet<MemberId> {
    let status = node.status();
    let voters: Vec<u64> = node.membership().voter_ids().collect();
    let near = |at: u64| at.saturating_add(BEHIND_MAX) >= status.last_log.0;
    let fit = status.matched.iter().filter(|(id, at)| voters.contains(&id.0) && near(at.0));
    fit.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(sync: u64) -> DiskHealth {
        DiskHealth { sync_micros: Some(sync * 1000), full: false }
    }

    const FULL: DiskHealth = DiskHealth { sync_micros: Some(1000), full: true };
    const IDLE: DiskHealth = DiskHealth { sync_micros: None, full: false };

    fn at(seconds: u64) -> BootInstant {
        BootInstant(0).plus(Duration::from_secs(seconds))
    }

    #[track_caller]
    fn check_heir(mine: DiskHealth, others: &[(u64, DiskHealth)], expected: Option<u64>) {
        let others = others.iter().map(|(id, health)| (MemberId(*id), *health)).collect();
        assert_eq!(heir(mine, &others), expected.map(MemberId), "{mine:?} {others:?}");
    }

    #[test]
    fn only_a_far_better_disk_takes_over() {
        check_heir(ms(200), &[(2, ms(5)), (3, ms(3))], Some(3));
        check_heir(ms(200), &[(2, ms(5)), (3, FULL)], Some(2));
        // Bad all over, or better by a little only.
        check_heir(ms(200), &[(2, ms(180)), (3, ms(220))], None);
        check_heir(ms(120), &[(2, ms(49)), (3, ms(90))], None);
        check_heir(ms(200), &[(2, IDLE)], None);
        check_heir(ms(200), &[], None);
        // A full disk goes to any that has room and is not slow.
        check_heir(FULL, &[(2, FULL), (3, IDLE)], Some(3));
        check_heir(FULL, &[(2, FULL), (3, ms(300))], None);
    }

    #[test]
    fn it_takes_several_bad_looks_in_a_row_and_a_pause_between() {
        let mut patience = Patience::default();
        let over = |patience: &mut Patience, second, leads, mine| patience.is_over(at(second), leads, mine);
        for second in 0..4 {
            assert!(!over(&mut patience, second, true, ms(200)));
        }
        // One good look, and it begins anew; so does one in which it does not lead.
        assert!(!over(&mut patience, 4, true, ms(20)));
        for second in 5..9 {
            assert!(!over(&mut patience, second, true, ms(200)));
        }
        assert!(!over(&mut patience, 9, false, ms(200)));
        let first = (10..).find(|second| over(&mut patience, *second, true, FULL));
        assert_eq!(first, Some(14));
        patience.note_given_away(at(14));
        let again = (15..).find(|second| over(&mut patience, *second, true, ms(200)));
        assert_eq!(again, Some(74));
    }

    #[test]
    fn the_mean_is_of_the_last_looks_and_a_sync_that_hangs_counts() {
        let mut meter = Meter::default();
        let syncs =
            |count, total_ms| HistogramSnapshot { count, total: Duration::from_millis(total_ms), buckets: Vec::new() };
        assert_eq!(meter.look(&syncs(100, 5_000), None), None);
        assert_eq!(meter.look(&syncs(110, 5_020), None), Some(Duration::from_millis(2)));
        assert_eq!(
            meter.look(&syncs(110, 5_020), Some(Duration::from_secs(3))),
            Some(Duration::from_secs(3))
        );
        for _ in 0..WINDOW_LOOKS {
            meter.look(&syncs(110, 5_020), None);
        }
        assert_eq!(meter.look(&syncs(110, 5_020), None), None, "nothing was written lately");
        assert_eq!(meter.look(&syncs(111, 5_420), None), Some(Duration::from_millis(400)));
    }
}
