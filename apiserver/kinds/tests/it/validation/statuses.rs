//! Tests of status updates that take back earlier progress.

use kinds::Kind;
use serde_json::{Value, json};

use crate::support::{kind, pod, with_metadata};

/// Returns the errors from changing the status of an object.
fn errors(kind: &Kind, object: &Value, before: Value, after: Value) -> Vec<String> {
    let mut old = with_metadata(kind, object.clone());
    old["status"] = before;
    let mut new = old.clone();
    new["status"] = after;
    kind.validate_status_update(&new, &old).iter().map(ToString::to_string).collect()
}

#[test]
fn a_terminated_container_returns_only_if_its_policy_restarts_it() {
    let status = |state: Value| json!({"containerStatuses": [{"name": "a", "state": state}]});
    for (policy, code, is_allowed) in
        [("Always", 0, true), ("OnFailure", 1, true), ("OnFailure", 0, false), ("Never", 1, false)]
    {
        let mut pod = pod();
        pod["spec"]["restartPolicy"] = json!(policy);
        let terminated = status(json!({"terminated": {"exitCode": code}}));
        let found = errors(kind("", "v1", "Pod"), &pod, terminated, status(json!({"running": {}})));
        assert_eq!(found.is_empty(), is_allowed, "{policy} after exit code {code}: {found:?}");
    }
}

#[test]
fn a_job_keeps_its_counters_and_disjoint_indexes() {
    let kind = kind("batch", "v1", "Job");
    let job = json!({"spec": {"completionMode": "Indexed", "completions": 4, "backoffLimitPerIndex": 1}});
    assert_eq!(
        errors(kind, &job, json!({"failed": 2}), json!({"failed": 1})),
        ["status.failed: Invalid value: 1: cannot decrease the failed counter"]
    );
    let indexes = |failed: &str| json!({"completedIndexes": "0-2", "failedIndexes": failed});
    assert_eq!(errors(kind, &job, json!({}), indexes("3")), [""; 0]);
    assert_eq!(
        errors(kind, &job, json!({}), indexes("2")),
        [
            r#"status.failedIndexes: Invalid value: "2": failedIndexes and completedIndexes overlap at index: 2"#
        ]
    );
}
