//! A consistency checker for store histories, comparable to Porcupine and etcd's `tests/robustness/validate`.
//!
//! A [`History`] records client operations with their timing, watch events, member state and leader lease
//! claims. [`check`] decides whether a correct store could have produced it. Reads and writes are checked in
//! three independent ways:
//! - [`witness`] verifies the order implied by the returned revisions, which is fast for any history size.
//! - [`registers`] searches for a linearization of each key with [`wgl`], without trusting revisions.
//! - [`watches`] compares the delivered events with the ground truth in [`replay`].
//!
//! Further rules apply to what a history happens to record: [`cycles`] and [`sets`] to transactions, [`faults`]
//! to partitions, [`store_leases`] to expiry and [`pods`] to controllers. [`import`] reads the histories of
//! Jepsen and Porcupine. Harnesses judge applications with [`probes`] and [`tenures`], and deadlines with [`starvation`].
//! [`controllers`] judges a user's controller, and [`cluster`] and [`convergence`] a simulated cluster.
//!
//! # Invariants
//! - The checker links no store code and derives its rules from the store's guarantees, so that it cannot
//!   share a bug with the store.
//! - Verdicts are deterministic. [`Verdict::Unknown`] is not a pass, and a history without an acknowledged
//!   operation, or in which nothing was read or watched, is unknown.
//!
//! # Non-goals
//! Running workloads (see the `sim` and `drill` crates), and transactions that span several revisions.

pub mod availability;
pub mod cluster;
pub mod controllers;
pub mod convergence;
pub mod cycles;
mod edn;
pub mod faults;
pub mod history;
pub mod import;
pub mod key_history;
mod matching;
pub mod members;
pub mod overload;
pub mod pods;
pub mod probes;
pub mod registers;
pub mod replay;
mod serial_order;
pub mod sets;
pub mod starvation;
pub mod store_leases;
pub mod store_outage;
pub mod tenures;
pub mod verdict;
pub mod watches;
pub mod wgl;
pub mod witness;

pub use history::{
    Action, Condition, Fault, Health, History, KeyChange, KeyHistoryLog, Kv, LeaseClaim, Note, Operation,
    Outcome, PodChange, PodEvent, ProbeSample, ReplicaSample, Span, Starvation, StateChange, Status, Step,
    StoreLease, Subject, Tenure, Transaction, WatchEvent, WatchItem, WatchLog, Write,
};
pub use replay::Replay;
pub use verdict::{Finding, Highlight, Verdict};

/// The search budget per key, in steps. Exceeding it yields an unknown verdict.
pub const STEPS_MAX: u64 = 20_000_000;

/// Why a history of writes alone gets no verdict: a store that discards them all could have produced it.
const NO_READS: &str = "the history contains no acknowledged read, so nothing shows that a write took effect";

/// Checks a history against all rules.
pub fn check(history: &History) -> Verdict {
    Verdict::of(&findings(history))
}

/// Returns the verdict on every rule that the history has evidence for.
pub fn findings(history: &History) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut rule = |rule: &str, count: usize, unit: &str, check: &dyn Fn() -> Verdict| {
        if count > 0 {
            findings.push(Finding::new(rule, format!("{count} {unit}"), check()));
        }
    };
    let History {
        operations,
        by_value,
        watches,
        lease_claims,
        leaderships,
        replicas,
        transactions,
        sets,
        ..
    } = history;
    let replay = Replay::build(history);
    let with_replay = |check: &dyn Fn(&Replay) -> Verdict| replay.as_ref().map_or_else(Verdict::clone, check);
    let acknowledged = history.requests().iter().filter(|operation| operation.is_acknowledged()).count();
    let committed = |all: &[Transaction]| all.iter().filter(|txn| txn.status == Status::Committed).count();

    rule("leader leases never overlap", lease_claims.len(), "claims", &|| {
        members::check_leases(lease_claims)
    });
    rule("each term has one leader", leaderships.len(), "leaderships", &|| members::check_terms(leaderships));
    rule("replicas agree", replicas.len(), "state hashes", &|| members::check_replicas(replicas));
    rule(
        "reads and writes are linearizable",
        history.requests().len(),
        &format!("operations, {acknowledged} acknowledged"),
        &|| {
            // A write that no watch delivered may still have taken effect, unless the watches saw the whole run.
            let complete = replay.as_ref().ok().filter(|_| history.final_revision.is_some());
            let by_revision = match &replay {
                Ok(_) if operations.is_empty() && watches.is_empty() => Verdict::Pass,
                Ok(replay) => witness::check(history, replay),
                Err(verdict) => verdict.clone().and(|| witness::check_order(operations)),
            };
            by_revision
                .and(|| registers::check(operations, complete, STEPS_MAX))
                .and(|| registers::check(by_value, complete, STEPS_MAX))
                .and(|| registers::check_atomicity(by_value, operations, STEPS_MAX))
                .and(|| registers::check_origins(history.requests()))
        },
    );
    let responses: usize = watches.iter().map(|watch| watch.items.len()).sum();
    rule(
        "watches are ordered and gap-free",
        watches.len(),
        &format!("watches, {responses} responses"),
        &|| with_replay(&|replay| watches::check(watches, replay, history.compacted.unwrap_or(0))),
    );
    rule("key histories are complete", history.key_histories.len(), "queries", &|| {
        with_replay(&|replay| key_history::check(history, replay))
    });
    rule("transactions are strictly serializable", transactions.len(), "transactions", &|| {
        cycles::check(transactions)
    });
    rule(sets::RULE, sets.len(), "adds and reads", &|| sets::check(sets));
    rule("store leases expire on time", history.store_leases.len(), "leases", &|| {
        store_leases::check(history)
    });
    let created = history.pod_events.iter().filter(|event| matches!(event.change, PodChange::Created(_)));
    rule("no pod is created twice", created.count(), "pods", &|| pods::check(&history.pod_events));
    findings.extend(faults::findings(history));
    findings.extend(history.findings.iter().cloned());
    if acknowledged + committed(transactions) + committed(sets) == 0 {
        let verdict = Verdict::unknown("the history contains no acknowledged operation");
        findings.push(Finding::new("the run did enough to judge", "no acknowledged operation", verdict));
    } else if !has_reads(history) {
        findings.push(Finding::new("the run did enough to judge", "no read", Verdict::unknown(NO_READS)));
    }
    findings
}

/// Returns whether a client got any data back, through a read or a watch.
fn has_reads(history: &History) -> bool {
    let is_read = |step: &Step| matches!(step, Step::Read(..) | Step::ReadAll(..));
    let mut transactions = history.transactions.iter().chain(&history.sets);
    let mut responses = history.watches.iter().flat_map(|watch| &watch.items);
    history.requests().iter().any(|operation| matches!(operation.outcome, Outcome::Read { .. }))
        || transactions.any(|txn| txn.status == Status::Committed && txn.steps.iter().any(is_read))
        || responses.any(|item| matches!(item, WatchItem::Events { .. }))
}
