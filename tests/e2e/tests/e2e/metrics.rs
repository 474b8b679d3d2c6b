//! Metrics of every component under upstream's names, and the OpenAPI v2 document as client-go reads it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Scenario, eventually};
use serde_json::json;

use crate::fixtures::{SOON, create_namespace, get, pod, shared, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "metrics::components_use_upstream_names", run: components_use_upstream_names },
    Scenario { name: "metrics::openapi_v2_is_read_by_kubectl", run: openapi_v2_is_read_by_kubectl },
];

/// The kubelet measures its containers this often, so a new container can be missing from the metrics for as long.
const STATS_INTERVAL: Duration = Duration::from_secs(10);

/// Fails unless each of `series`, a name with the start of its labels, has a sample above zero.
fn ensure_positive(text: &str, series: &[&str]) -> Result<()> {
    for series in series {
        let samples = text.lines().filter(|line| line.starts_with(series));
        let mut values = samples.filter_map(|line| line.rsplit_once('}').map_or(line.split_once(' '), Some));
        let value = |rest: &str| rest.split_whitespace().next()?.parse::<f64>().ok();
        values
            .find(|(_, rest)| value(rest) > Some(0.0))
            .with_context(|| format!("no {series} above zero"))?;
    }
    Ok(())
}

fn components_use_upstream_names() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "metrics")?;
    let container = json!({"name": "c", "image": image, "command": ["httpd", "-f"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1}});
    kubectl.apply(&pod("runs", &image, &[], &json!({"containers": [container]})))?;
    kubectl.apply(&pod("waits", &image, &["sleep", "3600"], &json!({"nodeSelector": {"no": "node"}})))?;
    kubectl.ok(&["create", "service", "clusterip", "web", "--tcp=80"])?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/runs", "--timeout=90s"])?;

    for name in ["xebec-scheduler", "xebec-controller-manager"] {
        wait_for_value(
            &kubectl.within("kube-system"),
            &["endpointslice", name],
            ".ports[0].name",
            "https-metrics",
        )?;
    }

    let mut attempt = 0;
    eventually("the lease holder reports all control plane components", SOON, || {
        // Counters restart with the lease holder's process, so give the current one something to count.
        attempt += 1;
        kubectl.apply(&pod(
            &format!("done-{attempt}"),
            &image,
            &["true"],
            &json!({"restartPolicy": "Never"}),
        ))?;
        let text = kubectl.at(&cluster.holder()?).ok(&["get", "--raw", "/metrics"])?;
        ensure!(text.contains("\nworkqueue_depth{name=\"deployment\"} "), "no depth of the deployment queue");
        ensure_positive(
            &text,
            &[
                "kubernetes_build_info{",
                "process_start_time_seconds",
                "apiserver_request_total{",
                "apiserver_response_sizes_count{",
                "etcd_request_duration_seconds_count{",
                r#"leader_election_master_status{name="kube-scheduler"}"#,
                r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="scheduled"}"#,
                "scheduler_pod_scheduling_sli_duration_seconds_count{attempts=",
                r#"scheduler_pending_pods{queue="unschedulable"}"#,
                r#"workqueue_adds_total{name="serviceaccount"}"#,
                r#"workqueue_work_duration_seconds_count{name="serviceaccount"}"#,
                r#"rest_client_requests_total{code="200""#,
            ],
        )
    })?;

    let proxy = format!("/api/v1/nodes/{}/proxy", get(&kubectl, &["pod", "runs"], ".spec.nodeName")?);
    let bound = STATS_INTERVAL + SOON;
    eventually("the worker reports the kubelet, the proxy and its containers", bound, || {
        ensure_positive(
            &kubectl.ok(&["get", "--raw", &format!("{proxy}/metrics")])?,
            &[
                "kubelet_node_name{",
                "kubelet_running_pods",
                "kubelet_certificate_manager_client_ttl_seconds",
                r#"kubelet_running_containers{container_state="running"}"#,
                "kubelet_pod_start_duration_seconds_count",
                "kubelet_pod_worker_duration_seconds_count{",
                "kubelet_pleg_relist_duration_seconds_count",
                r#"kubelet_runtime_operations_total{operation_type="run_podsandbox"}"#,
                "kubeproxy_sync_proxy_rules_duration_seconds_count{",
                "kubeproxy_sync_proxy_rules_service_changes_total",
                "rest_client_request_duration_seconds_count{",
                "process_resident_memory_bytes",
            ],
        )?;
        let text = kubectl.ok(&["get", "--raw", &format!("{proxy}/metrics/cadvisor")])?;
        let of_pod =
            r#"container_memory_working_set_bytes{container="c",namespace="metrics",pod="runs",image=""#;
        let received =
            r#"container_network_receive_bytes_total{namespace="metrics",pod="runs",interface="eth0"}"#;
        ensure_positive(
            &text,
            &[of_pod, received, r#"container_threads{container="c",namespace="metrics""#],
        )?;
        let text = kubectl.ok(&["get", "--raw", &format!("{proxy}/metrics/probes")])?;
        ensure_positive(&text, &[r#"prober_probe_total{container="c",namespace="metrics",pod="runs""#])?;
        ensure_positive(
            &kubectl.ok(&["get", "--raw", &format!("{proxy}/metrics/slis")])?,
            &["kubernetes_healthcheck{"],
        )
    })?;
    ensure!(kubectl.ok(&["get", "--raw", &format!("{proxy}/configz")])?.contains(r#""maxPods":110"#));
    kubectl.ok(&["delete", "namespace", "metrics", "--wait=false"]).map(drop)
}

fn openapi_v2_is_read_by_kubectl() -> Result<()> {
    let explain = ["explain", "deployment.spec.template.spec.containers", "--output=plaintext-openapiv2"];
    let text = shared()?.kubectl()?.ok(&explain)?;
    ensure!(text.contains("name\t<string> -required-") && text.contains("ports\t<[]Object>"), "{text}");
    Ok(())
}
