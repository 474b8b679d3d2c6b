//! Mutants: bugs that a test build of the store can switch on. Most have occurred in Xebec or in etcd.

/// A deliberate bug. Search the store for its name to find the code; the `sim` crate names the rule that must
/// catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The WAL acknowledges a batch before it is synced.
    AckBeforeFsync,
    /// Recovery does not sync what a killed process wrote.
    RecoverySkipsFsync,
    /// Recovery reads frames whose fsync failed from the page cache.
    RecoveryTrustsPageCache,
    /// Recovery does not notice that the newest WAL segment is missing.
    LostSegmentIgnored,
    /// Recovery truncates a frame that was written completely and damaged later.
    DamagePassesForTornTail,
    /// A member that lost its data answers requests that are meant for its earlier incarnation.
    IncarnationIgnored,
    /// A member votes while its promise to a leader lasts.
    PromiseIgnored,
    /// A snapshot transfer starts over after a lost chunk.
    SnapshotTransferRestarts,
    /// Snapshots hold the initial membership instead of the current one.
    SnapshotLosesMembership,
    /// The entry after a loaded snapshot counts as applied without taking effect.
    IndexAheadOfState,
    /// An append that failed counts toward the quorum.
    SubQuorumCommit,
    /// A retry that is rejected for lack of space hides that the first attempt may take effect.
    RejectionAfterUnknown,
    /// A retried proposal takes effect again.
    NoDeduplication,
    /// Values superseded at the compacted revision count toward the quota.
    CompactionFreesNothing,
    /// The fencing token of a write is ignored.
    FenceIgnored,
    /// A read joins a ReadIndex round that began before it.
    ReusedReadIndex,
    /// The leader serves a read index without confirming its leadership.
    ReadIndexWithoutQuorum,
    /// A follower's answer confirms a read that began after the request was sent.
    OldAnswerConfirmsRead,
    /// A follower's promise counts from when it arrives, instead of from when it was asked for.
    OldAnswerRenewsLease,
    /// A leader renews store leases after its leader lease has ended.
    RenewalWithoutLeaderLease,
    /// A large request gets no more time than a small one.
    TimeoutIgnoresSize,
    /// One follower's acknowledgment renews the leader lease, whatever the number of voters.
    LeaseWithoutQuorum,
    /// The election timeout stays at its minimum.
    TimeoutIgnoresLatency,
    /// A member campaigns although it has agreed to the pre-vote of one that outranks it.
    RivalIgnored,
    /// Each lapse of the leader lease restarts all store leases.
    LapseResetsDeadlines,
    /// Each check revokes only one expired store lease.
    SerialExpiry,
    /// Members without the leader lease revoke store leases by their own deadlines.
    FollowerRevokesLeases,
    /// A progress notification overtakes undelivered events.
    EarlyBookmark,
    /// A watch that starts at the compacted revision misses its deletes.
    CompactionDropsDelete,
}

#[cfg(feature = "mutants")]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "mutants")]
impl Mutant {
    /// Makes this the mutant of the current thread.
    pub fn activate(self) {
        ACTIVE.set(Some(self));
    }

    /// Returns whether this is the mutant of the current thread.
    pub fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }
}

#[cfg(not(feature = "mutants"))]
impl Mutant {
    /// Returns `false`: this build has no mutants.
    #[inline(always)]
    pub const fn is_active(self) -> bool {
        false
    }
}
