//! The `pattern` keyword, whose syntax is that of Go's `regexp` package.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use regex::{Regex, RegexBuilder};

/// Maximum size of a compiled pattern, and of the cache of its lazy DFA.
const COMPILED_BYTES_MAX: usize = 4 * 1024 * 1024;
const DFA_BYTES_MAX: usize = 256 * 1024;

/// The patterns of one schema, compiled on first use.
#[derive(Default)]
pub(crate) struct Patterns(RwLock<HashMap<String, Option<Arc<Regex>>>>);

impl Patterns {
    /// Returns whether `text` contains a match. An invalid pattern matches nothing.
    pub(crate) fn is_match(&self, pattern: &str, text: &str) -> bool {
        let cached = self.0.read().get(pattern).cloned();
        let regex = cached.unwrap_or_else(|| {
            let regex = compile(pattern).ok().map(Arc::new);
            self.0.write().insert(pattern.to_owned(), regex.clone());
            regex
        });
        regex.is_some_and(|regex| regex.is_match(text))
    }
}

pub(crate) fn compile(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(&translate(pattern))
        .size_limit(COMPILED_BYTES_MAX)
        .dfa_size_limit(DFA_BYTES_MAX)
        .build()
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
            ('[', Some(_)) if rest.starts_with(':') && rest.contains(":]") => {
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
            let regex = compile(pattern).expect(pattern);
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }
}
