//! Prometheus and kube-state-metrics, with the targets that kube-prometheus's ServiceMonitors select.
//!
//! If `KUBE_PROMETHEUS` names a checkout of that project, its rules replace ours and its dashboards are queried too.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::json::items;
use client::path_segment;
use e2e::{Cluster, Kubectl, eventually, note};
use serde_json::{Value, json};

use super::add_ons::AddOn;
use super::{install, logs};
use crate::fixtures::{create_namespace, fetch, get, manifests, shared, testdata};
use crate::volume_stats::MountPoint;

/// Longer than the five minutes for which rules remember the failovers of earlier scenarios.
const SETTLE: Duration = Duration::from_secs(420);
/// The scrape interval, within which asking again is useless.
const INTERVAL: Duration = Duration::from_secs(5);
/// Parts of the names of what node-exporter and windows-exporter provide.
const OTHER_EXPORTERS: [&str; 4] = ["node_cpu", "node_memory", "node_netstat", "windows"];

pub(super) fn monitors_the_cluster() -> Result<()> {
    let checkout = std::env::var_os("KUBE_PROMETHEUS").map(|dir| PathBuf::from(dir).join("manifests"));
    let exporter = AddOn::build("kube-state-metrics")?;
    let cluster = shared()?;
    cluster.kubectl()?.apply(&exporter.kustomize(&cluster)?)?;
    let kubectl = create_namespace(&cluster.kubectl()?, "monitoring")?;
    let prometheus = Prometheus::deploy(&cluster, &kubectl, checkout.as_deref())?;

    let queries = fs::read_to_string(testdata("prometheus/queries.txt"))?;
    let queries: Vec<&str> =
        queries.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    settle("each query has a result", || {
        queries.iter().try_for_each(|query| {
            ensure!(!prometheus.query(query)?.is_empty(), "{query}");
            Ok(())
        })
    })?;
    prometheus.wait_for_alerts(&["Watchdog"])?;
    note(format!(
        "{} targets are up, and {} queries have results",
        prometheus.query("up == 1")?.len(),
        queries.len()
    ));
    match checkout {
        Some(dir) => check_panels(&prometheus, &kubectl, &dir)?,
        None => note("kube-prometheus's own rules and dashboards were not used; set KUBE_PROMETHEUS"),
    }

    kubectl.ok(&["exec", "deployment/web", "--", "sh", "-c", "! cat /dev/zero >/data/fill"])?;
    prometheus.wait_for_alerts(&["KubePersistentVolumeFillingUp", "Watchdog"])?;
    kubectl.ok(&["delete", "namespace", "monitoring", "--timeout=120s"]).map(drop)
}

fn settle(what: &str, condition: impl Fn() -> Result<()>) -> Result<()> {
    eventually(what, SETTLE, || condition().inspect_err(|_| std::thread::sleep(INTERVAL)))
}

fn read_yaml(file: &Path) -> Result<Value> {
    Ok(yaml_serde::from_str(&fs::read_to_string(file).with_context(|| file.display().to_string())?)?)
}

fn rules(checkout: Option<&Path>) -> Result<Value> {
    let Some(dir) = checkout else { return read_yaml(testdata("prometheus/rules.yaml").as_ref()) };
    let mut groups = Vec::new();
    for component in ["kubernetesControlPlane", "kubePrometheus", "kubeStateMetrics"] {
        let rule = read_yaml(&dir.join(format!("{component}-prometheusRule.yaml")))?;
        groups.extend_from_slice(items(&rule["spec"]["groups"]));
    }
    Ok(json!({"groups": groups}))
}

struct Prometheus {
    url: String,
    _volume: MountPoint,
}

impl Prometheus {
    /// Also deploys an application whose claim is small enough to fill.
    fn deploy(cluster: &Cluster, kubectl: &Kubectl, checkout: Option<&Path>) -> Result<Prometheus> {
        let data = json!({"config": manifests("prometheus/config.yaml", &[])?, "rules": rules(checkout)?.to_string()});
        kubectl.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus"}, "data": data}).to_string())?;
        let volume = MountPoint::small_tmpfs()?;
        let variables = [
            ("IMAGE", &*cluster.registry()?),
            ("BIN", &install()?.join("conda/bin").display().to_string()),
            ("VOLUME", &volume.0.path().display().to_string()),
        ];
        kubectl.apply(&manifests("prometheus/manifests.yaml", &variables)?)?;
        let ready = kubectl.ok(&["wait", "--for=condition=Ready", "pod/prometheus", "--timeout=120s"]);
        ready.with_context(|| logs(kubectl, "pod/prometheus"))?;
        let node = get(kubectl, &["pod/prometheus"], ".status.hostIP")?;
        Ok(Prometheus { url: format!("http://{node}:9090/api/v1/query"), _volume: volume })
    }

    fn query(&self, query: &str) -> Result<Vec<Value>> {
        let response: Value =
            serde_json::from_str(&fetch(&format!("{}?query={}", self.url, path_segment(query)))?)?;
        ensure!(response["status"] == "success", "{query}: {response}");
        Ok(items(&response["data"]["result"]).to_vec())
    }

    /// Pending alerts count too, because most would fire only after 15 minutes.
    fn wait_for_alerts(&self, expected: &[&str]) -> Result<()> {
        settle(&format!("the alerts are {expected:?}"), || {
            let alerts = self.query("count by (alertname) (ALERTS)")?;
            let mut names: Vec<_> =
                alerts.iter().filter_map(|alert| alert["metric"]["alertname"].as_str()).collect();
            names.sort_unstable();
            ensure!(names == expected, "{names:?}");
            Ok(())
        })
    }
}

/// Returns the title and the queries of each panel about Kubernetes that needs no further exporter.
fn panels(dir: &Path) -> Result<Vec<(String, Vec<String>)>> {
    let list = read_yaml(&dir.join("grafana-dashboardDefinitions.yaml"))?;
    let mut panels = Vec::new();
    for (file, text) in items(&list["items"]).iter().filter_map(|map| map["data"].as_object()).flatten() {
        let dashboard: Value = serde_json::from_str(text.as_str().context("a dashboard is not a string")?)?;
        if !items(&dashboard["tags"]).contains(&json!("kubernetes-mixin")) {
            continue;
        }
        let mut unvisited = vec![&dashboard];
        while let Some(panel) = unvisited.pop() {
            unvisited.extend(items(&panel["rows"]).iter().chain(items(&panel["panels"])));
            let queries = items(&panel["targets"]).iter().filter_map(|target| target["expr"].as_str());
            let queries: Vec<String> = queries
                .filter(|query| !OTHER_EXPORTERS.iter().any(|name| query.contains(name)))
                .map(str::to_owned)
                .collect();
            if !queries.is_empty() {
                panels.push((format!("{file} {}", panel["title"]), queries));
            }
        }
    }
    ensure!(!panels.is_empty(), "{} has no dashboards", dir.display());
    Ok(panels)
}

fn check_panels(prometheus: &Prometheus, kubectl: &Kubectl, dir: &Path) -> Result<()> {
    let web = ["pods", "--selector=app=web"];
    let variables = [
        ("cluster", ""),
        ("instance", ".*"),
        ("namespace", "monitoring"),
        ("workload", "web"),
        ("volume", "web"),
        ("type", "deployment"),
        ("__rate_interval", "5m"),
        ("pod", &get(kubectl, &web, ".items[0].metadata.name")?),
        ("node", &get(kubectl, &web, ".items[0].spec.nodeName")?),
    ];
    let has_data = |query: &String| {
        let mut query = query.clone();
        for (name, value) in variables {
            query = query.replace(&format!("${name}"), value).replace(&format!("${{{name}}}"), value);
        }
        // A scalar, such as the line for a quota, has a value even if nothing was scraped.
        prometheus.query(&query).is_ok_and(|series| series.iter().any(Value::is_object))
    };
    let panels = panels(dir)?;
    settle("nine panels in ten have data", || {
        let blank = panels.iter().filter(|(_, queries)| !queries.iter().any(has_data));
        let blank: Vec<&str> = blank.map(|(title, _)| title.as_str()).collect();
        let summary = format!("{} of {} panels are blank: {}", blank.len(), panels.len(), blank.join(", "));
        ensure!(blank.len() * 10 <= panels.len(), summary);
        note(summary);
        Ok(())
    })
}
