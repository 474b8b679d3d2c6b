//! Runs the expressions of one invocation of a policy, off the async runtime.
//!
//! An evaluation is first tried with a small budget, which is enough for most policies. If that runs out, it is
//! repeated with the full budget, but only a few at a time. Expensive policies therefore use bounded CPU and memory,
//! and they delay no request that needs only cheap ones.

use std::cell::Cell;
use std::sync::Arc;

use admission::{AdmissionRequest, View};
use apimachinery::{ApiError, GroupResource};
use cel::{Bindings, Budget, EvalError, Output};
use kinds::Expression;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{Invocation, Policy};
use crate::dynamic_admission::activation::Activation;
use crate::dynamic_admission::context::AdmissionContext;

/// The budget of the first try.
const CHEAP_COST_MAX: u64 = 20_000;
/// The number of evaluations that may run with the full budget at the same time.
const EXPENSIVE_MAX: usize = 2;

pub(super) struct Evaluations {
    expensive: Arc<Semaphore>,
}

struct Input {
    policy: Arc<Policy>,
    activation: Activation,
    namespace: Option<Arc<Value>>,
    params: Option<Arc<Value>>,
}

impl Evaluations {
    pub(super) fn new() -> Evaluations {
        Evaluations { expensive: Arc::new(Semaphore::new(EXPENSIVE_MAX)) }
    }

    /// Calls `work`, which must have no side effects, with the variables of an invocation.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
        invocation: &Invocation,
        work: impl Fn(&Evaluator<'_>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let mut namespace = None;
        if !request.namespace.is_empty() && !request.is_resource("", "namespaces") {
            let found = context.server.lookup.get("", "namespaces", "", &request.namespace).await?;
            namespace = Some(found.ok_or_else(|| {
                ApiError::not_found(&GroupResource::new("", "namespaces"), &request.namespace)
            })?);
        }
        let activation = Activation::new(context, request, &invocation.found).await?;
        let input = Input {
            policy: Arc::clone(&invocation.policy),
            activation,
            namespace,
            params: invocation.params.clone(),
        };
        let first_try = tokio::task::spawn_blocking(move || {
            let evaluator = Evaluator::new(&input, CHEAP_COST_MAX);
            let result = Some(work(&evaluator)).filter(|_| !evaluator.ran_out.get());
            drop(evaluator);
            (result, input, work)
        });
        let (input, work) = match first_try.await.map_err(ApiError::internal)? {
            (Some(result), ..) => return Ok(result),
            (None, input, work) => (input, work),
        };
        let permit = Arc::clone(&self.expensive).acquire_owned().await.map_err(ApiError::internal)?;
        let second_try = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, because it continues even if the request is canceled.
            let _permit = permit;
            work(&Evaluator::new(&input, u64::MAX))
        });
        second_try.await.map_err(ApiError::internal)
    }
}

/// Evaluates the expressions of a policy for one request and one parameter object.
pub(super) struct Evaluator<'a> {
    pub(super) policy: &'a Policy,
    /// The object in the version that the policy matched.
    pub(super) object: &'a Value,
    bindings: Bindings<'a>,
    cost_max: u64,
    ran_out: Cell<bool>,
}

impl<'a> Evaluator<'a> {
    fn new(input: &'a Input, cost_max: u64) -> Evaluator<'a> {
        let mut bindings = input
            .activation
            .bindings()
            .optional("namespaceObject", input.namespace.as_deref())
            .optional("params", input.params.as_deref());
        for (name, variable) in &input.policy.expressions.variables {
            if let Ok(program) = &variable.program {
                bindings = bindings.composited(name, program);
            }
        }
        Evaluator {
            policy: &input.policy,
            object: input.activation.object(),
            bindings,
            cost_max,
            ran_out: Cell::new(false),
        }
    }

    pub(super) fn budget(&self, total: u64) -> Budget {
        Budget::new(total.min(self.cost_max))
    }

    /// Returns the result of an expression, or the message for its failure.
    pub(super) fn eval(&self, expression: &Expression, budget: &mut Budget) -> Result<Output, String> {
        let program = expression.program.as_ref().map_err(|error| format!("compilation error: {error}"))?;
        program.eval(&self.bindings, budget).map_err(|error| {
            if error == EvalError::BudgetExhausted {
                self.ran_out.set(true);
                return error.to_string();
            }
            format!("expression '{}' resulted in error: {error}", expression.source)
        })
    }

    /// Returns whether all match conditions hold. One that does not hold overrides the errors of the others.
    pub(super) fn matches(&self) -> Result<bool, String> {
        let (mut budget, mut errors) = (self.budget(cel::MATCH_CONDITIONS_COST_BUDGET), Vec::new());
        for condition in &self.policy.expressions.match_conditions {
            match self.eval(condition, &mut budget) {
                Ok(result) if result.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        errors.dedup();
        match errors.len() {
            0 => Ok(true),
            1 => Err(errors.remove(0)),
            _ => Err(format!("[{}]", errors.join(", "))),
        }
    }
}
