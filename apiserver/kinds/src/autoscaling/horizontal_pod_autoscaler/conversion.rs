//! Lossless conversion of a HorizontalPodAutoscaler between v1 and v2.
//!
//! Metrics, behavior and conditions that v1 cannot express round-trip through annotations. The upstream
//! counterpart is `pkg/apis/autoscaling/v1/conversion.go`.

use serde_json::{Value, json};

use crate::json::{Fields, at, ensure_object};

pub(super) const METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/metrics";

const BEHAVIOR_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/behavior";

const CURRENT_METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/current-metrics";

const CONDITIONS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/conditions";

pub(super) fn v1_to_v2(fields: &mut Fields) {
    let metrics = take_annotation(fields, METRICS_ANNOTATION);
    let behavior = take_annotation(fields, BEHAVIOR_ANNOTATION);
    let current = take_annotation(fields, CURRENT_METRICS_ANNOTATION);
    let conditions = take_annotation(fields, CONDITIONS_ANNOTATION);
    if let Some(spec) = ensure_object(fields, &["spec"]) {
        let mut all = metrics.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
        if let Some(percent) = spec.remove("targetCPUUtilizationPercentage") {
            all.insert(0, cpu_metric(&percent));
        }
        if all.is_empty() {
            all.push(cpu_metric(&json!(80)));
        }
        spec.insert("metrics".into(), Value::Array(all));
        if let Some(behavior) = behavior {
            spec.insert("behavior".into(), behavior);
        }
    }
    if let Some(status) = fields.get_mut("status").and_then(Value::as_object_mut) {
        let mut all = current.and_then(|current| current.as_array().cloned()).unwrap_or_default();
        if let Some(percent) = status.remove("currentCPUUtilizationPercentage") {
            let resource = json!({"name": "cpu", "current": {"averageUtilization": percent}});
            all.insert(0, json!({"type": "Resource", "resource": resource}));
        }
        if !all.is_empty() {
            status.insert("currentMetrics".into(), Value::Array(all));
        }
        if let Some(conditions) = conditions {
            status.insert("conditions".into(), conditions);
        }
    }
}

pub(super) fn v2_to_v1(fields: &mut Fields) {
    let mut annotations = Vec::new();
    if let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut) {
        let (percent, others) = split_cpu_metric(spec.remove("metrics"), "target");
        if let Some(percent) = percent {
            spec.insert("targetCPUUtilizationPercentage".into(), percent);
        }
        annotations.extend(others.map(|others| (METRICS_ANNOTATION, others)));
        annotations.extend(spec.remove("behavior").map(|behavior| (BEHAVIOR_ANNOTATION, behavior)));
    }
    if let Some(status) = fields.get_mut("status").and_then(Value::as_object_mut) {
        let (percent, others) = split_cpu_metric(status.remove("currentMetrics"), "current");
        if let Some(percent) = percent {
            status.insert("currentCPUUtilizationPercentage".into(), percent);
        }
        annotations.extend(others.map(|others| (CURRENT_METRICS_ANNOTATION, others)));
        annotations.extend(status.remove("conditions").map(|conditions| (CONDITIONS_ANNOTATION, conditions)));
    }
    for (name, value) in annotations {
        put_annotation(fields, name, &value);
    }
}

fn cpu_metric(percent: &Value) -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": percent}}})
}

/// Returns the utilization if `metric` is the CPU metric that v1 can express.
fn cpu_percent(metric: &Value, section: &str) -> Option<Value> {
    let resource = at(metric, &["resource"]);
    let percent = at(resource, &[section, "averageUtilization"]);
    (resource["name"] == "cpu" && percent.is_i64()).then(|| percent.clone())
}

fn take_annotation(fields: &mut Fields, name: &str) -> Option<Value> {
    let annotations = fields.get_mut("metadata")?.get_mut("annotations")?.as_object_mut()?;
    let text = annotations.remove(name)?;
    apimachinery::decode::from_slice(text.as_str()?.as_bytes()).ok().map(|(value, _)| value)
}

fn put_annotation(fields: &mut Fields, name: &str, value: &Value) {
    if let Some(annotations) = ensure_object(fields, &["metadata", "annotations"]) {
        annotations.insert(name.to_owned(), Value::from(value.to_string()));
    }
}

/// Splits metrics into the CPU utilization and the remaining ones.
fn split_cpu_metric(metrics: Option<Value>, section: &str) -> (Option<Value>, Option<Value>) {
    let mut metrics = metrics.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
    let index = metrics.iter().position(|metric| cpu_percent(metric, section).is_some());
    let percent = index.and_then(|index| cpu_percent(&metrics.remove(index), section));
    (percent, (!metrics.is_empty()).then_some(Value::Array(metrics)))
}
