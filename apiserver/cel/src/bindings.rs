//! The values of the variables of an evaluation. The upstream counterpart is the activation.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::ast::Expr;
use crate::decl::Decl;
use crate::meter::Outcome;
use crate::value::Val;
use crate::value::authz::{AccessCheck, Authorizer, Principal};

/// A checked expression and the declarations of the variables that it references.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) expr: Expr,
    pub(crate) variables: BTreeMap<String, Decl>,
}

/// The values of the variables that an [`Env`](crate::Env) declares.
#[derive(Default)]
pub struct Bindings<'a> {
    pub(crate) values: Vec<(&'a str, Option<&'a Value>)>,
    pub(crate) authorizer: Option<(&'a dyn Authorizer, &'a Principal, &'a AccessCheck)>,
    /// The fields of `variables`.
    pub(crate) composited: BTreeMap<&'a str, &'a Checked>,
    /// The results of those that have been evaluated.
    pub(crate) evaluated: RefCell<BTreeMap<&'a str, Outcome<Val<'a>>>>,
}

impl<'a> Bindings<'a> {
    /// Creates an empty set of bindings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Binds a variable to a value.
    #[must_use]
    pub fn json(self, name: &'a str, value: &'a Value) -> Self {
        self.optional(name, Some(value))
    }

    /// Binds a variable to a value that may be absent. Unless it is declared optional, an absent value is null.
    #[must_use]
    pub fn optional(mut self, name: &'a str, value: Option<&'a Value>) -> Self {
        self.values.push((name, value));
        self
    }

    /// Binds `authorizer` to the checks of `principal`, and `authorizer.requestResource` to `request`.
    #[must_use]
    pub fn authorizer(
        mut self,
        authorizer: &'a dyn Authorizer,
        principal: &'a Principal,
        request: &'a AccessCheck,
    ) -> Self {
        self.authorizer = Some((authorizer, principal, request));
        self
    }
}
