//! Environments, compiled programs and their results.

use std::sync::Arc;

use apimachinery::interrupt;
use serde_json::Value;

use crate::ast::Issue;
use crate::bindings::{Bindings, Checked};
use crate::checker::{Checker, Declarations};
use crate::decl::Decl;
use crate::meter::{Budget, EvalError};
use crate::types::Type;
use crate::{estimate, interpreter, parser};

/// The longest source line that an error quotes.
const MAX_SNIPPET: usize = 16_384;

/// The variables that expressions may use. Every function library is always available.
#[derive(Clone, Debug, Default)]
pub struct Env(Declarations);

impl Env {
    /// Creates an environment without variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares a variable.
    #[must_use]
    pub fn variable(mut self, name: &str, decl: Decl) -> Self {
        self.0.variables.insert(name.to_owned(), decl);
        self
    }

    /// Declares `authorizer` and `authorizer.requestResource`.
    #[must_use]
    pub fn authorizer(self) -> Self {
        self.variable("authorizer", Decl::of(Type::named("kubernetes.authorization.Authorizer"))).variable(
            "authorizer.requestResource",
            Decl::of(Type::named("kubernetes.authorization.ResourceCheck")),
        )
    }

    /// Declares `variables`, whose fields are added by [`Env::composited`].
    #[must_use]
    pub fn composition(mut self) -> Self {
        self.0.composited.get_or_insert_default();
        self.variable("variables", Decl::of(Type::named("kubernetes.variables")))
    }

    /// Declares `variables.<name>`, to be bound with [`Bindings::composited`].
    #[must_use]
    pub fn composited(mut self, name: &str, ty: Type) -> Self {
        self.0.composited.get_or_insert_default().insert(name.to_owned(), ty);
        self
    }

    /// Allows the initializers of mutations: `Object{}`, `Object.spec{}` and `JSONPatch{}`.
    #[must_use]
    pub fn initializers(mut self) -> Self {
        self.0.initializers = true;
        self
    }

    /// Allows `cel.bind(name, value, expression)`.
    pub(crate) fn bind_macro(mut self) -> Self {
        self.0.bind_macro = true;
        self
    }

    /// Parses and checks an expression.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let mut expr = parser::parse(source, self.0.bind_macro)
            .map_err(|issue| CompileError::new(source, vec![issue]))?;
        let mut checker = Checker::new(&self.0);
        interrupt::uninterrupted(|| checker.check(&mut expr));
        if !checker.issues.is_empty() {
            return Err(CompileError::new(source, checker.issues));
        }
        Ok(Program(Arc::new(Checked { expr, variables: checker.referenced })))
    }
}

/// The syntax or type errors of an expression, each with its position and its source line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CompileError(String);

impl CompileError {
    fn new(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);
        let describe = |issue: &Issue| {
            let before: String = source.chars().take(issue.offset).collect();
            let line = before.matches('\n').count();
            let column = before.chars().rev().take_while(|c| *c != '\n').count();
            let heading = format!("ERROR: <input>:{}:{}: {}", line + 1, column + 1, issue.message);
            match source.split('\n').nth(line).filter(|text| text.len() <= MAX_SNIPPET) {
                Some(text) => {
                    format!("{heading}\n | {}\n | {}^", text.replace('\t', " "), ".".repeat(column))
                }
                None => heading,
            }
        };
        Self(issues.iter().map(describe).collect::<Vec<_>>().join("\n"))
    }
}

/// A compiled expression. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Program(Arc<Checked>);

impl Program {
    /// Returns the static type of the result.
    pub fn result_type(&self) -> &Type {
        &self.0.expr.ty
    }

    /// Returns whether the expression uses a declared variable.
    pub fn references(&self, variable: &str) -> bool {
        self.0.variables.contains_key(variable)
    }

    /// Estimates the cost of one evaluation with the largest values that the declarations allow.
    pub fn max_cost(&self) -> u64 {
        estimate::max_cost(&self.0.expr, &self.0.variables)
    }

    /// Evaluates the expression and deducts its cost from `budget`.
    pub fn eval(&self, bindings: &Bindings<'_>, budget: &mut Budget) -> Result<Output, EvalError> {
        let (result, spent) = interpreter::run(&self.0, bindings, budget.remaining());
        budget.charge(spent).and(result).map(Output)
    }
}

impl<'a> Bindings<'a> {
    /// Binds `variables.<name>` to the result of a program, which runs at most once, when it is first needed.
    #[must_use]
    pub fn composited(mut self, name: &'a str, program: &'a Program) -> Self {
        self.composited.insert(name, &program.0);
        self
    }
}

/// The result of an evaluation, in its JSON form.
#[derive(Clone, Debug, PartialEq)]
pub struct Output(Value);

impl Output {
    /// Returns the result if it is a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        self.0.as_bool()
    }

    /// Returns the result if it is a string.
    pub fn as_str(&self) -> Option<&str> {
        self.0.as_str()
    }

    /// Returns whether the result is null.
    pub fn is_null(&self) -> bool {
        self.0.is_null()
    }

    /// Returns the result.
    pub fn into_json(self) -> Value {
        self.0
    }
}
