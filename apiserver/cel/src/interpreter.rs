//! Evaluates a checked expression by walking its tree.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;

use crate::PER_CALL_LIMIT;
use crate::ast::{Call, Comprehension, Entry, Expr, Literal, Macro, Node, Selection};
use crate::bindings::{Bindings, Checked};
use crate::cost::{self, Operand};
use crate::library::{self, lists};
use crate::meter::{EvalError, Meter, Outcome, STEP, failure, no_overload};
use crate::types::Type;
use crate::value::authz::Query;
use crate::value::{Key, Text, Val};

/// The limit for the combined height of an expression and the policy variables that it is evaluating.
const MAX_DEPTH: usize = 300;

/// Returns the result of a program and its cost, which exceeds `budget` if the budget ran out.
pub(crate) fn run(program: &Checked, bindings: &Bindings<'_>, budget: u64) -> (Outcome<Value>, u64) {
    let mut interpreter = Interpreter::new(program, bindings, budget, 0);
    let result = interpreter.eval(&program.expr).and_then(|value| value.to_json(&mut interpreter.meter));
    (result, interpreter.spent())
}

struct Interpreter<'p, 'a> {
    program: &'p Checked,
    bindings: &'p Bindings<'a>,
    locals: Vec<(&'p str, Val<'a>)>,
    meter: Meter,
    budget: u64,
    /// The cost of the policy variables evaluated so far, each of which has a per-call limit of its own.
    variables_cost: u64,
    depth: usize,
}

impl<'p, 'a> Interpreter<'p, 'a> {
    fn new(program: &'p Checked, bindings: &'p Bindings<'a>, budget: u64, depth: usize) -> Self {
        let meter = Meter::new(budget.min(PER_CALL_LIMIT));
        Self { program, bindings, locals: Vec::new(), meter, budget, variables_cost: 0, depth }
    }

    fn spent(&self) -> u64 {
        // A charge that exceeded the limit was rejected before the work was done.
        self.meter.spent().min(self.meter.limit + 1).saturating_add(self.variables_cost)
    }

    fn eval(&mut self, expr: &'p Expr) -> Outcome<Val<'a>> {
        self.meter.work(STEP)?;
        if self.depth >= MAX_DEPTH {
            return Err(failure("max recursion depth exceeded"));
        }
        self.depth += 1;
        let result = match &expr.node {
            Node::Literal(literal) => Ok(constant(literal)),
            Node::Ident(name) => self.identifier(name),
            Node::Select(operand, field, selection) => {
                self.eval(operand).and_then(|operand| self.select(operand, field, *selection))
            }
            Node::Call(call) => self.call(call),
            Node::List(items) => self.list(items),
            Node::Map(type_name, entries) => self.map(type_name.as_ref(), entries),
            Node::Comprehension(comprehension) => self.comprehension(comprehension),
        };
        self.depth -= 1;
        if let Err(EvalError::Failed(message)) = &result {
            self.meter.work(message.len())?;
        }
        result
    }

    fn condition(&mut self, expr: &'p Expr) -> Outcome<bool> {
        match self.eval(expr)? {
            Val::Bool(value) => Ok(value),
            _ => Err(no_overload()),
        }
    }

    fn identifier(&mut self, name: &str) -> Outcome<Val<'a>> {
        self.meter.cost(1)?;
        if let Some((_, value)) = self.locals.iter().rfind(|(local, _)| *local == name) {
            return Ok(value.clone());
        }
        if let Some((_, json)) = self.bindings.values.iter().rfind(|(bound, _)| *bound == name) {
            let decl = self.program.variables.get(name);
            return match decl.filter(|decl| matches!(decl.0.ty, Type::Optional(_))) {
                Some(decl) => Val::optional(
                    json.map(|json| Val::from_json(json, decl.element(), &mut self.meter)).transpose()?,
                ),
                None => json.map_or(Ok(Val::Null), |json| Val::from_json(json, decl, &mut self.meter)),
            };
        }
        match (name, self.bindings.authorizer) {
            ("variables", _) => Ok(Val::Variables),
            ("authorizer", Some(_)) => Ok(Val::Query(Rc::default())),
            ("authorizer.requestResource", Some((_, _, request))) => {
                Ok(Val::Query(Rc::new(Query::of(request))))
            }
            _ => Err(failure(format!("no such attribute(s): {name}"))),
        }
    }

    fn composited(&mut self, name: &str) -> Outcome<Option<Val<'a>>> {
        let bindings = self.bindings;
        let Some((&name, &program)) = bindings.composited.get_key_value(name) else { return Ok(None) };
        if let Some(result) = bindings.evaluated.borrow().get(name) {
            return result.clone().map(Some);
        }
        // The variable's frames are larger than those of an ordinary level.
        let mut nested =
            Interpreter::new(program, bindings, self.budget.saturating_sub(self.spent()), self.depth + 2);
        let result = nested
            .eval(&program.expr)
            .map_err(|error| failure(format!("composited variable {name:?} fails to evaluate: {error}")));
        self.variables_cost = self.variables_cost.saturating_add(nested.spent());
        self.meter.limit = self.meter.limit.min(self.budget.saturating_sub(self.variables_cost));
        bindings.evaluated.borrow_mut().insert(name, result.clone());
        result.map(Some)
    }

    fn select(&mut self, operand: Val<'a>, field: &str, selection: Selection) -> Outcome<Val<'a>> {
        self.meter.cost(u64::from(selection != Selection::Presence))?;
        let (operand, optional) = match operand {
            Val::Optional(value) => (value.first(&mut self.meter)?, true),
            other => (Some(other), selection == Selection::Optional),
        };
        let found = match operand {
            Some(Val::Map(map)) => map.field(field, &mut self.meter)?,
            Some(Val::Variables) => self.composited(field)?,
            _ => None,
        };
        match selection {
            Selection::Presence => Ok(Val::Bool(found.is_some())),
            _ if optional => Val::optional(found),
            _ => found.ok_or_else(|| failure(format!("no such key: {field}"))),
        }
    }

    fn call(&mut self, call: &'p Call) -> Outcome<Val<'a>> {
        match (&*call.name, &call.args[..]) {
            ("_&&_" | "_||_", args) => self.logical(args, call.name == "_||_"),
            ("_?_:_", [condition, then, otherwise]) => {
                self.condition(condition).and_then(|holds| self.eval(if holds { then } else { otherwise }))
            }
            ("or" | "orValue", [optional, fallback]) => match self.eval(optional)? {
                Val::Optional(value) if value.len() == 0 => self.eval(fallback),
                Val::Optional(value) if call.name == "orValue" => value.get(0, &mut self.meter),
                present @ Val::Optional(_) => Ok(present),
                _ => Err(no_overload()),
            },
            (_, args) => {
                let mut values = Vec::with_capacity(args.len());
                for arg in args {
                    values.push(self.eval(arg)?);
                }
                self.apply(call, &values)
            }
        }
    }

    fn apply(&mut self, call: &Call, args: &[Val<'a>]) -> Outcome<Val<'a>> {
        let operands = args.iter().map(|arg| match arg {
            Val::String(_) | Val::Bytes(_) => Operand::Text(arg.byte_len() as u64),
            Val::List(list) => Operand::List(list.len() as u64, 0),
            Val::Map(map) => Operand::Other(map.len() as u64),
            _ => Operand::Other(1),
        });
        self.meter.cost(cost::call(&call.name, &operands.collect::<Vec<_>>()))?;
        let authorizer = self.bindings.authorizer.map(|(authorizer, principal, _)| (authorizer, principal));
        library::call(&call.name, args, authorizer, &mut self.meter)
    }

    /// Evaluates `&&` or `||`. An operand that equals `decisive` overrides the errors of the others.
    fn logical(&mut self, args: &'p [Expr], decisive: bool) -> Outcome<Val<'a>> {
        let mut error = None;
        for arg in args {
            match self.condition(arg) {
                Ok(value) if value == decisive => return Ok(Val::Bool(decisive)),
                Ok(_) => {}
                Err(failed @ EvalError::Failed(_)) => error = error.or(Some(failed)),
                Err(fatal) => return Err(fatal),
            }
        }
        error.map_or(Ok(Val::Bool(!decisive)), Err)
    }

    fn entry(&mut self, entry: &'p Entry) -> Outcome<Option<Val<'a>>> {
        match (self.eval(&entry.value)?, entry.optional) {
            (value, false) => Ok(Some(value)),
            (Val::Optional(value), true) => value.first(&mut self.meter),
            _ => Err(no_overload()),
        }
    }

    fn list(&mut self, items: &'p [Entry]) -> Outcome<Val<'a>> {
        // Upstream builds a list of constants once, at no cost.
        if !items.iter().all(|item| matches!(item.value.node, Node::Literal(_))) {
            self.meter.cost(cost::LIST_LITERAL)?;
        }
        self.meter.work(4 * STEP)?;
        let mut values = Vec::with_capacity(items.len());
        for item in items {
            values.extend(self.entry(item)?);
        }
        Val::list(values)
    }

    fn map(&mut self, type_name: Option<&Arc<str>>, entries: &'p [(Expr, Entry)]) -> Outcome<Val<'a>> {
        self.meter.cost(cost::MAP_LITERAL)?;
        let mut map = BTreeMap::new();
        for (key, entry) in entries {
            let key = self.eval(key)?;
            if let Some(value) = self.entry(entry)? {
                self.insert(&mut map, &key, value)?;
            }
        }
        Val::map(map, type_name.cloned())
    }

    /// Returns whether the key is new.
    fn insert(&mut self, map: &mut BTreeMap<Key, Val<'a>>, key: &Val<'a>, value: Val<'a>) -> Outcome<bool> {
        self.meter.work(4 * STEP + key.byte_len())?;
        Ok(map.insert(Key::of(key)?, value).is_none())
    }

    fn comprehension(&mut self, it: &'p Comprehension) -> Outcome<Val<'a>> {
        let range = self.eval(&it.range)?;
        let over_optional = matches!(it.kind, Macro::OptMap | Macro::OptFlatMap);
        let keys: Box<dyn Iterator<Item = Val<'a>>> = match (&range, over_optional) {
            (Val::List(list), false) | (Val::Optional(list), true) => {
                Box::new((0..list.len() as i64).map(Val::Int))
            }
            (Val::Map(map), false) => map.keys(),
            _ => return Err(no_overload()),
        };
        self.meter.cost(cost::comprehension(it.kind).0)?;
        let (outer, mut results) = (self.locals.len(), Results::default());
        for key in keys {
            let outcome = self.bind(it, &range, key).and_then(|first| self.iterate(it, first, &mut results));
            self.locals.truncate(outer);
            match outcome {
                Ok(Some(decided)) => return Ok(Val::Bool(decided)),
                Ok(None) => {}
                Err(failed @ EvalError::Failed(_)) if matches!(it.kind, Macro::All | Macro::Exists) => {
                    results.error.get_or_insert(failed);
                }
                Err(error) => return Err(error),
            }
        }
        results.finish(it.kind, &mut self.meter)
    }

    /// Binds the variables of a comprehension to one element. Returns the value of the first variable.
    fn bind(&mut self, it: &'p Comprehension, range: &Val<'a>, key: Val<'a>) -> Outcome<Val<'a>> {
        self.meter.cost(if it.kind == Macro::Filter { 1 } else { cost::comprehension(it.kind).1 })?;
        let value = match (range, &key) {
            (Val::List(list) | Val::Optional(list), Val::Int(index)) => {
                list.get(*index as usize, &mut self.meter)?
            }
            (Val::Map(map), _) if it.variables.len() == 2 => {
                map.get(&key, &mut self.meter)?.unwrap_or(Val::Null)
            }
            _ => key.clone(),
        };
        let first = if it.variables.len() == 2 { key } else { value.clone() };
        self.locals.extend(it.variables.iter().map(String::as_str).zip([first.clone(), value]));
        Ok(first)
    }

    /// Evaluates the body for one element. Returns the result of `all` or `exists` if the element decides it.
    fn iterate(
        &mut self,
        it: &'p Comprehension,
        first: Val<'a>,
        results: &mut Results<'a>,
    ) -> Outcome<Option<bool>> {
        if let Some(filter) = &it.filter
            && !self.condition(filter)?
        {
            return Ok(None);
        }
        let value = self.eval(&it.body)?;
        self.accumulate(it.kind, first, value, results)
    }

    fn accumulate(
        &mut self,
        kind: Macro,
        first: Val<'a>,
        value: Val<'a>,
        results: &mut Results<'a>,
    ) -> Outcome<Option<bool>> {
        match (kind, value) {
            (Macro::All, Val::Bool(false)) => return Ok(Some(false)),
            (Macro::Exists, Val::Bool(true)) => return Ok(Some(true)),
            (Macro::Filter, Val::Bool(true)) => {
                self.meter.cost(cost::comprehension(kind).1 - 1)?;
                results.items.push(first);
            }
            (Macro::ExistsOne, Val::Bool(true)) => results.items.push(first),
            (Macro::All | Macro::Exists | Macro::ExistsOne | Macro::Filter, Val::Bool(_)) => {}
            (Macro::Map | Macro::OptMap, value) => results.items.push(value),
            (Macro::OptFlatMap, Val::Optional(value)) => results.items.extend(value.first(&mut self.meter)?),
            (Macro::SortBy, key) => results.keyed.push((key, first)),
            (Macro::TransformMap, value) => {
                self.insert(&mut results.entries, &first, value)?;
            }
            (Macro::TransformMapEntry, Val::Map(map)) => {
                for key in map.keys() {
                    let value = map.get(&key, &mut self.meter)?.unwrap_or(Val::Null);
                    if !self.insert(&mut results.entries, &key, value)? {
                        return Err(failure(format!("insert failed: key {} already exists", key.to_text()?)));
                    }
                }
            }
            _ => return Err(no_overload()),
        }
        Ok(None)
    }
}

/// What a comprehension has accumulated. Each macro uses one of the fields.
#[derive(Default)]
struct Results<'a> {
    error: Option<EvalError>,
    items: Vec<Val<'a>>,
    keyed: Vec<(Val<'a>, Val<'a>)>,
    entries: BTreeMap<Key, Val<'a>>,
}

impl<'a> Results<'a> {
    fn finish(mut self, kind: Macro, meter: &mut Meter) -> Outcome<Val<'a>> {
        match kind {
            Macro::All | Macro::Exists => self.error.map_or(Ok(Val::Bool(kind == Macro::All)), Err),
            Macro::ExistsOne => Ok(Val::Bool(self.items.len() == 1)),
            Macro::Filter | Macro::Map => Val::list(self.items),
            Macro::OptMap | Macro::OptFlatMap => Val::optional(self.items.pop()),
            Macro::SortBy => lists::sort_by_key(self.keyed, meter),
            Macro::TransformMap | Macro::TransformMapEntry => Val::map(self.entries, None),
        }
    }
}

fn constant<'a>(literal: &Literal) -> Val<'a> {
    match literal {
        Literal::Null => Val::Null,
        Literal::Bool(value) => Val::Bool(*value),
        Literal::Int(value) => Val::Int(*value),
        Literal::Uint(value) => Val::Uint(*value),
        Literal::Double(value) => Val::Double(*value),
        Literal::String(text) => Val::String(Text::Shared(text.clone())),
        Literal::Bytes(bytes) => Val::Bytes(bytes.clone()),
        Literal::Type(name) => Val::Type(name.clone()),
    }
}
