//! MutatingAdmissionPolicy: applies the patches of one invocation, each to the result of the one before.

use std::sync::Arc;

use admission::AdmissionRequest;
use apimachinery::patch::{apply, json_patch};
use apimachinery::{ApiError, Schema, StatusReason, object, weight};
use serde_json::Value;

use super::Invocation;
use super::evaluation::{Evaluations, Evaluator};
use crate::dynamic_admission::context::AdmissionContext;
use crate::dynamic_admission::reinvocation::Reinvocation;

pub(super) async fn invoke(
    evaluations: &Evaluations,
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
    let fail = |request: &AdmissionRequest, message: String| {
        if policy.fails_closed() {
            Err(denial(request, &policy.name, Some(&binding.name), &message))
        } else {
            Ok(())
        }
    };
    if !policy.expressions.match_conditions.is_empty() {
        match evaluations.run(context, request, invocation, |evaluator| evaluator.matches()).await? {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(message) => return fail(request, message),
        }
    }
    let mut changed = false;
    for index in 0..policy.expressions.mutations.len() {
        let (catalog, gvk) = (Arc::clone(&context.call.catalog), found.gvk.clone());
        let work = move |evaluator: &Evaluator<'_>| patch(evaluator, index, catalog.body_schema(&gvk));
        match evaluations.run(context, request, invocation, work).await? {
            Ok(Some(patched)) => changed |= found.accept(context, request, patched).await?,
            Ok(None) => {}
            Err(message) => fail(request, message)?,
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
) -> Result<Option<Value>, String> {
    let expression = &evaluator.policy.expressions.mutations[index];
    let patch = evaluator.eval(expression, &mut evaluator.budget(cel::RUNTIME_COST_BUDGET))?.into_json();
    let patched = if patch.is_array() {
        match json_patch::apply(evaluator.object, &patch) {
            Err(error) if json_patch::is_failed_test(&error) => return Ok(None),
            patched => patched.map_err(|error| format!("JSON Patch: {error}"))?,
        }
    } else {
        let schema = schema.ok_or("error applying patch: the object has no schema")?;
        apply::merge_unowned(evaluator.object, &patch, schema)
            .map_err(|error| format!("error applying patch: {error}"))?
    };
    // Each mutation is bounded, but a series of them could otherwise grow the object without limit.
    if weight::of(&patched) > weight::MAX {
        Err("the mutated object is too large".to_owned())
    } else {
        Ok(Some(patched))
    }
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
