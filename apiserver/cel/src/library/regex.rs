//! Regular expressions with the syntax of Go's RE2, and the functions `matches`, `find` and `findAll`.

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Class, Hir, HirKind};

use super::strings::limit;
use crate::meter::{Budget, EvalError, Meter, Outcome, STEP, failure};
use crate::value::Val;

/// The limit for the memory of a compiled pattern. Each of its match caches gets a fraction of it.
const MAX_BYTES: usize = 4 << 20;
/// The work of parsing one byte of a pattern.
const PARSE_WORK: usize = 256;
/// The work of parsing a Unicode class, which expands to hundreds of ranges.
const UNICODE_CLASS_WORK: usize = 16_384;
/// The work of compiling one state of the automaton.
const STATE_WORK: usize = 128;
/// The work of compiling any pattern.
const BASE_WORK: usize = 16_384;

/// A compiled regular expression, whose compilation and searches are charged to a budget.
#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    /// The approximate size of the automaton. A search takes at worst this many steps for each byte.
    states: usize,
}

impl Pattern {
    /// Compiles a pattern.
    pub fn new(source: &str, budget: &mut Budget) -> Result<Self, EvalError> {
        budget.metered(|meter| Self::compile(source, meter))
    }

    /// Returns whether `text` contains a match, unless the search could cost more than is left.
    pub fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, EvalError> {
        budget.metered(|meter| self.charge_search(text, meter))?;
        Ok(self.regex.is_match(text))
    }

    fn charge_search(&self, text: &str, meter: &mut Meter) -> Outcome<()> {
        meter.work(text.len().saturating_mul(self.states) / 2)
    }

    pub(crate) fn compile(source: &str, meter: &mut Meter) -> Outcome<Self> {
        let classes = source.matches("\\p").count() + source.matches("\\P").count();
        meter.work(BASE_WORK + source.len() * PARSE_WORK + classes * UNICODE_CLASS_WORK)?;
        let source = translate(source);
        let illegal = |error: &dyn std::fmt::Display| failure(format!("Illegal regex: {error}"));
        let hir = regex_syntax::ParserBuilder::new()
            .nest_limit(100)
            .build()
            .parse(&source)
            .map_err(|error| illegal(&error))?;
        let states = states(&hir);
        meter.work(states.saturating_mul(STATE_WORK))?;
        let regex = RegexBuilder::new(&source)
            .size_limit(MAX_BYTES)
            .dfa_size_limit(MAX_BYTES / 16)
            .build()
            .map_err(|error| illegal(&error))?;
        Ok(Self { regex, states })
    }
}

fn states(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Unicode(class)) => 1 + class.ranges().len() / 8,
        HirKind::Repetition(repetition) => {
            states(&repetition.sub).saturating_mul(repetition.max.unwrap_or(repetition.min).max(1) as usize)
        }
        kind => kind.subs().iter().map(states).fold(1, usize::saturating_add),
    }
}

/// Rewrites what Go reads differently: its Perl classes are ASCII only, classes have no nesting or set
/// operators, and a brace that starts no repetition is a literal.
fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    // The offset in `out` at which the members of the open class start.
    let mut class: Option<usize> = None;
    let mut rest = pattern;
    while let Some(next) = rest.chars().next() {
        rest = &rest[next.len_utf8()..];
        match (next, class) {
            ('\\', _) => rest = translate_escape(rest, &mut out),
            ('[', None) => {
                out.push('[');
                if let Some(negated) = rest.strip_prefix('^') {
                    out.push('^');
                    rest = negated;
                }
                class = Some(out.len());
            }
            ('[', Some(_)) if starts_named_class(rest) => {
                let (name, after) = rest.split_once(":]").unwrap_or_default();
                out.extend(["[", name, ":]"]);
                rest = after;
            }
            (']', Some(start)) if out.len() > start => {
                out.push(']');
                class = None;
            }
            ('[' | ']' | '&' | '~', Some(_)) => out.extend(['\\', next]),
            ('-', Some(start)) if out.len() == start || out.ends_with(['-', ']']) => out.push_str("\\-"),
            ('{', None) if !starts_repetition(rest) => out.push_str("\\{"),
            _ => out.push(next),
        }
    }
    out
}

fn starts_named_class(rest: &str) -> bool {
    rest.starts_with(':') && rest.as_bytes().windows(2).take("^:xdigit:".len()).any(|pair| pair == b":]")
}

fn starts_repetition(rest: &str) -> bool {
    let after = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
    rest.starts_with(|c: char| c.is_ascii_digit()) && after.starts_with('}')
}

/// Translates the escape whose backslash precedes `rest`, and returns what follows it.
fn translate_escape<'a>(rest: &'a str, out: &mut String) -> &'a str {
    let mut chars = rest.chars();
    let escaped = chars.next();
    let rest = chars.as_str();
    match escaped {
        Some('d') => out.push_str("[0-9]"),
        Some('D') => out.push_str("[^0-9]"),
        Some('w') => out.push_str("[0-9A-Za-z_]"),
        Some('W') => out.push_str("[^0-9A-Za-z_]"),
        Some('s') => out.push_str(r"[\t\n\f\r ]"),
        Some('S') => out.push_str(r"[^\t\n\f\r ]"),
        Some('b') => out.push_str(r"(?-u:\b)"),
        Some('Q') => {
            let (literal, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
            out.push_str(&regex::escape(literal));
            return after;
        }
        Some(letter @ ('p' | 'P' | 'x')) if rest.starts_with('{') => {
            let end = rest.find('}').map_or(rest.len(), |brace| brace + 1);
            out.extend(['\\', letter]);
            out.push_str(&rest[..end]);
            return &rest[end..];
        }
        Some(literal @ ('<' | '>')) => out.push(literal),
        other => out.extend(['\\'].into_iter().chain(other)),
    }
    rest
}

pub(super) fn call<'a>(
    name: &str,
    args: &[Val<'a>],
    compiled: Option<&Pattern>,
    meter: &mut Meter,
) -> Outcome<Option<Val<'a>>> {
    let ("matches" | "find" | "findAll", [Val::String(text), Val::String(source), rest @ ..]) = (name, args)
    else {
        return Ok(None);
    };
    let pattern = match compiled {
        Some(pattern) => pattern,
        None => &Pattern::compile(source, meter)?,
    };
    pattern.charge_search(text, meter)?;
    Ok(Some(match name {
        "matches" => Val::Bool(pattern.regex.is_match(text)),
        "find" => Val::string(pattern.regex.find(text).map_or("", |found| found.as_str())),
        _ => {
            let mut all = Vec::new();
            for found in pattern.regex.find_iter(text).take(limit(rest)?) {
                // Each search may scan the rest of the text.
                meter.work(2 * STEP + (text.len() - found.end()).saturating_mul(pattern.states) / 16)?;
                all.push(Val::string(found.as_str()));
            }
            Val::list(all)?
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            (r"^\d+$", "12", "١٢"),
            (r"^[\w-.]{1,253}$", "a-b.c", "é"),
            (r"^[[a]&&$", "[&&", "b&&"),
            (r"^{a}\<$", "{a}<", "a<"),
            (r"^[[:alpha:]]\Q.*\E$", "a.*", "ab"),
            (r"^[^]a]$", "b", "]"),
        ] {
            let regex = Pattern::compile(pattern, &mut Meter::new(u64::MAX)).expect(pattern).regex;
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }
}
