//! Validation of a Job's status, which other controllers may write (KEP-4368). The upstream counterpart is
//! `ValidateJobStatusUpdate` in `pkg/apis/batch/validation`.

use apimachinery::FieldErrors;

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
    for terminal in ["Failed", "Complete", "FailureTarget"] {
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
