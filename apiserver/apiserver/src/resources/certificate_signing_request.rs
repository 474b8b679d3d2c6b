//! Server-set fields of a CertificateSigningRequest (CSR). The upstream counterpart is the strategy in
//! `pkg/registry/certificates/certificates`.

use std::collections::HashMap;

use admission::Operation;
use apimachinery::time;
use auth::UserInfo;
use serde_json::Value;

use crate::request::call::ApiCall;

/// Records the requestor on create, and timestamps the conditions on `approval` and `status` updates.
pub(super) fn mutate(call: &ApiCall, operation: Operation, object: &mut Value, old: Option<&Value>) {
    if operation == Operation::Create {
        stamp_requestor(&call.user, object);
    }
    if !call.info.subresource.is_empty() {
        stamp_conditions(call, object, old);
    }
}

/// Records the requesting user in a new CertificateSigningRequest, overwriting any client-supplied
/// values.
fn stamp_requestor(user: &UserInfo, object: &mut Value) {
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    for field in ["username", "uid", "groups", "extra"] {
        spec.remove(field);
    }
    if let Ok(Value::Object(fields)) = serde_json::to_value(user) {
        spec.extend(fields);
    }
}

/// Fills in missing condition timestamps, which the CSR cleaner uses to expire old requests.
fn stamp_conditions(call: &ApiCall, object: &mut Value, old: Option<&Value>) {
    let now = Value::from(time::format_time(call.now.as_second()));
    let before = old.and_then(|old| old.pointer("/status/conditions")).and_then(Value::as_array);
    let before: HashMap<_, &Value> = before
        .into_iter()
        .flatten()
        .rev()
        .map(|old| ((old.get("type").cloned(), old.get("status").cloned()), old))
        .collect();
    let conditions = object.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for fields in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        let previous = before.get(&(fields.get("type").cloned(), fields.get("status").cloned()));
        let since = previous.and_then(|old| old.get("lastTransitionTime")).filter(|since| !since.is_null());
        for (name, time) in [("lastUpdateTime", &now), ("lastTransitionTime", since.unwrap_or(&now))] {
            if fields.get(name).is_none_or(Value::is_null) {
                fields.insert(name.to_owned(), time.clone());
            }
        }
    }
}
