//! Tests of the HorizontalPodAutoscaler (HPA) controller.

use super::*;

fn autoscaler(metrics: Value) -> HorizontalPodAutoscaler {
    serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "ns", "uid": "h", "generation": 2},
        "spec": {"minReplicas": 1, "maxReplicas": 10, "metrics": metrics,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}},
    }))
    .expect("valid autoscaler")
}

fn cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}})
}

fn view<'a>(autoscaler: &'a HorizontalPodAutoscaler, replicas: i32, used: Result<&str, &str>) -> View<'a> {
    let pods = (0..replicas).map(|index| {
        let pod = json!({
            "metadata": {"name": format!("p{index}")},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
            "status": {"phase": "Running", "startTime": "1970-01-01T00:00:00Z",
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "1970-01-01T00:00:00Z"}]},
        });
        Arc::new(serde_json::from_value(pod).expect("valid Pod"))
    });
    let metrics = used.map(|used| {
        let items = (0..replicas).map(|index| {
            json!({"metadata": {"name": format!("p{index}")}, "timestamp": "1970-01-01T02:46:40Z", "window": "30s",
                "containers": [{"name": "c", "usage": {"cpu": used}}]})
        });
        Arc::new(json!({"items": items.collect::<Vec<_>>()}))
    });
    View {
        autoscaler,
        scaled: Some(ScaleTarget {
            target: Target::new("apps/v1", "deployments", "ns", "web"),
            replicas,
            selector: LabelSelector::default(),
        }),
        pods: pods.collect(),
        competitors: vec!["web".to_owned()],
        metrics: vec![
            metrics.map_err(|cause| FetchError::Request(cause.to_owned())),
            Err(FetchError::NoCustomApi),
        ],
        now: Timestamp::from_second(10_000).expect("valid timestamp"),
    }
}

/// Returns the requested scale, the event reasons, the condition reasons and the status.
fn outcome(view: &View<'_>) -> (Option<i64>, Vec<&'static str>, Vec<String>, Value) {
    let actions = plan(view, &mut History::default());
    let (mut size, mut events, mut status) = (None, Vec::new(), Value::Null);
    for action in actions {
        match action {
            Action::Patch { subresource: "scale", patch, .. } => size = patch["spec"]["replicas"].as_i64(),
            Action::Event { reason, .. } => events.push(reason),
            Action::Update { subresource: "status", object, .. } => status = object["status"].clone(),
            other => panic!("unexpected action: {other:?}"),
        }
    }
    let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    let reasons = conditions.iter().map(|c| {
        format!(
            "{}={} {}",
            c["type"].as_str().unwrap_or_default(),
            c["status"].as_str().unwrap_or_default(),
            c["reason"].as_str().unwrap_or_default()
        )
    });
    let reasons = reasons.collect();
    (size, events, reasons, status)
}

#[test]
fn overloaded_target_scales_up() {
    let autoscaler = autoscaler(json!([cpu()]));
    let (size, events, reasons, status) = outcome(&view(&autoscaler, 2, Ok("100m")));
    assert_eq!((size, events), (Some(4), vec!["SuccessfulRescale"]));
    assert_eq!(
        reasons,
        [
            "AbleToScale=True SucceededRescale",
            "ScalingActive=True ValidMetricFound",
            "ScalingLimited=False DesiredWithinRange",
            "ScaledToZero=False NotScaledToZero"
        ]
    );
    assert_eq!((&status["currentReplicas"], &status["desiredReplicas"]), (&json!(2), &json!(4)));
    let current = json!({"averageUtilization": 100, "averageValue": "100m"});
    assert_eq!(
        status["currentMetrics"],
        json!([{"type": "Resource", "resource": {"name": "cpu", "current": current}}])
    );
}

#[test]
fn target_within_tolerance_is_not_scaled() {
    let autoscaler = autoscaler(json!([cpu()]));
    let (size, events, reasons, status) = outcome(&view(&autoscaler, 2, Ok("52m")));
    assert_eq!((size, events.len(), reasons[0].as_str()), (None, 0, "AbleToScale=True ReadyForNewScale"));
    let mut settled = autoscaler.clone();
    settled.status = serde_json::from_value(status).expect("valid status");
    assert_eq!(plan(&view(&settled, 2, Ok("52m")), &mut History::default()), []);
}

#[test]
fn bounds_take_precedence_over_metrics() {
    let autoscaler = autoscaler(json!([cpu()]));
    assert_eq!(outcome(&view(&autoscaler, 12, Err("x"))).0, Some(10));
    let (size, _, reasons, _) = outcome(&view(&autoscaler, 0, Err("x")));
    assert_eq!((size, reasons[1].as_str()), (None, "ScalingActive=False ScalingDisabled"));
}

#[test]
fn metric_errors_are_reported_and_block_scale_down() {
    let one = autoscaler(json!([cpu()]));
    let (size, events, reasons, status) = outcome(&view(&one, 2, Err("no such API")));
    assert_eq!((size, events), (None, vec!["FailedGetResourceMetric", "FailedComputeMetricsReplicas"]));
    assert_eq!(reasons[1], "ScalingActive=False FailedGetResourceMetric");
    let message = status["conditions"][1]["message"].as_str().expect("valid message");
    assert!(
        message.starts_with("the HPA was unable to compute the replica count: failed to get cpu utilization")
    );
    // One valid metric is enough to scale up, but not to scale down.
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "x"}, "target": {"type": "AverageValue", "averageValue": "1"}}});
    let two = autoscaler(json!([cpu(), pods]));
    assert_eq!(outcome(&view(&two, 2, Ok("100m"))).0, Some(4));
    let (size, events, ..) = outcome(&view(&two, 2, Ok("10m")));
    assert_eq!((size, events), (None, vec!["FailedGetPodsMetric", "FailedComputeMetricsReplicas"]));
}

#[test]
fn custom_and_external_metrics_scale_the_target() {
    let average = json!({"type": "AverageValue", "averageValue": "10"});
    let whole = json!({"type": "Value", "value": "10"});
    for (source, target, values, expected) in [
        ("pods", &average, vec!["10", "20"], Some(3)),
        // The pod without a value counts as idle.
        ("pods", &average, vec!["20"], None),
        ("object", &whole, vec!["20"], Some(4)),
        ("object", &average, vec!["21"], None),
        ("external", &average, vec!["12500m", "12"], Some(3)),
        ("external", &whole, vec!["10500m"], None),
        ("external", &whole, vec!["many"], None),
        ("external", &whole, vec![], None),
    ] {
        let autoscaler = autoscaler(json!([{source: {"metric": {"name": "m"}, "target": target}}]));
        let mut view = view(&autoscaler, 2, Ok("0"));
        let item = |(index, value)| json!({"describedObject": {"name": format!("p{index}")}, "value": value});
        let items: Vec<Value> = values.iter().enumerate().map(item).collect();
        view.metrics = vec![Ok(Arc::new(json!({"items": items})))];
        assert_eq!(outcome(&view).0, expected, "{source} {target} {values:?}");
    }
}

#[test]
fn only_a_target_that_was_scaled_to_zero_wakes() {
    fn queued<'a>(autoscaler: &'a HorizontalPodAutoscaler, replicas: i32, length: &str) -> View<'a> {
        let metrics = vec![Ok(Arc::new(json!({"items": [{"value": length}]})))];
        View { metrics, ..view(autoscaler, replicas, Ok("0")) }
    }
    for target in
        [json!({"type": "AverageValue", "averageValue": "10"}), json!({"type": "Value", "value": "10"})]
    {
        let mut autoscaler = autoscaler(json!([{"external": {"metric": {"name": "m"}, "target": target}}]));
        autoscaler.spec.min_replicas = Some(0);
        autoscaler.spec.behavior =
            serde_json::from_value(json!({"scaleDown": {"stabilizationWindowSeconds": 0}}))
                .expect("valid behavior");
        assert_eq!(outcome(&queued(&autoscaler, 0, "30")).0, None);

        let idle = queued(&autoscaler, 2, "0");
        assert!(matches!(
            plan(&idle, &mut History::default())[0],
            Action::Update { subresource: "status", .. }
        ));
        let (size, _, _, status) = outcome(&idle);
        assert_eq!(size, Some(0));
        autoscaler.status = serde_json::from_value(status).expect("valid status");
        for (length, expected) in [("0", None), ("1", Some(1)), ("10", Some(1)), ("30", Some(3))] {
            assert_eq!(outcome(&queued(&autoscaler, 0, length)).0, expected, "{target} {length}");
        }
        autoscaler.spec.min_replicas = Some(2);
        assert_eq!(outcome(&queued(&autoscaler, 0, "0")).0, Some(2));
    }
}

#[test]
fn missing_target_is_reported() {
    let autoscaler = autoscaler(json!([cpu()]));
    let mut view = view(&autoscaler, 2, Ok("1m"));
    view.scaled = None;
    let (size, events, reasons, _) = outcome(&view);
    assert_eq!((size, events), (None, vec!["FailedGetScale"]));
    assert_eq!(reasons, ["AbleToScale=False FailedGetScale"]);
}

#[test]
fn ambiguous_selector_blocks_scaling() {
    let autoscaler = autoscaler(json!([cpu()]));
    let mut view = view(&autoscaler, 2, Ok("100m"));
    view.competitors = vec!["other".to_owned(), "web".to_owned()];
    let (size, events, reasons, _) = outcome(&view);
    assert_eq!((size, events), (None, vec!["AmbiguousSelector", "FailedComputeMetricsReplicas"]));
    assert_eq!(reasons[1], "ScalingActive=False AmbiguousSelector");
}
