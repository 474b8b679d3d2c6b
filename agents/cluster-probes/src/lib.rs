//! Mutants: bugs outside the store that a test build can switch on, to show that the cluster simulator finds such bugs.
//! The store's counterpart is `store-probes`.
//!
//! # Invariants
//! - Without the feature `mutants`, [`Mutant::is_active`] is the constant `false`, so the compiler removes their code.
//! - An active mutant applies to the whole process, because each simulated run has a process of its own.

#[cfg(feature = "mutants")]
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether this build contains the mutants.
pub const ENABLED: bool = cfg!(feature = "mutants");

/// A deliberate bug. Search the workspace for its name to find the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Every copy of a cloned worker renews the node's Lease.
    CloneRenewsLease,
    /// A clone that waits for the Lease still updates and deletes the node's pods.
    CloneSpeaksForNode,
    /// A worker ends a fenced pod without checking that it still holds the Lease.
    FormerHolderEndsPod,
    /// A restored master does not wait for the former masters, and they do not stop.
    RestoreMakesTwoClusters,
    /// Workers reject a leader with a lower term, although a restore starts the terms again.
    LeadersOrderedByTerm,
    /// After a lapse of the leader lease, the scheduler and the controllers wait for another term.
    LapseStopsControllers,
    /// A holder whose controllers do not run keeps the leader lease.
    HolderWithoutControllers,
    /// A master issues its certificates at every start, valid from the time on its clock.
    CertificatesDatedAtStart,
    /// The node controller times heartbeats by the wall clock.
    HeartbeatsByWallClock,
    /// A pod gets no ephemeral claim if that of an earlier pod of its name still exists.
    EphemeralClaimNotRecreated,
    /// The pods that a Job removes when it is scaled down count as failures.
    SurplusJobPodsFail,
    /// A deleted pod reaches no final phase if its containers would have been restarted.
    DeletedPodNeverEnds,
    /// `xebec status` ignores the masters' failing background jobs.
    StatusIgnoresTasks,
    /// `xebec status` does not report a fenced node that is still `Ready`.
    StatusIgnoresFence,
    /// `xebec status` does not compare the masters' cluster IDs, leaders and progress.
    StatusMissesSecondCluster,
    /// The API server starts every request at once, however many are unfinished.
    NothingIsShed,
    /// The API server does not pass the fencing token of the scheduler and the controllers to the store.
    FencingTokenIgnored,
    /// The leader fences a silent node after the margin alone, while its permits still last.
    FenceMonitorDoesNotWait,
    /// A former holder keeps the virtual IP until it hears of its successor.
    VirtualIpOutlivesLease,
    /// An informer on standby takes the deletion of an object that it has buffered for an update.
    StandbyLosesDeletions,
    /// A new holder's scheduler does not load the pods that exist when its term begins.
    SchedulerSkipsBacklog,
    /// A kubelet does not notice that the node controller has overwritten its conditions.
    NodeStaysUnknown,
    /// A master does not tell the leader of the promises that it gave without a quorum.
    PromiseForgotten,
}

impl Mutant {
    /// All mutants, with the blind ones last.
    pub const ALL: [Mutant; 23] = [
        Mutant::CloneRenewsLease,
        Mutant::CloneSpeaksForNode,
        Mutant::FormerHolderEndsPod,
        Mutant::RestoreMakesTwoClusters,
        Mutant::LeadersOrderedByTerm,
        Mutant::LapseStopsControllers,
        Mutant::HolderWithoutControllers,
        Mutant::CertificatesDatedAtStart,
        Mutant::HeartbeatsByWallClock,
        Mutant::EphemeralClaimNotRecreated,
        Mutant::SurplusJobPodsFail,
        Mutant::DeletedPodNeverEnds,
        Mutant::StatusIgnoresTasks,
        Mutant::StatusIgnoresFence,
        Mutant::StatusMissesSecondCluster,
        Mutant::NothingIsShed,
        Mutant::FencingTokenIgnored,
        Mutant::FenceMonitorDoesNotWait,
        Mutant::VirtualIpOutlivesLease,
        Mutant::StandbyLosesDeletions,
        Mutant::SchedulerSkipsBacklog,
        Mutant::NodeStaysUnknown,
        Mutant::PromiseForgotten,
    ];

    /// Returns the commit that fixed this defect in Xebec, or `"invented"`. An invented bug that was chosen without
    /// knowledge of the simulator's workloads, and not disclosed to their author, is `"blind"`.
    pub const fn origin(self) -> &'static str {
        match self {
            Mutant::CloneRenewsLease | Mutant::CloneSpeaksForNode => "dbca3e7f",
            Mutant::FormerHolderEndsPod => "745cd005",
            Mutant::RestoreMakesTwoClusters | Mutant::StatusMissesSecondCluster => "a2a69d95",
            Mutant::LeadersOrderedByTerm => "d132b96b",
            Mutant::LapseStopsControllers => "19cbff2c",
            Mutant::HolderWithoutControllers | Mutant::StatusIgnoresTasks => "7708222a",
            Mutant::CertificatesDatedAtStart => "f0eaee3a",
            Mutant::HeartbeatsByWallClock => "13682ae4",
            Mutant::EphemeralClaimNotRecreated => "71797966",
            Mutant::SurplusJobPodsFail => "854e3dfd",
            Mutant::DeletedPodNeverEnds => "3ffaedee",
            Mutant::StatusIgnoresFence => "ac195dbc",
            Mutant::NothingIsShed | Mutant::FencingTokenIgnored | Mutant::FenceMonitorDoesNotWait => {
                "invented"
            }
            Mutant::VirtualIpOutlivesLease
            | Mutant::StandbyLosesDeletions
            | Mutant::SchedulerSkipsBacklog
            | Mutant::NodeStaysUnknown
            | Mutant::PromiseForgotten => "blind",
        }
    }
}

/// The active mutants, with one bit for each discriminant.
#[cfg(feature = "mutants")]
static ACTIVE: AtomicU64 = AtomicU64::new(0);

#[cfg(feature = "mutants")]
impl Mutant {
    /// Switches this mutant on in the current process.
    pub fn activate(self) {
        ACTIVE.fetch_or(1 << self as u8, Ordering::Relaxed);
    }

    /// Returns whether this mutant is on in the current process.
    pub fn is_active(self) -> bool {
        ACTIVE.load(Ordering::Relaxed) & (1 << self as u8) != 0
    }
}

#[cfg(not(feature = "mutants"))]
impl Mutant {
    /// Does nothing: this build has no mutants. Callers check [`ENABLED`] first.
    pub fn activate(self) {}

    /// Returns `false`: this build has no mutants.
    #[inline(always)]
    pub const fn is_active(self) -> bool {
        false
    }
}
