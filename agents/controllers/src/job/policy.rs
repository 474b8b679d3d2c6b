//! Pod failure policy (KEP-3329) and success policy (KEP-3998) of Jobs.

use client::ObjectKey;
use client::k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement,
    PodFailurePolicyOnPodConditionsPattern, SuccessPolicy,
};
use client::k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::indexes::Indexes;

/// The effect of a pod failure under the pod failure policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureEffect {
    /// The failure counts toward the backoff limit.
    Counts,
    /// The failure is ignored and the pod is replaced.
    Ignored,
    /// The pod's index fails permanently.
    FailsIndex,
    /// The Job fails with this message.
    FailsJob(String),
}

impl FailureEffect {
    /// Returns whether the failure counts toward `status.failed`.
    pub fn is_counted(&self) -> bool {
        *self != FailureEffect::Ignored
    }
}

/// Applies the first matching rule to a failed pod. If none matches, the failure is counted.
pub fn evaluate(spec: &JobSpec, pod: &Pod) -> FailureEffect {
    let Some(PodFailurePolicy { rules }) = &spec.pod_failure_policy else { return FailureEffect::Counts };
    for (index, rule) in rules.iter().enumerate() {
        let message = match &rule.on_exit_codes {
            Some(codes) => exit_code_match(codes, pod, &rule.action, index),
            None => condition_match(rule.on_pod_conditions.as_deref(), pod, &rule.action, index),
        };
        let Some(message) = message else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureEffect::Ignored,
            "FailIndex" => FailureEffect::FailsIndex,
            "FailJob" => FailureEffect::FailsJob(message),
            _ => FailureEffect::Counts,
        };
    }
    FailureEffect::Counts
}

fn exit_code_match(
    wanted: &PodFailurePolicyOnExitCodesRequirement,
    pod: &Pod,
    action: &str,
    index: usize,
) -> Option<String> {
    let status = pod.status.as_ref()?;
    let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let named = all.filter(|c| wanted.container_name.as_ref().is_none_or(|name| *name == c.name));
    let exit_code = |container: &ContainerStatus| {
        let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
        let listed = wanted.values.contains(&code);
        let holds = if wanted.operator == "In" { listed } else { !listed };
        (code != 0 && holds).then_some(code)
    };
    let (container, code) = named.filter_map(|c| Some((c, exit_code(c)?))).next()?;
    Some(format!(
        "Container {} for pod {} failed with exit code {code} matching {action} rule at index {index}",
        container.name,
        ObjectKey::of(pod)
    ))
}

fn condition_match(
    patterns: Option<&[PodFailurePolicyOnPodConditionsPattern]>,
    pod: &Pod,
    action: &str,
    index: usize,
) -> Option<String> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    let is_wanted = |type_: &str, status: &str| {
        let mut patterns = patterns.unwrap_or_default().iter();
        patterns
            .any(|pattern| pattern.type_ == type_ && pattern.status.as_deref().unwrap_or("True") == status)
    };
    let found = conditions.iter().find(|c| is_wanted(&c.type_, &c.status))?;
    Some(format!(
        "Pod {} has condition {} matching {action} rule at index {index}",
        ObjectKey::of(pod),
        found.type_
    ))
}

/// Returns a message that identifies the first satisfied success policy rule, if any.
pub fn success_rule(policy: Option<&SuccessPolicy>, completions: i32, succeeded: &Indexes) -> Option<String> {
    let rules = policy.map(|policy| policy.rules.as_slice()).unwrap_or_default();
    if completions == 0 {
        return None;
    }
    let holds = rules.iter().position(|rule| match (&rule.succeeded_indexes, rule.succeeded_count) {
        (Some(required), count) => {
            let required = Indexes::parse(required, completions);
            succeeded.total_common(&required) >= count.unwrap_or_else(|| required.total())
        }
        (None, Some(count)) => succeeded.total() >= count,
        (None, None) => false,
    })?;
    Some(format!("Matched rules at index {holds}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::typed;

    fn check(rules: Value, expected: FailureEffect) {
        let spec: JobSpec = typed(json!({"podFailurePolicy": {"rules": rules}, "template": {}}));
        let pod: Pod = typed(json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "status": {
                "phase": "Failed",
                "conditions": [{"type": "DisruptionTarget", "status": "True"}],
                "containerStatuses": [
                    {"name": "ok", "state": {"terminated": {"exitCode": 0}}},
                    {"name": "main", "state": {"terminated": {"exitCode": 42}}},
                ],
            },
        }));
        assert_eq!(evaluate(&spec, &pod), expected);
    }

    fn codes(action: &str, operator: &str, values: &[i32]) -> Value {
        json!({"action": action, "onExitCodes": {"operator": operator, "values": values}})
    }

    #[test]
    fn first_matching_rule_applies() {
        let message = "Container main for pod ns/p failed with exit code 42 matching FailJob rule at index 1";
        let disrupted =
            json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
        check(json!([]), FailureEffect::Counts);
        check(json!([codes("Ignore", "In", &[1]), codes("FailJob", "In", &[42])]), {
            FailureEffect::FailsJob(message.to_owned())
        });
        check(json!([codes("FailIndex", "NotIn", &[1])]), FailureEffect::FailsIndex);
        check(json!([codes("FailIndex", "NotIn", &[42]), disrupted]), FailureEffect::Ignored);
        check(json!([codes("Count", "In", &[42]), codes("FailJob", "In", &[42])]), FailureEffect::Counts);
    }

    #[test]
    fn success_policy_matches_indexes_or_count() {
        let check = |rule: Value, succeeded: &str, met: bool| {
            let policy: SuccessPolicy = typed(json!({"rules": [rule]}));
            let found = success_rule(Some(&policy), 10, &Indexes::parse(succeeded, 10));
            assert_eq!(found.is_some(), met, "{policy:?} with {succeeded}");
        };
        check(json!({"succeededIndexes": "0,2"}), "0-2", true);
        check(json!({"succeededIndexes": "0,2"}), "0,1", false);
        check(json!({"succeededIndexes": "0-5", "succeededCount": 2}), "0,5", true);
        check(json!({"succeededCount": 3}), "0,5", false);
        check(json!({"succeededCount": 2}), "0,5", true);
    }
}
