//! A consistency checker for store histories, comparable to Porcupine and etcd's `tests/robustness/validate`.
//!
//! A [`History`] records client operations with their timing, watch events, member state and leader lease
//! claims. [`check`] decides whether a correct store could have produced it. Reads and writes are checked in
//! three independent ways:
//! - [`witness`] verifies the order implied by the returned revisions, which is fast for any history size.
//! - [`registers`] searches for a linearization of each key with [`wgl`], without trusting revisions.
//! - [`watches`] compares the delivered events with the ground truth in [`replay`].
//!
//! # Invariants
//! - The checker links no store code and derives its rules from the store's guarantees, so that it cannot
//!   share a bug with the store.
//! - Verdicts are deterministic. [`Verdict::Unknown`] is not a pass.
//!
//! # Non-goals
//! Running workloads (see the `sim` and `drill` crates), and transactions that span several revisions.

pub mod history;
pub mod key_history;
pub mod members;
pub mod registers;
pub mod replay;
pub mod verdict;
pub mod watches;
pub mod wgl;
pub mod witness;

pub use history::{
    Action, Condition, History, KeyChange, KeyHistoryLog, Kv, LeaseClaim, Operation, Outcome, ReplicaSample,
    Span, WatchEvent, WatchItem, WatchLog, Write,
};
pub use replay::Replay;
pub use verdict::Verdict;

/// The search budget per key, in steps. Exceeding it yields an unknown verdict.
pub const STEPS_MAX: u64 = 2_000_000;

/// Checks a history against all rules.
pub fn check(history: &History) -> Verdict {
    let replay = match Replay::build(history) {
        Ok(replay) => replay,
        Err(verdict) => return verdict,
    };
    members::check_leases(&history.lease_claims)
        .and(|| members::check_replicas(&history.replicas))
        .and(|| witness::check(history, &replay))
        .and(|| watches::check(&history.watches, &replay))
        .and(|| key_history::check(history, &replay))
        .and(|| registers::check(&history.operations, Some(&replay), STEPS_MAX))
        .and(|| registers::check(&history.by_value, Some(&replay), STEPS_MAX))
}
