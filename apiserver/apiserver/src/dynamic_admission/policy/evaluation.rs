//! Runs the expressions of one invocation of a policy.

use admission::{AdmissionRequest, View};
use apimachinery::ApiError;
use cel::{Bindings, Budget, Output};
use kinds::Expression;
use serde_json::Value;

use super::{Invocation, Policy};
use crate::dynamic_admission::activation::Activation;
use crate::dynamic_admission::context::AdmissionContext;
use crate::dynamic_admission::expression::{self, Failure};

/// Calls `work`, which must have no side effects, with the variables of an invocation.
pub(super) async fn evaluate<T>(
    context: &AdmissionContext<'_>,
    request: &AdmissionRequest,
    invocation: &Invocation,
    work: impl Fn(&Evaluator<'_>) -> T,
) -> Result<T, ApiError> {
    let mut namespace = None;
    if !request.namespace.is_empty() && !request.is_resource("", "namespaces") {
        namespace = Some(context.server.lookup.require("namespaces", "", &request.namespace).await?);
    }
    let activation = Activation::new(context, request, &invocation.found).await?;
    let bound = |activation: &Activation| work(&Evaluator::new(activation, invocation, namespace.as_deref()));
    activation.evaluate(&context.call.account, bound).await
}

/// Evaluates the expressions of a policy for one request and one parameter object.
pub(super) struct Evaluator<'a> {
    pub(super) policy: &'a Policy,
    /// The object in the version that the policy matched.
    pub(super) object: &'a Value,
    bindings: Bindings<'a>,
}

impl<'a> Evaluator<'a> {
    fn new(
        activation: &'a Activation,
        invocation: &'a Invocation,
        namespace: Option<&'a Value>,
    ) -> Evaluator<'a> {
        let mut bindings = activation
            .bindings()
            .optional("namespaceObject", namespace)
            .optional("params", invocation.params.as_deref());
        for (name, variable) in &invocation.policy.expressions.variables {
            if let Ok(program) = &variable.program {
                bindings = bindings.composited(name, program);
            }
        }
        Evaluator { policy: &invocation.policy, object: activation.object(), bindings }
    }

    /// Evaluates `expression` and deducts its cost from `budget`.
    pub(super) fn eval(&self, expression: &Expression, budget: &mut Budget) -> Result<Output, Failure> {
        expression::eval(expression, &self.bindings, budget)
    }

    /// Returns whether all match conditions hold.
    pub(super) fn matches(&self) -> Result<bool, Failure> {
        expression::all_hold(&self.policy.expressions.match_conditions, &self.bindings)
    }
}
