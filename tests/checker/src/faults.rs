//! Rules about faults: a minority acknowledges nothing, and a remaining quorum keeps serving.

use std::ops::Range;
use std::time::Duration;

use crate::history::{Action, Fault, History, Operation};
use crate::starvation;
use crate::verdict::{Finding, Highlight, Verdict};

const SECOND: u64 = 1_000_000_000;
/// Steady service lasts at least this long, which is several election timeouts: a cluster that changes its leader
/// all the time also acknowledges a write now and then.
const STEADY_LENGTH_MIN: u64 = 2 * SECOND;
/// The least number of writes in steady service, and the longest time between two of them.
const STEADY_WRITES_MIN: usize = 10;
const STEADY_GAP_MAX: u64 = SECOND;
/// The longest that a quorum may stop again after it has served during a fault. It allows for a few elections on a
/// loaded host.
const STALL_MAX: u64 = 10 * SECOND;

/// Returns whether writes that were acknowledged at `times`, in nanoseconds and in any order, include two seconds of
/// steady service. A harness holds a fault until they do.
pub fn is_steady(times: &[u64]) -> bool {
    let mut times = times.to_vec();
    times.sort_unstable();
    times
        .chunk_by(|earlier, later| later - earlier <= STEADY_GAP_MAX)
        .any(|run| run.len() >= STEADY_WRITES_MIN && run[run.len() - 1] - run[0] >= STEADY_LENGTH_MIN)
}

/// Returns the verdicts on the faults that the rules apply to.
pub fn findings(history: &History) -> Vec<Finding> {
    let mut findings = Vec::new();
    if history.faults.iter().any(|fault| !fault.minority.is_empty()) {
        findings.push(minority_is_silent(history));
    }
    if history.faults.iter().any(|fault| fault.must_serve) {
        findings.push(majority_serves(history));
    }
    findings
}

/// Returns the time from healing `fault` until every member served, unless a later fault prolonged it.
pub fn recovery(history: &History, fault: &Fault) -> Option<Range<u64>> {
    let recovered = fault.recovered?;
    let prolongs =
        |other: &Fault| other.recovered.is_some() && other.from < recovered && other.until > fault.until;
    if history.faults.iter().any(prolongs) { None } else { Some(fault.until..recovered) }
}

fn invoked_during<'a>(history: &'a History, fault: &'a Fault) -> impl Iterator<Item = &'a Operation> {
    history.requests().iter().filter(|operation| (fault.from..fault.until).contains(&operation.called))
}

fn is_completed_during(operation: &Operation, fault: &Fault) -> bool {
    operation.is_acknowledged() && operation.returned.is_some_and(|returned| returned <= fault.until)
}

fn highlight(fault: &Fault) -> Highlight {
    Highlight {
        actor: "nemesis".to_owned(),
        from: fault.from,
        until: Some(fault.until),
        text: fault.description.clone(),
    }
}

/// Reads need a quorum too, so a partitioned leader must not serve them even while its lease is still valid.
fn minority_is_silent(history: &History) -> Finding {
    let needs_quorum = |operation: &&Operation| {
        !matches!(
            operation.action,
            Action::Read { linearizable: false, .. } | Action::Read { at: Some(_), .. }
        )
    };
    let (mut verdict, mut total) = (Verdict::Pass, 0);
    for fault in &history.faults {
        for member in &fault.minority {
            let name = history.member_name(*member);
            let sent = invoked_during(history, fault).filter(needs_quorum);
            let sent: Vec<&Operation> =
                sent.filter(|sent| history.clients.get(&sent.client) == Some(member)).collect();
            total += sent.len();
            verdict = verdict.and(|| match sent.iter().find(|sent| is_completed_during(sent, fault)) {
                Some(operation) => Verdict::violation_by(
                    format!("{name} acknowledged a request while partitioned from the majority"),
                    [highlight(fault), operation.highlight()],
                ),
                None if sent.is_empty() => {
                    Verdict::unknown(format!("{name} got no request during: {}", fault.description))
                }
                None => Verdict::Pass,
            });
        }
    }
    Finding::new("the minority acknowledges nothing", format!("{total} requests to a minority"), verdict)
}

fn majority_serves(history: &History) -> Finding {
    let (mut verdict, mut total) = (Verdict::Pass, 0);
    for fault in history.faults.iter().filter(|fault| fault.must_serve) {
        let is_outside = |operation: &&Operation| {
            history.clients.get(&operation.client).is_none_or(|member| !fault.minority.contains(member))
        };
        let writes = invoked_during(history, fault).filter(is_outside);
        let writes: Vec<&Operation> = writes
            .filter(|sent| matches!(&sent.action, Action::Txn { writes, .. } if !writes.is_empty()))
            .collect();
        let served = writes.iter().filter(|write| is_completed_during(write, fault));
        let mut served: Vec<u64> = served.filter_map(|write| write.returned).collect();
        served.sort_unstable();
        total += served.len();
        verdict = verdict.and(|| judge_service(history, fault, &writes, &served));
    }
    Finding::new("the majority serves", format!("{total} writes during faults"), verdict)
}

/// Judges the `writes` that the majority got during a fault. `served` has the times of the acknowledgments, in order.
fn judge_service(history: &History, fault: &Fault, writes: &[&Operation], served: &[u64]) -> Verdict {
    let Some(last) = writes.last() else {
        return Verdict::unknown(format!("the majority got no write during: {}", fault.description));
    };
    let violation = |what: String, write: &Operation, waited: Range<u64>| {
        let what = format!("a quorum remained but {what}");
        let violation = Verdict::violation_by(what, [highlight(fault), write.highlight()]);
        starvation::missed_deadline(history, waited, Duration::from_nanos(STALL_MAX), violation)
    };
    if served.is_empty() {
        return violation("acknowledged no write".to_owned(), last, fault.from..fault.until);
    }
    let ends = served.iter().skip(1).chain([&fault.until]);
    for (from, until) in served.iter().zip(ends).filter(|(from, until)| *until - *from > STALL_MAX) {
        // A pause of the clients is none of the store.
        let is_late = |write: &&&Operation| (from + STALL_MAX..*until).contains(&write.called);
        if let Some(write) = writes.iter().find(is_late).filter(|write| !is_completed_during(write, fault)) {
            return violation(
                format!("stopped acknowledging writes for {} s", (until - from) / SECOND),
                write,
                *from..*until,
            );
        }
    }
    if is_steady(served) {
        return Verdict::Pass;
    }
    let failed = writes.iter().rfind(|write| !write.is_acknowledged());
    match failed {
        Some(failed) if fault.until - fault.from > STALL_MAX => violation(
            format!("never served steadily: it acknowledged {} of {} writes", served.len(), writes.len()),
            failed,
            fault.from..fault.until,
        ),
        _ => Verdict::unknown(format!(
            "too few writes show that the majority served during: {}",
            fault.description
        )),
    }
}
