//! ValidatingAdmissionPolicy: [`decide`] evaluates one invocation, and [`dispatch`] takes the binding's actions.

use std::collections::BTreeMap;

use admission::AdmissionRequest;
use apimachinery::json::items;
use apimachinery::{ApiError, StatusReason};
use cel::Budget;
use serde_json::{Value, json};

use super::evaluation::{Evaluator, evaluate};
use super::{Invocation, Misconfiguration};
use crate::dynamic_admission::context::AdmissionContext;
use crate::dynamic_admission::expression;

const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const ANNOTATION_BYTES_MAX: usize = 10 * 1024;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// A validation that did not pass.
struct Failure {
    index: usize,
    message: String,
    /// The `reason` of the validation, or null.
    reason: Value,
}

#[derive(Default)]
struct Verdict {
    failures: Vec<Failure>,
    /// The key and the value of each audit annotation, or an error that denies the request.
    annotations: Vec<Result<(String, String), expression::Failure>>,
}

fn decide(evaluator: &Evaluator<'_>) -> Verdict {
    let (policy, mut verdict) = (evaluator.policy, Verdict::default());
    let error = |index, failure: expression::Failure| {
        policy.fails_closed().then(|| Failure { index, message: failure.to_string(), reason: Value::Null })
    };
    match evaluator.matches() {
        Ok(true) => {}
        Ok(false) => return verdict,
        Err(failure) => return Verdict { failures: error(0, failure).into_iter().collect(), ..verdict },
    }
    let mut budget = Budget::new(cel::RUNTIME_COST_BUDGET);
    let validations = policy.expressions.validations.iter().zip(items(&policy.spec["validations"]));
    for (index, ((check, message), spec)) in validations.enumerate() {
        match evaluator.eval(check, &mut budget) {
            Ok(result) if result.as_bool() == Some(true) => {}
            Ok(_) => {
                let computed = message.as_ref().and_then(|message| evaluator.eval(message, &mut budget).ok());
                let computed = computed.as_ref().and_then(|message| message.as_str()).map(str::trim);
                let computed =
                    computed.filter(|text| text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n'));
                let message = [computed, spec["message"].as_str().map(str::trim)]
                    .into_iter()
                    .flatten()
                    .find(|text| !text.is_empty());
                let message = message
                    .map_or_else(|| format!("failed expression: {}", check.source.trim()), str::to_owned);
                verdict.failures.push(Failure { index, message, reason: spec["reason"].clone() });
            }
            Err(failure) => {
                verdict.failures.extend(error(index, failure));
                if budget.remaining() == 0 {
                    return verdict;
                }
            }
        }
    }
    let mut budget = Budget::new(cel::RUNTIME_COST_BUDGET);
    for (expression, spec) in
        policy.expressions.audit_annotations.iter().zip(items(&policy.spec["auditAnnotations"]))
    {
        match evaluator.eval(expression, &mut budget) {
            Ok(value) => {
                let value = value.as_str().unwrap_or_default().trim();
                if !value.is_empty() {
                    let key = format!("{}/{}", policy.name, spec["key"].as_str().unwrap_or_default());
                    verdict
                        .annotations
                        .push(Ok((key, value[..value.floor_char_boundary(ANNOTATION_BYTES_MAX)].to_owned())));
                }
            }
            Err(failure) if policy.fails_closed() => verdict.annotations.push(Err(failure)),
            Err(_) => {}
        }
    }
    verdict
}

/// Evaluates every invocation, so that all warnings and annotations are published, and returns the first denial.
pub(super) async fn dispatch(
    context: &AdmissionContext<'_>,
    request: &AdmissionRequest,
    selected: Vec<Result<Invocation, Misconfiguration>>,
) -> Result<(), ApiError> {
    let mut denied = None;
    let mut deny = |policy: &str, binding: Option<&str>, message: &str, reason: &Value| {
        denied.get_or_insert_with(|| denial(request, policy, binding, message, reason));
    };
    let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for invocation in selected {
        let invocation = match invocation {
            Ok(invocation) => invocation,
            Err(it) => {
                deny(&it.policy, it.binding.as_deref(), &it.message, &Value::Null);
                continue;
            }
        };
        let verdict = evaluate(context, request, &invocation, decide).await?;
        let (policy, binding) = (&invocation.policy.name, &invocation.binding.name);
        let actions = &invocation.binding.spec["validationActions"];
        for Failure { index, message, reason } in verdict.failures {
            for action in items(actions) {
                let name = action.as_str().unwrap_or_default();
                context.server.metrics.admission.record_policy_failure(policy, binding, name);
                match action.as_str() {
                    Some("Warn") => context.call.warn(format!("Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding}': {message}")),
                    // Like upstream, record only the first failure.
                    Some("Audit") => {
                        let failure = json!([{
                            "message": message, "policy": policy, "binding": binding,
                            "expressionIndex": index, "validationActions": actions,
                        }]);
                        annotations.entry(FAILURE_ANNOTATION.to_owned()).or_insert_with(|| vec![failure.to_string()]);
                    }
                    _ => deny(policy, Some(binding), &message, &reason),
                }
            }
        }
        for annotation in verdict.annotations {
            match annotation {
                Ok((key, value)) => {
                    let values = annotations.entry(key).or_default();
                    if !values.contains(&value) {
                        values.push(value);
                    }
                }
                Err(failure) => deny(policy, Some(binding), &failure.to_string(), &Value::Null),
            }
        }
    }
    for (key, values) in annotations {
        context.annotate(key, values.join(", "));
    }
    denied.map_or(Ok(()), Err)
}

fn denial(
    request: &AdmissionRequest,
    policy: &str,
    binding: Option<&str>,
    message: &str,
    reason: &Value,
) -> ApiError {
    let binding = binding.map(|binding| format!(" with binding '{binding}'")).unwrap_or_default();
    let (code, reason) = match reason.as_str() {
        Some("Forbidden") => (403, StatusReason::Forbidden),
        Some("Unauthorized") => (401, StatusReason::Unauthorized),
        Some("RequestEntityTooLarge") => (413, StatusReason::RequestEntityTooLarge),
        _ => (422, StatusReason::Invalid),
    };
    let message = format!("ValidatingAdmissionPolicy '{policy}'{binding} denied request: {message}");
    ApiError { code, reason, ..super::denial(request, &message) }
}
