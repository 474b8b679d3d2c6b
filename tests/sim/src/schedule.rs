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
    LongDelays,
    HeldLinks,
    ThinLinks,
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

impl FaultKind {
    /// Returns what the fault does, and why the store must survive it.
    pub(crate) fn explain(self) -> (&'static str, &'static str) {
        const DURABLE: &str = "Without a quorum (a majority) nothing is written. Nothing acknowledged may be lost, \
            because a quorum had it on disk first.";
        const ONE_LOST: &str =
            "A write needs only a quorum (a majority), so the others can go on without this member.";
        const HANDOVER: &str =
            "A leader gives up its lease before it hands over, so the next term can start at once.";
        const DEPOSED: &str = "A leader that does not hear from a quorum (a majority) loses its lease before the \
            others may elect a new one in a higher term.";
        const SLOW: &str = "A write is acknowledged only once a quorum (a majority) has synced it to disk.";
        const REBUILT: &str = "Old revisions can be rebuilt from the snapshot and the log.";
        const CHECKSUMS: &str =
            "Checksums must reveal the damage, and the rest of the quorum still has the data.";
        const LATE: &str = "An answer counts only for the request that it answers, however late it arrives.";
        match self {
            FaultKind::CrashAll => ("crash all members", DURABLE),
            FaultKind::CrashMost => ("crash a majority", DURABLE),
            FaultKind::CrashOne => ("crash a member", ONE_LOST),
            FaultKind::CrashTwice => ("crash all members, and again as they recover", DURABLE),
            FaultKind::Restart => ("restart a member", HANDOVER),
            FaultKind::Transfer => ("transfer the leadership", HANDOVER),
            FaultKind::Pause => ("pause a member", DEPOSED),
            FaultKind::Partition => ("partition the network", DEPOSED),
            FaultKind::LossyLinks => (
                "lose, delay and duplicate messages",
                "Members retry, and a write's ID makes it apply only once.",
            ),
            FaultKind::LongDelays => ("delay some messages for many election timeouts", LATE),
            FaultKind::HeldLinks => ("hold messages back, and release them", LATE),
            FaultKind::ThinLinks => (
                "limit the bandwidth, and write a large value",
                "A transfer gets time for its size, and heartbeats do not wait behind it.",
            ),
            FaultKind::ClockJump => {
                ("step a wall clock", "Leases run on a monotonic clock, which does not jump.")
            }
            FaultKind::StalledDisk => ("stall a disk", SLOW),
            FaultKind::SlowDisks => ("slow down all disks", SLOW),
            FaultKind::FullDisk => ("fill a disk", SLOW),
            FaultKind::IoErrors => ("make a disk fail", ONE_LOST),
            FaultKind::DamagedHistory => ("damage the database of old revisions", REBUILT),
            FaultKind::FullHistory => ("fill the database of old revisions", REBUILT),
            FaultKind::BitFlip => ("flip a bit on disk", CHECKSUMS),
            FaultKind::MisdirectedWrite => ("misdirect a disk write", CHECKSUMS),
            FaultKind::DamageWhileStopped => ("damage a stopped member's files", CHECKSUMS),
            FaultKind::WriteBurst => {
                ("send a burst of writes", "The leader batches them, and must keep one order.")
            }
            FaultKind::MembershipChange => (
                "change the membership",
                "A new member counts toward the quorum only once it has copied the log.",
            ),
        }
    }
}

/// The relative frequency of each kind, before a seed scales it.
const WEIGHTS: [(FaultKind, u64); 24] = [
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
    (FaultKind::LongDelays, 5),
    (FaultKind::HeldLinks, 14),
    (FaultKind::ThinLinks, 4),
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
