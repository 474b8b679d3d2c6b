//! The simulator's two hooks into the store's code: coverage counters ([`Probe`]), like FoundationDB's
//! `CODE_PROBE`, and deliberate bugs ([`Mutant`]), which show that the simulator can find such bugs.
//!
//! # Invariants
//! - The store never reads a counter.
//! - Without the feature `mutants`, [`Mutant::is_active`] is the constant `false` and nothing can activate a
//!   mutant, so the compiler removes their code.
//!
//! Both are local to a thread, because the simulator runs each seed on a thread of its own.

mod mutant;

pub use mutant::Mutant;

/// Defines an enum of events, each with a description and a thread-local counter.
#[macro_export]
macro_rules! counters {
    ($(#[$attribute:meta])* $visibility:vis enum $name:ident { $($event:ident = $description:literal,)* }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $visibility enum $name {
            $(#[doc = concat!("Counts ", $description, ".")] $event,)*
        }

        const _: () = {
            const DESCRIPTIONS: &[&str] = &[$($description),*];

            thread_local! {
                static COUNTS: [::std::cell::Cell<u64>; DESCRIPTIONS.len()] =
                    const { [const { ::std::cell::Cell::new(0) }; DESCRIPTIONS.len()] };
            }

            impl $name {
                /// Counts one occurrence on this thread.
                $visibility fn hit(self) {
                    COUNTS.with(|counts| counts[self as usize].update(|count| count + 1));
                }

                /// Returns the description of every event and its count on this thread.
                $visibility fn counts() -> Vec<(&'static str, u64)> {
                    COUNTS.with(|counts| {
                        DESCRIPTIONS.iter().copied().zip(counts.iter().map(::std::cell::Cell::get)).collect()
                    })
                }
            }
        };
    };
}

counters! {
    /// A path through the store that safety depends on, and that only faults or heavy load reach.
    pub enum Probe {
        TornTail = "torn WAL tails",
        LogTruncated = "log truncations",
        SegmentRetired = "retired WAL segments",
        OtherIncarnation = "requests for another incarnation",
        CampaignDeferred = "campaigns deferred to a rival",
        AppendPipelined = "pipelined appends",
        ProbeShortened = "log probes answered from a known position",
        SnapshotBuilt = "snapshots built",
        SnapshotInstalled = "snapshot installs",
        SnapshotChunkResent = "snapshot chunks resent",
        SnapshotSetAside = "damaged snapshots set aside",
        ProposalDeduplicated = "deduplication hits",
        RetryJoined = "retries of a proposal in the log",
        StallReported = "reports of stalled writes",
        LargeBatch = "batches too large for cached responses",
        NoSpace = "writes rejected for lack of space",
        WriteFenced = "fenced writes",
        JointConfigCompleted = "interrupted membership changes completed",
        LeaseRenewed = "store lease renewals",
        LeaseExpired = "store lease expirations",
        WatchFromHistory = "watch reads from history",
        WatchCompacted = "watches ended by compaction",
    }
}
