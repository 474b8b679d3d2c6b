//! Detection of duplicate keys in an apply configuration, for field validation. The upstream counterpart is
//! `yaml.UnmarshalStrict`.

use std::collections::HashSet;

use apimachinery::status::quote;
use granit_parser::{Event, Parser};

/// Maximum number of duplicates that are reported.
const DUPLICATES_MAX: usize = 64;

/// Describes each repeated key of a YAML document. The caller must have parsed the document already, which bounds
/// its size and depth.
pub(crate) fn find(body: &[u8]) -> Vec<String> {
    // For each open collection that is a mapping: its keys, and whether a key comes next.
    let mut open: Vec<Option<(HashSet<String>, bool)>> = Vec::new();
    let mut duplicates = Vec::new();
    let events = Parser::new_from_str(std::str::from_utf8(body).unwrap_or_default()).map_while(Result::ok);
    for (event, span) in events {
        let (scalar, started) = match event {
            Event::Scalar { value: text, .. } => (Some(text), None),
            Event::Alias { .. } => (None, None),
            Event::SequenceStart { .. } => (None, Some(None)),
            Event::MappingStart { .. } => (None, Some(Some((HashSet::new(), true)))),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                open.pop();
                continue;
            }
            Event::DocumentEnd { .. } => break,
            _ => continue,
        };
        if let Some(Some((keys, is_key))) = open.last_mut() {
            if let Some(key) = scalar.filter(|key| *is_key && key != "<<")
                && !keys.insert(key.to_string())
                && duplicates.len() < DUPLICATES_MAX
            {
                duplicates.push(format!(
                    "line {}: key {} already set in map",
                    span.start.line(),
                    quote(&key)
                ));
            }
            *is_key = !*is_key;
        }
        open.extend(started);
    }
    duplicates
}
