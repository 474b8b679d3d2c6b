//! Conversion of a YAML request body to JSON in linear time and bounded memory. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/util/yaml`.
//!
//! It consumes the events of a streaming parser, so that each limit applies as soon as it is exceeded.
//! `yaml_serde` scans a whole document first, which takes quadratic time for nested or tagged input.

use std::collections::HashMap;

use apimachinery::{decode, weight};
use granit_parser::{Event, Parser, ScalarStyle, Tag};
use serde_json::{Map, Number, Value};

/// Maximum nesting depth, the same as that of a JSON body.
const DEPTH_MAX: usize = 128;
/// The weight that anchors and aliases may copy: a fixed allowance, plus some for each byte of the body.
const COPIED_WEIGHT: usize = 4 * 1024 * 1024;
const COPIED_WEIGHT_PER_BYTE: usize = 16;

/// Parses a single YAML document. The error says what is wrong and where.
pub(super) fn parse(body: &[u8]) -> Result<Value, String> {
    // Most apply requests are JSON, which is faster to parse as such.
    if body.starts_with(b"{")
        && let Ok((value, _)) = decode::from_slice(body)
    {
        return Ok(value);
    }
    let text = std::str::from_utf8(body).map_err(|error| error.to_string())?;
    let mut document = Document {
        open: Vec::new(),
        anchors: HashMap::new(),
        root: None,
        weight_left: weight::MAX,
        copies_left: COPIED_WEIGHT + COPIED_WEIGHT_PER_BYTE * body.len(),
    };
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| error.to_string())?;
        let (line, column) = (span.start.line(), span.start.col() + 1);
        document.take(event).map_err(|reason| format!("{reason} at line {line} column {column}"))?;
    }
    Ok(document.root.unwrap_or_default())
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
}

impl Document {
    fn take(&mut self, event: Event<'_>) -> Result<(), &'static str> {
        match event {
            Event::DocumentStart(..) if self.root.is_some() => Err("more than one document"),
            Event::SequenceStart(_, anchor, _) => self.start(Value::Array(Vec::new()), anchor),
            Event::MappingStart(_, anchor, _) => self.start(Value::Object(Map::new()), anchor),
            Event::SequenceEnd | Event::MappingEnd => {
                let ended = self.open.pop().ok_or("unexpected end of a collection")?;
                self.add(ended.value, ended.anchor)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_key =
                    self.open.last().is_some_and(|open| open.value.is_object() && open.key.is_none());
                let value = if is_key { Value::from(text) } else { scalar(&text, style, tag.as_deref())? };
                self.charge(weight::shallow(&value))?;
                self.add(value, anchor)
            }
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).ok_or("an anchor contains itself")?.clone();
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
        self.open.push(Collection { value, anchor, key: None });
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

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Resolves a scalar by the core schema of YAML 1.2.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, &'static str> {
    let is_typed = match tag {
        None => style == ScalarStyle::Plain,
        Some(tag) => match tag.suffix_in_namespace("tag:yaml.org,2002:") {
            Some(name) => matches!(&*name, "null" | "bool" | "int" | "float"),
            None => return Err("custom tags are not supported"),
        },
    };
    Ok(match text {
        _ if !is_typed => Value::from(text),
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ => number(text).map_or_else(|| Value::from(text), Value::Number),
    })
}

fn number(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (10, unsigned),
    };
    if digits.chars().all(|digit| digit.is_digit(radix)) {
        // YAML 1.1 reads a leading zero as octal and 1.2 as decimal, so neither is assumed.
        if radix == 10 && digits.len() > 1 && digits.starts_with('0') {
            return None;
        }
        if let Ok(magnitude) = i128::from_str_radix(digits, radix)
            && let Some(number) =
                Number::from_i128(if text.starts_with('-') { -magnitude } else { magnitude })
        {
            return Some(number);
        }
    }
    text.parse().ok().and_then(Number::from_f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_parse_as_with_yaml_serde() {
        let documents = [
            include_str!("../../../kinds/tests/objects.yaml"),
            "[1, -1, +1, 0x1f, -0o17, 0b11, 007, 1.5, 1e3, .5, 1_000, 1.2.3, inf, nan, -x, 0x, 500m, yes]",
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
        for text in ["a: 1\n---\nb: 2", "&a [*a]", "*a", "? [a]\n: b", "a: !custom b", "a: [b"] {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
