//! Editing a JSON value by pointer (RFC 6901).

use serde_json::Value;

/// Removes the field at a JSON pointer, if it exists.
pub(crate) fn remove(value: &mut Value, pointer: &str) -> Option<Value> {
    let (parent, name) = pointer.rsplit_once('/')?;
    value.pointer_mut(parent)?.as_object_mut()?.remove(&name.replace("~1", "/"))
}
