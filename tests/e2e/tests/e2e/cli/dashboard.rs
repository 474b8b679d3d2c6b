//! The dashboard, `xebec status` and `xebec member` through a kubeconfig whose own server dies. Acceptance runs also
//! watch the page in headless Chromium.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, eventually, is_acceptance};
use serde_json::{Value, json};

use super::{Running, Xebec};
use crate::fixtures::TIMEOUT;

const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Returns the status code and body of a request.
fn curl(url: &str, options: &[&str]) -> Result<(u16, String)> {
    let output = Command::new("curl")
        .args(["-sS", "--noproxy", "*", "-m", "120", "-w", "\n%{http_code}", url])
        .args(options)
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let (body, code) = text.rsplit_once('\n').context("curl has printed no status")?;
    Ok((code.parse()?, body.to_owned()))
}

/// A WebDriver session.
struct Browser {
    session: String,
    _driver: Running,
}

impl Browser {
    fn open(url: &str) -> Result<Browser> {
        let driver = Command::new("chromedriver").arg("--port=0").stdout(Stdio::piped()).spawn();
        let mut driver =
            Running(driver.context("failed to start chromedriver; run `.ci/packages acceptance`")?);
        let port =
            |line: String| Some(line.split_once("successfully on port ")?.1.trim_end_matches('.').to_owned());
        let port = driver.lines()?.find_map(port).context("chromedriver has exited")?;
        let mut browser = Browser { session: format!("http://127.0.0.1:{port}/session"), _driver: driver };
        let mut flags =
            vec!["--headless", "--disable-gpu", "--disable-background-networking", "--window-size=1440,900"];
        // Chromium does not start as root with its sandbox.
        flags.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let session = browser
            .post("", &json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": flags}}}}))?;
        browser.session += &format!("/{}", session["sessionId"].as_str().context("a session ID")?);
        browser.post("/url", &json!({"url": url}))?;
        Ok(browser)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let (code, body) = curl(&format!("{}{path}", self.session), &["--json", &body.to_string()])?;
        ensure!(code == 200, "{body}");
        Ok(serde_json::from_str::<Value>(&body)?["value"].take())
    }

    fn evaluate(&self, script: &str) -> Result<Value> {
        self.post("/execute/sync", &json!({"script": format!("return {script}"), "args": []}))
    }

    fn wait_for(&self, selector: &str, expected: &str) -> Result<()> {
        eventually(&format!("{selector} shows {expected:?}"), TIMEOUT, || {
            let text = self.evaluate(&format!("document.querySelector({selector:?})?.textContent"))?;
            ensure!(text.as_str().is_some_and(|text| text.contains(expected)), "{text}");
            Ok(())
        })
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = curl(&self.session, &["-X", "DELETE"]);
    }
}

pub(super) fn while_a_master_is_killed() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let (xebec, victim) = (Xebec::admin(cluster.dir(), ""), cluster.holder()?);
    xebec.ok(&format!("config use-context {victim}"))?;
    let mut dashboard = Running(xebec.command("dashboard")?.stderr(Stdio::null()).spawn()?);
    let url = dashboard.lines()?.next().context("the dashboard has exited")?;
    let (base, token) =
        url.split_once("/#").filter(|_| url.starts_with("http://127.0.0.1:")).context(url.clone())?;
    let token = format!("X-Xebec-Token: {token}");
    for (options, expected) in [
        (&["-H", "X-Xebec-Token: 0"][..], 401),
        (&["-H", &token, "-H", "Host: 127.0.0.1.example.com"], 403),
        (&["-H", &token, "-H", "Origin: http://example.com"], 403),
        (&["-H", &token, "-X", "POST"], 405),
    ] {
        ensure!(curl(&format!("{base}/api/cluster"), options)?.0 == expected, "{options:?}");
    }
    let get = |path: &str| -> Result<Value> {
        let (code, body) = curl(&format!("{base}/api/{path}"), &["-H", &token])?;
        ensure!(code == 200, "{body}");
        Ok(serde_json::from_str(&body)?)
    };
    let browser = is_acceptance().then(|| Browser::open(&url)).transpose()?;
    browser.iter().try_for_each(|browser| browser.wait_for("#verdict", "Healthy"))?;

    // The supervisor would restart the master.
    cluster.signal("supervisor", "KILL")?;
    cluster.signal(&victim, "KILL")?;
    let holder = eventually("the dashboard shows the new holder", TIMEOUT, || {
        let overview = get("cluster")?;
        let mut members = overview["members"].as_array().context("members")?.iter();
        ensure!(members.any(|member| member["name"] == victim && member["error"].is_string()), "{overview}");
        overview["lease"]["holder"].as_str().map(str::to_owned).context("no holder")
    })?;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "markup"}, "data": {"k": MARKUP}});
    eventually("a write succeeds", TIMEOUT, || {
        xebec.run(&format!("--context {holder} apply -f -"), &object.to_string())?.ok()
    })?;
    eventually("the dashboard shows the write", TIMEOUT, || {
        ensure!(get("changes?since=1")?.to_string().contains("configmap/markup"));
        let history = get("history?apiVersion=v1&resource=configmaps&namespace=default&name=markup")?;
        ensure!(history[0]["diff"].as_str().is_some_and(|diff| diff.contains(MARKUP)), "{history}");
        Ok(())
    })?;
    if let Some(browser) = &browser {
        browser.wait_for(".member.down", &victim)?;
        browser.wait_for("#verdict", "Degraded")?;
        browser.wait_for("#feed", "markup")?;
        browser.evaluate("[...document.querySelectorAll('#feed tr')].find(row => row.textContent.includes('markup')).click()")?;
        browser.wait_for("#history", MARKUP)?;
        ensure!(browser.evaluate("document.images.length")? == 0, "object data was parsed as HTML");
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
