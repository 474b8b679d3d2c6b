//! The Common Expression Language as Kubernetes uses it. The upstream counterparts are cel-go and
//! `k8s.io/apiserver/pkg/cel`.
//!
//! An [`Env`] declares variables. [`Env::compile`] parses an expression, checks its types and estimates its cost.
//! [`Program::eval`] runs it over JSON values, which it borrows and reads as their [`Decl`] describes.
//!
//! ```
//! use cel::{Bindings, Budget, Decl, Env, Type};
//! use serde_json::json;
//!
//! let schema = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
//! let decl = Decl::from_schema(&schema, false).unwrap();
//! let program = Env::new().variable("self", decl).compile("self.replicas <= 5").unwrap();
//! assert_eq!(program.result_type(), &Type::Bool);
//!
//! let object = json!({"replicas": 3});
//! let mut budget = Budget::new(cel::RUNTIME_COST_BUDGET);
//! let result = program.eval(&Bindings::new().json("self", &object), &mut budget).unwrap();
//! assert_eq!(result.as_bool(), Some(true));
//! ```
//!
//! Invariants:
//! - Nothing here reads a clock or does I/O. Authorization goes through the caller's [`Authorizer`].
//! - Compilation is bounded by the length and the nesting depth of the expression.
//! - Evaluation is bounded in time and memory by its [`Budget`]. It is synchronous and may take a large
//!   fraction of a second, so callers run it off the async runtime's threads.
//! - Evaluation stops at the thread's [interrupt](apimachinery::interrupt). Compilation does not, so its result
//!   may be cached.

mod ast;
mod bindings;
mod checker;
mod cost;
mod decl;
pub mod device;
mod estimate;
mod interpreter;
mod lexer;
mod library;
mod meter;
mod parser;
mod pattern;
mod program;
mod types;
mod value;

pub use bindings::Bindings;
pub use decl::{Decl, escape};
pub use meter::{Budget, EvalError};
pub use parser::is_identifier;
pub use pattern::Pattern;
pub use program::{CompileError, Env, Output, Program};
pub use types::{Fields, Type};
pub use value::authz::{AccessCheck, Authorizer, Decision, Principal};

/// The most that one evaluation of one expression may cost.
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// The budget for all expressions of one custom resource or one policy binding.
pub const RUNTIME_COST_BUDGET: u64 = 10_000_000;
/// The budget for the match conditions of one webhook or one policy binding.
pub const MATCH_CONDITIONS_COST_BUDGET: u64 = 2_500_000;
/// The request size from which the estimator derives the bounds that a schema does not state.
pub const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;
