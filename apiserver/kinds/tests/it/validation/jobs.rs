//! Tests of the validation of Jobs, CronJobs and StatefulSet policies.

use serde_json::{Value, json};

use crate::support::{check, kind, pod, with_metadata};

fn job_spec(fields: Value) -> Value {
    let mut template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod()["spec"]});
    template["spec"]["restartPolicy"] = json!("Never");
    let mut spec = json!({ "template": template });
    for (name, value) in fields.as_object().cloned().unwrap_or_default() {
        spec[name] = value;
    }
    spec
}

#[track_caller]
fn check_job(fields: Value, expected: &[&str]) {
    check(kind("batch", "v1", "Job"), json!({"spec": job_spec(fields)}), expected);
}

#[test]
fn schedule_and_time_zone_are_validated() {
    let check = |schedule: &str, zone: Value, expected: &[&str]| {
        let spec =
            json!({"schedule": schedule, "timeZone": zone, "jobTemplate": {"spec": job_spec(json!({}))}});
        check(kind("batch", "v1", "CronJob"), json!({ "spec": spec }), expected);
    };
    check("0 9-17/2 * jan,Feb mon-fri", json!("Europe/Berlin"), &[]);
    check("@every 90s", Value::Null, &[]);
    check(
        "61 * * * *",
        json!("Europe/Atlantis"),
        &[
            "spec.schedule: Invalid value: \"61 * * * *\": end of range (61) above maximum (59): 61",
            "spec.timeZone: Invalid value: \"Europe/Atlantis\": unknown time zone Europe/Atlantis",
        ],
    );
    check(
        "TZ=UTC 0 0 * * *",
        json!("Local"),
        &[
            "spec.schedule: Invalid value: \"TZ=UTC 0 0 * * *\": cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
            "spec.timeZone: Invalid value: \"Local\": timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones",
        ],
    );
}

#[test]
fn indexed_job_limits_are_enforced() {
    check_job(json!({"completionMode": "Indexed", "completions": 3, "backoffLimitPerIndex": 1}), &[]);
    check_job(
        json!({"completionMode": "Indexed", "completions": 3, "parallelism": 100_001, "maxFailedIndexes": 4}),
        &[
            "spec.backoffLimitPerIndex: Required value: when maxFailedIndexes is specified",
            "spec.parallelism: Invalid value: 100001: must be less than or equal to 100000 when completion mode is Indexed",
            "spec.maxFailedIndexes: Invalid value: 4: must be less than or equal to completions",
        ],
    );
    check_job(
        json!({"completionMode": "Indexed", "completions": 100_001, "parallelism": 10_001, "backoffLimitPerIndex": 1}),
        &[
            "spec.maxFailedIndexes: Required value: must be specified when completions is above 100000",
            "spec.parallelism: Invalid value: 10001: must be less than or equal to 10000 when completions are above 100000 and used with backoff limit per index",
        ],
    );
}

#[test]
fn suspended_job_template_is_mutable_until_it_has_pods() {
    let job = kind("batch", "v1", "Job");
    let check = |status: Value, change: fn(&mut Value), expected: &[&str]| {
        let mut old = with_metadata(job, json!({"spec": job_spec(json!({"suspend": true}))}));
        job.prepare_for_create(&mut old);
        old["status"] = status;
        let mut new = old.clone();
        change(&mut new["spec"]["template"]);
        let errors: Vec<String> =
            job.validate_update(&new, &old).iter().map(|error| error.field.clone()).collect();
        assert_eq!(errors, expected);
    };
    let reschedule: fn(&mut Value) = |template| {
        template["metadata"]["labels"]["queue"] = json!("a");
        template["metadata"]["annotations"] = json!({"a": "b"});
        template["spec"]["nodeSelector"] = json!({"zone": "a"});
        template["spec"]["affinity"] = json!({"nodeAffinity": {}});
        template["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    };
    let suspended = json!([{"type": "Suspended", "status": "True"}]);
    check(json!({}), reschedule, &[]);
    check(json!({"startTime": "2026-01-01T00:00:00Z", "conditions": suspended}), reschedule, &[]);
    check(json!({"startTime": "2026-01-01T00:00:00Z"}), reschedule, &["spec.template"]);
    check(json!({"active": 1}), reschedule, &["spec.template"]);
    check(json!({}), |template| template["spec"]["hostNetwork"] = json!(true), &["spec.template.spec"]);
}

#[test]
fn job_policies_are_validated() {
    let failure = |rules: Value| json!({"podFailurePolicy": {"rules": rules}});
    check_job(
        failure(json!([
            {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [1, 42], "containerName": "a"}},
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        ])),
        &[],
    );
    check_job(
        failure(json!([
            {"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [3, 0, 3], "containerName": "x"}},
            {"action": "Odd"},
        ])),
        &[
            "spec.podFailurePolicy.rules[0].action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex to be set",
            "spec.podFailurePolicy.rules[0].onExitCodes.containerName: Invalid value: \"x\": must be one of the container or initContainer names in the pod template",
            "spec.podFailurePolicy.rules[0].onExitCodes.values[1]: Invalid value: 0: must not be 0 for the In operator",
            "spec.podFailurePolicy.rules[0].onExitCodes.values[2]: Duplicate value: 3",
            "spec.podFailurePolicy.rules[0].onExitCodes.values: Invalid value: [3,0,3]: must be ordered",
            "spec.podFailurePolicy.rules[1].action: Unsupported value: \"Odd\": supported values: \"Count\", \"FailIndex\", \"FailJob\", \"Ignore\"",
            "spec.podFailurePolicy.rules[1]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required",
        ],
    );
    let mut replaced = failure(json!([]));
    replaced["podReplacementPolicy"] = json!("TerminatingOrFailed");
    check_job(
        replaced,
        &[
            "spec.podReplacementPolicy: Unsupported value: \"TerminatingOrFailed\": supported values: \"Failed\"",
        ],
    );
    let success = |rule: Value| json!({"completionMode": "Indexed", "completions": 5, "successPolicy": {"rules": [rule]}});
    check_job(success(json!({"succeededIndexes": "0,2-4", "succeededCount": 4})), &[]);
    check_job(
        success(json!({"succeededIndexes": "0,2-3", "succeededCount": 4})),
        &[
            "spec.successPolicy.rules[0].succeededCount: Invalid value: 4: must be less than or equal to 3 (the number of indexes in the specified succeededIndexes field)",
        ],
    );
    check_job(
        success(json!({"succeededIndexes": "3,1"})),
        &[
            "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"3,1\": error parsing succeededIndexes: non-increasing order, previous: 3, current: 1",
        ],
    );
    check_job(
        success(json!({"succeededIndexes": "5"})),
        &[
            "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"5\": error parsing succeededIndexes: too large index: \"5\"",
        ],
    );
    check_job(
        success(json!({})),
        &[
            "spec.successPolicy.rules[0]: Required value: at least one of succeededCount or succeededIndexes must be specified",
        ],
    );
}

#[test]
fn stateful_set_retention_policy_and_max_unavailable_are_validated() {
    let check = |fields: Value, expected: &[&str]| {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod()["spec"]});
        let mut spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        for (name, value) in fields.as_object().cloned().unwrap_or_default() {
            spec[name] = value;
        }
        check(kind("apps", "v1", "StatefulSet"), json!({ "spec": spec }), expected);
    };
    let unavailable = |amount: Value| json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": amount}}});
    check(unavailable(json!("50%")), &[]);
    check(
        unavailable(json!(0)),
        &["spec.updateStrategy.rollingUpdate.maxUnavailable: Invalid value: 0: cannot be 0"],
    );
    check(
        json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Keep"}}),
        &[
            "spec.persistentVolumeClaimRetentionPolicy.whenScaled: Unsupported value: \"Keep\": supported values: \"Retain\", \"Delete\"",
        ],
    );
}
