//! Compiles the CEL expressions of an admission policy, for validation, evaluation and type checking alike. The
//! upstream counterpart is `k8s.io/apiserver/pkg/admission/plugin/cel`.

use apimachinery::FieldErrors;
use cel::{Decl, Env, Program, Type};
use serde_json::Value;

use crate::field_ref::FieldRef;

/// An expression of a policy or a webhook.
pub struct Expression {
    /// The path of its field, such as `spec.validations[0].expression`.
    pub field: apimachinery::Path,
    /// Its text.
    pub source: String,
    /// The program, or why the text is invalid.
    pub program: Result<Program, ExpressionError>,
}

/// Why an expression is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ExpressionError {
    /// It has syntax or type errors.
    #[error("compilation failed: {0}")]
    Compile(cel::CompileError),
    /// Its result has the wrong type.
    #[error("must evaluate to {0} but got {1}")]
    ResultType(&'static str, Type),
}

/// What an expression must evaluate to.
#[derive(Clone, Copy)]
enum Wanted {
    Any,
    Bool,
    String,
    StringOrNull,
    Object,
    JsonPatch,
}

impl Expression {
    /// Compiles the match conditions of a webhook.
    pub fn of_webhook(webhook: &Value) -> Vec<Expression> {
        Expression::of_webhook_conditions(&FieldRef::root(webhook).get("matchConditions"))
    }

    pub(super) fn of_webhook_conditions(conditions: &FieldRef<'_>) -> Vec<Expression> {
        let env = request_env(&Decl::dynamic()).authorizer();
        let compile = |item: &FieldRef<'_>| Expression::compile(&item.get("expression"), &env, Wanted::Bool);
        conditions.items().iter().map(compile).collect()
    }

    /// Reports an expression that does not compile. A blank one is reported as missing elsewhere.
    pub(super) fn validate(&self, errors: &mut FieldErrors) {
        if let Err(error) = &self.program
            && !self.source.trim().is_empty()
        {
            errors.push_invalid(&self.field, &self.source, [error.to_string()]);
        }
    }

    fn compile(field: &FieldRef<'_>, env: &Env, wanted: Wanted) -> Expression {
        let program = env.compile(field.text()).map_err(ExpressionError::Compile).and_then(|program| {
            let found = program.result_type();
            let (accepted, name) = match wanted {
                Wanted::Any => (true, "any"),
                Wanted::Bool => (*found == Type::Bool, "bool"),
                Wanted::String => (*found == Type::String, "string"),
                Wanted::StringOrNull => {
                    (matches!(found, Type::String | Type::Null), "one of [string null_type]")
                }
                Wanted::Object => (*found == Type::named("Object"), "Object"),
                Wanted::JsonPatch => (*found == Type::list(Type::named("JSONPatch")), "list(JSONPatch)"),
            };
            if accepted { Ok(program) } else { Err(ExpressionError::ResultType(name, found.clone())) }
        });
        Expression { field: field.path.clone(), source: field.text().to_owned(), program }
    }
}

/// Declares the variables that describe a request.
fn request_env(object: &Decl) -> Env {
    Env::new()
        .variable("object", object.clone())
        .variable("oldObject", object.clone())
        .variable("request", Decl::admission_request())
        .variable("namespaceObject", Decl::namespace())
}

/// The expressions of a ValidatingAdmissionPolicy or a MutatingAdmissionPolicy, in the order of its lists.
pub struct PolicyExpressions {
    /// The match conditions.
    pub match_conditions: Vec<Expression>,
    /// The variables, with their names.
    pub variables: Vec<(String, Expression)>,
    /// The validations, with their message expressions.
    pub validations: Vec<(Expression, Option<Expression>)>,
    /// The values of the audit annotations.
    pub audit_annotations: Vec<Expression>,
    /// The patches of the mutations.
    pub mutations: Vec<Expression>,
}

impl PolicyExpressions {
    /// Compiles the expressions of `policy` for objects and parameters of any type.
    pub fn compile(policy: &Value) -> PolicyExpressions {
        PolicyExpressions::compile_typed(policy, &Decl::dynamic(), &Decl::dynamic())
    }

    /// Compiles the expressions of `policy` for objects and parameters of the given types.
    pub fn compile_typed(policy: &Value, object: &Decl, params: &Decl) -> PolicyExpressions {
        let spec = FieldRef::root(policy).get("spec");
        let mut env = request_env(object);
        if !spec.get("paramKind").is_absent() {
            env = env.variable("params", params.clone());
        }
        let each = |list: &str, field: &str, env: &Env, wanted| {
            spec.get(list)
                .items()
                .iter()
                .map(|item| Expression::compile(&item.get(field), env, wanted))
                .collect()
        };
        let match_conditions = each("matchConditions", "expression", &env.clone().authorizer(), Wanted::Bool);
        if !spec.get("mutations").is_empty() {
            env = env.initializers();
        }
        // A message expression has the variables, but not the authorizer.
        let (mut message_env, mut env) = (env.clone().composition(), env.composition().authorizer());
        let mut variables = Vec::new();
        for variable in spec.get("variables").items() {
            let (name, expression) = (
                variable.get("name").text(),
                Expression::compile(&variable.get("expression"), &env, Wanted::Any),
            );
            let ty = expression.program.as_ref().map_or(Type::Dyn, |program| program.result_type().clone());
            (message_env, env) = (message_env.composited(name, ty.clone()), env.composited(name, ty));
            variables.push((name.to_owned(), expression));
        }
        let validation = |item: &FieldRef<'_>| {
            let message = Some(item.get("messageExpression")).filter(|message| !message.is_zero());
            let message = message.map(|message| Expression::compile(&message, &message_env, Wanted::String));
            (Expression::compile(&item.get("expression"), &env, Wanted::Bool), message)
        };
        let mutation = |item: &FieldRef<'_>| match item.get("patchType").text() {
            "JSONPatch" => {
                Expression::compile(&item.get2("jsonPatch", "expression"), &env, Wanted::JsonPatch)
            }
            _ => Expression::compile(&item.get2("applyConfiguration", "expression"), &env, Wanted::Object),
        };
        PolicyExpressions {
            match_conditions,
            variables,
            validations: spec.get("validations").items().iter().map(validation).collect(),
            audit_annotations: each("auditAnnotations", "valueExpression", &env, Wanted::StringOrNull),
            mutations: spec.get("mutations").items().iter().map(mutation).collect(),
        }
    }

    /// Returns each validation followed by its message expression.
    pub fn validation_expressions(&self) -> impl Iterator<Item = &Expression> {
        self.validations.iter().flat_map(|(check, message)| Some(check).into_iter().chain(message))
    }

    /// Reports the expressions that do not compile.
    pub(super) fn validate(&self, errors: &mut FieldErrors) {
        let variables = self.variables.iter().map(|(_, expression)| expression);
        let all = self.match_conditions.iter().chain(variables).chain(self.validation_expressions());
        for expression in all.chain(&self.audit_annotations).chain(&self.mutations) {
            expression.validate(errors);
        }
    }
}
