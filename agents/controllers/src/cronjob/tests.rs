//! Tests of the CronJob controller.

use super::*;

const CREATED: &str = "2026-01-01T00:00:30Z";

fn cron_job(spec: Value, status: Value) -> CronJob {
    let mut object = json!({
        "metadata": {"name": "tick", "namespace": "ns", "uid": "c", "creationTimestamp": CREATED},
        "spec": {
            "schedule": "*/5 * * * *", "concurrencyPolicy": "Allow",
            "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1,
            "jobTemplate": {"metadata": {"labels": {"l": "1"}}, "spec": {"template": {"spec": {"containers": []}}}},
        },
        "status": status,
    });
    for (key, value) in spec.as_object().into_iter().flatten() {
        object["spec"][key] = value.clone();
    }
    serde_json::from_value(object).expect("valid CronJob")
}

fn job(name: &str, started: &str, condition: Option<&str>) -> Arc<Job> {
    let mut object = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name,
            "ownerReferences": [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "tick", "uid": "c",
                "controller": true}]},
        "status": {"startTime": started},
    });
    if let Some(condition) = condition {
        object["status"]["conditions"] = json!([{"type": condition, "status": "True"}]);
        object["status"]["completionTime"] = json!(started);
    } else {
        object["metadata"]["annotations"] = json!({SCHEDULED: started});
    }
    Arc::new(serde_json::from_value(object).expect("valid Job"))
}

/// Summarizes a plan: events by reason, creations and deletions by name.
fn summarize(planned: &Plan) -> Vec<String> {
    let descriptions = planned.actions.iter().filter_map(|action| match action {
        Action::Event { reason, .. } => Some((*reason).to_owned()),
        Action::CreateNew { object, .. } => Some(format!("+{}", object["metadata"]["name"].as_str()?)),
        Action::Delete { target, .. } => Some(format!("-{}", target.name)),
        _ => None,
    });
    descriptions.collect()
}

fn check(spec: Value, status: Value, jobs: Vec<Arc<Job>>, now: &str, expected: &[&str]) -> Plan {
    let cron_job = cron_job(spec, status);
    let planned = plan(&View { cron_job: &cron_job, jobs, now: now.parse().expect("valid timestamp") });
    assert_eq!(summarize(&planned), expected);
    planned
}

fn minutes(time: &str) -> String {
    let time: Timestamp = time.parse().expect("valid timestamp");
    format!("tick-{}", time.as_second() / 60)
}

fn active(name: &str) -> Value {
    json!({"active": [{"kind": "Job", "name": name, "uid": name}]})
}

#[test]
fn job_is_created_at_the_scheduled_time() {
    let planned = check(json!({}), json!({}), vec![], "2026-01-01T00:04:59Z", &[]);
    assert_eq!(planned.requeue_after, Some(Duration::from_millis(1100)));
    let name = minutes("2026-01-01T00:05:00Z");
    let planned = check(json!({}), json!({}), vec![], "2026-01-01T00:05:00.2Z", &[&format!("+{name}")]);
    let [Action::CreateNew { object, .. }] = &planned.actions[..] else { panic!("{planned:?}") };
    assert_eq!(object["metadata"]["annotations"], json!({SCHEDULED: "2026-01-01T00:05:00Z"}));
    assert_eq!(object["metadata"]["labels"], json!({"l": "1"}));
    assert_eq!(object["metadata"]["ownerReferences"][0]["kind"], "CronJob");
    let last = json!({"lastScheduleTime": "2026-01-01T00:05:00Z"});
    check(json!({}), last, vec![], "2026-01-01T00:06:00Z", &[]);
    check(json!({"suspend": true}), json!({}), vec![], "2026-01-01T00:06:00Z", &[]);
}

#[test]
fn schedule_uses_the_time_zone() {
    let spec = json!({"schedule": "0 9 * * *", "timeZone": "Asia/Tokyo"});
    let name = minutes("2026-01-02T00:00:00Z");
    let planned = check(spec, json!({}), vec![], "2026-01-02T00:00:01Z", &[&format!("+{name}")]);
    let [Action::CreateNew { object, .. }] = &planned.actions[..] else { panic!("{planned:?}") };
    assert_eq!(object["metadata"]["annotations"][SCHEDULED], "2026-01-02T09:00:00+09:00");
    check(json!({"timeZone": "No/Where"}), json!({}), vec![], "2026-01-02T00:00:01Z", &["UnknownTimeZone"]);
    check(json!({"schedule": "often"}), json!({}), vec![], "2026-01-02T00:00:01Z", &["UnparseableSchedule"]);
}

#[test]
fn only_the_latest_missed_time_starts_a_job() {
    let name = minutes("2026-01-01T01:20:00Z");
    check(json!({}), json!({}), vec![], "2026-01-01T01:22:00Z", &[&format!("+{name}")]);
    let name = minutes("2026-01-02T01:20:00Z");
    let expected = &["TooManyMissedTimes", &format!("+{name}")];
    check(json!({}), json!({}), vec![], "2026-01-02T01:22:00Z", expected);
    // Times before the starting deadline are not counted as missed.
    let deadline = json!({"startingDeadlineSeconds": 60});
    check(deadline.clone(), json!({}), vec![], "2026-01-02T01:22:00Z", &[]);
    let expected = &[format!("+{name}")];
    check(deadline, json!({}), vec![], "2026-01-02T01:20:30Z", &[expected[0].as_str()]);
}

#[test]
fn concurrency_policy_applies_to_active_jobs() {
    let before = minutes("2026-01-01T00:05:00Z");
    let jobs = || vec![job(&before, "2026-01-01T00:05:00Z", None)];
    let mut status = active(&before);
    status["lastScheduleTime"] = json!("2026-01-01T00:05:00Z");
    let (new, old) = (format!("+{}", minutes("2026-01-01T00:10:00Z")), format!("-{before}"));
    let check = |policy: &str, expected: &[&str]| {
        let spec = json!({"concurrencyPolicy": policy});
        check(spec, status.clone(), jobs(), "2026-01-01T00:10:01Z", expected)
    };
    check("Allow", &[&new]);
    check("Forbid", &["JobAlreadyActive"]);
    let planned = check("Replace", &[&old, &new]);
    let Some(Action::Update { object, .. }) = planned.actions.first() else { panic!("{planned:?}") };
    assert_eq!(object["status"]["active"], Value::Null, "replaced Jobs must leave the active list");
}

#[test]
fn schedule_time_is_recorded_for_a_job_that_was_never_seen_running() {
    let time = "2026-01-01T00:05:00Z";
    let mut finished = job(&minutes(time), time, Some("Complete"));
    Arc::make_mut(&mut finished).metadata.annotations =
        Some([(SCHEDULED.to_owned(), time.to_owned())].into());
    let planned = check(json!({}), json!({}), vec![finished], "2026-01-01T00:06:00Z", &[]);
    let [Action::Update { object, .. }] = &planned.actions[..] else { panic!("{planned:?}") };
    check(json!({}), object["status"].clone(), vec![], "2026-01-01T00:07:00Z", &[]);
}

#[test]
fn status_tracks_active_and_finished_jobs() {
    let name = minutes("2026-01-01T00:05:00Z");
    let jobs = vec![job(&name, "2026-01-01T00:05:00Z", None)];
    let planned = check(json!({}), json!({}), jobs, "2026-01-01T00:06:00Z", &[]);
    let [Action::Update { object, .. }] = &planned.actions[..] else { panic!("{planned:?}") };
    assert_eq!(object["status"]["active"][0]["name"], json!(name));
    assert_eq!(object["status"]["lastScheduleTime"], "2026-01-01T00:05:00Z");
    let mut status = active(&name);
    status["lastScheduleTime"] = json!("2026-01-01T00:05:00Z");
    let finished = vec![job(&name, "2026-01-01T00:05:00Z", Some("Complete"))];
    let planned = check(json!({}), status.clone(), finished, "2026-01-01T00:06:00Z", &["SawCompletedJob"]);
    let Some(Action::Update { object, .. }) = planned.actions.first() else { panic!("{planned:?}") };
    assert_eq!(
        object["status"],
        json!({"lastScheduleTime": "2026-01-01T00:05:00Z", "lastSuccessfulTime": "2026-01-01T00:05:00Z"})
    );
    check(json!({}), status, vec![], "2026-01-01T00:06:00Z", &["MissingJob"]);
}

#[test]
fn jobs_beyond_history_limits_are_deleted() {
    let jobs = vec![
        job("s1", "2026-01-01T00:01:00Z", Some("Complete")),
        job("s2", "2026-01-01T00:02:00Z", Some("Complete")),
        job("s3", "2026-01-01T00:03:00Z", Some("Complete")),
        job("f1", "2026-01-01T00:01:00Z", Some("Failed")),
        job("f2", "2026-01-01T00:02:00Z", Some("Failed")),
    ];
    let spec = json!({"successfulJobsHistoryLimit": 1, "suspend": true});
    check(spec, json!({}), jobs, "2026-01-01T00:04:00Z", &["-s1", "-s2", "-f1"]);
}
