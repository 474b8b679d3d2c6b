//! Accessors for JSON objects that only admission plugins need.

use apimachinery::object;
use serde_json::Value;

/// The annotation that marks a mirror pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

/// Returns the array under `key`, creating it if necessary.
pub(crate) fn array_mut<'a>(object: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    let slot = &mut object[key];
    if !slot.is_array() {
        *slot = Value::Array(Vec::new());
    }
    slot.as_array_mut().expect("invariant: the slot holds an array")
}

/// Returns whether a pod is the mirror of a kubelet's static pod.
pub(crate) fn is_mirror(pod: &Value) -> bool {
    object::annotation(pod, MIRROR).is_some()
}
