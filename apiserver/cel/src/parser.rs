//! A precedence-climbing parser with bounded depth. It also recognizes the macros.

use crate::ast::{Call, Comprehension, Entry, Expr, Issue, Literal, Macro, Node, Selection};
use crate::lexer::{Token, tokenize};
use crate::types::Type;

const MAX_CODE_POINTS: usize = 100_000;
/// The limit for the height of the tree.
const MAX_HEIGHT: usize = 250;
/// The limit for nested brackets, each level of which takes several stack frames.
const MAX_NESTING: usize = 100;

/// Words that cannot name a variable or a function.
pub(crate) const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The binary operators, from the loosest binding to the tightest.
const PRECEDENCE: [&[&str]; 5] =
    [&["||"], &["&&"], &["==", "!=", "<", "<=", ">", ">=", "in"], &["+", "-"], &["*", "/", "%"]];

type Parsed<T = Expr> = Result<T, Issue>;

/// Returns whether `name` can name a variable.
pub fn is_identifier(name: &str) -> bool {
    apimachinery::names::c_identifier(name).is_empty() && !RESERVED.contains(&name)
}

pub(crate) fn parse(source: &str, bind_macro: bool) -> Parsed {
    let size = source.chars().count();
    if size > MAX_CODE_POINTS {
        return issue(
            0,
            format!("expression code point size exceeds limit: size: {size}, limit {MAX_CODE_POINTS}"),
        );
    }
    let mut parser =
        Parser { tokens: tokenize(&source.chars().collect::<Vec<_>>())?, at: 0, nesting: 0, bind_macro };
    let expr = parser.expression()?;
    if *parser.peek() == Token::End { Ok(expr) } else { parser.unexpected("<EOF>") }
}

fn issue<T>(offset: usize, message: impl Into<String>) -> Parsed<T> {
    Err(Issue { offset, message: message.into() })
}

fn build(offset: usize, node: Node) -> Parsed {
    let height = node.height_below() + 1;
    if height > MAX_HEIGHT {
        return issue(offset, "max recursion depth exceeded");
    }
    Ok(Expr { node, offset, height, ty: Type::Dyn })
}

fn call(offset: usize, name: &str, member: bool, args: Vec<Expr>) -> Parsed {
    build(offset, Node::Call(Call { name: name.to_owned(), member, args }))
}

struct Parser {
    tokens: Vec<(Token, usize)>,
    /// Never moves past the final [`Token::End`].
    at: usize,
    nesting: usize,
    bind_macro: bool,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.at].0
    }

    fn offset(&self) -> usize {
        self.tokens[self.at].1
    }

    fn eat(&mut self, symbol: &'static str) -> bool {
        let found = *self.peek() == Token::Symbol(symbol);
        self.at += usize::from(found);
        found
    }

    fn expect(&mut self, symbol: &'static str) -> Parsed<()> {
        if self.eat(symbol) { Ok(()) } else { self.unexpected(&format!("'{symbol}'")) }
    }

    fn unexpected<T>(&self, expected: &str) -> Parsed<T> {
        let found = match self.peek() {
            Token::End => "<EOF>",
            Token::Symbol(symbol) => symbol,
            Token::Ident(name) | Token::QuotedField(name) => name.as_str(),
            Token::Literal(_) | Token::Int(_) => "<literal>",
        };
        issue(self.offset(), format!("Syntax error: mismatched input '{found}' expecting {expected}"))
    }

    fn identifier(&mut self) -> Parsed<String> {
        let Token::Ident(name) = self.peek().clone() else { return self.unexpected("IDENTIFIER") };
        self.at += 1;
        Ok(name)
    }

    fn field_name(&mut self) -> Parsed<String> {
        let Token::QuotedField(name) = self.peek().clone() else { return self.identifier() };
        self.at += 1;
        Ok(name)
    }

    fn expression(&mut self) -> Parsed {
        self.nesting += 1;
        if self.nesting > MAX_NESTING {
            return issue(self.offset(), format!("expression recursion limit exceeded: {MAX_NESTING}"));
        }
        let mut expr = self.binary(0)?;
        let offset = self.offset();
        if self.eat("?") {
            let then = self.binary(0)?;
            self.expect(":")?;
            expr = call(offset, "_?_:_", false, vec![expr, then, self.expression()?])?;
        }
        self.nesting -= 1;
        Ok(expr)
    }

    fn binary(&mut self, loosest: usize) -> Parsed {
        let mut left = self.unary()?;
        while let Token::Symbol(symbol) = *self.peek()
            && let Some(level) = PRECEDENCE.iter().position(|symbols| symbols.contains(&symbol))
            && level >= loosest
        {
            let offset = self.offset();
            self.at += 1;
            let mut args = vec![left, self.binary(level + 1)?];
            // A chain of logical operators is one node, so that its length does not count as depth.
            while matches!(symbol, "&&" | "||") && self.eat(symbol) {
                args.push(self.binary(level + 1)?);
            }
            let name = if symbol == "in" { "@in".to_owned() } else { format!("_{symbol}_") };
            left = call(offset, &name, false, args)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        let offset = self.offset();
        let symbol = if *self.peek() == Token::Symbol("!") { "!" } else { "-" };
        let mut negated = false;
        while self.eat(symbol) {
            negated = !negated;
        }
        let mut expr = if let Token::Int(magnitude) = *self.peek() {
            self.at += 1;
            let sign = if symbol == "-" && std::mem::take(&mut negated) { -1 } else { 1 };
            let value = i64::try_from(sign * i128::from(magnitude))
                .or_else(|_| issue(offset, "invalid int literal"))?;
            build(offset, Node::Literal(Literal::Int(value)))?
        } else {
            self.primary()?
        };
        while matches!(self.peek(), Token::Symbol("." | "[" | "{")) {
            expr = self.suffix(expr)?;
        }
        if negated { call(offset, &format!("{symbol}_"), false, vec![expr]) } else { Ok(expr) }
    }

    fn suffix(&mut self, operand: Expr) -> Parsed {
        let offset = self.offset();
        if self.eat("[") {
            let Entry { value, optional } = self.entry()?;
            self.expect("]")?;
            return call(offset, if optional { "_[?_]" } else { "_[_]" }, false, vec![operand, value]);
        }
        if !self.eat(".") {
            let Some(name) = operand.qualified_name() else { return self.unexpected("<EOF>") };
            return self.map(Some(&name));
        }
        let selection = if self.eat("?") { Selection::Optional } else { Selection::Field };
        let can_be_method = selection == Selection::Field && matches!(self.peek(), Token::Ident(_));
        let name = self.field_name()?;
        let parenthesis = self.offset();
        if can_be_method && self.eat("(") {
            let args = self.separated(")", Self::expression)?;
            let is_bind = name == "bind" && matches!(&operand.node, Node::Ident(name) if name == "cel");
            if self.bind_macro && is_bind && args.len() == 3 {
                return bind(parenthesis, args);
            }
            return method(parenthesis, operand, &name, args);
        }
        build(offset, Node::Select(Box::new(operand), name, selection))
    }

    fn primary(&mut self) -> Parsed {
        let offset = self.offset();
        match self.peek().clone() {
            Token::Literal(literal) => {
                self.at += 1;
                build(offset, Node::Literal(literal))
            }
            Token::Symbol("(") => {
                self.at += 1;
                let inner = self.expression();
                inner.and_then(|inner| self.expect(")").map(|()| inner))
            }
            Token::Symbol("[") => {
                self.at += 1;
                build(offset, Node::List(self.separated("]", Self::entry)?))
            }
            Token::Symbol("{") => self.map(None),
            Token::Ident(_) | Token::Symbol(".") => self.name_or_function(),
            _ => self.unexpected("{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}"),
        }
    }

    fn name_or_function(&mut self) -> Parsed {
        self.eat(".");
        let offset = self.offset();
        let name = self.identifier()?;
        if RESERVED.contains(&&*name) {
            return issue(offset, format!("reserved identifier: {name}"));
        }
        let parenthesis = self.offset();
        if !self.eat("(") {
            return build(offset, Node::Ident(name));
        }
        let mut args = self.separated(")", Self::expression)?;
        if name != "has" || args.len() != 1 {
            return call(parenthesis, &name, false, args);
        }
        let argument = args.remove(0);
        match argument.node {
            Node::Select(operand, field, Selection::Field) => {
                build(parenthesis, Node::Select(operand, field, Selection::Presence))
            }
            _ => issue(argument.offset, "invalid argument to has() macro"),
        }
    }

    fn entry(&mut self) -> Parsed<Entry> {
        Ok(Entry { optional: self.eat("?"), value: self.expression()? })
    }

    fn map(&mut self, type_name: Option<&str>) -> Parsed {
        let offset = self.offset();
        self.expect("{")?;
        let entries = self.separated("}", |parser| {
            let optional = parser.eat("?");
            let key = match type_name {
                Some(_) => {
                    build(parser.offset(), Node::Literal(Literal::String(parser.field_name()?.into())))?
                }
                None => parser.expression()?,
            };
            parser.expect(":")?;
            Ok((key, Entry { value: parser.expression()?, optional }))
        })?;
        build(offset, Node::Map(type_name.map(Into::into), entries))
    }

    /// Parses comma-separated items and the closing bracket.
    fn separated<T>(&mut self, close: &'static str, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        while !self.eat(close) {
            items.push(item(self)?);
            if !self.eat(",") {
                self.expect(close)?;
                break;
            }
        }
        Ok(items)
    }
}

/// Expands `cel.bind(name, value, body)` to `optional.of(value).optMap(name, body).value()`.
fn bind(offset: usize, mut args: Vec<Expr>) -> Parsed {
    let value = call(offset, "optional.of", false, vec![args.remove(1)])?;
    call(offset, "value", true, vec![method(offset, value, "optMap", args)?])
}

/// Builds a method call, or a comprehension if the name and the number of arguments are a macro's.
fn method(offset: usize, receiver: Expr, name: &str, mut args: Vec<Expr>) -> Parsed {
    let (kind, variable_count) = match (name, args.len()) {
        ("all", count @ (2 | 3)) => (Macro::All, count - 1),
        ("exists", count @ (2 | 3)) => (Macro::Exists, count - 1),
        ("exists_one" | "existsOne", count @ (2 | 3)) => (Macro::ExistsOne, count - 1),
        ("filter", 2) => (Macro::Filter, 1),
        ("map", 2 | 3) => (Macro::Map, 1),
        ("transformList", 3 | 4) => (Macro::Map, 2),
        ("transformMap", 3 | 4) => (Macro::TransformMap, 2),
        ("transformMapEntry", 3 | 4) => (Macro::TransformMapEntry, 2),
        ("sortBy", 2) => (Macro::SortBy, 1),
        ("optMap", 2) => (Macro::OptMap, 1),
        ("optFlatMap", 2) => (Macro::OptFlatMap, 1),
        _ => {
            args.insert(0, receiver);
            return call(offset, name, true, args);
        }
    };
    let mut variables = Vec::new();
    for variable in args.drain(..variable_count) {
        match variable.node {
            Node::Ident(name) if !variables.contains(&name) => variables.push(name),
            Node::Ident(name) => return issue(variable.offset, format!("duplicate variable name: {name}")),
            _ => return issue(variable.offset, "argument must be a simple name"),
        }
    }
    let body = args.remove(args.len() - 1);
    let comprehension = Comprehension { kind, range: receiver, variables, filter: args.pop(), body };
    build(offset, Node::Comprehension(Box::new(comprehension)))
}
