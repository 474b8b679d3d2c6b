//! Turns a drill's expectations into findings. This module only decides.

use std::time::Duration;

use anyhow::Result;
use checker::{Finding, History, ProbeSample, Tenure, Verdict, probes, starvation, tenures};

use super::holders::PodRun;
use crate::file::spec::{Expectation, Failures, NeverTwo};

pub(super) fn judge_probes(history: &mut History, expectations: &[Expectation]) {
    for expectation in expectations {
        let finding = match expectation {
            Expectation::Downtime(rule) => probes::check_downtime(history, &rule.probe, rule.at_most.0),
            Expectation::Failures(rule) => judge_failures(history, rule),
            Expectation::NeverTwo(_) => continue,
        };
        history.findings.push(finding);
    }
}

fn judge_failures(history: &History, rule: &Failures) -> Finding {
    let Failures { probe, at_most_percent } = rule;
    let samples = history.probes.get(probe).map_or(&[][..], Vec::as_slice);
    let is_starved = |sample: &ProbeSample| {
        history
            .starvation
            .iter()
            .any(|starved| starved.from < sample.returned && sample.called < starved.until)
    };
    // An attempt counts until the next one starts. Timeouts slow the probe down, so counting attempts would flatter.
    let (mut total, mut failed, mut blamed) = (0, 0, 0);
    for (index, sample) in samples.iter().enumerate() {
        let length = samples.get(index + 1).map_or(sample.returned, |next| next.called) - sample.called;
        total += length;
        if sample.error.is_some() {
            failed += length;
            blamed += if is_starved(sample) { 0 } else { length };
        }
    }
    let allowed = total * u64::from(*at_most_percent) / 100;
    let evidence = format!("failed for {:.1} of {:.1} s", failed as f64 / 1e9, total as f64 / 1e9);
    let verdict = if samples.is_empty() {
        Verdict::unknown(format!("{probe} was never probed"))
    } else if blamed > allowed {
        let first_error = samples.iter().find_map(|sample| sample.error.clone());
        Verdict::violation(format!("{probe}: {evidence}"), first_error.unwrap_or_default())
    } else if failed > allowed {
        Verdict::unknown(format!(
            "{probe}: {evidence}, but this host was starved; run it again on an idle host"
        ))
    } else {
        Verdict::Pass
    };
    Finding::new(format!("{probe} fails at most {at_most_percent} % of the time"), evidence, verdict)
}

/// Judges the pods of one `neverTwo`, which were observed until `end`.
pub(super) fn judge_holders(history: &mut History, rule: &NeverTwo, runs: Result<Vec<PodRun>>, end: u64) {
    let (subject, mut title) = match (&rule.pods, &rule.records) {
        (Some(labels), _) => (labels.to_string(), format!("never two pods with {labels}")),
        (_, Some(path)) => (path.display().to_string(), format!("never two writers of {}", path.display())),
        (None, None) => return,
    };
    if rule.per_name {
        title += " under one name";
    }
    let mut runs = match runs {
        Ok(runs) => runs,
        Err(error) => {
            return history.findings.push(Finding::new(title, "", Verdict::unknown(error.to_string())));
        }
    };
    runs.sort_by_key(|run| run.time.start);
    let mut held = Vec::new();
    for (number, run) in (1..).zip(&runs) {
        held.push(Tenure {
            identity: if rule.per_name { run.name.clone() } else { subject.clone() },
            holder: format!("pod {number} on {}", run.worker),
            from: run.time.start,
            until: run.time.end,
        });
    }
    if let Some(reason) = &rule.fails_because {
        history.expected_violations.insert(title.clone(), reason.clone());
    }
    history.findings.push(Finding::new(title, format!("pods seen: {}", held.len()), tenures::check(&held)));
    history.tenures.extend(held);
    if let Some(limit) = rule.replaced_within {
        let finding = judge_replacements(history, rule, &runs, limit.0, end);
        history.findings.push(finding);
    }
}

/// Times each pod's successor from the first fault of the pod's worker. `runs` are in the order of their start.
fn judge_replacements(
    history: &History,
    rule: &NeverTwo,
    runs: &[PodRun],
    limit: Duration,
    end: u64,
) -> Finding {
    let mut verdict = Verdict::Pass;
    let mut times = Vec::new();
    for (index, run) in runs.iter().enumerate() {
        let successor = runs[index + 1..].iter().find(|next| !rule.per_name || next.name == run.name);
        let until = successor.map_or(end, |next| next.time.start);
        let mut faults = history.faults.iter().filter(|fault| fault.workers.contains(&run.worker));
        let Some(fault) = faults.find(|fault| (run.time.start..until).contains(&fault.from)) else {
            continue;
        };
        let taken = Duration::from_nanos(until - fault.from);
        let time = format!(
            "{} after {:.2} s",
            if successor.is_some() { "replaced" } else { "not replaced" },
            taken.as_secs_f64()
        );
        let what = format!("{} on {} was {time}", run.name, run.worker);
        if taken > limit {
            let violation = Verdict::violation(what, &fault.description);
            verdict =
                verdict.and(|| starvation::missed_deadline(history, fault.from..until, limit, violation));
        } else if successor.is_none() {
            verdict = verdict.and(|| Verdict::unknown(format!("{what}, when the drill ended")));
        }
        times.push(time);
    }
    if times.is_empty() {
        verdict = Verdict::unknown("no fault hit the worker of a pod that was to be replaced");
    }
    Finding::new(
        format!("a replacement runs within {} s of the fault", limit.as_secs_f64()),
        times.join(", "),
        verdict,
    )
}

#[cfg(test)]
mod tests {
    use checker::Starvation;

    use super::*;

    #[test]
    fn too_many_failures_are_a_violation_unless_the_host_was_starved() {
        let sample = |called| ProbeSample {
            called,
            returned: called + 1,
            error: (called == 2).then(|| "refused".to_owned()),
        };
        let mut history = History::default();
        history.probes.insert("web".to_owned(), [0, 1, 2, 4, 7].map(sample).into());
        let verdict = |history: &History, at_most_percent| {
            judge_failures(history, &Failures { probe: "web".to_owned(), at_most_percent }).verdict.name()
        };
        assert_eq!(verdict(&history, 25), "pass");
        assert_eq!(verdict(&history, 24), "violation");
        history.starvation.push(Starvation { resource: "CPU".to_owned(), from: 1, until: 3 });
        assert_eq!(verdict(&history, 24), "unknown");
    }
}
