//! Conversion of YAML to JSON in linear time and bounded memory. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/util/yaml`.
//!
//! It consumes the events of a streaming parser, so that each limit applies as soon as it is exceeded.
//! `yaml_serde` scans a whole document first, which takes quadratic time for nested or tagged input.

use std::collections::HashMap;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, Tag};
use serde_json::{Map, Number, Value};

use crate::{decode, weight};

/// Maximum nesting depth, the same as that of a JSON body.
const DEPTH_MAX: usize = 128;
/// The weight that anchors and aliases may copy: a fixed allowance, plus some for each byte of the body.
const COPIED_WEIGHT: usize = 4 * 1024 * 1024;
const COPIED_WEIGHT_PER_BYTE: usize = 16;

/// What is wrong with a YAML text, and where.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum YamlError {
    /// It is not UTF-8.
    #[error(transparent)]
    Encoding(#[from] std::str::Utf8Error),
    /// It is not YAML.
    #[error(transparent)]
    Syntax(#[from] ScanError),
    /// It has no JSON form, or exceeds a limit.
    #[error("{reason} at line {line} column {column}")]
    Unconvertible {
        /// The construct or the limit.
        reason: &'static str,
        /// The line, from 1.
        line: usize,
        /// The column, from 1.
        column: usize,
    },
}

/// Parses the first YAML document, as upstream does.
pub fn parse(body: &[u8]) -> Result<Value, YamlError> {
    // Most apply requests are JSON, which is faster to parse as such.
    if body.starts_with(b"{")
        && let Ok((value, _)) = decode::from_slice(body)
    {
        return Ok(value);
    }
    let text = std::str::from_utf8(body)?;
    Ok(documents(text, 1)?.pop().unwrap_or_default())
}

/// Parses the first `limit` documents of a stream. An empty document is `null`.
pub fn documents(text: &str, limit: usize) -> Result<Vec<Value>, YamlError> {
    let mut parsed = Vec::new();
    let mut document = Document {
        open: Vec::new(),
        anchors: HashMap::new(),
        root: None,
        weight_left: weight::MAX,
        copies_left: COPIED_WEIGHT + COPIED_WEIGHT_PER_BYTE * text.len(),
    };
    for event in Parser::new_from_str(text) {
        let (event, span) = event?;
        if matches!(event, Event::DocumentEnd { .. }) {
            parsed.push(document.root.take().unwrap_or_default());
            document.weight_left = weight::MAX;
            if parsed.len() == limit {
                break;
            }
        }
        let (line, column) = (span.start.line(), span.start.col() + 1);
        document.take(event).map_err(|reason| YamlError::Unconvertible { reason, line, column })?;
    }
    Ok(parsed)
}

/// A document under construction.
struct Document {
    /// The collections that have not ended yet, outermost first.
    open: Vec<Collection>,
    anchors: HashMap<usize, Value>,
    root: Option<Value>,
    weight_left: usize,
    copies_left: usize,
}

struct Collection {
    value: Value,
    /// The anchor's ID, or 0.
    anchor: usize,
    /// In a mapping, the key whose value comes next.
    key: Option<String>,
    /// Whether that key is the merge key, an unquoted `<<`.
    is_merging: bool,
}

impl Document {
    fn take(&mut self, event: Event<'_>) -> Result<(), &'static str> {
        match event {
            Event::SequenceStart { anchor_id, .. } => self.start(Value::Array(Vec::new()), anchor_id),
            Event::MappingStart { anchor_id, .. } => self.start(Value::Object(Map::new()), anchor_id),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let ended = self.open.pop().ok_or("unexpected end of a collection")?;
                self.add(ended.value, ended.anchor)
            }
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                if let Some(open) = self.open.last_mut().filter(|open| open.key.is_none()) {
                    open.is_merging = text == "<<" && matches!(style, ScalarStyle::Plain { .. });
                }
                let value = scalar(&text, style, tag.as_deref())?;
                self.charge(weight::shallow(&value))?;
                self.add(value, anchor_id)
            }
            Event::Alias { anchor_id, .. } => {
                let value = self.anchors.get(&anchor_id).ok_or("an anchor contains itself")?.clone();
                if self.open.len() + depth(&value) > DEPTH_MAX {
                    return Err("exceeded max depth");
                }
                self.charge_copy(&value)?;
                self.add(value, 0)
            }
            _ => Ok(()),
        }
    }

    fn start(&mut self, value: Value, anchor: usize) -> Result<(), &'static str> {
        if self.open.len() >= DEPTH_MAX {
            return Err("exceeded max depth");
        }
        self.charge(weight::shallow(&value))?;
        self.open.push(Collection { value, anchor, key: None, is_merging: false });
        Ok(())
    }

    /// Adds a complete value to the innermost open collection.
    fn add(&mut self, value: Value, anchor: usize) -> Result<(), &'static str> {
        if anchor != 0 {
            self.charge_copy(&value)?;
            self.anchors.insert(anchor, value.clone());
        }
        let Some(parent) = self.open.last_mut() else {
            self.root = Some(value);
            return Ok(());
        };
        match (&mut parent.value, parent.key.take(), value) {
            (Value::Array(items), _, value) => items.push(value),
            (Value::Object(fields), Some(_), value) if parent.is_merging => merge(fields, value)?,
            (Value::Object(fields), Some(key), value) => drop(fields.insert(key, value)),
            (_, _, Value::Array(_) | Value::Object(_)) => return Err("a key must be a scalar"),
            (_, _, Value::String(key)) => parent.key = Some(key),
            (_, _, key) => parent.key = Some(key.to_string()),
        }
        Ok(())
    }

    fn charge(&mut self, taken: usize) -> Result<(), &'static str> {
        self.weight_left = self.weight_left.checked_sub(taken).ok_or(weight::EXCEEDED)?;
        Ok(())
    }

    fn charge_copy(&mut self, value: &Value) -> Result<(), &'static str> {
        let taken = weight::of(value);
        self.copies_left =
            self.copies_left.checked_sub(taken).ok_or("document contains excessive aliasing")?;
        self.charge(taken)
    }
}

/// Merges a mapping or a sequence of mappings, of which the first takes precedence, into `fields`.
fn merge(fields: &mut Map<String, Value>, source: Value) -> Result<(), &'static str> {
    let sources = if let Value::Array(items) = source { items } else { vec![source] };
    for source in sources.into_iter().rev() {
        let Value::Object(merged) = source else {
            return Err("map merge requires map or sequence of maps as the value");
        };
        fields.extend(merged);
    }
    Ok(())
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns whether `text` is still a string when written without quotes.
pub fn is_plain_string(text: &str) -> bool {
    matches!(scalar(text, ScalarStyle::plain(), None), Ok(Value::String(_)))
}

/// Resolves a scalar by the rules of YAML 1.1, which upstream follows.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, &'static str> {
    let is_typed = match tag {
        None => matches!(style, ScalarStyle::Plain { .. }),
        Some(tag) => match tag.suffix_in_namespace("tag:yaml.org,2002:") {
            Some(name) => matches!(&*name, "null" | "bool" | "int" | "float"),
            None => return Err("custom tags are not supported"),
        },
    };
    Ok(match text {
        _ if !is_typed => Value::from(text),
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" | "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            Value::Bool(true)
        }
        "false" | "False" | "FALSE" | "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Value::Bool(false)
        }
        _ => number(text).map_or_else(|| Value::from(text), Value::Number),
    })
}

fn number(text: &str) -> Option<Number> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-' | '.')) {
        return None;
    }
    let text = text.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (16, digits),
        Some(("0o" | "0O", digits)) => (8, digits),
        Some(("0b" | "0B", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned),
        _ => (10, unsigned),
    };
    if digits.chars().all(|digit| digit.is_digit(radix))
        && let Ok(magnitude) = i128::from_str_radix(digits, radix)
        && let Some(number) = Number::from_i128(if text.starts_with('-') { -magnitude } else { magnitude })
    {
        return Some(number);
    }
    // Upstream converts YAML to JSON text, in which a whole number has no decimal point.
    let float: f64 = text.parse().ok()?;
    let whole = float as i64;
    if whole as f64 == float && whole != i64::MAX { Some(whole.into()) } else { Number::from_f64(float) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_1_1_is_resolved_as_upstream_does() {
        let check = |text: &str, expected: &str| {
            assert_eq!(parse(text.as_bytes()).expect(text).to_string(), expected);
        };
        check(
            "[yes, Off, 'no', 0644, 089, 1_000, 1e3, 1:30]",
            r#"[true,false,"no",420,89,1000,1000,"1:30"]"#,
        );
        check(
            "a: &a {b: 1, c: 1}\nd: {<<: [{b: 2}, *a], '<<': 3}",
            r#"{"a":{"b":1,"c":1},"d":{"<<":3,"b":2,"c":1}}"#,
        );
        check("on: 1\n---\nb: [", r#"{"true":1}"#);
    }

    #[test]
    fn documents_parse_as_with_yaml_serde() {
        let documents = [
            include_str!("../../kinds/tests/objects.yaml"),
            "[1, -1, +1, 0x1f, -0o17, 0b11, 1.5, .5, 1.2.3, inf, nan, -x, 0x, 500m, _1]",
            "a:\nb: ~\nc: 'null'\nd: !!str 1\ne: !!int '2'\nf: True\n80: g\nh: !!binary aGk=\n",
            "\u{feff}---\n# comment\na: |\n  x\n  y\nb: >-\n  x\n  y\nc: \"\\u00e9\\n\"\n...\n",
            "a: &a {b: &b [1]}\nc: [*a, *b]\nd: [\n1]\n",
            "{a: 1}",
            "",
        ];
        for text in documents {
            let expected: Value = yaml_serde::from_str(text.trim_start_matches('\u{feff}')).expect(text);
            assert_eq!(parse(text.as_bytes()), Ok(expected));
        }
        for text in ["<<: 1", "&a [*a]", "*a", "? [a]\n: b", "a: !custom b", "a: [b"] {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
