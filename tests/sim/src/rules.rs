//! The rules that the simulator checks itself, in addition to those of the `checker` crate.

use checker::{Finding, Verdict};

/// No task panics, and a member stops or fails to start only if its disk gave it a reason.
pub(crate) const KEEPS_RUNNING: &str = "members stop only for a disk fault";
/// After the faults, all members serve and reach the same state and membership.
pub(crate) const CONVERGES: &str = "the members converge";
/// Every member of a connected quorum serves writes and linearizable reads.
pub(crate) const MAKES_PROGRESS: &str = "a quorum makes progress";
/// In a bare majority whose members all hear each other, only one member campaigns at a time.
pub(crate) const ONE_CANDIDATE: &str = "a bare majority does not split its vote";
/// A write over thin links takes little longer than its copies need, and one thin link delays nobody else.
pub(crate) const THIN_LINKS: &str = "a thin link is only slow";
/// A member whose newest WAL segment is gone reports that instead of starting.
pub(crate) const DETECTS_LOST_LOG: &str = "a member that lost its log does not start";
/// A member whose state differs from the majority's stops permanently.
pub(crate) const QUARANTINES: &str = "a diverged member is quarantined";
/// A store over its quota accepts writes again after a delete and a compaction.
pub(crate) const FREES_QUOTA: &str = "compaction frees the quota";
/// A write that carries the term of a former leader lease is rejected.
pub(crate) const FENCES: &str = "deposed leaders are fenced";
/// The run neither deadlocks, livelocks nor panics outside a member.
pub(crate) const FINISHES: &str = "the run finishes";

/// Returns a violation of `rule`.
pub(crate) fn violation(rule: &str, what: impl Into<String>, detail: impl Into<String>) -> Finding {
    Finding::new(rule, "", Verdict::violation(what, detail))
}
