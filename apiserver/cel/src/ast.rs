//! The syntax tree. Operators are calls with upstream's names, such as `_+_`; macros have nodes of their own.

use std::sync::Arc;

use crate::types::Type;

/// A compilation error at a character offset of the source.
#[derive(Debug)]
pub(crate) struct Issue {
    pub(crate) offset: usize,
    pub(crate) message: String,
}

#[derive(Debug)]
pub(crate) struct Expr {
    pub(crate) node: Node,
    /// The character offset at which errors are reported.
    pub(crate) offset: usize,
    /// The height of the tree, which bounds every recursion over it.
    pub(crate) height: usize,
    /// Set by the checker.
    pub(crate) ty: Type,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
    Type(Arc<str>),
}

#[derive(Debug)]
pub(crate) enum Node {
    Literal(Literal),
    Ident(String),
    Select(Box<Expr>, String, Selection),
    Call(Call),
    List(Vec<Entry>),
    /// A map, or an object initializer if it has a type name.
    Map(Option<Arc<str>>, Vec<(Expr, Entry)>),
    Comprehension(Box<Comprehension>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Selection {
    /// `a.b`
    Field,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Presence,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) name: String,
    /// Whether the first argument is a receiver.
    pub(crate) member: bool,
    pub(crate) args: Vec<Expr>,
}

/// An element of a literal. An optional one (`[?x]`) is omitted if it has no value.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) value: Expr,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct Comprehension {
    pub(crate) kind: Macro,
    pub(crate) range: Expr,
    /// The element or map key; or the index or key, followed by the value.
    pub(crate) variables: Vec<String>,
    pub(crate) filter: Option<Expr>,
    pub(crate) body: Expr,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Macro {
    All,
    Exists,
    ExistsOne,
    Filter,
    Map,
    TransformMap,
    TransformMapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
}

impl Expr {
    /// Returns the dotted name that the expression spells, such as `Object.spec`.
    pub(crate) fn qualified_name(&self) -> Option<String> {
        match &self.node {
            Node::Ident(name) => Some(name.clone()),
            Node::Select(operand, field, Selection::Field) => Some(operand.qualified_name()? + "." + field),
            _ => None,
        }
    }

    pub(crate) fn string_literal(&self) -> Option<&str> {
        match &self.node {
            Node::Literal(Literal::String(text)) => Some(text),
            _ => None,
        }
    }
}

impl Node {
    /// Returns the height of the highest subexpression.
    pub(crate) fn height_below(&self) -> usize {
        match self {
            Self::Literal(_) | Self::Ident(_) => None,
            Self::Select(operand, ..) => Some(operand.height),
            Self::Call(call) => call.args.iter().map(|arg| arg.height).max(),
            Self::List(items) => items.iter().map(|item| item.value.height).max(),
            Self::Map(_, entries) => {
                entries.iter().map(|(key, entry)| key.height.max(entry.value.height)).max()
            }
            Self::Comprehension(it) => {
                it.filter.iter().chain([&it.range, &it.body]).map(|part| part.height).max()
            }
        }
        .unwrap_or(0)
    }
}
