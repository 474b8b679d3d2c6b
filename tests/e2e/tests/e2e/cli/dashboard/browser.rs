//! Headless Chromium, driven through WebDriver.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::{eventually, report_file};
use serde_json::{Value, json};

use crate::cli::Running;
use crate::fixtures::TIMEOUT;

/// Returns the status code and body of a request.
pub(super) fn curl(url: &str, options: &[&str]) -> Result<(u16, String)> {
    let output = Command::new("curl")
        .args(["-sS", "--noproxy", "*", "-m", "120", "-w", "\n%{http_code}", url])
        .args(options)
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let (body, code) = text.rsplit_once('\n').context("curl has printed no status")?;
    Ok((code.parse()?, body.to_owned()))
}

/// A WebDriver session.
pub(super) struct Browser {
    session: String,
    _driver: Running,
}

impl Browser {
    pub(super) fn open(url: &str) -> Result<Browser> {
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
        browser.visit(url)?;
        Ok(browser)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let (code, body) = curl(&format!("{}{path}", self.session), &["--json", &body.to_string()])?;
        ensure!(code == 200, "{body}");
        Ok(serde_json::from_str::<Value>(&body)?["value"].take())
    }

    pub(super) fn visit(&self, url: &str) -> Result<()> {
        self.post("/url", &json!({"url": url})).map(drop)
    }

    /// Runs the body of a function in the page.
    pub(super) fn execute(&self, script: &str, arguments: &[&str]) -> Result<Value> {
        self.post("/execute/sync", &json!({"script": script, "args": arguments}))
    }

    /// Returns the text of the first element that matches, or `""`.
    pub(super) fn text(&self, selector: &str) -> Result<String> {
        let text = self.execute("return document.querySelector(arguments[0])?.textContent", &[selector])?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Returns the WebDriver path of the first element that matches and contains `text`.
    fn find(&self, selector: &str, text: &str) -> Result<String> {
        let script = "const found = [...document.querySelectorAll(arguments[0])]
            .find(node => node.textContent.includes(arguments[1]));
            found?.scrollIntoView({block: 'center'});
            return found";
        let found = self.execute(script, &[selector, text])?;
        let id = found.as_object().and_then(|reference| reference.values().next()?.as_str());
        Ok(format!("/element/{}", id.context("no such element")?))
    }

    /// Clicks with the mouse, which fails if the element is hidden or covered.
    pub(super) fn click(&self, selector: &str, text: &str) -> Result<()> {
        eventually(&format!("{selector} with {text:?} is clicked"), TIMEOUT, || {
            self.post(&format!("{}/click", self.find(selector, text)?), &json!({})).map(drop)
        })
    }

    pub(super) fn press(&self, selector: &str, keys: &str) -> Result<()> {
        self.post(&format!("{}/value", self.find(selector, "")?), &json!({"text": keys})).map(drop)
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.post("/goog/cdp/execute", &json!({"cmd": command, "params": parameters}))
    }

    /// Sets the width in pixels, and the theme to `light` or `dark`.
    pub(super) fn emulate(&self, width: u32, theme: &str) -> Result<()> {
        let screen = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &screen)?;
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        self.devtools("Emulation.setEmulatedMedia", &media).map(drop)
    }

    /// Attaches a screenshot to the acceptance report.
    pub(super) fn screenshot(&self, name: &str) -> Result<()> {
        let file = report_file(&format!("dashboard-{name}.png")).context("this is not an acceptance run")?;
        let image = self.devtools("Page.captureScreenshot", &json!({}))?;
        Ok(std::fs::write(file, STANDARD.decode(image["data"].as_str().context("an image")?)?)?)
    }

    /// Returns the uncaught exceptions and violations of the Content Security Policy since the last call.
    pub(super) fn errors(&self) -> Result<Vec<Value>> {
        let mut entries: Vec<Value> =
            serde_json::from_value(self.post("/se/log", &json!({"type": "browser"}))?)?;
        entries.retain(|entry| entry["level"] == "SEVERE" && entry["source"] != "network");
        Ok(entries)
    }

    pub(super) fn wait_for(&self, selector: &str, expected: &str) -> Result<()> {
        eventually(&format!("{selector} shows {expected:?}"), TIMEOUT, || {
            let text = self.text(selector)?;
            ensure!(text.contains(expected), "{text}");
            Ok(())
        })
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = curl(&self.session, &["-X", "DELETE"]);
    }
}
