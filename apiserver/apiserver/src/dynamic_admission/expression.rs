//! Evaluation of the expressions of policies and webhooks, with upstream's messages for their failures. The
//! upstream counterparts are `plugin/cel` and `plugin/webhook/matchconditions`.

use cel::{Bindings, Budget, EvalError, Output};
use kinds::Expression;

/// Why expressions gave no result. The failure policy decides what becomes of the request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("compilation error: {0}")]
    Compilation(String),
    #[error("{}", EvalError::BudgetExhausted)]
    BudgetExhausted,
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluation { expression: String, error: EvalError },
    #[error("[{}]", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Several(Vec<Failure>),
}

/// Evaluates `expression` and deducts its cost from `budget`.
pub(super) fn eval(
    expression: &Expression,
    bindings: &Bindings<'_>,
    budget: &mut Budget,
) -> Result<Output, Failure> {
    let program = expression.program.as_ref().map_err(|error| Failure::Compilation(error.to_string()))?;
    program.eval(bindings, budget).map_err(|error| match error {
        EvalError::BudgetExhausted => Failure::BudgetExhausted,
        error => Failure::Evaluation { expression: expression.source.clone(), error },
    })
}

/// Returns whether all `matchConditions` hold. One that does not hold overrides the failures of the others.
pub(super) fn all_hold(conditions: &[Expression], bindings: &Bindings<'_>) -> Result<bool, Failure> {
    let (mut budget, mut failures) = (Budget::new(cel::MATCH_CONDITIONS_COST_BUDGET), Vec::new());
    for condition in conditions {
        match eval(condition, bindings, &mut budget) {
            Ok(result) if result.as_bool() == Some(false) => return Ok(false),
            Ok(_) => {}
            Err(failure) => failures.push(failure),
        }
    }
    failures.dedup();
    match failures.len() {
        0 => Ok(true),
        1 => Err(failures.remove(0)),
        _ => Err(Failure::Several(failures)),
    }
}
