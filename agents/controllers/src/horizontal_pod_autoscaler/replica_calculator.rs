//! Computes the desired replica count from the metrics of pods. The upstream counterpart is `ReplicaCalculator`
//! in `pkg/controller/podautoscaler`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Container, Pod};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{duration, quantity};
use jiff::Timestamp;
use serde_json::Value;

use crate::util::pod::{condition, is_terminating, phase};

/// The time after pod start during which CPU samples may reflect initialization, in seconds.
const CPU_INITIALIZATION: i64 = 300;
/// The time after pod start during which a transition to unready means that it was never ready, in seconds.
const INITIAL_READINESS: i64 = 30;

/// One pod's usage of one resource, averaged over a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The usage in millicores or millibytes.
    pub value: i64,
    /// The end of the window.
    pub at: Timestamp,
    /// The length of the window, in seconds.
    pub window: i64,
}

/// Samples of one resource, by pod name.
pub type Samples = BTreeMap<String, Sample>;

/// Extracts the usage of one resource from a PodMetricsList, summed over all containers or for the named one.
/// Pods with incomplete data are omitted.
pub fn samples(list: &Value, resource: &str, container: Option<&str>) -> Samples {
    let mut found = Samples::new();
    for item in list["items"].as_array().into_iter().flatten() {
        let Some(name) = item["metadata"]["name"].as_str() else { continue };
        let at =
            item["timestamp"].as_str().and_then(|text| text.parse().ok()).unwrap_or(Timestamp::UNIX_EPOCH);
        let window = item["window"].as_str().and_then(|text| duration::parse(text).ok());
        let window = window.map_or(60, |window| window.as_secs().cast_signed());
        let containers = item["containers"].as_array().into_iter().flatten();
        let chosen: Vec<&Value> =
            containers.filter(|c| container.is_none_or(|name| c["name"] == name)).collect();
        let value = |c: &&Value| quantity::milli(&Quantity(c["usage"][resource].as_str()?.to_owned()));
        let values: Option<Vec<i64>> = chosen.iter().map(value).collect();
        if let Some(values) = values.filter(|values| !values.is_empty()) {
            let value = values.into_iter().fold(0_i64, i64::saturating_add);
            found.insert(name.to_owned(), Sample { value, at, window });
        }
    }
    found
}

/// The target value of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricGoal {
    /// A percentage of the pods' requests.
    Utilization(i32),
    /// An average across pods, in milli-units.
    AverageValue(i64),
}

/// The relative deviation from the target within which no scaling occurs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerance {
    /// The tolerance above the target.
    pub up: f64,
    /// The tolerance below the target.
    pub down: f64,
}

/// The inputs to a replica calculation.
#[derive(Debug)]
pub struct CalculatorInput<'a> {
    /// The current replica count.
    pub current: i32,
    /// The resource name, such as `cpu` or `memory`.
    pub resource: &'a str,
    /// The container to measure; `None` for all containers.
    pub container: Option<&'a str>,
    /// The target value.
    pub goal: MetricGoal,
    /// The tolerance around the target.
    pub tolerance: Tolerance,
    /// The scale target's pods.
    pub pods: &'a [Arc<Pod>],
    /// The pods' usage.
    pub samples: Samples,
    /// The current time.
    pub now: Timestamp,
}

/// The result of a replica calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The recommended replica count.
    pub replicas: i32,
    /// The usage as a percentage of requests, for utilization targets.
    pub utilization: Option<i32>,
    /// The average usage of the counted pods, in milli-units.
    pub average: i64,
}

/// Pods grouped by readiness and availability of metrics.
#[derive(Default)]
struct Groups {
    ready: usize,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
    ignored: BTreeSet<String>,
}

fn group(input: &CalculatorInput<'_>) -> Groups {
    let mut groups = Groups::default();
    for pod in input.pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        if is_terminating(pod) || phase(pod) == "Failed" {
            groups.ignored.insert(name);
        } else if phase(pod) == "Pending" {
            groups.unready.insert(name);
        } else {
            match input.samples.get(&name) {
                None => drop(groups.missing.insert(name)),
                Some(sample) if input.resource == "cpu" && is_starting(pod, sample, input.now) => {
                    groups.unready.insert(name);
                }
                Some(_) => groups.ready += 1,
            }
        }
    }
    groups
}

/// Returns whether a CPU sample may reflect pod initialization rather than load.
fn is_starting(pod: &Pod, sample: &Sample, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(ready), Some(Time(started))) = (condition(pod, "Ready"), started) else { return true };
    let changed = ready.last_transition_time.as_ref().map_or(i64::MIN, |Time(at)| at.as_second());
    if started.as_second() + CPU_INITIALIZATION > now.as_second() {
        return ready.status == "False" || sample.at.as_second() < changed.saturating_add(sample.window);
    }
    ready.status == "False" && started.as_second() + INITIAL_READINESS > changed
}

/// Why the metrics give no recommendation, in upstream's words.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum CalculatorError {
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoMetrics,
    #[error("no metrics returned matched known pods")]
    NoMatch,
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest { resource: String, container: String, pod: String },
}

/// Returns each pod's request for the resource, in milli-units.
fn requests(input: &CalculatorInput<'_>) -> Result<BTreeMap<String, i64>, CalculatorError> {
    let mut requests = BTreeMap::new();
    for pod in input.pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let Some(spec) = &pod.spec else { continue };
        let is_sidecar = |c: &&Container| c.restart_policy.as_deref() == Some("Always");
        let all = spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(is_sidecar));
        let mut sum = 0_i64;
        for container in all.filter(|c| input.container.is_none_or(|name| c.name == name)) {
            let resources = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
            let own = resources.and_then(|all| all.get(input.resource)).and_then(quantity::milli);
            let Some(own) = own else {
                let (resource, container) = (input.resource.to_owned(), container.name.clone());
                return Err(CalculatorError::MissingRequest { resource, container, pod: name });
            };
            sum = sum.saturating_add(own);
        }
        requests.insert(name, sum);
    }
    Ok(requests)
}

/// Usage relative to the target; a ratio of 1 is on target.
struct Usage {
    ratio: f64,
    utilization: Option<i32>,
    average: i64,
}

fn usage(
    goal: MetricGoal,
    values: &BTreeMap<String, i64>,
    requests: &BTreeMap<String, i64>,
) -> Option<Usage> {
    let known = |name: &&String| requests.contains_key(*name) || !matches!(goal, MetricGoal::Utilization(_));
    let names: Vec<&String> = values.keys().filter(known).collect();
    let total: i128 = names.iter().map(|name| i128::from(values[*name])).sum();
    let count = i128::try_from(names.len()).ok().filter(|count| *count > 0)?;
    let average = i64::try_from(total / count).unwrap_or(i64::MAX);
    match goal {
        MetricGoal::AverageValue(target) => {
            Some(Usage { ratio: average as f64 / target as f64, utilization: None, average })
        }
        MetricGoal::Utilization(target) => {
            let requested: i128 = names.iter().map(|name| i128::from(requests[*name])).sum();
            let percent = i32::try_from((total * 100).checked_div(requested)?).unwrap_or(i32::MAX);
            Some(Usage { ratio: f64::from(percent) / f64::from(target), utilization: Some(percent), average })
        }
    }
}

pub(super) fn is_within_tolerance(ratio: f64, tolerance: Tolerance) -> bool {
    (1.0 - tolerance.down..=1.0 + tolerance.up).contains(&ratio)
}

pub(super) fn scaled_replicas(ratio: f64, count: usize) -> i32 {
    // Saturate: anything larger exceeds every possible `maxReplicas`.
    let product = (ratio * count as f64).ceil();
    if product >= f64::from(i32::MAX) { i32::MAX } else { product as i32 }
}

/// Computes a replica recommendation. As upstream does, this fills in missing metrics conservatively to
/// dampen the change, and keeps the current count if that reverses the direction.
pub fn propose(input: &CalculatorInput<'_>) -> Result<Proposal, CalculatorError> {
    if input.pods.is_empty() {
        return Err(CalculatorError::NoPods);
    }
    let groups = group(input);
    let counts = |name: &&String| !groups.ignored.contains(*name) && !groups.unready.contains(*name);
    let pod_names: BTreeSet<&str> =
        input.pods.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
    let mut values: BTreeMap<String, i64> = input
        .samples
        .iter()
        .filter(|(name, _)| counts(name) && pod_names.contains(name.as_str()))
        .map(|(name, sample)| (name.clone(), sample.value))
        .collect();
    if values.is_empty() {
        return Err(CalculatorError::NoMetrics);
    }
    let requests = match input.goal {
        MetricGoal::Utilization(_) => requests(input)?,
        MetricGoal::AverageValue(_) => BTreeMap::new(),
    };
    let first = usage(input.goal, &values, &requests).ok_or(CalculatorError::NoMatch)?;
    let recommend =
        |replicas| Ok(Proposal { replicas, utilization: first.utilization, average: first.average });
    let counts_unready = !groups.unready.is_empty() && first.ratio > 1.0;
    if !counts_unready && groups.missing.is_empty() {
        if is_within_tolerance(first.ratio, input.tolerance) {
            return recommend(input.current);
        }
        return recommend(scaled_replicas(first.ratio, groups.ready));
    }
    for name in &groups.missing {
        let assumed = match input.goal {
            _ if first.ratio > 1.0 => 0,
            _ if first.ratio >= 1.0 => continue,
            MetricGoal::AverageValue(target) => target,
            MetricGoal::Utilization(target) => {
                let requested = requests.get(name).copied().unwrap_or(0);
                requested.saturating_mul(i64::from(target.max(100))) / 100
            }
        };
        values.insert(name.clone(), assumed);
    }
    if counts_unready {
        values.extend(groups.unready.iter().map(|name| (name.clone(), 0)));
    }
    let second = usage(input.goal, &values, &requests).ok_or(CalculatorError::NoMatch)?;
    let reverses = (first.ratio < 1.0 && second.ratio > 1.0) || (first.ratio > 1.0 && second.ratio < 1.0);
    let replicas = scaled_replicas(second.ratio, values.len());
    let is_backwards =
        (second.ratio < 1.0 && replicas > input.current) || (second.ratio > 1.0 && replicas < input.current);
    if is_within_tolerance(second.ratio, input.tolerance) || reverses || is_backwards {
        return recommend(input.current);
    }
    recommend(replicas)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_support::{deleted_at, typed};

    /// Each pod requests 100m of CPU and is given as (state, usage); `None` means no sample.
    fn check(goal: MetricGoal, pods: &[(&str, Option<i64>)], expected: Result<i32, &str>) {
        let now = Timestamp::from_second(10_000).expect("valid timestamp");
        let mut samples = Samples::new();
        let pods: Vec<Arc<Pod>> = pods
            .iter()
            .enumerate()
            .map(|(index, (state, used))| {
                let name = format!("p{index}");
                if let Some(value) = used {
                    samples.insert(name.clone(), Sample { value: *value, at: now, window: 30 });
                }
                let ready = if *state == "unready" { "False" } else { "True" };
                let start = if *state == "new" { "1970-01-01T02:46:30Z" } else { "1970-01-01T00:00:00Z" };
                let request = if *state == "no-request" { json!({}) } else { json!({"cpu": "100m"}) };
                typed(json!({
                    "metadata": {"name": name,
                                 "deletionTimestamp": deleted_at(*state == "terminating")},
                    "spec": {"containers": [{"name": "c", "resources": {"requests": request}}]},
                    "status": {"phase": if *state == "pending" { "Pending" } else { "Running" }, "startTime": start,
                        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": start}]},
                }))
            })
            .collect();
        let proposal = propose(&CalculatorInput {
            current: i32::try_from(pods.len()).expect("pod count fits in i32"),
            resource: "cpu",
            container: None,
            goal,
            tolerance: Tolerance { up: 0.1, down: 0.1 },
            pods: &pods,
            samples,
            now,
        });
        assert_eq!(
            proposal.map(|proposal| proposal.replicas).map_err(|error| error.to_string()),
            expected.map_err(str::to_owned)
        );
    }

    #[test]
    fn replicas_scale_with_usage_ratio() {
        let half = MetricGoal::Utilization(50);
        check(half, &[("", Some(100)), ("", Some(100))], Ok(4));
        check(half, &[("", Some(54)), ("", Some(54))], Ok(2));
        check(half, &[("", Some(10)), ("", Some(10)), ("", Some(10)), ("", Some(10))], Ok(1));
        check(MetricGoal::AverageValue(50), &[("", Some(80)), ("", Some(90))], Ok(4));
        check(half, &[("terminating", Some(500)), ("", Some(50))], Ok(2));
    }

    #[test]
    fn missing_metrics_dampen_scaling() {
        let half = MetricGoal::Utilization(50);
        // Counting the missing pod as idle brings the average back to the target.
        check(half, &[("", Some(100)), ("", None)], Ok(2));
        check(half, &[("", Some(100)), ("pending", None)], Ok(2));
        check(half, &[("", Some(100)), ("new", Some(1000))], Ok(2));
        check(half, &[("", Some(10)), ("", None)], Ok(2));
        check(half, &[("", Some(10)), ("pending", None)], Ok(1));
        check(half, &[("", Some(200)), ("", None)], Ok(4));
    }

    #[test]
    fn unusable_input_returns_an_error() {
        let half = MetricGoal::Utilization(50);
        check(half, &[], Err("no pods returned by selector while calculating replica count"));
        let none = "did not receive metrics for targeted pods (pods might be unready)";
        check(half, &[("", None)], Err(none));
        let missing = "missing request for cpu in container c of Pod p0";
        check(half, &[("no-request", Some(1))], Err(missing));
    }

    #[test]
    fn samples_sum_container_usage() {
        let list = json!({"items": [
            {"metadata": {"name": "a"}, "timestamp": "1970-01-01T00:01:40Z", "window": "1m30s", "containers": [
                {"name": "c", "usage": {"cpu": "250m", "memory": "1Ki"}}, {"name": "d", "usage": {"cpu": "1500000n"}}]},
            {"metadata": {"name": "b"}, "containers": [{"name": "c", "usage": {}}]},
        ]});
        let sample =
            |value| Sample { value, at: Timestamp::from_second(100).expect("valid timestamp"), window: 90 };
        assert_eq!(samples(&list, "cpu", None), Samples::from([("a".to_owned(), sample(252))]));
        assert_eq!(samples(&list, "cpu", Some("c")), Samples::from([("a".to_owned(), sample(250))]));
        assert_eq!(samples(&list, "memory", None), Samples::new());
    }
}
