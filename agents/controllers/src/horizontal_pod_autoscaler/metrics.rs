//! Evaluates one metric of an autoscaler, as upstream's `computeReplicasForMetric` does and with its messages.

use std::sync::Arc;

use client::json::items;
use client::k8s_openapi::api::autoscaling::v2::{
    ExternalMetricSource, MetricSpec, MetricTarget, ObjectMetricSource, PodsMetricSource,
};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use client::quantity;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::metrics_client::{FetchError, Fetched};
use super::replica_calculator::{
    CalculatorError, CalculatorInput, MetricGoal, Proposal, Sample, Samples, Tolerance, is_within_tolerance,
    propose, samples, scaled_replicas,
};
use crate::util::pod::{is_ready, phase};

/// What one metric recommends.
pub(super) struct MetricResult {
    pub(super) replicas: i32,
    /// The metric, for conditions and events.
    pub(super) name: String,
    /// Its entry in `status.currentMetrics`.
    pub(super) current: Value,
}

/// A metric that could not be evaluated.
pub(super) struct MetricError {
    pub(super) reason: &'static str,
    /// The failed operation, for the event that summarizes all metrics.
    pub(super) operation: String,
    pub(super) message: String,
}

/// Why a custom or external metric gives no recommendation.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("unable to fetch metrics from {0} metrics API: {1}")]
    Fetch(&'static str, FetchError),
    #[error("no metrics returned from {0} metrics API")]
    Empty(&'static str),
    #[error("the {0} metrics API returned a value that is not a quantity")]
    Malformed(&'static str),
    #[error("neither a value target nor an average value target was set")]
    NoTarget,
    #[error(transparent)]
    Calculator(#[from] CalculatorError),
}

/// The inputs for evaluating a metric.
pub(super) struct Evaluation<'a> {
    pub(super) namespace: &'a str,
    /// The target's replica count.
    pub(super) current: i32,
    pub(super) pods: &'a [Arc<Pod>],
    pub(super) tolerance: Tolerance,
    /// The response of the metric's API.
    pub(super) fetched: &'a Fetched,
    pub(super) now: Timestamp,
}

impl Evaluation<'_> {
    pub(super) fn of(&self, metric: &MetricSpec) -> Result<MetricResult, MetricError> {
        let namespace = self.namespace;
        if let Some(source) = &metric.resource {
            self.resource(&source.name, None, &source.target)
        } else if let Some(source) = &metric.container_resource {
            self.resource(&source.name, Some(&source.container), &source.target)
        } else if let Some(source) = &metric.pods {
            self.per_pod(source).map_err(|error| MetricError {
                reason: "FailedGetPodsMetric",
                operation: "failed to get pods metric value".to_owned(),
                message: format!("unable to get metric {}: {error}", source.metric.name),
            })
        } else if let Some(source) = &metric.object {
            let object = &source.described_object;
            self.object(source).map_err(|error| MetricError {
                reason: "FailedGetObjectMetric",
                operation: "failed to get object metric value".to_owned(),
                message: format!(
                    "unable to get metric {} on {} {namespace}/{}: {error}",
                    source.metric.name, object.kind, object.name
                ),
            })
        } else if let Some(source) = &metric.external {
            let name = &source.metric.name;
            let selector = go_string(source.metric.selector.as_ref());
            self.external(source).map_err(|error| MetricError {
                reason: "FailedGetExternalMetric",
                operation: format!(
                    "failed to get {name} external metric value: failed to get {name} external metric"
                ),
                message: format!("unable to get external metric {namespace}/{name}/{selector}: {error}"),
            })
        } else {
            Err(MetricError {
                reason: "InvalidMetricSourceType",
                operation: "invalid metric source".to_owned(),
                message: format!("unknown metric source type {:?}", metric.type_),
            })
        }
    }

    fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<MetricResult, MetricError> {
        let reason =
            if container.is_some() { "FailedGetContainerResourceMetric" } else { "FailedGetResourceMetric" };
        let operation = match container {
            None => format!("failed to get {resource} resource metric value"),
            Some(_) => format!("failed to get {resource} container metric value"),
        };
        let goal = goal(target).ok_or_else(|| MetricError {
            reason,
            operation: operation.clone(),
            message: format!(
                "invalid resource metric source: neither an average utilization target nor an average value target \
                 was set for {resource}"
            ),
        })?;
        let kind = if matches!(goal, MetricGoal::Utilization(_)) { "utilization" } else { "usage" };
        let metric_error = |cause: String| MetricError {
            reason,
            operation: operation.clone(),
            message: format!("failed to get {resource} {kind}: {cause}"),
        };
        let list = self.fetched.as_ref().map_err(|cause| {
            metric_error(format!(
                "unable to get metrics for resource {resource}: unable to fetch metrics from resource metrics API: {cause}"
            ))
        })?;
        let proposal = self
            .propose(resource, container, goal, samples(list, resource, container))
            .map_err(|error| metric_error(error.to_string()))?;
        // Only CPU is measured in fractions.
        let average =
            format_milli(if resource == "cpu" { proposal.average } else { proposal.average / 1000 * 1000 });
        let current = json!({"averageUtilization": proposal.utilization, "averageValue": average});
        let name = match (container, proposal.utilization) {
            (Some(container), Some(_)) => {
                format!(
                    "{resource} container resource utilization (percentage of request) of container {container}"
                )
            }
            (Some(_), None) => format!("{resource} container resource"),
            (None, Some(_)) => format!("{resource} resource utilization (percentage of request)"),
            (None, None) => format!("{resource} resource"),
        };
        let current = match container {
            Some(container) => json!({"type": "ContainerResource", "containerResource":
                {"name": resource, "container": container, "current": current}}),
            None => json!({"type": "Resource", "resource": {"name": resource, "current": current}}),
        };
        Ok(MetricResult { replicas: proposal.replicas, name, current })
    }

    fn per_pod(&self, source: &PodsMetricSource) -> Result<MetricResult, ValueError> {
        let goal = positive(source.target.average_value.as_ref()).ok_or(ValueError::NoTarget)?;
        let mut samples = Samples::new();
        for (item, value) in self.values("custom")? {
            if let Some(pod) = item["describedObject"]["name"].as_str() {
                // The window matters only for CPU.
                samples.insert(pod.to_owned(), Sample { value, at: self.now, window: 0 });
            }
        }
        let proposal = self.propose("", None, MetricGoal::AverageValue(goal), samples)?;
        let current = json!({"averageValue": format_milli(proposal.average)});
        Ok(MetricResult {
            replicas: proposal.replicas,
            name: format!("pods metric {}", source.metric.name),
            current: json!({"type": "Pods", "pods": {"metric": source.metric, "current": current}}),
        })
    }

    fn object(&self, source: &ObjectMetricSource) -> Result<MetricResult, ValueError> {
        let (replicas, current) = self.total("custom", &source.target)?;
        let object =
            json!({"describedObject": source.described_object, "metric": source.metric, "current": current});
        Ok(MetricResult {
            replicas,
            name: format!("{} metric {}", source.described_object.kind, source.metric.name),
            current: json!({"type": "Object", "object": object}),
        })
    }

    fn external(&self, source: &ExternalMetricSource) -> Result<MetricResult, ValueError> {
        let (replicas, current) = self.total("external", &source.target)?;
        let metric = &source.metric;
        Ok(MetricResult {
            replicas,
            name: format!("external metric {}({})", metric.name, go_string(metric.selector.as_ref())),
            current: json!({"type": "External", "external": {"metric": metric, "current": current}}),
        })
    }

    /// Returns the replica count and the MetricValueStatus for a metric of the whole workload.
    fn total(&self, api: &'static str, target: &MetricTarget) -> Result<(i32, Value), ValueError> {
        let total = self.values(api)?.iter().fold(0_i64, |sum, (_, value)| sum.saturating_add(*value));
        let unless_tolerated = |ratio, replicas| {
            if self.current > 0 && is_within_tolerance(ratio, self.tolerance) {
                self.current
            } else {
                replicas
            }
        };
        let whole = positive(target.value.as_ref());
        if let Some(per_pod) = positive(target.average_value.as_ref())
            && (target.type_ != "Value" || whole.is_none())
        {
            let needed = total as f64 / per_pod as f64;
            let current = f64::from(self.current.max(1));
            let average = format_milli((total as f64 / current).ceil() as i64);
            let replicas = unless_tolerated(needed / current, scaled_replicas(needed, 1));
            return Ok((replicas, json!({"averageValue": average})));
        }
        let ratio = total as f64 / whole.ok_or(ValueError::NoTarget)? as f64;
        let ready = match self.current {
            // A workload without replicas is sized as if one had caused the value.
            0 => 1,
            _ if self.pods.is_empty() => return Err(CalculatorError::NoPods.into()),
            _ => self.pods.iter().filter(|pod| is_serving(pod)).count(),
        };
        Ok((unless_tolerated(ratio, scaled_replicas(ratio, ready)), json!({"value": format_milli(total)})))
    }

    /// Returns the items of a MetricValueList or an ExternalMetricValueList, with their values in milli-units.
    fn values(&self, api: &'static str) -> Result<Vec<(&Value, i64)>, ValueError> {
        let list = self.fetched.as_ref().map_err(|error| ValueError::Fetch(api, error.clone()))?;
        let mut values = Vec::new();
        for item in items(&list["items"]) {
            let text = item["value"].as_str().map_or_else(|| item["value"].to_string(), str::to_owned);
            values.push((item, quantity::milli(&Quantity(text)).ok_or(ValueError::Malformed(api))?));
        }
        if values.is_empty() {
            return Err(ValueError::Empty(api));
        }
        Ok(values)
    }

    fn propose(
        &self,
        resource: &str,
        container: Option<&str>,
        goal: MetricGoal,
        samples: Samples,
    ) -> Result<Proposal, CalculatorError> {
        let Evaluation { current, tolerance, pods, now, .. } = *self;
        propose(&CalculatorInput { current, resource, container, goal, tolerance, pods, samples, now })
    }
}

fn is_serving(pod: &Pod) -> bool {
    phase(pod) == "Running" && is_ready(pod)
}

fn goal(target: &MetricTarget) -> Option<MetricGoal> {
    let value = positive(target.average_value.as_ref());
    let percent = target.average_utilization.filter(|percent| *percent > 0);
    value.map(MetricGoal::AverageValue).or(percent.map(MetricGoal::Utilization))
}

/// Returns a target in milli-units, if one can divide by it.
fn positive(target: Option<&Quantity>) -> Option<i64> {
    target.and_then(quantity::milli).filter(|value| *value > 0)
}

fn format_milli(milli: i64) -> Quantity {
    Quantity(if milli % 1000 == 0 { (milli / 1000).to_string() } else { format!("{milli}m") })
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
