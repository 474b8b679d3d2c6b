//! Conversion between the versions of built-in kinds.

use serde_json::{Value, json};

use crate::api::Api;

fn autoscalers(version: &str) -> String {
    format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers")
}

#[tokio::test]
async fn hpa_round_trips_between_v1_and_v2() {
    let api = Api::start_follower().await;
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 5, "targetCPUUtilizationPercentage": 70});
    let old = json!({"metadata": {"name": "a"}, "spec": spec});
    let created = api.post(&autoscalers("v1"), &old).await.expect(201);
    assert_eq!(created["apiVersion"], "autoscaling/v1");
    assert_eq!(created["spec"]["minReplicas"], 1);

    let path = format!("{}/a", autoscalers("v2"));
    let new = api.get(&path).await.expect(200);
    assert_eq!(new["apiVersion"], "autoscaling/v2");
    let cpu = json!({"type": "Resource", "resource": {
        "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70},
    }});
    assert_eq!(new["spec"]["metrics"], json!([cpu]));
    assert_eq!(new["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(new["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);

    // Fields that v1 cannot represent survive a round trip through a v1 client.
    let memory = json!({"type": "Resource", "resource": {
        "name": "memory", "target": {"type": "AverageValue", "averageValue": "100Mi"},
    }});
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 60}});
    api.merge(&path, &json!({"spec": {"metrics": [cpu, memory], "behavior": behavior}})).await;
    let old_path = format!("{}/a", autoscalers("v1"));
    let mut old = api.get(&old_path).await.expect(200);
    assert_eq!(old["spec"]["targetCPUUtilizationPercentage"], 70);
    assert_eq!(old["spec"].get("metrics"), None);
    old["spec"]["maxReplicas"] = json!(9);
    api.put(&old_path, &old).await.expect(200);
    let new = api.get(&path).await.expect(200);
    assert_eq!(new["spec"]["maxReplicas"], 9);
    assert_eq!(new["spec"]["metrics"][1], memory);
    assert_eq!(new["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"], 60);

    let mut watch = api.watch(&format!("{}?watch=1", autoscalers("v1"))).await;
    let seen = watch.next().await.expect("an event");
    assert_eq!(seen["object"]["apiVersion"], "autoscaling/v1");
    assert_eq!(seen["object"]["spec"]["targetCPUUtilizationPercentage"], 70);
    let list = api.get(&autoscalers("v1")).await.expect(200);
    assert_eq!(list["items"][0]["spec"]["maxReplicas"], 9);
}

#[tokio::test]
async fn an_event_is_the_same_in_both_groups() {
    let api = Api::start_follower().await;
    let (core, new) =
        ("/api/v1/namespaces/default/events", "/apis/events.k8s.io/v1/namespaces/default/events");
    let about = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let old = json!({
        "metadata": {"name": "a"}, "involvedObject": about, "reason": "Started", "type": "Normal",
        "message": "ok", "count": 3, "source": {"component": "kubelet", "host": "n1"},
        "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": "2026-01-01T00:01:00Z",
    });
    api.post(core, &old).await.expect(201);
    let seen = api.get(&format!("{new}/a")).await.expect(200);
    assert_eq!((&seen["apiVersion"], &seen["regarding"]["name"]), (&json!("events.k8s.io/v1"), &json!("p")));
    let fields = |event: &Value| {
        ["note", "deprecatedCount", "deprecatedSource", "deprecatedLastTimestamp"]
            .map(|name| event[name].clone())
    };
    let source = json!({"component": "kubelet", "host": "n1"});
    assert_eq!(fields(&seen), [json!("ok"), json!(3), source, json!("2026-01-01T00:01:00Z")]);

    let written = json!({
        "metadata": {"name": "b"}, "regarding": about, "reason": "Scheduled", "action": "Binding", "type": "Normal",
        "note": "assigned", "eventTime": "2026-01-01T00:00:00.000001Z", "reportingController": "example.com/s",
        "reportingInstance": "s-1",
    });
    api.post(new, &written).await.expect(201);
    let seen = api.get(&format!("{core}/b")).await.expect(200);
    assert_eq!(
        (&seen["message"], &seen["reportingComponent"]),
        (&json!("assigned"), &json!("example.com/s"))
    );
    assert_eq!(seen["involvedObject"], about);
    for (path, field) in [(core, "involvedObject.name"), (new, "regarding.name")] {
        let list = api.get(&format!("{path}?fieldSelector={field}%3Dp")).await.expect(200);
        assert_eq!(list["items"].as_array().map(Vec::len), Some(2), "{path}");
        let none = api.get(&format!("{path}?fieldSelector={field}%3Dq")).await.expect(200);
        assert_eq!(none["items"].as_array().map(Vec::len), Some(0), "{path}");
    }
}
