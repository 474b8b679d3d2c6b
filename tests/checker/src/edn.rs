//! A reader for EDN, the notation of Jepsen's histories.

use std::fmt;

/// The deepest nesting accepted, which bounds the recursion.
const DEPTH_MAX: usize = 64;

/// An EDN value. Tags are dropped, so a record reads as a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Edn {
    Nil,
    /// A number, keyword, symbol, character or boolean, as written.
    Atom(String),
    Text(String),
    /// A vector, list or set.
    List(Vec<Edn>),
    /// Alternating keys and values.
    Map(Vec<Edn>),
}

impl Edn {
    /// Returns the value of a keyword in a map.
    pub(crate) fn get(&self, keyword: &str) -> Option<&Edn> {
        let Edn::Map(items) = self else { return None };
        let (pairs, _) = items.as_chunks();
        pairs.iter().find(|[key, _]| key.atom() == Some(keyword)).map(|[_, value]| value)
    }

    pub(crate) fn atom(&self) -> Option<&str> {
        if let Edn::Atom(atom) = self { Some(atom) } else { None }
    }

    pub(crate) fn number(&self) -> Option<u64> {
        self.atom()?.parse().ok()
    }

    pub(crate) fn list(&self) -> Option<&[Edn]> {
        if let Edn::List(items) = self { Some(items) } else { None }
    }
}

impl fmt::Display for Edn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let join = |items: &[Edn]| items.iter().map(Edn::to_string).collect::<Vec<_>>().join(" ");
        match self {
            Edn::Nil => f.write_str("nil"),
            Edn::Atom(text) | Edn::Text(text) => f.write_str(text),
            Edn::List(items) => write!(f, "[{}]", join(items)),
            Edn::Map(items) => write!(f, "{{{}}}", join(items)),
        }
    }
}

/// Text that is not EDN, or uses a part of it that is not supported.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum SyntaxError {
    #[error("values are nested more than {} deep", DEPTH_MAX)]
    TooDeep,
    #[error("unexpected end of the input")]
    End,
    #[error("unexpected {0}")]
    Unexpected(char),
    #[error("a map has a key without a value")]
    OddMap,
    #[error("discarded values (#_) are not supported")]
    Discard,
    #[error("unterminated string")]
    OpenString,
}

/// Parses a sequence of values. An error comes with its line number.
pub(crate) fn parse(text: &str) -> Result<Vec<Edn>, (usize, SyntaxError)> {
    let mut rest = text;
    let parsed = values(&mut rest, None, 0);
    parsed.map_err(|error| (text[..text.len() - rest.len()].matches('\n').count() + 1, error))
}

/// Consumes values up to and including `close`, or up to the end of the input.
fn values(rest: &mut &str, close: Option<char>, depth: usize) -> Result<Vec<Edn>, SyntaxError> {
    if depth > DEPTH_MAX {
        return Err(SyntaxError::TooDeep);
    }
    let mut items = Vec::new();
    loop {
        *rest = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
        let start = *rest;
        let mut chars = start.chars();
        let first = chars.next();
        *rest = chars.as_str();
        match first {
            _ if first == close => return Ok(items),
            None => return Err(SyntaxError::End),
            Some(c @ (']' | ')' | '}')) => return Err(SyntaxError::Unexpected(c)),
            Some(';') => *rest = rest.split_once('\n').map_or("", |(_, after)| after),
            Some('[') => items.push(Edn::List(values(rest, Some(']'), depth + 1)?)),
            Some('(') => items.push(Edn::List(values(rest, Some(')'), depth + 1)?)),
            Some('#') if rest.starts_with('{') => {
                *rest = &rest[1..];
                items.push(Edn::List(values(rest, Some('}'), depth + 1)?));
            }
            Some('{') => match values(rest, Some('}'), depth + 1)? {
                pairs if pairs.len().is_multiple_of(2) => items.push(Edn::Map(pairs)),
                _ => return Err(SyntaxError::OddMap),
            },
            Some('"') => items.push(Edn::Text(string(rest)?)),
            Some(first) => {
                let end =
                    rest.find(|c: char| c.is_whitespace() || ",[](){}\";".contains(c)).unwrap_or(rest.len());
                let token = &start[..first.len_utf8() + end];
                *rest = &rest[end..];
                match token {
                    "nil" => items.push(Edn::Nil),
                    "#_" => return Err(SyntaxError::Discard),
                    _ if first == '#' && !token.starts_with("##") => {}
                    _ => items.push(Edn::Atom(token.to_owned())),
                }
            }
        }
    }
}

/// Consumes a string whose opening quote has been consumed.
fn string(rest: &mut &str) -> Result<String, SyntaxError> {
    let (mut text, mut chars) = (String::new(), rest.chars());
    while let Some(c) = chars.next() {
        match c {
            '"' => {
                *rest = chars.as_str();
                return Ok(text);
            }
            '\\' => text.extend(chars.next().map(|c| match c {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                c => c,
            })),
            c => text.push(c),
        }
    }
    Err(SyntaxError::OpenString)
}
