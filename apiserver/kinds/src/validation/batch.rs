//! Jobs and CronJobs.

use apimachinery::{FieldError, FieldErrors, names};
use cron::Schedule;
use serde_json::Value;

use super::{job_policies, pod, workload};
use crate::Kind;
use crate::field_ref::FieldRef;
use crate::json::same;

/// A CronJob adds 11 characters to its name for the names of its Jobs, and those have at most 63.
const CRON_JOB_NAME_MAX: usize = 52;
const MANAGER_BYTES_MAX: usize = 63;
/// How many indexes may run or fail, and how many of a Job that has more than this.
const INDEXES_MAX: i64 = 100_000;
const INDEXES_MAX_OF_MANY: i64 = 10_000;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    if kind.gvk.kind == "CronJob" {
        cron_job(object, errors);
        let template = spec.get2("jobTemplate", "spec");
        job_spec(&template, errors);
        if !template.get("selector").is_absent() {
            template.get("selector").invalid(errors, "`selector` will be auto-generated");
        }
        if template.get("manualSelector").truth() {
            let path = &template.get("manualSelector").path;
            errors.push(FieldError::not_supported(path, true, &["nil", "false"]));
        }
        return;
    }
    job_spec(&spec, errors);
    pod_names(&object.get2("metadata", "name"), &spec, errors);
    let selector = spec.get("selector");
    if selector.is_absent() {
        selector.missing(errors, "");
    } else if let Some(parsed) = selector.selector(errors) {
        workload::matches_template(&parsed, &spec, errors);
    }
}

fn cron_job(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (name, spec) = (object.get2("metadata", "name"), object.get("spec"));
    if name.len() > CRON_JOB_NAME_MAX {
        name.invalid(errors, "must be no more than 52 characters");
    }
    let schedule = spec.get("schedule");
    if schedule.require(errors) {
        if schedule.text().contains("TZ") {
            schedule.invalid(errors, "cannot use TZ or CRON_TZ in schedule, use timeZone field instead");
        } else if let Err(error) = Schedule::parse(schedule.text()) {
            schedule.invalid(errors, &error.to_string());
        }
    }
    time_zone(&spec.get("timeZone"), errors);
    spec.get("concurrencyPolicy").require_one_of(errors, &["Allow", "Forbid", "Replace"]);
    for field in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        spec.get(field).not_negative(errors);
    }
}

fn time_zone(zone: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = zone.text();
    if zone.is_absent() {
        return;
    }
    if name.is_empty() {
        zone.invalid(errors, "timeZone must be nil or non-empty string");
    } else if name.eq_ignore_ascii_case("local") {
        let detail = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        zone.invalid(errors, detail);
    } else if cron::zone(name).is_none() {
        zone.invalid(errors, &format!("unknown time zone {name}"));
    }
}

fn job_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.get(field).not_negative(errors);
    }
    let per_index = spec.get("backoffLimitPerIndex");
    if !spec.get("maxFailedIndexes").is_absent() && per_index.is_absent() {
        per_index.missing(errors, "when maxFailedIndexes is specified");
    }
    let manager = spec.get("managedBy");
    if !manager.is_absent() {
        manager.require_named(errors, names::domain_prefixed_path);
        if manager.len() > MANAGER_BYTES_MAX {
            errors.push(FieldError::too_long(&manager.path, MANAGER_BYTES_MAX));
        }
    }
    let mode = spec.get("completionMode");
    mode.one_of(errors, &["NonIndexed", "Indexed"]);
    let indexed = mode.text() == "Indexed";
    if indexed {
        indexes(spec, errors);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if !spec.get(field).is_absent() {
                spec.get(field).invalid(errors, "requires indexed completion mode");
            }
        }
    }
    job_policies::failure(spec, errors);
    if indexed {
        job_policies::success(spec, errors);
    }
    job_policies::replacement(spec, errors);
    pod::template(&spec.get("template"), errors);
    let policy = spec.get("template").get2("spec", "restartPolicy");
    match policy.text() {
        "" | "Always" => policy.missing(errors, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if !spec.get("podFailurePolicy").is_absent() => {
            policy.invalid(errors, "only \"Never\" is supported when podFailurePolicy is specified");
        }
        "OnFailure" | "Never" => {}
        other => errors.push(FieldError::not_supported(&policy.path, other, &["OnFailure", "Never"])),
    }
}

/// The status of an Indexed Job lists indexes, so their number has bounds.
fn indexes(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (completions, parallelism, failed) =
        (spec.get("completions"), spec.get("parallelism"), spec.get("maxFailedIndexes"));
    let above = |place: &FieldRef<'_>, max: i64| place.int().is_some_and(|number| number > max);
    if completions.is_absent() {
        completions.missing(errors, "when completion mode is Indexed");
    }
    if above(&parallelism, INDEXES_MAX) {
        let detail = format!("must be less than or equal to {INDEXES_MAX} when completion mode is Indexed");
        parallelism.invalid(errors, &detail);
    }
    if completions.int().is_some_and(|count| above(&failed, count)) {
        failed.invalid(errors, "must be less than or equal to completions");
    }
    if above(&failed, INDEXES_MAX) {
        failed.invalid(errors, &format!("must be less than or equal to {INDEXES_MAX}"));
    }
    if above(&completions, INDEXES_MAX) && !spec.get("backoffLimitPerIndex").is_absent() {
        if failed.is_absent() {
            failed.missing(errors, &format!("must be specified when completions is above {INDEXES_MAX}"));
        }
        for place in [&parallelism, &failed].into_iter().filter(|place| above(place, INDEXES_MAX_OF_MANY)) {
            let detail = format!(
                "must be less than or equal to {INDEXES_MAX_OF_MANY} when completions are above {INDEXES_MAX} \
                 and used with backoff limit per index"
            );
            place.invalid(errors, &detail);
        }
    }
}

/// The Pod of the last index has the Job's name and the index as its host name.
fn pod_names(name: &FieldRef<'_>, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let last = spec.get("completions").int().unwrap_or(0) - 1;
    if spec.get("completionMode").text() != "Indexed" || last < 0 {
        return;
    }
    let host = format!("{}-{last}", name.text());
    if !names::dns1123_label(&host).is_empty() {
        name.invalid(errors, &format!("will not able to create pod with invalid DNS label: {host}"));
    }
}

/// Whether a Job is suspended and has no Pods yet, or none any more. Until it has, it is open how they are
/// labelled, where they will run and what they may take.
fn awaits_pods(job: &FieldRef<'_>) -> bool {
    let status = job.get("status");
    job.get2("spec", "suspend").truth()
        && status.get("active").is_zero()
        && (status.get("startTime").is_absent() || job.has_condition("Suspended"))
}

/// What is not open in the spec of a Job's Pods, even before there are any.
fn lasting(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let Some(fields) = spec.as_object_mut() else { return spec };
    for name in ["nodeSelector", "tolerations", "schedulingGates"] {
        fields.remove(name);
    }
    if let Some(affinity) = fields.get_mut("affinity").and_then(Value::as_object_mut) {
        affinity.remove("nodeAffinity");
    }
    for list in ["containers", "initContainers"] {
        let containers = fields.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter_map(Value::as_object_mut) {
            container.remove("resources");
        }
    }
    spec
}

pub(super) fn job_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get("spec"), old.get("spec"));
    let indexed = before.get("completionMode").text() == "Indexed";
    let (count, was) = (now.get("completions"), before.get("completions"));
    if !same(count.value, was.value) {
        if !indexed {
            count.unchanged(&was, errors);
        } else if count.value != now.get("parallelism").value {
            count.invalid(errors, "can only be modified in tandem with spec.parallelism");
        }
    }
    let (template, old_template) = (now.get("template"), before.get("template"));
    if !awaits_pods(old) {
        template.unchanged(&old_template, errors);
    } else if !same(&lasting(template.get("spec").value), &lasting(old_template.get("spec").value)) {
        template.get("spec").unchanged(&old_template.get("spec"), errors);
    }
    for field in [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ] {
        now.get(field).unchanged(&before.get(field), errors);
    }
}
