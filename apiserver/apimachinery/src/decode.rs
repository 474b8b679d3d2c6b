//! Reading JSON bodies, and what field validation answers.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value};

use crate::field_error::LazyPath;
use crate::gvk::GroupVersionKind;
use crate::schema::{DecodeIssue, IssueKind, Schema};
use crate::status::{ApiError, quote};

/// What the client wants done about fields that are unknown or there twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drop them without a word.
    Ignore,
    /// Drop them and say so in a Warning header.
    #[default]
    Warn,
    /// Refuse the request.
    Strict,
}

impl FieldValidation {
    /// Reads the query parameter `fieldValidation`; empty means Warn.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "Warn" => Some(Self::Warn),
            "Ignore" => Some(Self::Ignore),
            "Strict" => Some(Self::Strict),
            _ => None,
        }
    }
}

/// The most levels of objects and lists in a field of an object. JSON of more than 127 levels is not read again,
/// neither here nor by most clients, and answers put lists and tables around the object.
const LEVELS_MAX: usize = 100;
/// `metadata` may have a few more: it says who set which field, in a tree of the same form.
const METADATA_LEVELS_MAX: usize = 110;
/// The most levels of a whole object.
pub(crate) const OBJECT_LEVELS_MAX: usize = METADATA_LEVELS_MAX + 1;
/// So begin the names of fields by which serde_json tells itself that a value is to be read in another way.
const PRIVATE_NAMES: &str = "$serde_json::private::";
/// How many values or bytes aliases may add to what is written.
const ALIASED_MAX: usize = 100_000;

/// Reads JSON. Of a field that is there twice the last one counts; all but the first are reported, up to
/// a bound.
pub fn from_slice(body: &[u8]) -> Result<(Value, Vec<DecodeIssue>), serde_json::Error> {
    let (mut duplicates, mut room) = (BTreeSet::new(), usize::MAX);
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let seed = Strict { trail: &LazyPath::Root, duplicates: &mut duplicates, room: &mut room };
    let value = seed.deserialize(&mut deserializer)?;
    deserializer.end()?;
    let issue = |path| DecodeIssue { path, kind: IssueKind::DuplicateField };
    Ok((value, duplicates.into_iter().map(issue).collect()))
}

/// Reads a value from a text of `length` bytes in which aliases stand for other parts, as in YAML: a short one could
/// otherwise fill the memory.
pub fn from_aliased<'de, D: Deserializer<'de>>(deserializer: D, length: usize) -> Result<Value, D::Error> {
    let mut duplicates = BTreeSet::new();
    // Escapes make a text longer, but not twice as long.
    let mut room = length.saturating_mul(2).saturating_add(ALIASED_MAX);
    Strict { trail: &LazyPath::Root, duplicates: &mut duplicates, room: &mut room }.deserialize(deserializer)
}

/// Why a value could be stored and then not be read again as it was, if there is a reason.
pub(crate) fn unreadable(value: &Value, levels_max: usize) -> Option<&'static str> {
    match value {
        Value::Array(_) | Value::Object(_) if levels_max == 0 => Some("exceeded max depth"),
        Value::Array(items) => items.iter().find_map(|item| unreadable(item, levels_max - 1)),
        Value::Object(fields) => fields.iter().find_map(|(name, value)| {
            if name.starts_with(PRIVATE_NAMES) {
                return Some("a field has a name that is not allowed");
            }
            unreadable(value, levels_max - 1)
        }),
        _ => None,
    }
}

/// Checks a value against its schema as decoding does upstream: wrong types are an error; unknown and
/// duplicate fields are an error, warnings or nothing. The value is then pruned and brought to the form in
/// which it is kept. Returns the warnings, or what is wrong with the value, which is then as it was.
pub fn check_and_prune(
    value: &mut Value,
    duplicates: &[DecodeIssue],
    schema: Schema<'_>,
    validation: FieldValidation,
) -> Result<Vec<String>, String> {
    let problem = value.as_object().into_iter().flatten().find_map(|(name, value)| {
        unreadable(value, if name == "metadata" { METADATA_LEVELS_MAX } else { LEVELS_MAX })
    });
    if let Some(why) = problem {
        return Err(why.to_owned());
    }
    if let Some(issue) = schema.check_types(value).first() {
        return Err(issue.to_string());
    }
    let mut warnings = Vec::new();
    if validation != FieldValidation::Ignore {
        // Upstream keeps the order of the body, which is lost here: what is misspelt matters most.
        let unknown = schema.unknown_fields(value);
        warnings.extend(unknown.iter().chain(duplicates).map(ToString::to_string));
    }
    if validation == FieldValidation::Strict && !warnings.is_empty() {
        return Err(format!("strict decoding error: {}", warnings.join(", ")));
    }
    schema.prune(value);
    schema.canonicalize(value);
    Ok(warnings)
}

/// 400: a body that cannot be decoded as its kind.
pub fn cannot_be_handled(kind: &GroupVersionKind, why: impl fmt::Display) -> ApiError {
    ApiError::bad_request(format!(
        "{} in version {} cannot be handled as a {}: {why}",
        kind.kind,
        quote(&kind.version),
        kind.kind
    ))
}

/// No more duplicates than this are reported.
const DUPLICATES_MAX: usize = 64;

struct Strict<'a> {
    trail: &'a LazyPath<'a>,
    duplicates: &'a mut BTreeSet<String>,
    /// How many values and bytes of text may still come.
    room: &'a mut usize,
}

/// Takes a value, and the name before it, out of what may still come.
fn take_room<E: de::Error>(room: &mut usize, name: &str, value: &Value) -> Result<(), E> {
    let taken = 1 + name.len() + value.as_str().map_or(0, str::len);
    *room = room.checked_sub(taken).ok_or_else(|| E::custom("document contains excessive aliasing"))?;
    Ok(())
}

impl<'de> DeserializeSeed<'de> for Strict<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Strict<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let trail = LazyPath::Item(self.trail, list.len());
            let seed = Strict { trail: &trail, duplicates: &mut *self.duplicates, room: &mut *self.room };
            let Some(item) = items.next_element_seed(seed)? else { return Ok(Value::Array(list)) };
            take_room::<A::Error>(self.room, "", &item)?;
            list.push(item);
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = fields.next_key::<String>()? {
            let trail = LazyPath::Field(self.trail, &key);
            let seed = Strict { trail: &trail, duplicates: &mut *self.duplicates, room: &mut *self.room };
            let value = fields.next_value_seed(seed)?;
            take_room::<A::Error>(self.room, &key, &value)?;
            match map.entry(key) {
                Entry::Vacant(place) => {
                    place.insert(value);
                }
                Entry::Occupied(mut place) => {
                    if self.duplicates.len() < DUPLICATES_MAX {
                        let path = LazyPath::Field(self.trail, place.key()).path();
                        self.duplicates.insert(path.to_string());
                    }
                    place.insert(value);
                }
            }
        }
        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::sample::workload;

    fn decode(body: &str, validation: FieldValidation) -> Result<(Value, Vec<String>), ApiError> {
        let (mut value, duplicates) = from_slice(body.as_bytes()).expect("JSON");
        let kind = GroupVersionKind::new("apps", "v1", "Workload");
        let owned = workload();
        let warnings = check_and_prune(&mut value, &duplicates, owned.schema(), validation)
            .map_err(|why| cannot_be_handled(&kind, why))?;
        Ok((value, warnings))
    }

    const ODD: &str = r#"{"spec":{"foo":{},"replicas":1,"replicas":2},"data":{}}"#;

    #[test]
    fn odd_fields_warn_fail_or_pass_as_asked() {
        let (value, warnings) = decode(ODD, FieldValidation::Warn).expect("warns");
        assert_eq!(warnings, ["unknown field \"spec.foo\"", "duplicate field \"spec.replicas\""]);
        assert_eq!(value, serde_json::json!({"spec": {"replicas": 2}, "data": {}}));
        assert_eq!(decode(ODD, FieldValidation::Ignore).expect("passes").1, Vec::<String>::new());
        assert_eq!(
            decode(ODD, FieldValidation::Strict).expect_err("fails").message,
            "Workload in version \"v1\" cannot be handled as a Workload: strict decoding error: unknown \
             field \"spec.foo\", duplicate field \"spec.replicas\""
        );
    }

    #[test]
    fn a_wrong_type_is_a_bad_request() {
        let error = decode(r#"{"spec":{"replicas":"x"}}"#, FieldValidation::Ignore).expect_err("wrong type");
        assert_eq!(error.code, 400);
        assert_eq!(
            error.message,
            "Workload in version \"v1\" cannot be handled as a Workload: json: cannot unmarshal string into \
             Go struct field WorkloadSpec.spec.replicas of type int32"
        );
    }

    #[test]
    fn what_could_not_be_read_again_is_refused() {
        let check = |foo: &str, expected: Result<(), &str>| {
            let decoded = decode(&format!("{{\"spec\":{{\"foo\":{foo}}}}}"), FieldValidation::Ignore);
            let found = decoded.map(|_| ()).map_err(|error| error.message);
            let prefix = "Workload in version \"v1\" cannot be handled as a Workload: ";
            assert_eq!(found, expected.map_err(|why| format!("{prefix}{why}")));
        };
        let lists = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        check(&lists(LEVELS_MAX - 1), Ok(()));
        check(&lists(LEVELS_MAX), Err("exceeded max depth"));
        let private = r#"{"$serde_json::private::RawValue":"no JSON"}"#;
        check(private, Err("a field has a name that is not allowed"));
    }

    #[test]
    fn hostile_json_is_refused() {
        assert!(from_slice(b"{\"a\":1} x").is_err());
        assert!(from_slice("[".repeat(100_000).as_bytes()).is_err());
        assert_eq!(from_slice(b"[1,-1,1.5,true,null,\"x\"]").expect("JSON").0[1], -1);
        assert_eq!(FieldValidation::parse("Maybe"), None);
    }
}
