//! The quality of service (QoS) class of a Pod. The rule is in [`resources::qos`].

use resources::QosClass;
use resources::json::JsonPodSpec;
use serde_json::Value;

/// Returns the `status.qosClass` of a Pod with this spec.
pub fn qos_class(spec: &Value) -> &'static str {
    QosClass::of(&JsonPodSpec(spec)).as_str()
}
