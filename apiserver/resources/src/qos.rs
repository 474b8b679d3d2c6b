//! The quality of service (QoS) class of a pod. The upstream counterpart is `pkg/apis/core/v1/helper/qos`.

use crate::quantity::Quantity;
use crate::view::{PodSpecView, RequirementsView, Section};

const COMPUTE_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// A QoS class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// Every container has CPU and memory limits, and requests equal to them.
    Guaranteed,
    /// Neither `Guaranteed` nor `BestEffort`.
    Burstable,
    /// No container has a CPU or memory request or limit.
    BestEffort,
}

impl QosClass {
    /// Computes the class from the pod-level resources if they set CPU or memory, and otherwise from the
    /// containers and init containers.
    pub fn of<S: PodSpecView>(spec: &S) -> QosClass {
        let pod_level = classify(spec.resources());
        if pod_level != QosClass::BestEffort {
            return pod_level;
        }
        spec.containers()
            .chain(spec.init_containers())
            .map(|container| classify(container.resources))
            .reduce(|a, b| if a == b { a } else { QosClass::Burstable })
            .unwrap_or(QosClass::BestEffort)
    }

    /// Returns the name used in `status.qosClass`.
    pub fn as_str(self) -> &'static str {
        match self {
            QosClass::Guaranteed => "Guaranteed",
            QosClass::Burstable => "Burstable",
            QosClass::BestEffort => "BestEffort",
        }
    }
}

fn classify(resources: impl RequirementsView) -> QosClass {
    let positive = |section, name| resources.get(section, name).filter(|amount| *amount > Quantity::ZERO);
    let pairs =
        COMPUTE_RESOURCES.map(|name| (positive(Section::Requests, name), positive(Section::Limits, name)));
    if pairs.iter().all(|(request, limit)| request.is_none() && limit.is_none()) {
        QosClass::BestEffort
    } else if pairs.iter().all(|(request, limit)| limit.is_some() && request.or(*limit) == *limit) {
        // An unset request defaults to the limit.
        QosClass::Guaranteed
    } else {
        QosClass::Burstable
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::json::JsonPodSpec;

    fn class(pod_level: &Value, containers: &[&Value]) -> QosClass {
        let containers: Vec<Value> =
            containers.iter().map(|resources| json!({"resources": resources})).collect();
        QosClass::of(&JsonPodSpec(&json!({"resources": pod_level, "containers": containers})))
    }

    #[test]
    fn class_follows_pod_level_resources_then_containers() {
        let unset = json!({"requests": {"cpu": "0", "ephemeral-storage": "1Gi"}});
        let equal = json!({"requests": {"cpu": "1000m"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        let lower = json!({"requests": {"cpu": "500m"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        assert_eq!(class(&unset, &[&unset]), QosClass::BestEffort);
        assert_eq!(class(&unset, &[&equal, &equal]), QosClass::Guaranteed);
        assert_eq!(class(&unset, &[&equal, &unset]), QosClass::Burstable);
        assert_eq!(class(&unset, &[&lower]), QosClass::Burstable);
        assert_eq!(class(&equal, &[&lower]), QosClass::Guaranteed);
    }
}
