//! Between the version in which an object is stored and the one in which it is asked for.
//!
//! Two kinds have two versions: Events are stored as core/v1 has them, HorizontalPodAutoscalers as
//! autoscaling/v2. Both ways keep everything that the other version can say; metrics and behavior of an
//! autoscaler, which version 1 cannot say, travel in annotations.

use serde_json::{Value, json};

use crate::json::{Fields, at, ensure};

pub(crate) fn event_to_core(fields: &mut Fields) {
    rename(fields, EVENT.iter().map(|(core, events)| (*events, *core)));
}

pub(crate) fn event_from_core(fields: &mut Fields) {
    rename(fields, EVENT.iter().copied());
}

/// The fields of an Event in core/v1 and in events.k8s.io/v1.
pub(crate) const EVENT: &[(&str, &str)] = &[
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

fn rename(fields: &mut Fields, names: impl Iterator<Item = (&'static str, &'static str)>) {
    for (from, to) in names {
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

fn cpu_metric(percent: &Value) -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": percent}}})
}

/// The percentage, if this is the metric that version 1 knows.
fn cpu_percent(metric: &Value, section: &str) -> Option<Value> {
    let resource = at(metric, &["resource"]);
    let percent = at(resource, &[section, "averageUtilization"]);
    (resource["name"] == "cpu" && percent.is_i64()).then(|| percent.clone())
}

fn take_annotation(fields: &mut Fields, name: &str) -> Option<Value> {
    let annotations = fields.get_mut("metadata")?.get_mut("annotations")?.as_object_mut()?;
    let text = annotations.remove(name)?;
    serde_json::from_str(text.as_str()?).ok()
}

fn put_annotation(fields: &mut Fields, name: &str, value: &Value) {
    if let Some(annotations) = ensure(fields, &["metadata", "annotations"]) {
        annotations.insert(name.to_owned(), Value::from(value.to_string()));
    }
}

pub(crate) fn autoscaler_to_v2(fields: &mut Fields) {
    let metrics = take_annotation(fields, METRICS);
    let behavior = take_annotation(fields, BEHAVIOR);
    let current = take_annotation(fields, CURRENT);
    let conditions = take_annotation(fields, CONDITIONS);
    if let Some(spec) = ensure(fields, &["spec"]) {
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
            all.insert(
                0,
                json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": percent}}}),
            );
        }
        if !all.is_empty() {
            status.insert("currentMetrics".into(), Value::Array(all));
        }
        if let Some(conditions) = conditions {
            status.insert("conditions".into(), conditions);
        }
    }
}

pub(crate) fn autoscaler_to_v1(fields: &mut Fields) {
    let mut hidden = Vec::new();
    if let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut) {
        let (percent, others) = split(spec.remove("metrics"), "target");
        if let Some(percent) = percent {
            spec.insert("targetCPUUtilizationPercentage".into(), percent);
        }
        hidden.extend(others.map(|others| (METRICS, others)));
        hidden.extend(spec.remove("behavior").map(|behavior| (BEHAVIOR, behavior)));
    }
    if let Some(status) = fields.get_mut("status").and_then(Value::as_object_mut) {
        let (percent, others) = split(status.remove("currentMetrics"), "current");
        if let Some(percent) = percent {
            status.insert("currentCPUUtilizationPercentage".into(), percent);
        }
        hidden.extend(others.map(|others| (CURRENT, others)));
        hidden.extend(status.remove("conditions").map(|conditions| (CONDITIONS, conditions)));
    }
    for (name, value) in hidden {
        put_annotation(fields, name, &value);
    }
}

/// The cpu's percentage and the other metrics, if there are any.
fn split(metrics: Option<Value>, section: &str) -> (Option<Value>, Option<Value>) {
    let mut metrics = metrics.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
    let index = metrics.iter().position(|metric| cpu_percent(metric, section).is_some());
    let percent = index.and_then(|index| cpu_percent(&metrics.remove(index), section));
    (percent, (!metrics.is_empty()).then_some(Value::Array(metrics)))
}
