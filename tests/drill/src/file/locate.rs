//! Finds the line of a field. The YAML parser reveals positions only in errors, so this provokes one at the field.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Formats an error of the parser as `FILE:LINE: FIELD: PROBLEM`.
pub(super) fn describe(source: &str, error: &yaml_serde::Error) -> String {
    let Some(at) = error.location() else { return format!("{source}:1: {error}") };
    let position = format!(" at line {} column {}", at.line(), at.column());
    format!("{source}:{}: {}", at.line(), error.to_string().replacen(&position, "", 1))
}

/// Returns the line of a field such as `steps[2].fault`, or of its closest ancestor in `document`.
pub(super) fn line(document: &str, field: &str) -> usize {
    let path: Vec<&str> = field.split(['.', '[', ']']).filter(|part| !part.is_empty()).collect();
    let outcome = FailAt(&path).deserialize(yaml_serde::Deserializer::from_str(document));
    outcome.err().and_then(|error| error.location()).map_or(1, |at| at.line())
}

/// Follows a path as far as it exists, and fails there.
struct FailAt<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for FailAt<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FailAt<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a collection")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            if self.0.first() == Some(&key.as_str()) {
                return map.next_value_seed(FailAt(&self.0[1..]));
            }
            map.next_value::<IgnoredAny>()?;
        }
        Err(Error::custom("here"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if let Some(Ok(index)) = self.0.first().map(|part| part.parse::<usize>()) {
            for _ in 0..index {
                items.next_element::<IgnoredAny>()?;
            }
            items.next_element_seed(FailAt(&self.0[1..]))?;
        }
        Err(Error::custom("here"))
    }
}
