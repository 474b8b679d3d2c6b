//! The type checker. It also resolves qualified names and validates the literal arguments of some functions.

use std::collections::BTreeMap;

use crate::ast::{Call, Comprehension, Entry, Expr, Issue, Literal, Macro, Node, Selection};
use crate::decl::Decl;
use crate::library::signatures;
use crate::pattern::Pattern;
use crate::types::Type;
use crate::value::time;

const MAX_ISSUES: usize = 10;
/// A type written with more names than this is treated as `dyn`.
const MAX_TYPE_SIZE: usize = 32;
const TYPE_NAMES: [&str; 15] = [
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
    "optional_type",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "net.IP",
    "net.CIDR",
];

/// The names that an expression may use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Declarations {
    pub(crate) variables: BTreeMap<String, Decl>,
    /// The types of the fields of `variables`, if it is declared.
    pub(crate) composited: Option<BTreeMap<String, Type>>,
    pub(crate) initializers: bool,
    pub(crate) bind_macro: bool,
}

pub(crate) struct Checker<'d> {
    declarations: &'d Declarations,
    locals: Vec<(String, Type)>,
    /// Whether list and map literals may mix types, as in the argument of `format`.
    mixed_literals: bool,
    pub(crate) referenced: BTreeMap<String, Decl>,
    pub(crate) issues: Vec<Issue>,
}

impl<'d> Checker<'d> {
    pub(crate) fn new(declarations: &'d Declarations) -> Self {
        Self {
            declarations,
            locals: Vec::new(),
            mixed_literals: false,
            referenced: BTreeMap::new(),
            issues: Vec::new(),
        }
    }

    /// Records an issue. Returns `dyn`, with which checking continues.
    fn report(&mut self, offset: usize, message: String) -> Type {
        if self.issues.len() < MAX_ISSUES {
            self.issues.push(Issue { offset, message });
        }
        Type::Dyn
    }

    fn undeclared(&mut self, offset: usize, name: &str) -> Type {
        self.report(offset, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn mismatch(&mut self, offset: usize, expected: &Type, found: &Type) -> Type {
        self.report(offset, format!("expected type '{expected}' but found '{found}'"))
    }

    fn expect(&mut self, expr: &mut Expr, expected: &Type) {
        let found = self.check(expr);
        if expected.join(&found).is_none() {
            self.mismatch(expr.offset, expected, &found);
        }
    }

    pub(crate) fn check(&mut self, expr: &mut Expr) -> Type {
        self.resolve_name(expr);
        let offset = expr.offset;
        let ty = match &mut expr.node {
            Node::Literal(literal) => literal_type(literal),
            Node::Ident(name) => self.identifier(offset, name),
            Node::Select(operand, field, selection) => self.select(offset, operand, field, *selection),
            Node::Call(call) => self.call(offset, call),
            Node::List(items) => self.list(items),
            Node::Map(None, entries) => self.map(entries),
            Node::Map(Some(name), entries) => self.initializer(offset, name, entries),
            Node::Comprehension(comprehension) => self.comprehension(comprehension),
        };
        expr.ty = if ty != Type::UNCONSTRAINED && ty.fits(&mut { MAX_TYPE_SIZE }) { ty } else { Type::Dyn };
        expr.ty.clone()
    }

    /// Replaces a name, which may contain dots, with the variable or the type that it denotes.
    fn resolve_name(&self, expr: &mut Expr) {
        let Some(name) = (expr.height <= 3).then(|| expr.qualified_name()).flatten() else { return };
        if self.locals.iter().any(|(local, _)| name.split('.').next() == Some(local)) {
            return;
        }
        if self.declarations.variables.contains_key(&name) {
            expr.node = Node::Ident(name);
        } else if TYPE_NAMES.contains(&&*name) {
            expr.node = Node::Literal(Literal::Type(name.into()));
        }
    }

    fn identifier(&mut self, offset: usize, name: &str) -> Type {
        if let Some((_, ty)) = self.locals.iter().rfind(|(local, _)| local == name) {
            return ty.clone();
        }
        let Some(decl) = self.declarations.variables.get(name) else { return self.undeclared(offset, name) };
        self.referenced.insert(name.to_owned(), decl.clone());
        decl.0.ty.clone()
    }

    fn select(&mut self, offset: usize, operand: &mut Expr, field: &str, selection: Selection) -> Type {
        let (operand, optional) = match self.check(operand) {
            Type::Optional(inner) => ((*inner).clone(), true),
            other => (other, selection == Selection::Optional),
        };
        let ty = match &operand {
            Type::Dyn | Type::Parameter(_) => Some(Type::Dyn),
            Type::Map(_, value) => Some((**value).clone()),
            Type::Object(fields) => fields.0.get(field).cloned(),
            Type::Named(name) if &**name == "kubernetes.variables" => {
                self.declarations.composited.as_ref().and_then(|fields| fields.get(field)).cloned()
            }
            Type::Named(name) if is_initializer(name) => initializer_field(name, field),
            other => return self.report(offset, format!("type '{other}' does not support field selection")),
        };
        let ty = ty.unwrap_or_else(|| self.report(offset, format!("undefined field '{field}'")));
        match selection {
            Selection::Presence => Type::Bool,
            _ if optional => Type::optional(ty),
            _ => ty,
        }
    }

    fn call(&mut self, offset: usize, call: &mut Call) -> Type {
        if matches!(&*call.name, "_&&_" | "_||_") {
            call.args.iter_mut().for_each(|arg| self.expect(arg, &Type::Bool));
            return Type::Bool;
        }
        if call.member
            && let Node::Ident(namespace) = &call.args[0].node
        {
            let name = format!("{namespace}.{}", call.name);
            if !signatures::overloads(&name).is_empty() {
                (call.name, call.member) = (name, false);
                call.args.remove(0);
            }
        }
        let outer = self.mixed_literals;
        self.mixed_literals |= call.name == "format";
        for arg in &mut call.args {
            self.check(arg);
        }
        self.mixed_literals = outer;
        self.literal_arguments(call);
        self.overload(offset, call)
    }

    fn overload(&mut self, offset: usize, call: &Call) -> Type {
        let overloads = signatures::overloads(&call.name);
        if overloads.is_empty() {
            return self.undeclared(offset, &call.name);
        }
        let mut results = overloads
            .iter()
            .filter(|it| it.member == call.member && it.parameters.len() == call.args.len())
            .filter_map(|it| {
                let mut bound = [None, None];
                let accepted = it
                    .parameters
                    .iter()
                    .zip(&call.args)
                    .all(|(parameter, arg)| parameter.accepts(&arg.ty, &mut bound));
                accepted.then(|| it.result.substitute(&bound))
            });
        if let Some(first) = results.next() {
            return if results.all(|other| other == first) { first } else { Type::Dyn };
        }
        let mut types: Vec<_> = call.args.iter().map(|arg| arg.ty.to_string()).collect();
        let receiver = if call.member { types.remove(0) + "." } else { String::new() };
        self.report(
            offset,
            format!(
                "found no matching overload for '{}' applied to '{receiver}({})'",
                call.name,
                types.join(", ")
            ),
        )
    }

    fn literal_arguments(&mut self, call: &Call) {
        let is_pattern = matches!(&*call.name, "matches" | "find" | "findAll");
        let Some(arg) = call.args.get(usize::from(is_pattern)) else { return };
        let Some(text) = arg.string_literal() else { return };
        let valid = match &*call.name {
            "duration" => resources::duration::parse_nanos(text).is_ok(),
            "timestamp" => time::parse_timestamp(text).is_some(),
            _ if is_pattern => !Pattern::is_malformed(text),
            _ => true,
        };
        if !valid {
            self.report(arg.offset, format!("invalid {} argument", call.name));
        }
    }

    fn entry(&mut self, entry: &mut Entry) -> Type {
        match (self.check(&mut entry.value), entry.optional) {
            (ty, false) | (ty @ Type::Dyn, true) => ty,
            (Type::Optional(inner), true) => (*inner).clone(),
            (other, true) => self.mismatch(entry.value.offset, &Type::optional(other.clone()), &other),
        }
    }

    /// Adds an element to a literal, all of whose elements must have the same type.
    fn homogeneous(&mut self, offset: usize, common: Option<Type>, next: Type) -> Option<Type> {
        let Some(common) = common.filter(|ty| *ty != Type::UNCONSTRAINED) else { return Some(next) };
        Some(match common.join(&next) {
            Some(joined) if next == Type::UNCONSTRAINED || (common == Type::Dyn) == (next == Type::Dyn) => {
                joined
            }
            _ if self.mixed_literals => Type::Dyn,
            _ => {
                self.mismatch(offset, &common, &next);
                common
            }
        })
    }

    fn list(&mut self, items: &mut [Entry]) -> Type {
        let mut common = None;
        for item in items {
            let ty = self.entry(item);
            common = self.homogeneous(item.value.offset, common, ty);
        }
        Type::list(common.unwrap_or(Type::UNCONSTRAINED))
    }

    fn map(&mut self, entries: &mut [(Expr, Entry)]) -> Type {
        let (mut keys, mut values) = (None, None);
        for (key, entry) in entries {
            let (key_type, value_type) = (self.check(key), self.entry(entry));
            keys = self.homogeneous(key.offset, keys, key_type);
            values = self.homogeneous(entry.value.offset, values, value_type);
        }
        Type::map(keys.unwrap_or(Type::UNCONSTRAINED), values.unwrap_or(Type::UNCONSTRAINED))
    }

    fn initializer(&mut self, offset: usize, name: &str, entries: &mut [(Expr, Entry)]) -> Type {
        if !self.declarations.initializers || !is_initializer(name) {
            return self.undeclared(offset, name);
        }
        for (key, entry) in entries {
            let (field, found) = (key.string_literal().unwrap_or(""), self.entry(entry));
            let message = match initializer_field(name, field) {
                Some(expected) if expected.join(&found).is_some() => continue,
                Some(expected) => {
                    format!("expected type of field '{field}' is '{expected}' but provided type is '{found}'")
                }
                None => format!("undefined field '{field}'"),
            };
            self.report(key.offset, message);
        }
        Type::named(name)
    }

    fn comprehension(&mut self, it: &mut Comprehension) -> Type {
        let range = self.check(&mut it.range);
        let over_optional = matches!(it.kind, Macro::OptMap | Macro::OptFlatMap);
        let (key, value) = match (&range, over_optional) {
            (Type::Dyn, _) => (Type::Dyn, Type::Dyn),
            (Type::List(element), false) | (Type::Optional(element), true) => {
                (Type::Int, (**element).clone())
            }
            (Type::Map(key, value), false) => ((**key).clone(), (**value).clone()),
            _ => {
                let message = format!(
                    "expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.report(it.range.offset, message), Type::Dyn)
            }
        };
        let first =
            if it.variables.len() == 2 || matches!(range, Type::Map(..)) { key } else { value.clone() };
        let outer = self.locals.len();
        self.locals.extend(it.variables.iter().cloned().zip([first.clone(), value]));
        if let Some(filter) = &mut it.filter {
            self.expect(filter, &Type::Bool);
        }
        let body = match it.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne | Macro::Filter => Type::Bool,
            Macro::TransformMapEntry => Type::map(Type::Dyn, Type::Dyn),
            Macro::OptFlatMap => Type::optional(Type::Dyn),
            _ => Type::Dyn,
        };
        self.expect(&mut it.body, &body);
        self.locals.truncate(outer);
        let body = it.body.ty.clone();
        match it.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne => Type::Bool,
            Macro::Filter | Macro::SortBy => Type::list(first),
            Macro::Map => Type::list(body),
            Macro::TransformMap => Type::map(first, body),
            Macro::OptMap => Type::optional(body),
            Macro::TransformMapEntry | Macro::OptFlatMap => body,
        }
    }
}

fn literal_type(literal: &Literal) -> Type {
    match literal {
        Literal::Null => Type::Null,
        Literal::Bool(_) => Type::Bool,
        Literal::Int(_) => Type::Int,
        Literal::Uint(_) => Type::Uint,
        Literal::Double(_) => Type::Double,
        Literal::String(_) => Type::String,
        Literal::Bytes(_) => Type::Bytes,
        Literal::Type(_) => Type::named("type"),
    }
}

fn is_initializer(name: &str) -> bool {
    name == "JSONPatch" || name == "Object" || name.starts_with("Object.")
}

fn initializer_field(type_name: &str, field: &str) -> Option<Type> {
    match (type_name, field) {
        ("JSONPatch", "op" | "path" | "from") => Some(Type::String),
        ("JSONPatch", field) if field != "value" => None,
        _ => Some(Type::Dyn),
    }
}
