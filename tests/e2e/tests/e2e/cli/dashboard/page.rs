//! The dashboard in Chromium. The screenshots are attached to the acceptance report.

use anyhow::{Result, ensure};
use e2e::{Cluster, Kubectl};
use serde_json::{Value, json};

use super::browser::Browser;
use super::harness::{Dashboard, crashing, create_tenant, paste};
use crate::cli::Xebec;
use crate::fixtures::{create_namespace, pod, server, testdata};

const DESKTOP: u32 = 1440;
const PHONE: u32 = 375;
const HOME_KEY: &str = "\u{e011}";
const ENTER_KEY: &str = "\u{e007}";
/// Attacks HTML and a shell. It has no slash, and so is a valid name for a Role.
const INJECTION: &str = "\"'><img src=x onerror=injected=1>`exit`;exit 9";

/// Returns text that also attacks a terminal, the direction of a line, and the layout.
fn hostile(field: &str) -> String {
    format!(
        "{field}{INJECTION}</script><a href=javascript:1>\x1b[2J\u{202e}Z{}{}",
        "\u{30d}".repeat(30),
        "W".repeat(150)
    )
}

fn run_script(browser: &Browser, name: &str, arguments: &[&str]) -> Result<Value> {
    browser.execute(&std::fs::read_to_string(testdata(&format!("dashboard/{name}.js")))?, arguments)
}

/// Expects an intact page at both widths, and takes a screenshot in each theme. The page is left at phone width.
fn inspect(browser: &Browser, name: &str) -> Result<()> {
    for (width, theme) in [(DESKTOP, "dark"), (PHONE, "light")] {
        browser.emulate(width, theme)?;
        browser.screenshot(&format!("{name}-{width}"))?;
        let defects = run_script(browser, "defects", &[])?;
        ensure!(defects == json!([]), "{name} at {width} pixels: {defects}");
    }
    let errors = browser.errors()?;
    ensure!(errors.is_empty(), "{name}: {errors:?}");
    Ok(())
}

pub(crate) fn from_mistake_to_undo() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let kubectl = create_namespace(&cluster.kubectl()?, "shop")?;
    let owner = create_tenant(&cluster, "shop", "admin")?;
    let manifest = server("web", &cluster.registry()?, 1);
    kubectl.apply(&manifest)?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    let dashboard = Dashboard::start(&owner)?;
    let browser = Browser::open(&dashboard.url)?;
    browser.wait_for("#verdict", "Healthy")?;
    browser.wait_for("#objects .note", "right to see: masters, nodes")?;

    owner.run("apply -f -", &manifest.replace("/var/www", "/absent"))?.ok()?;
    browser.wait_for("#verdict", "Degraded")?;
    inspect(&browser, "tenant")?;
    browser.click("#objects .problem", "Pod")?;
    browser.click("#detail-tabs button", "logs")?;
    browser.wait_for("#detail", "/absent")?;
    browser.click("#close", "")?;

    browser.press("#slider", HOME_KEY)?;
    browser.wait_for("#objects", "No objects")?;
    browser.click("#live", "")?;
    browser.click("#feed button", "shop-admin")?;
    browser.click("#detail button", "Cluster before")?;
    browser.wait_for("#verdict", "Healthy at")?;
    browser.wait_for("#objects", "Available")?;
    inspect(&browser, "past")?;
    let command = browser.text("#detail code")?;
    browser.click("#close", "")?;
    browser.click("#live", "")?;
    browser.wait_for("#verdict", "Degraded")?;
    paste(&owner, &command)?;
    browser.wait_for("#verdict", "Healthy")?;

    let dashboard = Dashboard::start(&create_tenant(&cluster, "shop", "view")?)?;
    browser.visit(&dashboard.url)?;
    browser.wait_for("#timeline", "needs the verb “history”")?;
    browser.click("#objects button", "Deployment")?;
    browser.click("#detail-tabs button", "history")?;
    browser.wait_for("#detail", "You do not have the right")?;
    inspect(&browser, "viewer")?;
    browser.press("#namespace", &format!("-of-others{ENTER_KEY}"))?;
    browser.wait_for("#reason", "you may not see the pods")?;
    drop(dashboard);
    browser.wait_for("#verdict", "Disconnected")
}

pub(crate) fn hostile_text() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let kubectl = create_namespace(&cluster.kubectl()?, "shop")?;
    create_hostile_objects(&kubectl, &cluster.registry()?)?;
    let admin = Xebec::admin(cluster.dir(), "");
    let dashboard = Dashboard::start(&admin)?;
    let browser = Browser::open(&dashboard.url)?;
    visit_every_view(&browser, "stored")?;

    kubectl.ok(&["delete", "roles", "--all"])?;
    browser.click("#feed button", "deleted")?;
    browser.wait_for("#detail code", "xebec undo")?;
    paste(&admin, &browser.text("#detail code")?)?;
    ensure!(kubectl.json(&["get", "roles"])?["items"][0]["metadata"]["name"] == INJECTION);
    browser.click("#close", "")?;

    run_script(&browser, "hostile", &[&hostile("")])?;
    // Another range makes the page read the feed again.
    browser.click("#span option", "1 hour")?;
    for (selector, name) in [("#members", "master-1"), ("#objects", "worker-1"), ("#feed", "ConfigMap")] {
        browser.wait_for(selector, &format!("{name}{INJECTION}"))?;
    }
    visit_every_view(&browser, "everywhere")?;

    // The checks can fail.
    let damage = "document.body.append(new Image(), arguments[0], window.absent); window.injected = 1;
        try { document.body.innerHTML = 'markup' } catch {}";
    browser.execute(damage, &[&hostile("")])?;
    let defects = run_script(&browser, "defects", &[])?;
    ensure!(defects.as_array().map(Vec::len) == Some(5) && !browser.errors()?.is_empty(), "{defects}");
    Ok(())
}

/// Puts hostile text into the shown fields in which the API accepts it.
fn create_hostile_objects(kubectl: &Kubectl, image: &str) -> Result<()> {
    kubectl.apply(&crashing("payments", image, &hostile("words")))?;
    kubectl.apply(&pod("unplaced", &hostile("image"), &["true"], &json!({"schedulerName": "none"})))?;
    let status =
        json!({"status": {"phase": "Failed", "reason": hostile("status"), "message": hostile("cause")}});
    kubectl.ok(&["patch", "pod", "unplaced", "--subresource=status", "-p", &status.to_string()])?;
    let conditions = json!([
        {"type": "Ready", "status": "True"},
        {"type": "NetworkProblem", "status": "True", "reason": hostile("reason"), "message": hostile("message")},
        {"type": hostile("type"), "status": hostile("value")},
    ]);
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "constructor"},
            "spec": {"unschedulable": true}, "status": {"conditions": conditions},
        },
        {
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": "event"},
            "involvedObject": {"kind": hostile("kind"), "namespace": "shop", "name": hostile("name")},
            "type": hostile("type"), "reason": hostile("reason"), "message": hostile("message"),
        },
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"k": hostile("data")}},
        {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": INJECTION}},
    ]});
    let create = ["create", "-f", "-", "--as-group=system:masters", &format!("--as=user{INJECTION}")];
    kubectl.run_with_input(&create, &objects.to_string())?.ok().map(drop)
}

/// Opens each view, and expects the hostile text of its fields to be shown as text.
fn visit_every_view(browser: &Browser, pass: &str) -> Result<()> {
    let shows = |selector: &str, fields: &[&str]| {
        fields.iter().try_for_each(|field| browser.wait_for(selector, &format!("{field}{INJECTION}")))
    };
    browser.click("#activity-tabs button", "events")?;
    shows("#objects", &["words", "status", "cause"])?;
    shows("#feed", &["kind", "name", "reason", "message"])?;
    inspect(browser, &format!("{pass}-lists"))?;
    browser.click("#activity-tabs button", "changes")?;
    for (list, object, tab, fields) in [
        ("#objects", "constructor", "summary", &["type", "value", "reason", "message"][..]),
        ("#objects", "unplaced", "summary", &["image", "status", "cause"]),
        ("#objects", "payments-", "logs", &["words"]),
        ("#feed", "settings", "history", &["user"]),
    ] {
        browser.click(&format!("{list} button"), object)?;
        browser.click("#detail-tabs button", tab)?;
        shows("#detail", fields)?;
        inspect(browser, &format!("{pass}-{}", object.trim_end_matches('-')))?;
        browser.click("#close", "")?;
    }
    Ok(())
}
