//! The documents of `xebec dashboard`, for tenants and during a failover. Acceptance runs also use its [`page`].

mod browser;
mod harness;
pub(super) mod page;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, eventually, is_acceptance};
use serde_json::json;

use self::browser::{Browser, curl};
use self::harness::{Dashboard, crashing, create_tenant, paste};
use super::Xebec;
use crate::fixtures::{TIMEOUT, create_namespace, server, shared};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

pub(super) fn for_tenants() -> Result<()> {
    const SCOPE: &str = "namespace=cli-dashboard";
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cli-dashboard")?;
    let owner = create_tenant(&cluster, "cli-dashboard", "admin")?;
    let dashboard = Dashboard::start(&owner)?;
    ensure!(dashboard.get("session")?["namespace"] == "cli-dashboard");
    ensure!(dashboard.get("cluster")?["members"] == json!([]));
    ensure!(dashboard.get("objects?namespace=kube-system")?["rows"] == json!([]));

    kubectl.apply(&server("api", &cluster.registry()?, 0))?;
    let before = kubectl.json(&["get", "deployment", "api"])?;
    let before = before["metadata"]["resourceVersion"].as_str().context("a revision")?;
    kubectl.apply(&crashing("payments", &cluster.registry()?, "no database"))?;
    eventually("the crashing pod comes first, with its log and events", TIMEOUT, || {
        let objects = dashboard.get(&format!("objects?{SCOPE}"))?;
        let [workload, pod] = [&objects["rows"][0], &objects["rows"][1]];
        ensure!(workload["name"] == "payments" && workload["level"] == "problem", "{objects}");
        ensure!(pod["level"] == "problem" && objects["forbidden"] == json!(["nodes"]), "{objects}");
        let pod = format!("{SCOPE}&kind=Pod&name={}", pod["name"].as_str().context("a name")?);
        ensure!(dashboard.get(&format!("logs?{pod}"))? == json!(["no database"]));
        ensure!(dashboard.get(&format!("events?{pod}"))?["rows"][0]["kind"] == "Pod");
        Ok(())
    })?;
    let past = dashboard.get(&format!("objects?{SCOPE}&at={before}"))?;
    ensure!(past["rows"][0]["name"] == "api" && past["rows"][1].is_null(), "{past}");

    let history = format!("history?{SCOPE}&apiVersion=apps/v1&resource=deployments&name=api");
    owner.ok("delete deployment api")?;
    paste(&owner, dashboard.get(&history)?[0]["undo"]["command"].as_str().context("an undo command")?)?;
    owner.ok("get deployment api")?;

    let viewer = Dashboard::start(&create_tenant(&cluster, "cli-dashboard", "view")?)?;
    ensure!(viewer.get(&format!("objects?{SCOPE}"))?["counts"]["workloads"]["total"] == 2);
    ensure!(viewer.get(&format!("timeline?{SCOPE}"))?["allowed"] == false);
    ensure!(dashboard.get(&format!("timeline?{SCOPE}"))?["allowed"] == true);
    ensure!(viewer.get(&history).is_err_and(|error| error.to_string().starts_with("403")));
    kubectl.ok(&["delete", "namespace", "cli-dashboard", "--wait=false"]).map(drop)
}

/// Also runs `xebec status` and `xebec member` through the kubeconfig whose own server dies.
pub(super) fn while_a_master_is_killed() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let (xebec, victim) = (Xebec::admin(cluster.dir(), ""), cluster.holder()?);
    xebec.ok(&format!("config use-context {victim}"))?;
    let dashboard = Dashboard::start(&xebec)?;
    let Dashboard { url, base, token_header: token, .. } = &dashboard;
    for (options, expected) in [
        (&["-H", "X-Xebec-Token: 0"][..], 401),
        (&["-H", token, "-H", "Host: 127.0.0.1.example.com"], 403),
        (&["-H", token, "-H", "Origin: http://example.com"], 403),
        (&["-H", token, "-X", "POST"], 405),
    ] {
        ensure!(curl(&format!("{base}/api/cluster"), options)?.0 == expected, "{options:?}");
    }
    let browser = is_acceptance().then(|| Browser::open(url)).transpose()?;
    browser.iter().try_for_each(|browser| browser.wait_for("#verdict", "Healthy"))?;

    // The supervisor would restart the master.
    cluster.signal("supervisor", "KILL")?;
    cluster.signal(&victim, "KILL")?;
    let holder = eventually("the dashboard shows the new holder", TIMEOUT, || {
        let overview = dashboard.get("cluster")?;
        let mut members = overview["members"].as_array().context("members")?.iter();
        ensure!(members.any(|member| member["name"] == victim && member["error"].is_string()), "{overview}");
        overview["lease"]["holder"].as_str().map(str::to_owned).context("no holder")
    })?;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "markup"}, "data": {"k": MARKUP}});
    eventually("a write succeeds", TIMEOUT, || {
        xebec.run(&format!("--context {holder} apply -f -"), &object.to_string())?.ok()
    })?;
    eventually("the dashboard shows the write", TIMEOUT, || {
        ensure!(dashboard.get("changes?since=1")?.to_string().contains("configmap/markup"));
        let history =
            dashboard.get("history?apiVersion=v1&resource=configmaps&namespace=default&name=markup")?;
        ensure!(history[0]["diff"].as_str().is_some_and(|diff| diff.contains(MARKUP)), "{history}");
        Ok(())
    })?;
    if let Some(browser) = &browser {
        browser.wait_for(".member.down", &victim)?;
        browser.wait_for("#verdict", "Degraded")?;
        browser.click("#feed button", "markup")?;
        browser.wait_for("#detail", MARKUP)?;
        browser.screenshot("failover")?;
    }

    eventually("the status names the dead master", TIMEOUT, || {
        let status = xebec.run("status", "")?;
        ensure!(status.code == 1 && status.out.contains(&format!("{victim} is unreachable")), "{status:?}");
        Ok(())
    })?;
    eventually("the dead master is removed", TIMEOUT, || {
        let removed = xebec.run(&format!("member remove {victim}"), "")?;
        let members = xebec.json("member list")?;
        ensure!(members["members"].as_array().map(Vec::len) == Some(2), "{removed:?} {members}");
        Ok(())
    })
}
