//! Upstream's cost model, which the estimator applies to size bounds and the interpreter to actual sizes.

use crate::ast::Macro;

pub(crate) const LIST_LITERAL: u64 = 10;
pub(crate) const MAP_LITERAL: u64 = 30;

/// What the cost of a call depends on.
#[derive(Clone, Copy)]
pub(crate) enum Operand {
    /// A string or bytes, with its length.
    Text(u64),
    /// A list, with its length and the length of its strings.
    List(u64, u64),
    /// Any other value, with its number of entries.
    Other(u64),
}

impl Operand {
    fn size(self) -> u64 {
        let (Self::Text(size) | Self::List(size, _) | Self::Other(size)) = self;
        size
    }
}

/// Returns the cost of scanning a string.
fn scan(length: u64) -> u64 {
    length.div_ceil(10)
}

/// Returns the cost of a call, excluding the cost of its arguments.
pub(crate) fn call(name: &str, args: &[Operand]) -> u64 {
    use Operand::{List, Text};
    match (name, args) {
        ("_&&_" | "_||_" | "_?_:_" | "or" | "orValue", _) => 0,
        ("_==_" | "_!=_", [a, b]) | ("_<_" | "_<=_" | "_>_" | "_>=_", [a @ Text(_), b @ Text(_)]) => {
            scan(a.size().min(b.size()))
        }
        ("_+_", [Text(a), Text(b)]) => scan(a.saturating_add(*b)),
        ("@in", [_, List(length, _)]) => *length,
        ("startsWith" | "endsWith", [_, affix]) => scan(affix.size()),
        ("contains", [a, b]) => scan(a.size()).saturating_mul(scan(b.size())),
        ("matches" | "find" | "findAll", [text, pattern, ..]) => {
            scan(text.size().saturating_add(1)).saturating_mul(pattern.size().div_ceil(4))
        }
        ("validate", [_, text]) => scan(text.size()).saturating_mul(32),
        (
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" | "includes",
            [List(length, text), ..],
        ) => length.saturating_mul(scan(*text) + 1),
        ("join", [List(length, text), rest @ ..]) => {
            scan(length.saturating_mul(text.saturating_add(rest.first().map_or(0, |it| it.size()))))
        }
        ("replace" | "split" | "ip.isCanonical", [text, ..]) => scan(text.size().saturating_mul(2)),
        (
            "indexOf"
            | "lastIndexOf"
            | "lowerAscii"
            | "upperAscii"
            | "substring"
            | "trim"
            | "format"
            | "strings.quote"
            | "bytes"
            | "url"
            | "ip"
            | "cidr"
            | "isIP"
            | "isCIDR"
            | "quantity"
            | "isQuantity"
            | "semver"
            | "isSemver"
            | "jsonpatch.escapeKey",
            [Text(length), ..],
        ) => scan(*length),
        ("containsIP" | "containsCIDR", [_, Text(length)]) => 4 + scan(*length),
        ("sets.contains" | "sets.intersects", [a, b]) => a.size().saturating_mul(b.size()).saturating_add(1),
        ("sets.equivalent", [a, b]) => a.size().saturating_mul(b.size()).saturating_mul(2).saturating_add(1),
        ("sort" | "distinct", [list]) => {
            list.size().saturating_pow(2).saturating_mul(2).saturating_add(LIST_LITERAL + 1)
        }
        ("slice" | "reverse" | "flatten", [list, ..]) => list.size().saturating_add(LIST_LITERAL + 1),
        ("fieldSelector" | "labelSelector", [_, selector]) => {
            selector.size().saturating_mul(25).saturating_add(LIST_LITERAL)
        }
        ("check", _) => 350_000,
        _ => 1,
    }
}

/// Returns the fixed cost of a macro and its overhead for each element.
pub(crate) fn comprehension(kind: Macro) -> (u64, u64) {
    match kind {
        Macro::All => (1, 3),
        Macro::Exists => (1, 4),
        Macro::ExistsOne | Macro::OptMap | Macro::OptFlatMap => (2, 2),
        Macro::Filter => (LIST_LITERAL + 1, LIST_LITERAL + 3),
        Macro::Map | Macro::SortBy => (LIST_LITERAL + 1, LIST_LITERAL + 2),
        Macro::TransformMap | Macro::TransformMapEntry => (MAP_LITERAL + 1, 3),
    }
}
