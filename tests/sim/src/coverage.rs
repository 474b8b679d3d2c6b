//! Coverage counters. A campaign in which one of them stays at zero has not tested what it claims to.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use store_probes::{Probe, counters};

counters! {
    /// Something that the simulator injects or observes. The store counts its own paths as [`Probe`]s.
    pub(crate) enum Event {
        FiveVoters = "seeds with five voters",
        Drift = "seeds with clock drift",
        Distant = "seeds with distant members",
        Election = "elections",
        Crash = "crashes of one member",
        MassCrash = "crashes of several members",
        CrashInRecovery = "power losses after a restart",
        Restart = "graceful restarts",
        Transfer = "leadership transfer requests",
        Pause = "pauses",
        Partition = "partitions",
        IdleCut = "idle leaders cut off",
        LossyLinks = "periods of lossy links",
        Duplicate = "duplicated messages",
        LongDelay = "messages delayed for over two seconds",
        HeldMessage = "messages held and then released",
        ThinLinks = "periods of thin links",
        LongTransfer = "transfers of over two seconds",
        LargestValue = "writes of the largest value",
        DeposedRead = "reads from a deposed leader",
        ClockJump = "wall clock jumps",
        StalledDisk = "stalled disks",
        SlowDisks = "periods of slow disks everywhere",
        FullDisk = "full disks",
        HistoryFault = "damaged or full history databases",
        IoError = "I/O errors",
        StopAfterIoError = "stops after an I/O error",
        BitFlip = "bit flips",
        MisdirectedWrite = "misdirected writes",
        DamageWhileStopped = "damage to stopped members",
        DamageRejected = "damaged members that did not start",
        DamageTolerated = "damaged members that started",
        WriteBurst = "bursts of 64 writers",
        Replacement = "member replacements",
        TemporaryLearner = "temporary learners",
        Quarantine = "quarantines",
        AutoCompaction = "automatic compactions awaited",
        LiveWithoutMinority = "liveness phases without a minority",
        LiveWithLapses = "liveness phases with leader lease lapses",
        LiveAtDistance = "liveness phases with slow links",
        LiveOnThinLinks = "liveness phases on thin links",
        LiveWithThinFollower = "liveness phases with one thin link",
        LiveOnSlowDisks = "liveness phases on slow disks",
        LiveAfterPowerCut = "liveness phases after a power cut",
        LiveWithLostChunks = "liveness phases with lost snapshot chunks",
        LiveAfterQuota = "liveness phases after a full quota",
    }
}

/// The counters of one or more seeds, by description.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    /// Returns the counters of the seed that ran on this thread.
    pub(crate) fn of_this_thread() -> Coverage {
        Coverage(Event::counts().into_iter().chain(Probe::counts()).collect())
    }

    /// Adds the counters of `other`.
    pub fn add(&mut self, other: &Coverage) {
        for (description, count) in &other.0 {
            *self.0.entry(description).or_default() += count;
        }
    }

    /// Returns the counter with this description, or zero if there is none.
    pub fn get(&self, description: &str) -> u64 {
        self.0.get(description).copied().unwrap_or(0)
    }

    /// Returns the descriptions of the counters that are zero.
    pub fn missing(&self) -> Vec<&'static str> {
        self.0.iter().filter(|(_, count)| **count == 0).map(|(description, _)| *description).collect()
    }
}

/// Two counters per line.
impl Display for Coverage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let cells: Vec<String> =
            self.0.iter().map(|(description, count)| format!("{count:>9} {description:<41}")).collect();
        cells.chunks(2).try_for_each(|row| writeln!(f, "{}", row.concat().trim_end()))
    }
}
