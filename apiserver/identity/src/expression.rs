//! CEL expressions over one JSON variable: `claims`, `user` or `request`.

use cel::{Bindings, Budget, Decl, Env, EvalError, Program, Type};
use serde_json::Value;

use crate::config::{ConfigError, require};

/// An expression, given by its source, that has no usable result.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("expression '{0}' resulted in error: {1}")]
    Failed(String, EvalError),
    #[error("expression '{0}' must return a boolean")]
    NotBoolean(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Expression {
    pub(crate) source: String,
    variable: &'static str,
    program: Program,
}

impl Expression {
    pub(crate) fn compile(variable: &'static str, source: &str) -> Result<Expression, ConfigError> {
        require(!source.is_empty(), "expression is required")?;
        let program =
            Env::new().variable(variable, Decl::dynamic()).compile(source).map_err(ConfigError::new)?;
        Ok(Expression { source: source.to_owned(), variable, program })
    }

    /// Compiles an expression that must evaluate to a boolean.
    pub(crate) fn condition(variable: &'static str, source: &str) -> Result<Expression, ConfigError> {
        let compiled = Expression::compile(variable, source)?;
        require(matches!(compiled.program.result_type(), Type::Bool | Type::Dyn), "must evaluate to bool")?;
        Ok(compiled)
    }

    /// Evaluates the expression. This may be slow, so it must not run on the runtime's threads.
    pub(crate) fn evaluate(&self, value: &Value) -> Result<Value, ExpressionError> {
        let mut budget = Budget::new(cel::PER_CALL_LIMIT);
        let output = self.program.eval(&Bindings::new().json(self.variable, value), &mut budget);
        output
            .map(cel::Output::into_json)
            .map_err(|error| ExpressionError::Failed(self.source.clone(), error))
    }

    pub(crate) fn holds(&self, value: &Value) -> Result<bool, ExpressionError> {
        self.evaluate(value)?.as_bool().ok_or_else(|| ExpressionError::NotBoolean(self.source.clone()))
    }
}
