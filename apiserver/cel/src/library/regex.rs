//! `matches`, `find` and `findAll`, with the syntax of Go's RE2.

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Class, Hir, HirKind};

use super::strings::limit;
use crate::meter::{Meter, Outcome, STEP, failure};
use crate::value::Val;

/// The limit for the memory of a compiled pattern, and for that of each of its match caches.
const MAX_BYTES: usize = 2 << 20;
/// The work of parsing one byte of a pattern.
const PARSE_WORK: usize = 256;
/// The work of parsing a Unicode class, which expands to hundreds of ranges.
const UNICODE_CLASS_WORK: usize = 16_384;
/// The work of compiling one state of the automaton.
const STATE_WORK: usize = 128;
/// The work of compiling any pattern.
const BASE_WORK: usize = 16_384;

#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    /// The approximate size of the automaton. A search takes at worst this many steps for each byte.
    states: usize,
}

impl Pattern {
    pub(crate) fn compile(source: &str, meter: &mut Meter) -> Outcome<Self> {
        let classes = source.matches("\\p").count() + source.matches("\\P").count();
        meter.work(BASE_WORK + source.len() * PARSE_WORK + classes * UNICODE_CLASS_WORK)?;
        let source = from_re2(source);
        let illegal = |error: &dyn std::fmt::Display| failure(format!("Illegal regex: {error}"));
        let hir = regex_syntax::ParserBuilder::new()
            .nest_limit(50)
            .build()
            .parse(&source)
            .map_err(|error| illegal(&error))?;
        let states = states(&hir);
        meter.work(states.saturating_mul(STATE_WORK))?;
        let regex = RegexBuilder::new(&source)
            .size_limit(MAX_BYTES)
            .dfa_size_limit(MAX_BYTES / 8)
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

/// Rewrites what the `regex` crate reads differently: in RE2, Perl classes are ASCII only, classes do not nest or
/// intersect, a brace that starts no repetition is literal, and `\Q...\E` quotes.
fn from_re2(source: &str) -> String {
    let (mut out, mut rest, mut in_class) = (String::new(), source, false);
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        // The number of bytes after `c` that are copied unchanged.
        let mut verbatim = 0;
        match c {
            '\\' => {
                let escaped = rest.chars().next();
                rest = &rest[escaped.map_or(0, char::len_utf8)..];
                match escaped {
                    Some('d') => out += "[0-9]",
                    Some('D') => out += "[^0-9]",
                    Some('w') => out += "[0-9A-Za-z_]",
                    Some('W') => out += "[^0-9A-Za-z_]",
                    Some('s') => out += r"[\t\n\f\r ]",
                    Some('S') => out += r"[^\t\n\f\r ]",
                    Some('b') => out += r"(?-u:\b)",
                    Some(literal @ ('<' | '>')) => out.push(literal),
                    Some('Q') => {
                        let (quoted, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
                        out += &regex::escape(quoted);
                        rest = after;
                    }
                    _ => {
                        out.extend(Some('\\').into_iter().chain(escaped));
                        if matches!(escaped, Some('p' | 'P' | 'x')) && rest.starts_with('{') {
                            verbatim = 1;
                        }
                    }
                }
            }
            '[' if !in_class => {
                in_class = true;
                out.push(c);
                verbatim =
                    ["^]", "]"].iter().find(|start| rest.starts_with(**start)).map_or(0, |start| start.len());
            }
            '[' if rest.starts_with(':')
                && let Some(end) = rest.bytes().take(10).position(|byte| byte == b']') =>
            {
                out.push(c);
                verbatim = end + 1;
            }
            '[' | '&' | '~' if in_class => out.extend(['\\', c]),
            '{' if !rest.starts_with(|c: char| c.is_ascii_digit()) => out.extend(['\\', c]),
            _ => {
                in_class &= c != ']';
                out.push(c);
            }
        }
        out += &rest[..verbatim];
        rest = &rest[verbatim..];
    }
    out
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
    meter.work(text.len().saturating_mul(pattern.states) / 2)?;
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
