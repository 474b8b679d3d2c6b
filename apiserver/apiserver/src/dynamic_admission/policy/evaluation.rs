//! Runs the expressions of one invocation of a policy, off the async runtime.

use std::sync::Arc;

use admission::{AdmissionRequest, View};
use apimachinery::{ApiError, GroupResource};
use cel::{Bindings, Budget, Output};
use kinds::Expression;
use serde_json::Value;

use super::{Invocation, Policy};
use crate::dynamic_admission::activation::Activation;
use crate::dynamic_admission::context::AdmissionContext;
use crate::dynamic_admission::cost_limit::{CostLimiter, Meter};
use crate::dynamic_admission::match_conditions;

pub(super) struct Evaluations {
    limiter: CostLimiter,
}

struct Input {
    policy: Arc<Policy>,
    activation: Activation,
    namespace: Option<Arc<Value>>,
    params: Option<Arc<Value>>,
}

impl Evaluations {
    pub(super) fn new() -> Evaluations {
        Evaluations { limiter: CostLimiter::new() }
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
        self.limiter.run(move |meter| work(&Evaluator::new(&input, meter))).await
    }
}

/// Evaluates the expressions of a policy for one request and one parameter object.
pub(super) struct Evaluator<'a> {
    pub(super) policy: &'a Policy,
    /// The object in the version that the policy matched.
    pub(super) object: &'a Value,
    bindings: Bindings<'a>,
    meter: &'a Meter,
}

impl<'a> Evaluator<'a> {
    fn new(input: &'a Input, meter: &'a Meter) -> Evaluator<'a> {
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
        Evaluator { policy: &input.policy, object: input.activation.object(), bindings, meter }
    }

    pub(super) fn budget(&self, total: u64) -> Budget {
        self.meter.budget(total)
    }

    /// Returns the result of an expression, or the message for its failure.
    pub(super) fn eval(&self, expression: &Expression, budget: &mut Budget) -> Result<Output, String> {
        self.meter.eval(expression, &self.bindings, budget)
    }

    /// Returns whether all match conditions hold.
    pub(super) fn matches(&self) -> Result<bool, String> {
        match_conditions::hold(&self.policy.expressions.match_conditions, &self.bindings, self.meter)
    }
}
