//! Applies each application in `docs/examples` and verifies that it works.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually, is_acceptance, note, rounds};

use crate::fixtures::{create_namespace, shared};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "examples::guestbook", run: guestbook },
    Scenario { name: "examples::stateful_set", run: stateful_set },
    Scenario { name: "examples::cron_job", run: cron_job },
    Scenario { name: "examples::log_collector", run: log_collector },
    Scenario { name: "examples::blue_green", run: blue_green },
];

const TIMEOUT: Duration = Duration::from_secs(120);

/// Applies an example in its own namespace, through an overlay that points its images at the local registry.
fn apply(cluster: &Cluster, example: &str) -> Result<Kubectl> {
    let namespace = format!("example-{example}");
    let kubectl = create_namespace(&cluster.kubectl()?, &namespace)?;
    let overlay = cluster.dir().join("examples").join(example);
    std::fs::create_dir_all(&overlay)?;
    let registry = cluster.registry()?.replace(":1", "");
    let base = relative(&overlay, &Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/examples"))?;
    let text = format!(
        "resources: [{}]\nimages: [{{name: busybox, newName: \"{registry}\"}}]\n",
        base.join(example).display()
    );
    std::fs::write(overlay.join("kustomization.yaml"), text)?;
    let overlay = overlay.display().to_string();
    kubectl.ok(&["apply", "-k", &overlay])?;
    Ok(kubectl)
}

/// Returns the relative path between two directories, because kustomize rejects absolute paths.
fn relative(from: &Path, to: &Path) -> Result<PathBuf> {
    let (from, to) = (from.canonicalize()?, to.canonicalize()?);
    let up = from.components().skip(1).map(|_| Path::new(".."));
    Ok(up.collect::<PathBuf>().join(to.strip_prefix("/")?))
}

fn rolled_out(kubectl: &Kubectl, what: &str) -> Result<()> {
    let status = kubectl.ok(&["rollout", "status", what, "--timeout=120s"])?;
    ensure!(!status.is_empty(), "{what}: rollout status printed nothing");
    Ok(())
}

fn delete(kubectl: &Kubectl, example: &str) -> Result<()> {
    kubectl.ok(&["delete", "namespace", &format!("example-{example}"), "--wait=false"]).map(|_| ())
}

/// Sends one request that must succeed, with a generous timeout for loaded hosts.
fn curl(args: &[&str]) -> Result<String> {
    let output = Command::new("curl").args(["-sSf", "--max-time", "30"]).args(args).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn guestbook() -> Result<()> {
    let cluster = shared()?;
    let kubectl = apply(&cluster, "guestbook")?;
    for tier in ["store", "backend", "frontend"] {
        rolled_out(&kubectl, &format!("deployment/{tier}"))?;
    }
    let port = kubectl.ok(&["get", "service", "frontend", "-o", "jsonpath={.spec.ports[0].nodePort}"])?;
    let node = kubectl.ok(&["get", "nodes", "-o", "jsonpath={.items[0].status.addresses[0].address}"])?;
    let url = format!("http://{node}:{port}/cgi-bin/index");
    let sign = |text: &str| curl(&["--data", &format!("text={text}"), &url]);
    let page = eventually("the frontend accepts an entry", TIMEOUT, || sign("Ann+was+here+%3C3"))?;
    ensure!(page.contains("<li>Ann was here &lt;3\n"), "{page}");
    // The next request may reach a node whose proxy has not programmed the Services yet.
    eventually("the frontend accepts a second entry", TIMEOUT, || sign("Bob"))?;
    // Every frontend and backend replica returns the same entries.
    for _ in 0..5 {
        let page = eventually("the frontend lists the entries", TIMEOUT, || curl(&[&url]))?;
        let entries: Vec<&str> = page.lines().filter(|line| line.contains("<li>")).collect();
        ensure!(entries.len() >= 2 && entries[0].ends_with("<li>Bob"), "{page}");
    }
    let kept = kubectl.ok(&["exec", "deployment/store", "--", "cat", "/data/entries"])?;
    ensure!(kept.ends_with("Ann was here <3\nBob\n"), "{kept}");
    delete(&kubectl, "guestbook")
}

fn stateful_set() -> Result<()> {
    let cluster = shared()?;
    let kubectl = apply(&cluster, "stateful-set")?;
    rolled_out(&kubectl, "statefulset/web")?;
    kubectl.ok(&["exec", "web-0", "--", "sh", "-c", "echo kept >>/site/index.html"])?;
    let uid = ["get", "pod", "web-0", "-o", "jsonpath={.metadata.uid}"];
    let before = kubectl.ok(&uid)?;
    kubectl.ok(&["delete", "pod", "web-0"])?;
    eventually("web-0 is recreated", TIMEOUT, || {
        ensure!(kubectl.ok(&uid)? != before, "the pod has not been replaced");
        Ok(())
    })?;
    rolled_out(&kubectl, "statefulset/web")?;
    eventually("the new web-0 serves the old page under its DNS name", TIMEOUT, || {
        let page = kubectl.ok(&["exec", "web-1", "--", "wget", "-qO-", "http://web-0.web:8080/"])?;
        ensure!(page == "web-0\nkept\n", "{page:?}");
        Ok(())
    })?;
    let own = kubectl.ok(&["exec", "web-1", "--", "wget", "-qO-", "http://web-1.web:8080/"])?;
    ensure!(own == "web-1\n", "{own:?}");
    let claims = kubectl.ok(&["get", "pvc", "-o", "jsonpath={.items[*].metadata.name}"])?;
    ensure!(claims == "site-web-0 site-web-1", "{claims}");
    delete(&kubectl, "stateful-set")
}

fn cron_job() -> Result<()> {
    let cluster = shared()?;
    let kubectl = apply(&cluster, "cron-job")?;
    if !is_acceptance() {
        // Standard cron syntax cannot express intervals below one minute.
        kubectl.ok(&["patch", "cronjob", "hello", "-p", r#"{"spec":{"schedule":"@every 5s"}}"#])?;
    }
    let jobs = rounds(1, 2);
    eventually(&format!("{jobs} jobs say hello"), TIMEOUT, || {
        let log = kubectl.ok(&["logs", "-l", "app=hello", "--tail=-1"])?;
        ensure!(log.matches("Hello from the cluster\n").count() >= jobs, "{log}");
        let successful = "jsonpath={.status.lastSuccessfulTime}";
        ensure!(
            !kubectl.ok(&["get", "cronjob", "hello", "-o", successful])?.is_empty(),
            "no Job has completed"
        );
        Ok(())
    })?;
    delete(&kubectl, "cron-job")
}

fn log_collector() -> Result<()> {
    let cluster = shared()?;
    let kubectl = apply(&cluster, "log-collector")?;
    rolled_out(&kubectl, "daemonset/log-collector")?;
    let image = format!("--image={}", cluster.registry()?);
    kubectl.ok(&["run", "speaker", &image, "--", "sh", "-c", "echo something to collect; sleep 3600"])?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/speaker", "--timeout=120s"])?;
    let node = kubectl.ok(&["get", "pod", "speaker", "-o", "jsonpath={.spec.nodeName}"])?;
    let collectors = ["get", "pods", "-l", "app=log-collector", "--field-selector"];
    let of_node = format!("spec.nodeName={node}");
    let collector = kubectl.ok(&[&collectors[..], &[&of_node, "-o", "name"]].concat())?;
    let line = eventually("the collector logs the line", TIMEOUT, || {
        let log = kubectl.ok(&["logs", collector.trim(), "--tail=-1"])?;
        let received: Vec<&str> = log.lines().filter(|line| line.contains("something to collect")).collect();
        ensure!(received.len() == 1, "the line was logged {} times", received.len());
        Ok(received[0].to_owned())
    })?;
    let from = format!("{node} example-log-collector_speaker_");
    ensure!(line.starts_with(&from) && line.contains("/speaker ") && line.contains(" stdout F "), "{line}");
    delete(&kubectl, "log-collector")
}

fn blue_green() -> Result<()> {
    let cluster = shared()?;
    let kubectl = apply(&cluster, "blue-green")?;
    rolled_out(&kubectl, "deployment/blue")?;
    rolled_out(&kubectl, "deployment/green")?;
    let address = kubectl.ok(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"])?;
    let url = format!("http://{address}/");
    eventually("blue responds", TIMEOUT, || {
        let body = curl(&[&url])?;
        ensure!(body.trim() == "busybox:1", "{body}");
        Ok(())
    })?;
    let stop = AtomicBool::new(false);
    let before = curl(&[&url])?.trim().to_owned();
    let responses = std::thread::scope(|scope| -> Result<Vec<String>> {
        let poller = scope.spawn(|| -> Result<Vec<String>> {
            let mut responses = vec![before];
            while !stop.load(Ordering::Relaxed) {
                responses.push(curl(&[&url])?.trim().to_owned());
            }
            Ok(responses)
        });
        let moved = (|| {
            kubectl.ok(&["patch", "service", "web", "-p", r#"{"spec":{"selector":{"release":"green"}}}"#])?;
            eventually("green responds", TIMEOUT, || {
                let body = curl(&[&url])?;
                ensure!(body.trim() == "busybox:2", "{body}");
                Ok(())
            })?;
            // Scale down the old release.
            kubectl.ok(&["scale", "deployment/blue", "--replicas=0"])?;
            kubectl.ok(&["wait", "--for=delete", "pod", "-l", "release=blue", "--timeout=60s"])
        })();
        stop.store(true, Ordering::Relaxed);
        let responses = poller.join().map_err(|_| anyhow!("the client thread panicked"))?;
        moved?;
        responses.context("a request failed during the cutover")
    })?;
    let last_blue =
        responses.iter().rposition(|response| response == "busybox:1").context("blue never responded")?;
    ensure!(responses.last().is_some_and(|response| response == "busybox:2"), "{responses:?}");
    let first_green = responses.iter().position(|response| response == "busybox:2").unwrap_or(0);
    // Nodes update their rules independently, so both releases may respond briefly.
    ensure!(
        responses.iter().all(|response| response == "busybox:1" || response == "busybox:2"),
        "{responses:?}"
    );
    note(format!(
        "{} requests during the cutover, none failed; {} between the first green and the last blue",
        responses.len(),
        last_blue.saturating_sub(first_green)
    ));
    delete(&kubectl, "blue-green")
}
