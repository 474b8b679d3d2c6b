//! The parser for RE2's syntax. The upstream counterpart is Go's `regexp/syntax`, whose messages it uses. Go limits
//! repetition counts to 1000; here only the cost of compiling limits them.

use regex_syntax::hir::ClassUnicodeRange;

use super::class::{self, Class};
use crate::meter::{EvalError, Meter, Outcome, failure};

/// The work of parsing one byte, which includes the memory for its node.
const BYTE_WORK: usize = 128;
/// The work of looking up a Unicode class, besides that of its ranges.
const UNICODE_LOOKUP_WORK: usize = 4096;
/// The limit for nested groups, which bounds the recursion of the parser and the compiler.
const DEPTH_MAX: usize = 100;

/// A parsed pattern.
pub(super) struct Syntax {
    pub(super) root: Node,
    pub(super) classes: Vec<Class>,
}

pub(super) enum Node {
    Char(char),
    /// An index into [`Syntax::classes`].
    Class(u32),
    Assert(Assertion),
    Sequence(Vec<Node>),
    /// Alternatives, in the order of preference. There is at least one.
    Choice(Vec<Node>),
    Repeat {
        node: Box<Node>,
        min: u32,
        max: Option<u32>,
        is_greedy: bool,
    },
}

/// A condition on the characters around a position.
#[derive(Clone, Copy, Debug)]
pub(super) enum Assertion {
    TextStart,
    TextEnd,
    LineStart,
    LineEnd,
    WordBoundary,
    NoWordBoundary,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multiline: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

pub(super) fn parse(source: &str, meter: &mut Meter) -> Outcome<Syntax> {
    meter.work(source.len().saturating_mul(BYTE_WORK))?;
    let mut parser = Parser { source, rest: source, flags: Flags::default(), classes: Vec::new(), meter };
    let root = parser.choice(0)?;
    if !parser.rest.is_empty() {
        return Err(malformed("unexpected )", source));
    }
    Ok(Syntax { root, classes: parser.classes })
}

fn malformed(problem: &str, text: &str) -> EvalError {
    failure(format!("error parsing regexp: {problem}: `{text}`"))
}

struct Parser<'a> {
    source: &'a str,
    rest: &'a str,
    flags: Flags,
    classes: Vec<Class>,
    meter: &'a mut Meter,
}

impl Parser<'_> {
    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Returns an error that quotes what has been consumed of `start`, an earlier value of `rest`.
    fn error(&self, problem: &str, start: &str) -> EvalError {
        malformed(problem, &start[..start.len() - self.rest.len()])
    }

    /// Parses alternatives up to a closing parenthesis or the end.
    fn choice(&mut self, depth: usize) -> Outcome<Node> {
        if depth > DEPTH_MAX {
            return Err(malformed("expression nests too deeply", self.source));
        }
        let mut alternatives = Vec::new();
        loop {
            let mut nodes = Vec::new();
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
                if !self.repetition(&mut nodes)? {
                    self.atom(&mut nodes, depth)?;
                }
            }
            alternatives.push(Node::Sequence(nodes));
            if !self.eat("|") {
                return Ok(Node::Choice(alternatives));
            }
        }
    }

    /// Applies a repetition operator to the last of `nodes`. Returns whether there was an operator.
    fn repetition(&mut self, nodes: &mut Vec<Node>) -> Outcome<bool> {
        let start = self.rest;
        let Some((min, max)) = self.counts() else { return Ok(false) };
        let is_greedy = self.eat("?") == self.flags.is_lazy;
        if max.is_some_and(|max| max < min) {
            return Err(self.error("invalid repeat count", start));
        }
        let node = nodes.pop().ok_or_else(|| self.error("missing argument to repetition operator", start))?;
        // A flag group can separate two operators, and such chains would nest without limit.
        if self.counts().is_some() || matches!(node, Node::Repeat { .. }) {
            self.eat("?");
            return Err(self.error("invalid nested repetition operator", start));
        }
        nodes.push(Node::Repeat { node: Box::new(node), min, max, is_greedy });
        Ok(true)
    }

    /// Consumes `*`, `+`, `?` or `{min,max}`. A brace that starts anything else is a literal.
    fn counts(&mut self) -> Option<(u32, Option<u32>)> {
        for (operator, counts) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.eat(operator) {
                return Some(counts);
            }
        }
        let (min, rest) = count(self.rest.strip_prefix('{')?)?;
        let (max, rest) = match rest.strip_prefix(',') {
            None => (Some(min), rest),
            Some(rest) => count(rest).map_or((None, rest), |(max, rest)| (Some(max), rest)),
        };
        self.rest = rest.strip_prefix('}')?;
        Some((min, max))
    }

    fn atom(&mut self, nodes: &mut Vec<Node>, depth: usize) -> Outcome<()> {
        if self.rest.starts_with('(') {
            nodes.extend(self.group(depth)?);
        } else if self.eat(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            for character in quoted.chars() {
                nodes.push(self.literal(character.into())?);
            }
        } else if let Some(assertion) = self.assertion() {
            nodes.push(Node::Assert(assertion));
        } else if self.rest.starts_with('[') {
            nodes.push(self.bracketed()?);
        } else if self.eat(".") {
            let excluded = if self.flags.dot_matches_newline { None } else { class::range(0x0a, 0x0a) };
            nodes.push(self.class(Vec::from_iter(excluded), true)?);
        } else if let Some(ranges) = self.escaped_class()? {
            nodes.push(self.class(ranges, false)?);
        } else {
            let code_point = self.code_point()?;
            nodes.push(self.literal(code_point)?);
        }
        Ok(())
    }

    fn assertion(&mut self) -> Option<Assertion> {
        let (start, end) = if self.flags.is_multiline {
            (Assertion::LineStart, Assertion::LineEnd)
        } else {
            (Assertion::TextStart, Assertion::TextEnd)
        };
        for (text, assertion) in [
            ("^", start),
            ("$", end),
            (r"\A", Assertion::TextStart),
            (r"\z", Assertion::TextEnd),
            (r"\b", Assertion::WordBoundary),
            (r"\B", Assertion::NoWordBoundary),
        ] {
            if self.eat(text) {
                return Some(assertion);
            }
        }
        None
    }

    /// Parses a group. One that only sets flags for the rest of the enclosing group has no node.
    fn group(&mut self, depth: usize) -> Outcome<Option<Node>> {
        let (start, outer_flags) = (self.rest, self.flags);
        if self.eat("(?P<") || self.eat("(?<") {
            let name = self.rest;
            self.rest = name.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
            if self.rest.len() == name.len() || !self.eat(">") {
                return Err(self.error("invalid named capture", start));
            }
        } else if self.eat("(?") {
            let (mut value, mut previous) = (true, '?');
            while let Some(flag) = self.next() {
                match flag {
                    'i' => self.flags.ignores_case = value,
                    'm' => self.flags.is_multiline = value,
                    's' => self.flags.dot_matches_newline = value,
                    'U' => self.flags.is_lazy = value,
                    '-' if value => value = false,
                    ')' if previous != '-' => return Ok(None),
                    ':' if previous != '-' => break,
                    _ => return Err(self.error("invalid or unsupported Perl syntax", start)),
                }
                previous = flag;
            }
        } else {
            self.next();
        }
        let node = self.choice(depth + 1)?;
        self.flags = outer_flags;
        if self.eat(")") { Ok(Some(node)) } else { Err(malformed("missing closing )", self.source)) }
    }

    fn literal(&mut self, code_point: u32) -> Outcome<Node> {
        match char::from_u32(code_point) {
            Some(character) if !self.flags.ignores_case => Ok(Node::Char(character)),
            _ => self.class(Vec::from_iter(class::range(code_point, code_point)), false),
        }
    }

    fn class(&mut self, ranges: Vec<ClassUnicodeRange>, is_negated: bool) -> Outcome<Node> {
        let set = class::set(ranges, self.flags.ignores_case, is_negated, self.meter)?;
        self.classes.push(Class::new(&set));
        Ok(Node::Class(self.classes.len() as u32 - 1))
    }

    fn bracketed(&mut self) -> Outcome<Node> {
        let class_start = self.rest;
        self.next();
        let is_negated = self.eat("^");
        let (mut ranges, mut is_first) = (Vec::new(), true);
        while is_first || !self.eat("]") {
            is_first = false;
            let start = self.rest;
            if start.is_empty() {
                return Err(malformed("missing closing ]", class_start));
            } else if let Some(members) = self.posix_class()? {
                ranges.extend(members);
            } else if let Some(members) = self.escaped_class()? {
                ranges.extend(members);
            } else {
                let low = self.code_point()?;
                let is_range = self.rest.len() > 1 && !self.rest.starts_with("-]") && self.eat("-");
                let high = if is_range { self.code_point()? } else { low };
                if high < low {
                    return Err(self.error("invalid character class range", start));
                }
                ranges.extend(class::range(low, high));
            }
        }
        self.class(ranges, is_negated)
    }

    /// Consumes a class such as `[:alpha:]`.
    fn posix_class(&mut self) -> Outcome<Option<Vec<ClassUnicodeRange>>> {
        let start = self.rest;
        let Some(inner) = start.strip_prefix("[:") else { return Ok(None) };
        let name = inner.strip_prefix('^').unwrap_or(inner);
        let after = name.trim_start_matches(|c: char| c.is_ascii_alphabetic());
        let Some(rest) = after.strip_prefix(":]") else { return Ok(None) };
        self.rest = rest;
        self.members(class::ascii(&name[..name.len() - after.len()]), inner.starts_with('^'), start)
    }

    /// Consumes a class such as `\d`, `\pL` or `\P{Greek}`.
    fn escaped_class(&mut self) -> Outcome<Option<Vec<ClassUnicodeRange>>> {
        let start = self.rest;
        let [b'\\', letter, ..] = *start.as_bytes() else { return Ok(None) };
        if !b"dDsSwWpP".contains(&letter) {
            return Ok(None);
        }
        self.rest = &start[2..];
        let is_negated = letter.is_ascii_uppercase();
        if !letter.eq_ignore_ascii_case(&b'p') {
            return self.members(class::ascii(&start[1..2].to_ascii_lowercase()), is_negated, start);
        }
        let braced = self.rest.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (name, rest) = braced.or(self.rest.split_at_checked(1)).unwrap_or(("", self.rest));
        self.rest = rest;
        self.meter.work(UNICODE_LOOKUP_WORK)?;
        let ranges = class::unicode(name.strip_prefix('^').unwrap_or(name)).map(|set| set.ranges().to_vec());
        self.members(ranges, is_negated != name.starts_with('^'), start)
    }

    /// Applies the flags to the `ranges` of a named class, which are `None` if the name is unknown.
    fn members(
        &mut self,
        ranges: Option<Vec<ClassUnicodeRange>>,
        is_negated: bool,
        start: &str,
    ) -> Outcome<Option<Vec<ClassUnicodeRange>>> {
        let ranges = ranges.ok_or_else(|| self.error("invalid character class range", start))?;
        Ok(Some(class::set(ranges, self.flags.ignores_case, is_negated, self.meter)?.ranges().to_vec()))
    }

    /// Consumes a character or an escape that stands for one.
    fn code_point(&mut self) -> Outcome<u32> {
        let start = self.rest;
        if start == r"\" {
            return Err(malformed("trailing backslash at end of expression", ""));
        }
        let code_point = if self.eat(r"\") { self.escape() } else { self.next().map(u32::from) };
        code_point.ok_or_else(|| self.error("invalid escape sequence", start))
    }

    fn escape(&mut self) -> Option<u32> {
        // A single digit other than zero would be a backreference.
        let octal_digits = self.rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        if octal_digits > 1 || self.rest.starts_with('0') {
            let (digits, rest) = self.rest.split_at(octal_digits);
            self.rest = rest;
            return u32::from_str_radix(digits, 8).ok();
        }
        match self.next()? {
            'a' => Some(0x07),
            't' => Some(0x09),
            'n' => Some(0x0a),
            'v' => Some(0x0b),
            'f' => Some(0x0c),
            'r' => Some(0x0d),
            'x' => {
                let (digits, rest) =
                    if self.eat("{") { self.rest.split_once('}')? } else { self.rest.split_at_checked(2)? };
                self.rest = rest;
                let code_point = u32::from_str_radix(digits, 16).ok()?;
                (!digits.starts_with('+') && code_point <= u32::from(char::MAX)).then_some(code_point)
            }
            other if other.is_ascii() && !other.is_ascii_alphanumeric() => Some(other.into()),
            _ => None,
        }
    }
}

/// Splits a repetition count, which has no leading zero, from the start of `text`.
fn count(text: &str) -> Option<(u32, &str)> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    if digits.is_empty() || (digits.len() > 1 && digits.starts_with('0')) {
        return None;
    }
    // No budget pays for a count that overflows.
    Some((digits.parse().unwrap_or(u32::MAX), rest))
}
