//! The layouts of the kinds that run pods.

use apimachinery::json::{fields, go_text, items, text};
use serde_json::Value;

use super::page::{Page, joined, or_none, time};
use super::pod;
use crate::annotations::REVISION;
use crate::printers::event::age;
use crate::selection::selector_text;

fn count(object: &Value, field: &str) -> i64 {
    object["status"][field].as_i64().unwrap_or(0)
}

fn selector(page: &mut Page, label: &str, selector: &Value) {
    page.field(0, label, or_none(selector_text(selector)));
}

fn pods_and_template(page: &mut Page, object: &Value, pods: &[Value]) {
    let [running, waiting, succeeded, failed] = ["Running", "Pending", "Succeeded", "Failed"]
        .map(|phase| pods.iter().filter(|pod| pod["status"]["phase"] == phase).count());
    let counts = format!("{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed");
    page.field(0, "Pods Status", counts);
    pod::template(page, &object["spec"]["template"]);
}

pub(super) fn deployment(page: &mut Page, object: &Value, replica_sets: &[Value]) {
    let (metadata, spec) = (&object["metadata"], &object["spec"]);
    page.heading(metadata);
    page.time(0, "CreationTimestamp", &metadata["creationTimestamp"]);
    page.labels_and_annotations(metadata);
    page.field(0, "Selector", selector_text(&spec["selector"]));
    let [updated, total, available, unavailable] =
        ["updatedReplicas", "replicas", "availableReplicas", "unavailableReplicas"]
            .map(|field| count(object, field));
    let counts =
        format!("{updated} updated | {total} total | {available} available | {unavailable} unavailable");
    page.field(0, "Replicas", format_args!("{} desired | {counts}", spec["replicas"]));
    page.optional(0, "StrategyType", &spec["strategy"]["type"]);
    page.field(0, "MinReadySeconds", spec["minReadySeconds"].as_i64().unwrap_or(0));
    if let Some(rolling) = spec["strategy"].get("rollingUpdate") {
        let [unavailable, surge] = ["maxUnavailable", "maxSurge"].map(|field| go_text(&rolling[field]));
        let bounds = format!("{unavailable} max unavailable, {surge} max surge");
        page.field(0, "RollingUpdateStrategy", bounds);
    }
    pod::template(page, &spec["template"]);
    page.conditions(object, &["Type", "Status", "Reason"], 1);
    let revision = |it: &Value| it["metadata"]["annotations"][REVISION].clone();
    for (label, is_new) in [("OldReplicaSets", false), ("NewReplicaSet", true)] {
        let summaries =
            replica_sets.iter().filter(|it| (revision(it) == revision(object)) == is_new).map(|it| {
                let name = text(&it["metadata"]["name"]);
                format!("{name} ({}/{} replicas created)", count(it, "replicas"), it["spec"]["replicas"])
            });
        page.field(0, label, joined(summaries, ", "));
    }
}

pub(super) fn replica_set(page: &mut Page, object: &Value, pods: &[Value]) {
    page.heading(&object["metadata"]);
    selector(page, "Selector", &object["spec"]["selector"]);
    page.labels_and_annotations(&object["metadata"]);
    page.controller(object);
    let replicas = format!("{} current / {} desired", count(object, "replicas"), object["spec"]["replicas"]);
    page.field(0, "Replicas", replicas);
    pods_and_template(page, object, pods);
    page.conditions(object, &["Type", "Status", "Reason"], 1);
}

pub(super) fn stateful_set(page: &mut Page, object: &Value, pods: &[Value]) {
    let (metadata, spec) = (&object["metadata"], &object["spec"]);
    page.heading(metadata);
    page.time(0, "CreationTimestamp", &metadata["creationTimestamp"]);
    selector(page, "Selector", &spec["selector"]);
    page.labels_and_annotations(metadata);
    page.optional(0, "Service Name", &spec["serviceName"]);
    page.optional(0, "Pod Management Policy", &spec["podManagementPolicy"]);
    let replicas = format!("{} desired | {} total", spec["replicas"], count(object, "replicas"));
    page.field(0, "Replicas", replicas);
    page.optional(0, "Update Strategy", &spec["updateStrategy"]["type"]);
    page.optional(1, "Partition", &spec["updateStrategy"]["rollingUpdate"]["partition"]);
    page.optional(1, "MaxUnavailable", &spec["updateStrategy"]["rollingUpdate"]["maxUnavailable"]);
    if let Some(policy) = spec.get("persistentVolumeClaimRetentionPolicy") {
        page.line(0, "Persistent Volume Claim Retention Policy:");
        page.optional(1, "WhenDeleted", &policy["whenDeleted"]);
        page.optional(1, "WhenScaled", &policy["whenScaled"]);
    }
    pods_and_template(page, object, pods);
    let claims = items(&spec["volumeClaimTemplates"]);
    page.line(0, if claims.is_empty() { "Volume Claims:\t<none>" } else { "Volume Claims:" });
    for claim in claims {
        page.optional(1, "Name", &claim["metadata"]["name"]);
        page.field(1, "StorageClass", text(&claim["spec"]["storageClassName"]));
        page.labels(1, "Labels", &claim["metadata"]["labels"]);
        page.labels(1, "Annotations", &claim["metadata"]["annotations"]);
        page.field_or(1, "Capacity", &claim["spec"]["resources"]["requests"]["storage"], "<default>");
        page.field_or(1, "Access Modes", &claim["spec"]["accessModes"], "[]");
    }
}

pub(super) fn daemon_set(page: &mut Page, object: &Value, pods: &[Value]) {
    page.heading(&object["metadata"]);
    selector(page, "Selector", &object["spec"]["selector"]);
    selector(page, "Node-Selector", &object["spec"]["template"]["spec"]["nodeSelector"]);
    page.labels_and_annotations(&object["metadata"]);
    for (label, field) in [
        ("Desired Number of Nodes Scheduled", "desiredNumberScheduled"),
        ("Current Number of Nodes Scheduled", "currentNumberScheduled"),
        ("Number of Nodes Scheduled with Up-to-date Pods", "updatedNumberScheduled"),
        ("Number of Nodes Scheduled with Available Pods", "numberAvailable"),
        ("Number of Nodes Misscheduled", "numberMisscheduled"),
    ] {
        page.line(0, format_args!("{label}: {}", count(object, field)));
    }
    pods_and_template(page, object, pods);
}

fn seconds(value: &Value) -> Value {
    value.as_i64().map(|seconds| format!("{seconds}s")).into()
}

pub(super) fn job(page: &mut Page, object: &Value) {
    let (spec, status) = (&object["spec"], &object["status"]);
    page.heading(&object["metadata"]);
    selector(page, "Selector", &spec["selector"]);
    page.labels_and_annotations(&object["metadata"]);
    page.controller(object);
    page.optional(0, "Parallelism", &spec["parallelism"]);
    page.field_or(0, "Completions", &spec["completions"], "<unset>");
    page.optional(0, "Completion Mode", &spec["completionMode"]);
    page.optional(0, "Suspend", &spec["suspend"]);
    page.optional(0, "Backoff Limit", &spec["backoffLimit"]);
    page.optional(0, "TTL Seconds After Finished", &spec["ttlSecondsAfterFinished"]);
    page.time(0, "Start Time", &status["startTime"]);
    page.time(0, "Completed At", &status["completionTime"]);
    if let Ok(end) = text(&status["completionTime"]).parse() {
        page.field(0, "Duration", age(text(&status["startTime"]).parse().ok(), end));
    }
    page.optional(0, "Active Deadline Seconds", &seconds(&spec["activeDeadlineSeconds"]));
    let [active, ready, succeeded, failed] =
        ["active", "ready", "succeeded", "failed"].map(|field| count(object, field));
    let counts = format!("{active} Active ({ready} Ready) / {succeeded} Succeeded / {failed} Failed");
    page.field(0, "Pods Statuses", counts);
    if spec["completionMode"] == "Indexed" {
        page.field_or(0, "Completed Indexes", &status["completedIndexes"], "<none>");
    }
    pod::template(page, &spec["template"]);
}

pub(super) fn cron_job(page: &mut Page, object: &Value) {
    let (spec, status) = (&object["spec"], &object["status"]);
    let job = &spec["jobTemplate"]["spec"];
    page.metadata(object);
    page.optional(0, "Schedule", &spec["schedule"]);
    page.optional(0, "Concurrency Policy", &spec["concurrencyPolicy"]);
    page.boolean(0, "Suspend", &spec["suspend"]);
    for (label, value) in [
        ("Time Zone", &spec["timeZone"]),
        ("Successful Job History Limit", &spec["successfulJobsHistoryLimit"]),
        ("Failed Job History Limit", &spec["failedJobsHistoryLimit"]),
        ("Starting Deadline Seconds", &seconds(&spec["startingDeadlineSeconds"])),
        ("Selector", &job["selector"]),
        ("Parallelism", &job["parallelism"]),
        ("Completions", &job["completions"]),
    ] {
        page.field_or(0, label, value, "<unset>");
    }
    page.optional(0, "Active Deadline Seconds", &seconds(&job["activeDeadlineSeconds"]));
    pod::template(page, &job["template"]);
    page.field(0, "Last Schedule Time", time(&status["lastScheduleTime"]).as_deref().unwrap_or("<unset>"));
    let jobs = items(&status["active"]).iter().map(|job| go_text(&job["name"]));
    page.field(0, "Active Jobs", joined(jobs, ", "));
}

pub(super) fn autoscaler(page: &mut Page, object: &Value) {
    let spec = &object["spec"];
    let kind = text(&spec["scaleTargetRef"]["kind"]);
    page.metadata(object);
    page.time(0, "CreationTimestamp", &object["metadata"]["creationTimestamp"]);
    page.field(0, "Reference", format_args!("{kind}/{}", text(&spec["scaleTargetRef"]["name"])));
    page.field(0, "Metrics", "( current / target )");
    for (at, metric) in items(&spec["metrics"]).iter().enumerate() {
        for (source, wanted) in fields(metric).filter(|(_, it)| it.is_object()) {
            let mut label = match wanted["name"].as_str() {
                Some(resource) => format!("resource {resource} on pods"),
                None => format!("{} on {source}", wanted["metric"]["name"]),
            };
            if wanted["target"]["type"] == "Utilization" {
                label += "  (as a percentage of request)";
            }
            let current = &object["status"]["currentMetrics"][at][source]["current"];
            let target = metric_value(&wanted["target"]);
            page.field(1, &label, format_args!("{} / {target}", metric_value(current)));
        }
    }
    page.field_or(0, "Min replicas", &spec["minReplicas"], "<unset>");
    page.optional(0, "Max replicas", &spec["maxReplicas"]);
    if let Some(behavior) = spec.get("behavior") {
        page.line(0, "Behavior:");
        page.tree(1, behavior);
    }
    let [current, desired] = ["currentReplicas", "desiredReplicas"].map(|field| count(object, field));
    page.field(0, &format!("{kind} pods"), format_args!("{current} current / {desired} desired"));
    page.conditions(object, &["Type", "Status", "Reason", "Message"], 0);
}

fn metric_value(value: &Value) -> String {
    match (value["averageUtilization"].as_i64(), value["averageValue"].as_str().or(value["value"].as_str())) {
        (Some(percent), Some(amount)) => format!("{percent}% ({amount})"),
        (Some(percent), None) => format!("{percent}%"),
        (None, amount) => amount.unwrap_or("<unknown>").to_owned(),
    }
}
