//! Validation of a Job's status, which other controllers may write (KEP-4368). The upstream counterpart is
//! `ValidateJobStatusUpdate` in `pkg/apis/batch/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors};

use super::policies::parse_indexes;
use crate::field_ref::FieldRef;

/// A broken rule: the field, whether it is missing rather than invalid, and the detail.
type Violation = (&'static str, bool, &'static str);

/// Validates a status update. A rule that the old status already broke is not enforced.
pub(crate) fn validate_job_status_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let status = new.get("status");
    for counter in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(counter).non_negative(errors);
    }
    let tolerated = violations(old);
    for (field, is_missing, detail) in violations(new).into_iter().filter(|found| !tolerated.contains(found))
    {
        if is_missing {
            status.get(field).required(errors, detail)
        } else {
            status.get(field).invalid(errors, detail)
        }
    }
    validate_indexes(new, old, errors);
    validate_progress(new, old, errors);
    let mut seen = BTreeSet::new();
    for uid in ["succeeded", "failed"]
        .into_iter()
        .flat_map(|name| status.get2("uncountedTerminatedPods", name).items())
    {
        if uid.is_zero() {
            uid.invalid(errors, "must not be empty");
        } else if !seen.insert(uid.text()) {
            uid.duplicate(errors);
        }
    }
    for terminal in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if old.has_condition(terminal) && !new.has_condition(terminal) {
            status
                .get("conditions")
                .invalid(errors, &format!("cannot disable the terminal {terminal}=True condition"));
        }
    }
    if !old.get2("status", "completionTime").is_absent() && !status.get("completionTime").is_absent() {
        status.get("completionTime").require_unchanged(&old.get2("status", "completionTime"), errors);
    }
}

/// Requires changed lists of indexes to be well-formed and disjoint.
fn validate_indexes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (spec, status) = (new.get("spec"), new.get("status"));
    let is_changed = |name: &str| status.get(name).value != old.get2("status", name).value;
    let (completed, failed) = (status.get("completedIndexes"), status.get("failedIndexes"));
    if is_changed("completedIndexes")
        && !completed.is_zero()
        && spec.get("completionMode").text() != "Indexed"
    {
        completed.invalid(errors, "cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if is_changed("failedIndexes") && !failed.is_absent() && spec.get("backoffLimitPerIndex").is_absent() {
        failed.invalid(errors, "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    let fields = ["completedIndexes", "failedIndexes"];
    let Some(completions) = spec.get("completions").int().filter(|_| fields.into_iter().any(is_changed))
    else {
        return;
    };
    let mut intervals = Vec::new();
    for name in fields {
        match parse_indexes(status.get(name).text(), completions) {
            Ok(parsed) => intervals.extend(parsed),
            Err(reason) if is_changed(name) => {
                status.get(name).invalid(errors, &format!("error parsing {name}: {reason}"))
            }
            Err(_) => {}
        }
    }
    intervals.sort_unstable();
    if let Some(pair) = intervals.windows(2).find(|pair| pair[1].0 <= pair[0].1) {
        failed
            .invalid(errors, &format!("failedIndexes and completedIndexes overlap at index: {}", pair[1].0));
    }
}

/// Rejects a status that takes back earlier progress.
fn validate_progress(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (spec, status, before) = (new.get("spec"), new.get("status"), old.get("status"));
    // Scaling down an elastic Indexed Job discards the indexes that it no longer has.
    let is_elastic = spec.get("completionMode").text() == "Indexed"
        && spec.get("completions").value == spec.get("parallelism").value;
    for name in ["failed", "succeeded"].into_iter().filter(|name| *name == "failed" || !is_elastic) {
        let count = status.get(name).int().unwrap_or(0);
        if count < before.get(name).int().unwrap_or(0) {
            errors.push(FieldError::invalid(
                &status.path.child(name),
                count,
                format!("cannot decrease the {name} counter"),
            ));
        }
    }
    let (start, started) = (status.get("startTime"), before.get("startTime"));
    let may_restart = spec.get("suspend").is_true() || old.has_condition("Suspended");
    if !started.is_absent() && start.value != started.value && !may_restart {
        start.invalid(errors, "field is immutable for unsuspended job once set");
    }
}

fn violations(job: &FieldRef<'_>) -> Vec<Violation> {
    let status = job.get("status");
    let count = |name: &str| status.get(name).int().unwrap_or(0);
    let (is_complete, is_failed) = (job.has_condition("Complete"), job.has_condition("Failed"));
    let is_finished = is_complete || is_failed;
    let has_completion_time = !status.get("completionTime").is_absent();
    let never_starts =
        job.get2("spec", "suspend").is_true() && job.get2("spec", "completions").int() == Some(0);
    let invalid = [
        (is_complete && is_failed, "conditions", "cannot set Complete=True and Failed=true conditions"),
        (
            is_complete && job.has_condition("FailureTarget"),
            "conditions",
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            is_failed && !job.has_condition("FailureTarget"),
            "conditions",
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            is_complete && !job.has_condition("SuccessCriteriaMet"),
            "conditions",
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            has_completion_time && !is_complete,
            "completionTime",
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (
            is_failed && job.has_condition("SuccessCriteriaMet"),
            "conditions",
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            job.has_condition("FailureTarget") && job.has_condition("SuccessCriteriaMet"),
            "conditions",
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
        (
            has_completion_time && status.get("completionTime").text() < status.get("startTime").text(),
            "completionTime",
            "must be equal to or after `startTime`",
        ),
        (
            is_finished && !status.get("uncountedTerminatedPods").is_zero(),
            "uncountedTerminatedPods",
            "must be empty for finished job",
        ),
        (is_finished && count("active") > 0, "active", "active>0 is invalid for finished job"),
        (is_finished && count("terminating") > 0, "terminating", "terminating>0 is invalid for finished job"),
        (count("ready") > count("active"), "ready", "cannot set more ready pods than active"),
    ];
    let missing = [
        (
            is_complete && !has_completion_time,
            "completionTime",
            "completionTime is required for Complete jobs",
        ),
        (
            is_finished && status.get("startTime").is_absent() && !never_starts,
            "startTime",
            "startTime is required for finished job",
        ),
    ];
    let all = invalid.map(|rule| (rule, false)).into_iter().chain(missing.map(|rule| (rule, true)));
    all.filter(|((is_broken, ..), _)| *is_broken)
        .map(|((_, field, detail), is_missing)| (field, is_missing, detail))
        .collect()
}
