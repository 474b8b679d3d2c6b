//! A HorizontalPodAutoscaler on the metrics of an adapter behind the aggregator.

use anyhow::Result;
use http::request::Parts;
use serde_json::{Value, json};

use super::with_backend;
use crate::fixtures::{create_namespace, object, server, shared, wait_for_value};

const GROUPS: [&str; 2] = ["custom.metrics.k8s.io", "external.metrics.k8s.io"];

fn respond(request: &Parts, _: &Value) -> Value {
    let uri = request.uri.to_string();
    let Some((_, metric)) = uri.split_once("/namespaces/adapted/") else {
        let version = request.uri.path().trim_start_matches("/apis/");
        return json!({"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": version, "resources": []});
    };
    match metric.split_once('?') {
        Some(("queue", "labelSelector=topic%3Dorders")) => {
            json!({"items": [{"value": "12"}, {"value": "8"}]})
        }
        Some(("deployments.apps/web/requests", _)) => json!({"items": [{"value": "6"}]}),
        _ => json!({"items": []}),
    }
}

pub(super) fn scales_a_deployment() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "adapted")?;
    let backend = with_backend(&cluster, "adapted", respond)?;
    let services = GROUPS.map(|group| format!("v1beta1.{group}"));
    for (group, name) in GROUPS.iter().zip(&services) {
        let spec = json!({
            "group": group, "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": {"namespace": "adapted", "name": "backend"}, "caBundle": backend.ca_bundle(),
        });
        kubectl.apply(&object("apiregistration.k8s.io/v1", "APIService", name, spec))?;
        wait_for_value(&kubectl, &["apiservice", name], ".status.conditions[0].reason", "Passed")?;
    }
    kubectl.apply(&server("web", &cluster.registry()?, 1))?;
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let target = json!({"type": "AverageValue", "averageValue": "10"});
    let queue = json!({"name": "queue", "selector": {"matchLabels": {"topic": "orders"}}});
    let spec = json!({"scaleTargetRef": web, "maxReplicas": 5, "metrics": [
        {"type": "External", "external": {"metric": queue, "target": target}},
        {"type": "Object", "object": {"describedObject": web, "metric": {"name": "requests"}, "target": target}},
    ]});
    kubectl.apply(&object("autoscaling/v2", "HorizontalPodAutoscaler", "web", spec))?;
    wait_for_value(&kubectl, &["deployment", "web"], ".spec.replicas", "2")?;
    wait_for_value(&kubectl, &["hpa", "web"], ".status.currentMetrics[*].type", "External Object")?;
    kubectl.ok(&["delete", "apiservice", &services[0], &services[1]])?;
    kubectl.ok(&["delete", "namespace", "adapted", "--wait=false"]).map(drop)
}
