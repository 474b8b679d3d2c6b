//! MutatingAdmissionPolicy: applies the patches of one invocation, each to the result of the one before.

use admission::AdmissionRequest;
use apimachinery::patch::{MergeError, PatchError, apply, json_patch};
use apimachinery::{ApiError, Schema, StatusReason, object, weight};
use cel::Budget;
use serde_json::Value;

use super::Invocation;
use super::evaluation::{Evaluator, evaluate};
use crate::dynamic_admission::context::AdmissionContext;
use crate::dynamic_admission::expression::Failure;
use crate::dynamic_admission::reinvocation::Reinvocation;

/// Why a policy could not be applied.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Expression(#[from] Failure),
    #[error("JSON Patch: {0}")]
    JsonPatch(PatchError),
    #[error("error applying patch: the object has no schema")]
    NoSchema,
    #[error("error applying patch: {0}")]
    Merge(#[from] MergeError),
    #[error("the mutated object is too large")]
    TooLarge,
}

pub(super) async fn invoke(
    context: &AdmissionContext<'_>,
    request: &mut AdmissionRequest,
    invocation: &Invocation,
    reinvocation: &mut Reinvocation,
) -> Result<(), ApiError> {
    let Invocation { policy, binding, params, found } = invocation;
    let params = params.as_deref().unwrap_or(&Value::Null);
    let id = format!(
        "policy/{}/{}/{}/{}",
        policy.name,
        binding.name,
        object::namespace(params),
        object::name(params)
    );
    if !reinvocation.should_invoke(&id) {
        return Ok(());
    }
    let fail = |request: &AdmissionRequest, error: MutationError| {
        if policy.fails_closed() {
            Err(denial(request, &policy.name, Some(&binding.name), &error.to_string()))
        } else {
            Ok(())
        }
    };
    if !policy.expressions.match_conditions.is_empty() {
        match evaluate(context, request, invocation, |evaluator| evaluator.matches()).await? {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(failure) => return fail(request, failure.into()),
        }
    }
    let mut changed = false;
    for index in 0..policy.expressions.mutations.len() {
        let work =
            |evaluator: &Evaluator<'_>| patch(evaluator, index, context.call.catalog.body_schema(&found.gvk));
        match evaluate(context, request, invocation, work).await? {
            Ok(Some(patched)) => changed |= found.accept(context, request, patched).await?,
            Ok(None) => {}
            Err(error) => fail(request, error)?,
        }
    }
    reinvocation.invoked(&id, policy.spec["reinvocationPolicy"] == "IfNeeded", changed);
    Ok(())
}

/// Returns the object after one mutation, or `None` if a `test` operation of its JSON patch does not hold.
fn patch(
    evaluator: &Evaluator<'_>,
    index: usize,
    schema: Option<Schema<'_>>,
) -> Result<Option<Value>, MutationError> {
    let expression = &evaluator.policy.expressions.mutations[index];
    let patch = evaluator.eval(expression, &mut Budget::new(cel::RUNTIME_COST_BUDGET))?.into_json();
    let patched = if patch.is_array() {
        match json_patch::apply(evaluator.object, &patch) {
            Err(error) if json_patch::is_failed_test(&error) => return Ok(None),
            patched => patched.map_err(MutationError::JsonPatch)?,
        }
    } else {
        apply::merge_unowned(evaluator.object, &patch, schema.ok_or(MutationError::NoSchema)?)?
    };
    // Each mutation is bounded, but a series of them could otherwise grow the object without limit.
    if weight::of(&patched) > weight::MAX { Err(MutationError::TooLarge) } else { Ok(Some(patched)) }
}

/// Returns upstream's error, which has the code of Forbidden and the reason Invalid.
pub(super) fn denial(
    request: &AdmissionRequest,
    policy: &str,
    binding: Option<&str>,
    message: &str,
) -> ApiError {
    let message = match binding {
        Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request: {message}"),
        None => format!("policy {policy:?} denied request: {message}"),
    };
    let error = super::denial(request, &message);
    ApiError { reason: StatusReason::Invalid, message, ..error }
}
