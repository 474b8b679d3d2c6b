//! Models that check [`store_election`], [`fencing`] and [`succession`], with Stateright. The counterpart in etcd is its
//! TLA+ specification, but these run the code that a member runs.
//!
//! Raft itself is openraft's, and is modeled by its rules from the paper. `history` explores bootstrap, lost data
//! directories and replacement, `lease` explores time, restarts and transfers, and `reads` explores late answers to a
//! deposed leader. `fence` and `promises` explore fenced pods with and without a quorum, and `clones` copies of their
//! worker. `endings` explores which copy may end a pod. `restores` explores competing restores, and `pre_votes`
//! competing candidates.
//!
//! Each model can be checked with one [`Rule`] left out, which must make it fail.

mod clones;
mod endings;
mod fence;
mod history;
mod lease;
mod pre_votes;
mod promises;
mod reads;
mod restores;

use std::fmt::{self, Display, Formatter};
use std::hash::Hash;
use std::time::Duration;

use stateright::{Checker, Model};

/// A rule that a checked property depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Only the addressed incarnation votes.
    AddressedVotes,
    /// Only the addressed incarnation acknowledges entries.
    AddressedAppends,
    /// The only quorum of a new cluster is all of its members.
    UnanimousFounding,
    /// A founder's vote is not repeated within a term.
    FreshFoundingTerm,
    /// A read does not join a round of heartbeats that began before it.
    ReadBeginsRound,
    /// An answer counts for the round of its own heartbeat, and for no later one.
    AnswerCountsForItsRound,
    /// A member that has voted in a later term agrees to no heartbeat of an earlier one.
    VoteEndsAgreement,
    /// A vote waits until the voter's promises have run out.
    VoteWaits,
    /// A member promises nothing to a leader once it has decided on a later vote.
    VoteEndsPromises,
    /// The lease counts from when a heartbeat was sent.
    LeaseCountsFromSending,
    /// A member withholds its vote after a restart.
    RestartWaits,
    /// A promise is no longer than the timeout on the disk.
    PromiseIsRecorded,
    /// The timeout on the disk is not lowered below a running promise.
    RecordCoversPromise,
    /// A leader gives up the lease before it releases its followers.
    LeaderReleasesFirst,
    /// A member supports no successor while the previous holder may count on the lease.
    SuccessorWaits,
    /// A member that has won its pre-vote waits for one that outranks it, if it has agreed to that one's.
    RivalGoesFirst,
    /// A pod has a deadline before a renewal lists it.
    EnforcedBeforeListed,
    /// It keeps that until a renewal without it is acknowledged.
    EnforcedUntilUnlisted,
    /// A permit counts from when its renewal was sent.
    PermitCountsFromSending,
    /// A fenced pod starts only with a confirmed permit.
    StartNeedsPermit,
    /// A permit is confirmed only after a read has found the pod undeleted.
    OwnershipIsConfirmed,
    /// A worker knows after a reboot which pods it had armed.
    RebootExpiresPermits,
    /// A renewal is conditional on the Lease that the worker has read.
    RenewalIsConditional,
    /// A worker does not arm a Lease that is marked as fenced.
    FenceEndsRenewals,
    /// That mark is conditional on the last renewal.
    FenceIsConditional,
    /// The masters wait for longer than a permit lasts.
    Margin,
    /// A new leader counts from when it saw the renewal itself.
    LeaderTimesRenewalItself,
    /// The Lease decides which pods are replaced, not their labels.
    OnlyArmedPodsAreReplaced,
    /// A record that an older worker has carried over is void.
    RecordNamesRenewal,
    /// A worker may arm again only after the fenced pods are deleted.
    ReleaseFollowsDeletion,
    /// A worker needs a promise from every majority of its witnesses.
    PromisesBlockEveryMajority,
    /// Promises count from when the worker asked.
    PromiseCountsFromAsking,
    /// Promises do not extend a permit that has expired.
    PromisesReviveNothing,
    /// A worker counts no promises while its Lease may name other witnesses.
    WitnessesAreCommitted,
    /// A worker saves new voters before a renewal names them.
    VotersAreSavedFirst,
    /// A worker that restarts counts its saved witnesses only if they are its saved voters.
    SavedWitnessesMatchVoters,
    /// The leader asks a majority of the witnesses before it fences.
    MajorityConsents,
    /// Their answers cover the same interval.
    AnswersCoverOneInterval,
    /// A master that starts assumes that it has just promised.
    StartCountsAsPromise,
    /// The late acknowledgment of an abandoned renewal does not count for the next one.
    AcknowledgmentCountsForItsRenewal,
    /// A late promise from an abandoned round does not count for the next one.
    PromiseCountsForItsRound,
    /// A worker renews only a Lease that its own copy has written.
    HolderIsChecked,
    /// Each request has a new stamp, where an ID per boot would be copied with the memory.
    StampsAreFresh,
    /// A host that boots does not know the stamps from before.
    BootForgetsStamps,
    /// A copy takes another's Lease only after the whole wait.
    TakeoverWaits,
    /// It also asks the witnesses for their promises to other copies.
    TakeoverPolls,
    /// So does a copy whose own Lease has lapsed.
    ResumptionPolls,
    /// An acknowledgment that arrives after the lapse does not replace that poll.
    LateAcknowledgmentResumesNothing,
    /// A master promises to only one copy.
    PromisesGoToOneCopy,
    /// Of two halves of the witnesses, only one decides a round.
    TiesAreBroken,
    /// A worker ends a fenced pod only with that pod's permit, or after a renewal.
    EndNeedsPermitOrRenewal,
    /// That renewal is sent after the decision to end the pod. An earlier one does not count, even if it has not run out.
    RenewalFollowsDecision,
    /// A master saves the record of a successor before it confirms.
    SuccessorIsSaved,
    /// A master confirms to a successor only after its store has stopped.
    ConfirmationFollowsStop,
    /// A confirmation names the voters in the master's log, which may be newer than the backup.
    ConfirmationNamesVoters,
    /// A confirmation names the masters of the other successors that the master has confirmed to.
    ConfirmationNamesRivals,
    /// A restore in the directory of a superseded master waits for the successors on record there.
    RestoreAwaitsKnownSuccessors,
    /// A restore of a cluster that has never served waits for the predecessors of that cluster.
    RestoreInheritsTheWait,
    /// A cluster keeps telling the former masters after it has begun to serve.
    ServingClusterKeepsTelling,
    /// A serving cluster tells an earlier one that it finds at the virtual IP or the load balancer.
    ClusterAtEndpointIsTold,
    /// A master that is found running at such an address does not count as lost.
    MasterAtEndpointIsNotLost,
}

impl Rule {
    /// The rules that [`check_history`] depends on.
    pub const HISTORY: [Rule; 4] =
        [Rule::AddressedVotes, Rule::AddressedAppends, Rule::UnanimousFounding, Rule::FreshFoundingTerm];
    /// The rules that [`check_reads`] depends on.
    pub const READS: [Rule; 3] =
        [Rule::ReadBeginsRound, Rule::AnswerCountsForItsRound, Rule::VoteEndsAgreement];
    /// The rules that [`check_lease`] depends on.
    pub const LEASE: [Rule; 8] = [
        Rule::VoteWaits,
        Rule::VoteEndsPromises,
        Rule::LeaseCountsFromSending,
        Rule::RestartWaits,
        Rule::PromiseIsRecorded,
        Rule::RecordCoversPromise,
        Rule::LeaderReleasesFirst,
        Rule::SuccessorWaits,
    ];
    /// The rules that [`check_fence`] depends on.
    pub const FENCE: [Rule; 15] = [
        Rule::AcknowledgmentCountsForItsRenewal,
        Rule::EnforcedBeforeListed,
        Rule::EnforcedUntilUnlisted,
        Rule::PermitCountsFromSending,
        Rule::StartNeedsPermit,
        Rule::OwnershipIsConfirmed,
        Rule::RebootExpiresPermits,
        Rule::RenewalIsConditional,
        Rule::FenceEndsRenewals,
        Rule::FenceIsConditional,
        Rule::Margin,
        Rule::LeaderTimesRenewalItself,
        Rule::OnlyArmedPodsAreReplaced,
        Rule::RecordNamesRenewal,
        Rule::ReleaseFollowsDeletion,
    ];
    /// The rules that [`check_clones`] depends on, with two voters.
    pub const CLONES: [Rule; 9] = [
        Rule::HolderIsChecked,
        Rule::StampsAreFresh,
        Rule::BootForgetsStamps,
        Rule::TakeoverWaits,
        Rule::TakeoverPolls,
        Rule::ResumptionPolls,
        Rule::LateAcknowledgmentResumesNothing,
        Rule::PromisesGoToOneCopy,
        Rule::TiesAreBroken,
    ];
    /// The rules that [`check_endings`] depends on.
    pub const ENDINGS: [Rule; 2] = [Rule::EndNeedsPermitOrRenewal, Rule::RenewalFollowsDecision];
    /// The rules that [`check_promises`] depends on.
    pub const PROMISES: [Rule; 10] = [
        Rule::VotersAreSavedFirst,
        Rule::SavedWitnessesMatchVoters,
        Rule::PromiseCountsForItsRound,
        Rule::PromisesBlockEveryMajority,
        Rule::PromiseCountsFromAsking,
        Rule::PromisesReviveNothing,
        Rule::WitnessesAreCommitted,
        Rule::MajorityConsents,
        Rule::AnswersCoverOneInterval,
        Rule::StartCountsAsPromise,
    ];
    /// The rules that [`check_restores`] depends on.
    pub const RESTORES: [Rule; 9] = [
        Rule::SuccessorIsSaved,
        Rule::ConfirmationFollowsStop,
        Rule::ConfirmationNamesVoters,
        Rule::ConfirmationNamesRivals,
        Rule::RestoreAwaitsKnownSuccessors,
        Rule::RestoreInheritsTheWait,
        Rule::ServingClusterKeepsTelling,
        Rule::ClusterAtEndpointIsTold,
        Rule::MasterAtEndpointIsNotLost,
    ];
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The number of voters.
    pub voters: usize,
    /// The last term, or the number of restores. The models of fenced pods have one more renewal, or one more tick.
    pub terms: u64,
    /// The number of lost data directories, or of restarts, transfers and recorded timeouts, or of a worker's faults.
    pub faults: u8,
    /// The rule to leave out.
    pub without: Option<Rule>,
    /// The time after which the search ends early.
    pub time: Option<Duration>,
}

impl Bounds {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The number of distinct states.
    pub states: usize,
    /// The violated property and the steps that lead there.
    pub violation: Option<String>,
    /// The situations that the search should have reached and did not.
    pub unreached: Vec<&'static str>,
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} states, {}", self.states, self.violation.as_deref().unwrap_or("no violation"))?;
        self.unreached.iter().try_for_each(|situation| write!(f, "; never reached: {situation}"))
    }
}

/// Checks that committed entries are never lost and that a term has one leader.
pub fn check_history(bounds: Bounds) -> Outcome {
    search(history::History(bounds), bounds)
}

/// Checks that a deposed leader serves no stale read. There is one more read than `bounds` has terms.
pub fn check_reads(bounds: Bounds) -> Outcome {
    search(reads::Reads(bounds), bounds)
}

/// Checks that two members never hold the leader lease at once.
pub fn check_lease(bounds: Bounds) -> Outcome {
    search(lease::Lease(bounds), bounds)
}

/// Checks that a bare majority has at most one candidate. Only the number of voters in `bounds` limits the search.
pub fn check_pre_votes(bounds: Bounds) -> Outcome {
    search(pre_votes::PreVotes(bounds), bounds)
}

/// Checks that a fenced pod never runs once it has been replaced.
pub fn check_fence(bounds: Bounds) -> Outcome {
    search(fence::Fence(bounds), bounds)
}

/// Checks that no node is fenced while promises keep its pods running.
pub fn check_promises(bounds: Bounds) -> Outcome {
    search(promises::QuorumLoss(bounds), bounds)
}

/// Checks that two copies of a worker have permits at once only during the documented overlap.
pub fn check_clones(bounds: Bounds) -> Outcome {
    search(clones::Clones(bounds), bounds)
}

/// Checks that no copy of a worker ends a terminating pod that another still runs. Only the terms in `bounds` limit the search.
pub fn check_endings(bounds: Bounds) -> Outcome {
    search(endings::Endings(bounds), bounds)
}

/// Checks that a restored cluster never commits beside another, and that a split outside the assumptions ends.
pub fn check_restores(bounds: Bounds) -> Outcome {
    search(restores::Restores(bounds), bounds)
}

fn search<M>(model: M, bounds: Bounds) -> Outcome
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync,
    M::Action: Clone + PartialEq + fmt::Debug,
{
    let properties = model.properties();
    let mut builder = model.checker().finish_when(stateright::HasDiscoveries::AnyFailures);
    if let Some(time) = bounds.time {
        builder = builder.timeout(time).threads(std::thread::available_parallelism().map_or(1, usize::from));
    }
    // Depth first, because the frontier of a breadth-first search would not fit in memory.
    let checker = builder.spawn_dfs().join();
    let mut found = checker.discoveries();
    let mut outcome =
        Outcome { states: checker.unique_state_count(), violation: None, unreached: Vec::new() };
    for property in properties {
        match (property.expectation, found.remove(property.name)) {
            (stateright::Expectation::Sometimes, None) => outcome.unreached.push(property.name),
            (stateright::Expectation::Always, Some(path)) => {
                outcome.violation =
                    Some(format!("violated: {}, by {:?}", property.name, path.into_actions()));
            }
            _ => {}
        }
    }
    outcome
}
