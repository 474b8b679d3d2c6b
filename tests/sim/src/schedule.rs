//! The fault schedule of a seed. It is drawn before the run, and each fault has its own random numbers, so that
//! the minimizer can leave one out without moving the others.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use crate::env::SimRng;
use crate::options::SeedOptions;

/// A kind of fault. [`crate::nemesis`] implements them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    CrashAll,
    CrashMost,
    CrashOne,
    CrashTwice,
    Restart,
    Transfer,
    Pause,
    Partition,
    LossyLinks,
    ClockJump,
    StalledDisk,
    SlowDisks,
    FullDisk,
    IoErrors,
    DamagedHistory,
    FullHistory,
    BitFlip,
    MisdirectedWrite,
    DamageWhileStopped,
    WriteBurst,
    MembershipChange,
}

/// The relative frequency of each kind, before a seed scales it.
const WEIGHTS: [(FaultKind, u64); 21] = [
    // Only a crash of all members exposes data that no disk had synced.
    (FaultKind::CrashAll, 16),
    (FaultKind::CrashMost, 4),
    (FaultKind::CrashOne, 12),
    (FaultKind::CrashTwice, 6),
    (FaultKind::Restart, 4),
    (FaultKind::Transfer, 6),
    (FaultKind::Pause, 10),
    (FaultKind::Partition, 14),
    (FaultKind::LossyLinks, 7),
    (FaultKind::ClockJump, 1),
    (FaultKind::StalledDisk, 4),
    (FaultKind::SlowDisks, 2),
    (FaultKind::FullDisk, 4),
    (FaultKind::IoErrors, 7),
    (FaultKind::DamagedHistory, 5),
    (FaultKind::FullHistory, 1),
    (FaultKind::BitFlip, 3),
    (FaultKind::MisdirectedWrite, 3),
    (FaultKind::DamageWhileStopped, 10),
    (FaultKind::WriteBurst, 3),
    (FaultKind::MembershipChange, 10),
];

/// One fault of a schedule.
#[derive(Clone, Debug)]
pub(crate) struct ScheduledFault {
    /// The position in the seed's complete schedule, from 1.
    pub(crate) number: usize,
    pub(crate) at: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) rng: SimRng,
}

impl Display for ScheduledFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "fault {} at {:.3} s: {:?}", self.number, self.at.as_secs_f64(), self.kind)
    }
}

/// Returns the faults of `seed` that `options` select.
pub(crate) fn draw(seed: u64, options: &SeedOptions) -> Vec<ScheduledFault> {
    let mut rng = SimRng::named(seed, "schedule");
    // Swarm testing: each seed omits some kinds and favors others, so that one kind cannot mask another.
    let mut tickets = vec![FaultKind::CrashAll];
    for (kind, weight) in WEIGHTS {
        tickets.extend(std::iter::repeat_n(kind, (weight * rng.one_of(&[0, 1, 1, 4])) as usize));
    }
    let (mut schedule, mut at, mut previous) = (Vec::new(), Duration::ZERO, None);
    for number in 1.. {
        at += match previous {
            // Hit the burst while it lasts.
            Some(FaultKind::WriteBurst) => rng.millis(1, 40),
            // Alternate between overlapping faults and time to recover.
            _ if rng.chance(1, 3) => rng.millis(20, 400),
            _ => rng.millis(400, 3000),
        };
        if at >= options.fault_duration {
            break;
        }
        let kind = *previous.insert(rng.one_of(&tickets));
        if options.faults.as_ref().is_none_or(|selected| selected.contains(&number)) {
            schedule.push(ScheduledFault {
                number,
                at,
                kind,
                rng: SimRng::named(seed, &format!("fault {number}")),
            });
        }
    }
    schedule
}
