//! Estimates the worst-case cost of a checked expression from the size bounds of its variables.

use std::collections::BTreeMap;

use crate::ast::{Call, Comprehension, Expr, Literal, Macro, Node, Selection};
use crate::cost::{self, Operand};
use crate::decl::{Decl, unescape};
use crate::types::Type;

/// The most characters in the text of a number, a time or an address.
const SCALAR_TEXT: u64 = 64;

pub(crate) fn max_cost(expr: &Expr, variables: &BTreeMap<String, Decl>) -> u64 {
    let scope = variables.iter().map(|(name, decl)| (name.as_str(), present(decl.clone()))).collect();
    Estimator { scope }.estimate(expr).0
}

/// The bounds of an optional are those of its value.
fn present(decl: Decl) -> Decl {
    match (&decl.0.ty, decl.element()) {
        (Type::Optional(_), Some(value)) => value.clone(),
        _ => decl,
    }
}

fn element(container: &Decl) -> Decl {
    container.element().cloned().unwrap_or_else(Decl::dynamic)
}

/// Returns bounds that hold for both values.
fn widest(a: Decl, b: Decl) -> Decl {
    let inner = match (a.element(), b.element()) {
        (None, None) => return if b.max_size() > a.max_size() { b } else { a },
        (Some(x), Some(y)) if x.element().is_none() => widest(x.clone(), y.clone()),
        (Some(x), _) | (_, Some(x)) => x.clone(),
    };
    Decl::sized(a.0.ty.clone(), a.max_size().max(b.max_size()), Some(inner))
}

/// A cost and the bounds of the result.
type Estimate = (u64, Decl);

struct Estimator<'e> {
    scope: Vec<(&'e str, Decl)>,
}

impl<'e> Estimator<'e> {
    fn estimate(&mut self, expr: &'e Expr) -> Estimate {
        let sized = |size: usize| Decl::sized(expr.ty.clone(), size as u64, None);
        let (cost, bounds) = match &expr.node {
            Node::Literal(Literal::String(text)) => (0, sized(text.chars().count())),
            Node::Literal(Literal::Bytes(bytes)) => (0, sized(bytes.len())),
            Node::Literal(_) => (0, sized(1)),
            Node::Ident(name) => (
                1,
                self.scope
                    .iter()
                    .rfind(|(it, _)| it == name)
                    .map_or_else(Decl::dynamic, |(_, decl)| decl.clone()),
            ),
            Node::Select(operand, field, selection) => {
                let (cost, parent) = self.estimate(operand);
                let bounds = parent.property(&unescape(field)).cloned().unwrap_or_else(|| element(&parent));
                (cost.saturating_add(u64::from(*selection != Selection::Presence)), bounds)
            }
            Node::List(items) => {
                self.literal(&expr.ty, cost::LIST_LITERAL, &mut items.iter().map(|item| &item.value))
            }
            Node::Map(_, entries) => {
                let (keys, _) =
                    self.literal(&expr.ty, cost::MAP_LITERAL, &mut entries.iter().map(|(key, _)| key));
                self.literal(&expr.ty, keys, &mut entries.iter().map(|(_, entry)| &entry.value))
            }
            Node::Call(call) => self.call(&expr.ty, call),
            Node::Comprehension(comprehension) => self.comprehension(&expr.ty, comprehension),
        };
        let scalar = matches!(
            expr.ty,
            Type::Bool
                | Type::Int
                | Type::Uint
                | Type::Double
                | Type::Duration
                | Type::Timestamp
                | Type::Named(_)
        );
        (cost, if scalar { sized(1) } else { bounds })
    }

    fn literal(&mut self, ty: &Type, mut total: u64, items: &mut dyn Iterator<Item = &'e Expr>) -> Estimate {
        let mut bounds = Vec::new();
        for item in items {
            let (cost, item) = self.estimate(item);
            total = total.saturating_add(cost);
            bounds.push(item);
        }
        (total, Decl::sized(ty.clone(), bounds.len() as u64, bounds.into_iter().reduce(widest)))
    }

    fn call(&mut self, ty: &Type, call: &'e Call) -> Estimate {
        let (mut costs, mut args) = (Vec::new(), Vec::new());
        for arg in &call.args {
            let (cost, bounds) = self.estimate(arg);
            costs.push(cost);
            args.push(bounds);
        }
        let operands = call.args.iter().zip(&args).map(|(arg, bounds)| match &arg.ty {
            Type::String | Type::Bytes | Type::Dyn => Operand::Text(bounds.max_size()),
            Type::List(item) if matches!(**item, Type::String | Type::Bytes) => {
                Operand::List(bounds.max_size(), element(bounds).max_size())
            }
            Type::List(_) => Operand::List(bounds.max_size(), 0),
            _ => Operand::Other(bounds.max_size()),
        });
        let own = cost::call(&call.name, &operands.collect::<Vec<_>>());
        let total = match (&*call.name, &costs[..]) {
            ("_?_:_", [condition, then, otherwise]) => condition.saturating_add(*then.max(otherwise)),
            _ => costs.into_iter().fold(own, u64::saturating_add),
        };
        (total, result_bounds(ty, call, &args))
    }

    fn comprehension(&mut self, ty: &Type, it: &'e Comprehension) -> Estimate {
        let (range_cost, range) = self.estimate(&it.range);
        // Like upstream, count keys as empty: a schema cannot bound them, so no rule over them would fit otherwise.
        let key = Decl::sized(Type::String, 0, None);
        let (count, first) = match it.kind {
            Macro::OptMap | Macro::OptFlatMap => (1, range.clone()),
            _ if it.variables.len() == 2 || matches!(it.range.ty, Type::Map(..)) => (range.max_size(), key),
            _ => (range.max_size(), element(&range)),
        };
        let outer = self.scope.len();
        self.scope.extend(it.variables.iter().map(String::as_str).zip([first.clone(), element(&range)]));
        let filter_cost = it.filter.as_ref().map_or(0, |filter| self.estimate(filter).0);
        let (body_cost, body) = self.estimate(&it.body);
        self.scope.truncate(outer);
        let (fixed, step) = cost::comprehension(it.kind);
        let each = step.saturating_add(filter_cost).saturating_add(body_cost);
        let bounds = match it.kind {
            Macro::OptMap | Macro::OptFlatMap => body,
            Macro::Filter | Macro::SortBy => Decl::sized(ty.clone(), count, Some(first)),
            // Only one level of bounds is kept, so that a chain of macros cannot nest them deeply.
            _ if body.element().is_some() => {
                Decl::sized(ty.clone(), count, Some(Decl::sized(Type::Dyn, body.max_size(), None)))
            }
            _ => Decl::sized(ty.clone(), count, Some(body)),
        };
        (count.saturating_mul(each).saturating_add(fixed).saturating_add(range_cost), bounds)
    }
}

fn result_bounds(ty: &Type, call: &Call, args: &[Decl]) -> Decl {
    let sized = |size, element| Decl::sized(ty.clone(), size, element);
    let int = |index: usize| match call.args.get(index).map(|arg| &arg.node) {
        Some(Node::Literal(Literal::Int(value))) => u64::try_from(*value).ok(),
        _ => None,
    };
    match (&*call.name, args) {
        ("_?_:_", [_, a, b]) | ("or" | "orValue", [a, b]) => widest(a.clone(), b.clone()),
        ("_+_", [a, b]) => {
            sized(a.max_size().saturating_add(b.max_size()), widest(a.clone(), b.clone()).element().cloned())
        }
        ("_[_]" | "_[?_]" | "first" | "last" | "min" | "max", [container, ..]) => element(container),
        ("split" | "findAll", [text, ..]) => sized(int(2).unwrap_or(text.max_size()), Some(text.clone())),
        ("join", [list, rest @ ..]) => {
            let each = element(list).max_size().saturating_add(rest.first().map_or(0, Decl::max_size));
            sized(list.max_size().saturating_mul(each), None)
        }
        ("replace", [text, _, new, ..]) => {
            let shortest = call.args[1].string_literal().map_or(0, str::len) as u64;
            let size = match shortest {
                0 => text
                    .max_size()
                    .saturating_add(1)
                    .saturating_mul(new.max_size())
                    .saturating_add(text.max_size()),
                _ => text.max_size().div_ceil(shortest).saturating_mul(new.max_size()).max(text.max_size()),
            };
            sized(size, None)
        }
        ("string", [value]) => sized(value.max_size().max(SCALAR_TEXT), None),
        ("lists.range", _) => sized(int(0).unwrap_or(u64::MAX), None),
        ("charAt", _) => sized(1, None),
        ("optional.none", _) => sized(0, None),
        (
            "dyn"
            | "bytes"
            | "value"
            | "optional.of"
            | "optional.ofNonZeroValue"
            | "lowerAscii"
            | "upperAscii"
            | "substring"
            | "trim"
            | "find"
            | "slice"
            | "sort"
            | "distinct"
            | "reverse"
            | "jsonpatch.escapeKey",
            [value, ..],
        ) => value.clone(),
        _ => Decl::of(ty.clone()),
    }
}
