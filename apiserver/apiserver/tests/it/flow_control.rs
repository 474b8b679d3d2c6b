//! API Priority and Fairness. An unread list stands for a slow request, since it keeps its seat. The clock is
//! paused, so it advances only when every task waits.

use std::time::Duration;

use auth::UserInfo;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{Api, call};
use crate::overload::{assert_names_limit, with_config_maps};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn assert_shows(api: &Api, path: &str, lines: &[&str]) {
    let text = String::from_utf8_lossy(&api.get(path).await.bytes).into_owned();
    for line in lines {
        assert!(text.contains(line), "no {line} in:\n{text}");
    }
}

/// Sends everyone's requests for ConfigMaps to the level `narrow`.
async fn create_schema(api: &Api) {
    let rule = json!({
        "subjects": [{"kind": "Group", "group": {"name": "*"}}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["configmaps"], "namespaces": ["default"]}],
    });
    let spec = json!({
        "priorityLevelConfiguration": {"name": "narrow"}, "distinguisherMethod": {"type": "ByUser"}, "rules": [rule],
    });
    api.post(SCHEMAS, &json!({"metadata": {"name": "maps"}, "spec": spec})).await.expect(201);
    sleep(Duration::from_secs(2)).await;
}

/// Creates the level `narrow`, which executes one request at a time.
async fn create_level(api: &Api, response: Value) {
    let limited =
        json!({"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": response});
    let level = json!({"metadata": {"name": "narrow"}, "spec": {"type": "Limited", "limited": limited}});
    api.post(LEVELS, &level).await.expect(201);
    sleep(Duration::from_secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn responses_name_the_default_schema_and_level() {
    let api = Api::start().await;
    let node = UserInfo::new("system:node:a", [auth::NODES]);
    let manager = UserInfo::new(auth::CONTROLLER_MANAGER, [auth::AUTHENTICATED]);
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/b";
    for (user, path, schema, level) in [
        (UserInfo::new("root", [auth::MASTERS]), CONFIG_MAPS, "exempt", "exempt"),
        (UserInfo::anonymous(), "/readyz/ping", "probes", "exempt"),
        (node.clone(), "/api/v1/nodes/a/status", "system-node-high", "node-high"),
        (node, CONFIG_MAPS, "system-nodes", "system"),
        (manager.clone(), lease, "system-leader-election", "leader-election"),
        (manager, CONFIG_MAPS, "kube-controller-manager", "workload-high"),
        (
            UserInfo::service_account("kube-system", "a", "1"),
            "/api",
            "kube-system-service-accounts",
            "workload-high",
        ),
        (UserInfo::service_account("other", "a", "1"), lease, "service-accounts", "workload-low"),
        (UserInfo::new("alice", [auth::AUTHENTICATED]), CONFIG_MAPS, "global-default", "global-default"),
    ] {
        let response = call(&api.server.in_process(user), Method::GET, path, &[], "").await;
        for (header, object) in
            [("flowschema", format!("{SCHEMAS}/{schema}")), ("prioritylevel", format!("{LEVELS}/{level}"))]
        {
            let uid = response.headers()[format!("x-kubernetes-pf-{header}-uid")].to_str().expect("text");
            assert_eq!(api.get(&object).await.expect(200)["metadata"]["uid"], uid, "{object}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn default_objects_are_restored_unless_the_administrator_owns_them() {
    let api = Api::start().await;
    let path = |name: &str| format!("{SCHEMAS}/{name}");
    let mut change = json!({"spec": {"matchingPrecedence": 7}});
    api.patch(&path("catch-all"), "application/merge-patch+json", &change).await.expect(422);
    api.merge(&path("probes"), &change).await;
    change["metadata"] = json!({"annotations": {"apf.kubernetes.io/autoupdate-spec": "false"}});
    api.merge(&path("kube-scheduler"), &change).await;
    api.delete(&path("exempt")).await.expect(200);
    sleep(Duration::from_secs(62)).await;
    for (name, precedence) in [("probes", 2), ("kube-scheduler", 7), ("exempt", 1)] {
        assert_eq!(api.get(&path(name)).await.expect(200)["spec"]["matchingPrecedence"], precedence);
    }
    let revision = api.store.revision();
    sleep(Duration::from_secs(62)).await;
    assert_eq!(api.store.revision(), revision);
}

#[tokio::test(start_paused = true)]
async fn a_schema_takes_effect_once_its_level_exists() {
    let api = with_config_maps(1, 90_000).await;
    let list = async || call(&api.user("a"), Method::GET, CONFIG_MAPS, &[], "").await;
    let dangling =
        async || api.get(&format!("{SCHEMAS}/maps")).await.json()["status"]["conditions"][0].take();
    create_schema(&api).await;
    assert_eq!(dangling().await["status"], "True");
    assert!([list().await, list().await].iter().all(|response| response.status() == 200));

    create_level(&api, json!({"type": "Reject"})).await;
    assert_eq!(dangling().await["status"], "False");
    let watch = call(&api.user("a"), Method::GET, &format!("{CONFIG_MAPS}?watch=1"), &[], "").await;
    let (unread, rejected) = (list().await, list().await);
    assert_eq!([&watch, &unread, &rejected].map(|response| response.status().as_u16()), [200, 200, 429]);
    assert_eq!(rejected.headers()["retry-after"], "1");
    assert_names_limit(rejected, "--max-requests-inflight").await;
    api.get(CONFIG_MAPS).await.expect(200);
    let list_labels =
        r#"group="",resource="configmaps",scope="namespace",subresource="",verb="LIST",version="v1"} 1"#;
    let expected = [
        r#"apiserver_flowcontrol_rejected_requests_total{flow_schema="maps",priority_level="narrow",reason="concurrency-limit"} 1"#,
        r#"apiserver_flowcontrol_current_executing_seats{flow_schema="maps",priority_level="narrow"} 1"#,
        r#"apiserver_flowcontrol_nominal_limit_seats{priority_level="workload-low"} 245"#,
        &format!(r#"apiserver_request_total{{code="429",component="apiserver",dry_run="",{list_labels}"#),
        &format!(r#"apiserver_request_terminations_total{{code="429",component="apiserver",{list_labels}"#),
        r#"apiserver_request_sli_duration_seconds_count{component="apiserver",group="",resource="configmaps""#,
        r#"apiserver_storage_objects{resource="flowschemas.flowcontrol.apiserver.k8s.io"} 12"#,
    ];
    assert_shows(&api, "/metrics", &expected).await;
    drop(unread);
    assert_eq!(list().await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn requests_wait_in_a_bounded_queue_for_a_bounded_time() {
    let api = with_config_maps(1, 90_000).await;
    create_schema(&api).await;
    let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 1});
    create_level(&api, json!({"type": "Queue", "queuing": queuing})).await;
    let list = async || call(&api.user("a"), Method::GET, CONFIG_MAPS, &[], "").await;
    let (unread, started) = (list().await, Instant::now());
    assert_eq!((list().await.status().as_u16(), started.elapsed().as_secs()), (429, 15));

    let (client, object) = (api.user("a"), json!({"metadata": {"name": "queued"}}).to_string());
    let queued = call(&client, Method::POST, CONFIG_MAPS, &[("content-type", "application/json")], &object);
    let (created, ()) = tokio::join!(queued, async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(list().await.status(), 429);
        let dump = |table: &str| format!("/debug/api_priority_and_fairness/dump_{table}");
        assert_shows(&api, &dump("priority_levels"), &["narrow, 1, false, false, 1, 1, 1, 1, 1, 0"]).await;
        assert_shows(&api, &dump("queues"), &["narrow, 0, 1, 1, 1, "]).await;
        assert_shows(&api, &dump("requests"), &["narrow, maps, 0, 0, a, "]).await;
        drop(unread);
    });
    assert_eq!(created.status(), 201);
}
