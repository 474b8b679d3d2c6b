//! Errors for Pods, Object and External metrics, whose APIs are not served. The messages match those of an
//! upstream cluster without a custom or external metrics API.

use client::k8s_openapi::api::autoscaling::v2::MetricSpec;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

/// A metric that could not be evaluated.
pub(super) struct MetricError {
    pub(super) reason: &'static str,
    /// The failed operation, for the event that summarizes all metrics.
    pub(super) operation: String,
    pub(super) message: String,
}

const NO_CUSTOM_API: &str = "unable to fetch metrics from custom metrics API: no custom metrics API (custom.metrics.k8s.io) registered";

/// Returns the error for a metric that needs the custom or external metrics API.
pub(super) fn unavailable(metric: &MetricSpec, autoscaler: &ObjectMeta) -> MetricError {
    let namespace = autoscaler.namespace.as_deref().unwrap_or_default();
    if let Some(source) = &metric.pods {
        return MetricError {
            reason: "FailedGetPodsMetric",
            operation: "failed to get pods metric value".to_owned(),
            message: format!("unable to get metric {}: {NO_CUSTOM_API}", source.metric.name),
        };
    }
    if let Some(source) = &metric.object {
        let (name, described) = (&source.metric.name, &source.described_object);
        let message = format!(
            "unable to get metric {name}: {} on {namespace} {}/{NO_CUSTOM_API}",
            described.kind, described.name
        );
        return MetricError {
            reason: "FailedGetObjectMetric",
            operation: "failed to get object metric value".to_owned(),
            message,
        };
    }
    if let Some(source) = &metric.external {
        let name = &source.metric.name;
        let message = format!(
            "unable to get external metric {namespace}/{name}/{}: unable to fetch metrics from external metrics API: \
             the server could not find the requested resource (get {name}.external.metrics.k8s.io)",
            go_string(source.metric.selector.as_ref())
        );
        return MetricError {
            reason: "FailedGetExternalMetric",
            operation: format!(
                "failed to get {name} external metric value: failed to get {name} external metric"
            ),
            message,
        };
    }
    MetricError {
        reason: "InvalidMetricSourceType",
        operation: "invalid metric source".to_owned(),
        message: format!("unknown metric source type {:?}", metric.type_),
    }
}

/// Formats a selector like Go's generated `String` method.
fn go_string(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels.map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().flatten().map(|expression| {
        let values = expression.values.as_deref().unwrap_or_default().join(" ");
        let (key, operator) = (&expression.key, &expression.operator);
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
    });
    let expressions: String = expressions.collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(metric: Value, reason: &str, expected: &str) {
        let metric: MetricSpec = serde_json::from_value(metric).expect("valid metric");
        let meta = ObjectMeta { namespace: Some("ns".to_owned()), ..ObjectMeta::default() };
        let error = unavailable(&metric, &meta);
        assert_eq!((error.reason, error.message.as_str()), (reason, expected));
    }

    #[test]
    fn error_names_the_missing_metrics_api() {
        let custom = "unable to fetch metrics from custom metrics API: \
                      no custom metrics API (custom.metrics.k8s.io) registered";
        let target = json!({"type": "AverageValue", "averageValue": "1"});
        check(
            json!({"type": "Pods", "pods": {"metric": {"name": "qps"}, "target": target}}),
            "FailedGetPodsMetric",
            &format!("unable to get metric qps: {custom}"),
        );
        let described = json!({"kind": "Service", "name": "web", "apiVersion": "v1"});
        check(
            json!({"type": "Object", "object": {"metric": {"name": "qps"}, "describedObject": described, "target": target}}),
            "FailedGetObjectMetric",
            &format!("unable to get metric qps: Service on ns web/{custom}"),
        );
        let external = "unable to fetch metrics from external metrics API: \
                        the server could not find the requested resource (get queue.external.metrics.k8s.io)";
        let metric = |selector: Value| json!({"name": "queue", "selector": selector});
        check(
            json!({"type": "External", "external": {"metric": metric(Value::Null), "target": target}}),
            "FailedGetExternalMetric",
            &format!("unable to get external metric ns/queue/nil: {external}"),
        );
        let selector = json!({"matchLabels": {"a": "b"},
            "matchExpressions": [{"key": "k", "operator": "In", "values": ["x", "y"]}]});
        let printed = "&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement\
                       {LabelSelectorRequirement{Key:k,Operator:In,Values:[x y],},},}";
        check(
            json!({"type": "External", "external": {"metric": metric(selector), "target": target}}),
            "FailedGetExternalMetric",
            &format!("unable to get external metric ns/queue/{printed}: {external}"),
        );
    }
}
