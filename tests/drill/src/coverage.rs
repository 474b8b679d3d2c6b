//! Counts how often a run reached the states that its faults aim at. A pass says nothing about a state at zero.

use checker::{Action, History, Operation};
use testbed::peer_links::ChunkState;

/// A state with a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Chunk(ChunkState),
    /// A client sent a large value while links were thin.
    LargeValue,
    LargestValue,
    DeposedRead,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            State::Chunk(ChunkState::DelayedOneSecond) => "delays-over-1s",
            State::Chunk(ChunkState::DelayedFiveSeconds) => "delays-over-5s",
            State::Chunk(ChunkState::Released) => "releases",
            State::Chunk(ChunkState::ReleasedInStage) => "partial-releases",
            State::Chunk(ChunkState::Queued) => "waits-for-bandwidth",
            State::LargeValue => "large-values",
            State::LargestValue => "values-at-size-limit",
            State::DeposedRead => "reads-on-deposed-leader",
        }
    }

    /// Adds to this state's counter. After a `count` of zero, the report shows that the state was not reached.
    pub(crate) fn add(self, history: &mut History, count: u64) {
        *history.coverage.entry(self.name().to_owned()).or_default() += count;
    }
}

/// Counts the linearizable reads that a former leader got after its successor was seen, and before it served again.
/// Reads on a member that was down do not count.
pub(crate) fn deposed_reads(history: &History) -> u64 {
    let mut claims = Vec::from_iter(history.lease_claims.iter().chain(&history.leaderships));
    claims.sort_by_key(|claim| (claim.term, claim.from));
    let mut count = 0;
    for (former, successor) in claims.iter().zip(claims.iter().skip(1)) {
        if former.member == successor.member {
            continue;
        }
        let is_later_read = |read: &&Operation| {
            matches!(read.action, Action::Read { linearizable: true, at: None, .. })
                && history.clients.get(&read.client) == Some(&former.member)
                && read.called >= successor.from
        };
        let reads = history.requests().iter().filter(is_later_read);
        let served =
            reads.clone().filter(|read| read.is_acknowledged()).filter_map(|read| read.returned).min();
        let name = history.member_name(former.member);
        let is_down = |at: u64| {
            let mut faults = history.faults.iter().filter(|fault| fault.down.contains(&name));
            faults.any(|fault| (fault.from..fault.recovered.unwrap_or(fault.until)).contains(&at))
        };
        count +=
            reads.filter(|read| served.is_none_or(|at| read.called < at) && !is_down(read.called)).count();
    }
    count as u64
}
