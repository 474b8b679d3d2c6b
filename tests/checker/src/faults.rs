//! Rules about faults: a minority acknowledges nothing, and a remaining quorum serves.

use crate::history::{Action, Fault, History, Operation};
use crate::verdict::{Finding, Highlight, Verdict};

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
        let writes: Vec<&Operation> =
            writes.filter(|sent| matches!(sent.action, Action::Txn { .. })).collect();
        let served = writes.iter().filter(|write| is_completed_during(write, fault)).count();
        total += served;
        verdict = verdict.and(|| match (writes.last(), served) {
            (None, _) => Verdict::unknown(format!("the majority got no write during: {}", fault.description)),
            (Some(last), 0) => Verdict::violation_by(
                "a quorum remained but acknowledged no write",
                [highlight(fault), last.highlight()],
            ),
            _ => Verdict::Pass,
        });
    }
    Finding::new("the majority serves", format!("{total} writes during faults"), verdict)
}
