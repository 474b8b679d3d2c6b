//! Runs the CEL expressions of policies and webhooks off the async runtime, within a cost limit.
//!
//! An evaluation is first tried with a small budget, which is enough for most expressions. If that runs out, it is
//! repeated with the full budget, but only a few at a time. Expensive expressions therefore use bounded CPU and
//! memory, and they delay no request that needs only cheap ones.

use std::cell::Cell;
use std::sync::Arc;

use apimachinery::ApiError;
use cel::{Bindings, Budget, EvalError, Output};
use kinds::Expression;
use tokio::sync::Semaphore;

/// The budget of the first try.
const CHEAP_COST_MAX: u64 = 20_000;
/// The number of evaluations that may run with the full budget at the same time.
const EXPENSIVE_MAX: usize = 2;

/// Limits the concurrency of expensive evaluations.
pub(super) struct CostLimiter {
    expensive: Arc<Semaphore>,
}

impl CostLimiter {
    pub(super) fn new() -> CostLimiter {
        CostLimiter { expensive: Arc::new(Semaphore::new(EXPENSIVE_MAX)) }
    }

    /// Calls `work`, which must have no side effects, once or twice.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Fn(&Meter) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let first_try = tokio::task::spawn_blocking(move || {
            let meter = Meter { cost_max: CHEAP_COST_MAX, ran_out: Cell::new(false) };
            (Some(work(&meter)).filter(|_| !meter.ran_out.get()), work)
        });
        let work = match first_try.await.map_err(ApiError::internal)? {
            (Some(result), _) => return Ok(result),
            (None, work) => work,
        };
        let permit = Arc::clone(&self.expensive).acquire_owned().await.map_err(ApiError::internal)?;
        let second_try = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, because it continues even if the request is canceled.
            let _permit = permit;
            work(&Meter { cost_max: u64::MAX, ran_out: Cell::new(false) })
        });
        second_try.await.map_err(ApiError::internal)
    }
}

/// The cost limit of one try.
pub(super) struct Meter {
    cost_max: u64,
    ran_out: Cell<bool>,
}

impl Meter {
    pub(super) fn budget(&self, total: u64) -> Budget {
        Budget::new(total.min(self.cost_max))
    }

    /// Returns the result of an expression, or the message for its failure.
    pub(super) fn eval(
        &self,
        expression: &Expression,
        bindings: &Bindings<'_>,
        budget: &mut Budget,
    ) -> Result<Output, String> {
        let program = expression.program.as_ref().map_err(|error| format!("compilation error: {error}"))?;
        program.eval(bindings, budget).map_err(|error| {
            if error == EvalError::BudgetExhausted {
                self.ran_out.set(true);
                return error.to_string();
            }
            format!("expression '{}' resulted in error: {error}", expression.source)
        })
    }
}
