//! JSON preprocessing for objects on their way into an informer cache.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

/// Returns the type and the object of a complete watch event in the layout that API servers write, without
/// parsing the object. Returns `None` for any other layout.
pub(super) fn split_event(line: &[u8]) -> Option<(&str, &str)> {
    let members = str::from_utf8(line).ok()?.strip_prefix("{\"type\":\"")?.strip_suffix("}\n")?;
    let (event_type, rest) = members.split_once('"')?;
    Some((event_type, rest.strip_prefix(",\"object\":").filter(|object| object.ends_with('}'))?))
}

/// Replaces `metadata.managedFields` with `null`, because skipping the field is faster than decoding it.
/// Returns `None` if the field is absent or the JSON is not compact (this API server writes compact JSON).
pub(super) fn without_managed_fields(object: &str) -> Option<String> {
    let metadata = value_of("\"metadata\":", object)?;
    let from = metadata + value_of("\"managedFields\":", &object[metadata..])?;
    let to = from + value_bytes(&object[from..])?;
    Some([&object[..from], "null", &object[to..]].concat())
}

/// Returns the offset of the value of member `name`. `object` may be followed by other text.
fn value_of(name: &str, object: &str) -> Option<usize> {
    let mut at = object.starts_with('{').then_some(1)?;
    loop {
        let rest = object.get(at..)?;
        if rest.starts_with(name) {
            return Some(at + name.len());
        }
        // Skip the member name and colon, then the value and comma.
        at += value_bytes(rest)? + 1;
        at += value_bytes(object.get(at..)?)? + 1;
    }
}

/// Returns the length in bytes of the first JSON value in `text`.
fn value_bytes(text: &str) -> Option<usize> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(values.byte_offset())
}

/// Fills in a missing `lastTransitionTime` in status conditions: the Kubernetes API accepts conditions without
/// one, but k8s-openapi requires it. Returns `None` if the object has no conditions.
pub(super) fn with_transition_times(object: &str) -> Option<String> {
    let mut object: Value = serde_json::from_str(object).ok()?;
    let conditions = object.pointer_mut("/status/conditions")?.as_array_mut()?;
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        let since = condition.entry("lastTransitionTime").or_insert(Value::Null);
        if since.is_null() {
            *since = Value::from("1970-01-01T00:00:00Z");
        }
    }
    Some(object.to_string())
}

/// The identifying metadata of an object, which decodes even if the rest does not.
#[derive(Deserialize)]
pub(super) struct Named {
    pub(super) metadata: Names,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Names {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) resource_version: String,
}

/// An object with only the metadata that identifies it and determines when it is deleted.
#[derive(Deserialize, Serialize)]
struct Outline<'a> {
    #[serde(borrow)]
    metadata: OutlineMetadata<'a>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct OutlineMetadata<'a> {
    #[serde(default)]
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(default)]
    resource_version: String,
    #[serde(borrow)]
    uid: Option<&'a RawValue>,
    deletion_timestamp: Option<&'a RawValue>,
    finalizers: Option<&'a RawValue>,
    owner_references: Option<&'a RawValue>,
}

/// Reduces an object to its [`Outline`].
pub(super) fn outline(object: &str) -> Result<String, serde_json::Error> {
    serde_json::to_string(&serde_json::from_str::<Outline>(object)?)
}

/// Parses a resourceVersion. A malformed one is treated as 0.
pub(super) fn parse_version(resource_version: &str) -> u64 {
    resource_version.parse().unwrap_or(0)
}
