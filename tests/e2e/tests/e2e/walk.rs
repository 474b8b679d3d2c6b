//! Everyday kubectl workflows: deploying, exposing, scaling, updating, rolling back and debugging an
//! application.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::host::{Host, Running};
use e2e::{Kubectl, Scenario, eventually, is_acceptance, note};
use serde_json::json;

use crate::separate_hosts::Wire;
use crate::shared;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "applications::lifecycle_with_kubectl_1_36", run: || application("1.36") },
    Scenario { name: "applications::lifecycle_with_kubectl_1_32", run: || application("1.32") },
    Scenario { name: "applications::logs_and_exec", run: logs_and_exec },
    Scenario { name: "applications::logs_follow", run: logs_are_followed },
    Scenario { name: "applications::mounted_configuration_is_updated", run: mounted_configuration_follows },
    Scenario { name: "applications::liveness_and_readiness_probes", run: probes_restart_and_gate },
    Scenario { name: "applications::in_cluster_api_access", run: a_pod_talks_to_the_api },
    Scenario { name: "applications::missing_image", run: an_image_that_does_not_exist },
    Scenario { name: "applications::unschedulable_pod", run: a_pod_that_fits_nowhere },
];

/// Long enough to start ten pods with a debug build on two cores.
const PATIENCE: Duration = Duration::from_secs(90);
/// Timeout for conditions that hold almost immediately.
pub(crate) const SOON: Duration = Duration::from_secs(3);

pub(crate) fn fetch(url: &str) -> Result<String> {
    let output = Command::new("curl").args(["-sS", "--max-time", "3", url]).output()?;
    ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Creates a namespace for a scenario and waits until it accepts pods.
pub(crate) fn in_namespace(kubectl: &Kubectl, namespace: &str) -> Result<Kubectl> {
    kubectl.ok(&["create", "namespace", namespace])?;
    let kubectl = kubectl.within(namespace);
    // Admission rejects pods until the controller has created the default ServiceAccount.
    eventually("the default ServiceAccount exists", PATIENCE, || {
        kubectl.ok(&["get", "serviceaccount", "default"])
    })?;
    Ok(kubectl)
}

/// Returns a Deployment of web servers that respond with their image tag.
pub(crate) fn server(name: &str, image: &str, replicas: u32) -> String {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "web", "image": image, "ports": [{"containerPort": 8080}],
                        "command": ["httpd", "-f", "-p", "8080", "-h", "/var/www"],
                        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1},
                    }],
                },
            },
        },
    })
    .to_string()
}

/// Runs a command in the long-lived client pod, which is faster than starting a new pod.
fn in_client(kubectl: &Kubectl, namespace: &str, command: &str) -> Result<String> {
    kubectl.ok(&["-n", namespace, "exec", "client", "--", "sh", "-c", command])
}

fn client_pod(image: &str) -> String {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
        "spec": {"terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": ["sleep", "3600"]}]},
    })
    .to_string()
}

fn application(version: &str) -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let second = image.replace("busybox:1", "busybox:2");
    let kubectl = cluster.kubectl_version(version)?;
    let workers = cluster.workers()?;
    eventually("all nodes are ready", SOON, || {
        let nodes = kubectl.ok(&["get", "nodes", "--no-headers"])?;
        for worker in &workers {
            let ready = nodes.lines().any(|line| line.starts_with(worker) && line.contains(" Ready "));
            ensure!(ready, "{worker} is not Ready:\n{nodes}");
        }
        Ok(())
    })?;
    let namespace = format!("walk-{}", version.replace('.', "-"));
    let ns = namespace.as_str();
    in_namespace(&kubectl, ns)?;
    kubectl.run_with_input(&["-n", ns, "apply", "-f", "-"], &server("web", &image, 3))?.ok()?;
    kubectl.run_with_input(&["-n", ns, "apply", "-f", "-"], &client_pod(&image))?.ok()?;
    let status = kubectl.ok(&["-n", ns, "rollout", "status", "deployment/web", "--timeout=90s"])?;
    ensure!(status.contains("successfully rolled out"), "{status}");

    kubectl.ok(&[
        "-n",
        ns,
        "expose",
        "deployment",
        "web",
        "--port=80",
        "--target-port=8080",
        "--type=NodePort",
    ])?;
    let service = kubectl.json(&["-n", ns, "get", "service", "web"])?;
    let address = service["spec"]["clusterIP"].as_str().context("a cluster IP")?.to_owned();
    let port = service["spec"]["ports"][0]["nodePort"].as_u64().context("a node port")?;
    let addresses =
        kubectl.ok(&["get", "nodes", "-o", "jsonpath={.items[*].status.addresses[0].address}"])?;
    ensure!(addresses.split_whitespace().count() == workers.len(), "{addresses}");
    let expect_release = |url: &str, release: &str| {
        eventually(url, PATIENCE, || {
            let body = fetch(url)?;
            ensure!(body.trim() == release, "{body}");
            Ok(())
        })
    };
    expect_release(&format!("http://{address}/"), "busybox:1")?;
    for node in addresses.split_whitespace() {
        expect_release(&format!("http://{node}:{port}/"), "busybox:1")?;
    }
    kubectl.ok(&["-n", ns, "wait", "--for=condition=Ready", "pod/client", "--timeout=60s"])?;
    eventually("the Service's name resolves in a pod", PATIENCE, || {
        let body = in_client(&kubectl, ns, &format!("wget -qO- http://web.{ns}.svc.cluster.local/"))?;
        ensure!(body.trim() == "busybox:1", "{body}");
        in_client(&kubectl, ns, "wget -qO- http://web/").map(|_| ())
    })?;

    kubectl.ok(&["-n", ns, "scale", "deployment/web", "--replicas=10"])?;
    kubectl.ok(&["-n", ns, "rollout", "status", "deployment/web", "--timeout=90s"])?;
    let ready =
        kubectl.ok(&["-n", ns, "get", "deployment", "web", "-o", "jsonpath={.status.readyReplicas}"])?;
    ensure!(ready == "10", "{ready}");
    let placed = ["-n", ns, "get", "pods", "-l", "app=web", "-o", "jsonpath={.items[*].spec.nodeName}"];
    let placed = kubectl.ok(&placed)?;
    for worker in &workers {
        ensure!(placed.split_whitespace().any(|node| node == worker), "none of ten on {worker}: {placed}");
    }
    kubectl.ok(&["-n", ns, "scale", "deployment/web", "--replicas=3"])?;

    kubectl.ok(&["-n", ns, "set", "image", "deployment/web", &format!("web={second}")])?;
    kubectl.ok(&["-n", ns, "rollout", "status", "deployment/web", "--timeout=90s"])?;
    expect_release(&format!("http://{address}/"), "busybox:2")?;
    kubectl.ok(&["-n", ns, "rollout", "undo", "deployment/web"])?;
    kubectl.ok(&["-n", ns, "rollout", "status", "deployment/web", "--timeout=90s"])?;
    expect_release(&format!("http://{address}/"), "busybox:1")?;

    kubectl.ok(&["delete", "namespace", ns, "--timeout=90s"])?;
    let left = kubectl.ok(&["get", "pods,services,deployments,replicasets", "-A", "-o", "name"])?;
    ensure!(!left.contains("/web"), "{left}");
    let gone = kubectl.run(&["get", "namespace", ns])?.refused()?;
    ensure!(gone.contains("not found"), "{gone}");
    note(format!("kubectl {version}, 3 masters, {} workers", workers.len()));
    Ok(())
}

fn logs_and_exec() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "talker"},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [{
            "name": "c", "image": image,
            "command": ["sh", "-c", "echo first; echo second >&2; sleep 3600"],
        }]},
    });
    kubectl.apply(&pod.to_string())?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/talker", "--timeout=60s"])?;
    for version in ["1.36", "1.32"] {
        let kubectl = cluster.kubectl_version(version)?;
        eventually("the container has logged both lines", SOON, || {
            let logs = kubectl.ok(&["logs", "talker"])?;
            ensure!(logs.contains("first\n") && logs.contains("second\n"), "{logs}");
            Ok(())
        })?;
        ensure!(kubectl.ok(&["logs", "talker", "--tail=1"])?.lines().count() == 1, "--tail");
        let out = kubectl.run(&["exec", "talker", "--", "cat", "/etc/release"])?;
        ensure!(out.code == 0 && out.out == "busybox:1\n", "{out:?}");
        let out = kubectl.run_with_input(&["exec", "-i", "talker", "--", "wc", "-c"], "12345")?;
        ensure!(out.code == 0 && out.out.trim() == "5", "{out:?}");
        let out = kubectl.run(&["exec", "talker", "--", "sh", "-c", "echo out; echo err >&2; exit 7"])?;
        ensure!(out.code == 7 && out.out == "out\n" && out.err.starts_with("err\n"), "{out:?}");
        copied_there_and_back(&kubectl)?;
    }
    kubectl.ok(&["delete", "pod", "talker", "--timeout=60s"])?;
    Ok(())
}

/// Copies a directory with a binary file, larger than one stream frame, into the pod and back.
fn copied_there_and_back(kubectl: &Kubectl) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [sent, back] = ["sent", "back"].map(|name| folder.path().join(name));
    let content = [0, b'\r', b'\n', 255].repeat(1 << 18);
    std::fs::create_dir(&sent)?;
    std::fs::write(sent.join("file"), &content)?;
    kubectl.ok(&["cp", &sent.display().to_string(), "talker:/tmp/copied"])?;
    kubectl.ok(&["cp", "talker:/tmp/copied", &back.display().to_string()])?;
    ensure!(std::fs::read(back.join("file"))? == content, "the file changed in transit");
    // Otherwise the next copy would be placed inside the existing directory.
    kubectl.ok(&["exec", "talker", "--", "rm", "-r", "/tmp/copied"]).map(|_| ())
}

/// `logs -f` streams each line as it is written and exits with the container.
fn logs_are_followed() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let script =
        "for word in first second last; do echo $word; while [ ! -e /tmp/$word ]; do sleep 0.1; done; done";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "teller"},
        "spec": {"terminationGracePeriodSeconds": 0, "restartPolicy": "Never",
            "containers": [{"name": "c", "image": image, "command": ["sh", "-c", script]}]},
    });
    kubectl.apply(&pod.to_string())?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/teller", "--timeout=60s"])?;
    let mut follower = kubectl.command(&["logs", "-f", "teller"]).stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(follower.stdout.take().context("piped")?).lines();
    let (sender, told) = mpsc::channel();
    let reader =
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let mut follower = Running(follower);
    for word in ["first", "second", "last"] {
        let line = told.recv_timeout(PATIENCE).with_context(|| format!("{word} was not streamed"))?;
        ensure!(line == word, "{line:?} instead of {word:?}");
        // Lets the container continue. The last exec may fail, because it makes the container exit.
        kubectl.run(&["exec", "teller", "--", "touch", &format!("/tmp/{word}")])?;
    }
    let end = told.recv_timeout(PATIENCE);
    ensure!(end == Err(RecvTimeoutError::Disconnected), "logs -f did not exit with the container: {end:?}");
    reader.join().map_err(|_| anyhow!("the reader panicked"))??;
    ensure!(follower.0.wait()?.success(), "kubectl logs -f failed");
    kubectl.ok(&["delete", "pod", "teller", "--timeout=60s"])?;
    Ok(())
}

fn mounted_configuration_follows() -> Result<()> {
    let versions: &[&str] = if is_acceptance() { &["1.36", "1.32"] } else { &["1.36"] };
    versions.iter().try_for_each(|version| mounted_configuration(version))
}

fn mounted_configuration(version: &str) -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl_version(version)?;
    kubectl.ok(&["create", "configmap", "settings", "--from-literal=color=red"])?;
    kubectl.ok(&["create", "secret", "generic", "password", "--from-literal=p=open"])?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mounted", "labels": {"tier": "x"}},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "c", "image": image, "command": ["sleep", "3600"],
                "env": [
                    {"name": "COLOR", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "color"}}},
                    {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                    {"name": "BOTH", "value": "$(COLOR)-$(NODE)"},
                ],
                "envFrom": [{"secretRef": {"name": "password"}, "prefix": "SECRET_"}],
                "volumeMounts": [
                    {"name": "settings", "mountPath": "/settings"},
                    {"name": "password", "mountPath": "/password", "readOnly": true},
                    {"name": "labels", "mountPath": "/labels"},
                    {"name": "scratch", "mountPath": "/scratch"},
                ],
            }],
            "volumes": [
                {"name": "settings", "configMap": {"name": "settings"}},
                {"name": "password", "secret": {"secretName": "password"}},
                {"name": "labels", "downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
                {"name": "scratch", "emptyDir": {}},
            ],
        },
    });
    kubectl.apply(&pod.to_string())?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/mounted", "--timeout=60s"])?;
    let inside = |command: &str| kubectl.ok(&["exec", "mounted", "--", "sh", "-c", command]);
    ensure!(inside("cat /settings/color")? == "red", "the ConfigMap");
    ensure!(inside("cat /password/p")? == "open", "the Secret");
    ensure!(inside("cat /labels/labels")?.contains("tier=\"x\""), "the labels");
    let environment = inside("echo $COLOR $BOTH $SECRET_p; echo x > /scratch/x && cat /scratch/x")?;
    ensure!(
        environment.starts_with("red red-worker-") && environment.ends_with("open\nx\n"),
        "{environment}"
    );
    kubectl.ok(&["patch", "configmap", "settings", "-p", r#"{"data":{"color":"blue"}}"#])?;
    kubectl.ok(&["patch", "secret", "password", "-p", r#"{"stringData":{"p":"sesame"}}"#])?;
    eventually("the mounted files are updated", PATIENCE, || {
        let seen = inside("cat /settings/color /password/p")?;
        ensure!(seen == "bluesesame", "{seen}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", "mounted", "--timeout=60s"])?;
    kubectl.ok(&["delete", "configmap/settings", "secret/password"])?;
    Ok(())
}

fn probes_restart_and_gate() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "probed"},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [
                {
                    "name": "c", "image": image, "command": ["sh", "-c", "touch /tmp/alive; sleep 3600"],
                    "livenessProbe": {"exec": {"command": ["cat", "/tmp/alive"]}, "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 1},
                    "readinessProbe": {"exec": {"command": ["cat", "/tmp/ready"]}, "periodSeconds": 1},
                },
                {
                    "name": "door", "image": image, "ports": [{"name": "door", "containerPort": 8090}],
                    "command": ["sh", "-c", "until [ -e /tmp/open ]; do sleep 0.1; done; exec httpd -f -p 8090"],
                    "readinessProbe": {"tcpSocket": {"port": "door"}, "periodSeconds": 1},
                },
            ],
        },
    });
    kubectl.apply(&pod.to_string())?;
    let status = |path: &str| kubectl.ok(&["get", "pod", "probed", "-o", &format!("jsonpath={path}")]);
    let is = |path: &'static str, expected: &'static str| {
        eventually(path, PATIENCE, || {
            let value = status(path)?;
            ensure!(value == expected, "{value}");
            Ok(())
        })
    };
    is("{.status.containerStatuses[0].started}{.status.containerStatuses[0].ready}", "truefalse")?;
    kubectl.ok(&["exec", "probed", "--", "touch", "/tmp/ready"])?;
    is("{.status.containerStatuses[0].ready}", "true")?;
    eventually("the TCP readiness probe fails", PATIENCE, || {
        let events = kubectl.ok(&["events", "--for=pod/probed"])?;
        let refused =
            events.contains("Readiness probe failed: dial tcp ") && events.contains(":8090: connect:");
        ensure!(refused && status("{.status.containerStatuses[1].ready}")? == "false", "{events}");
        Ok(())
    })?;
    kubectl.ok(&["exec", "probed", "--container=door", "--", "touch", "/tmp/open"])?;
    is("{.status.containerStatuses[1].ready}", "true")?;
    // The exec may fail, because it terminates its own container.
    kubectl.run(&["exec", "probed", "--", "rm", "/tmp/alive"])?;
    is("{.status.containerStatuses[0].restartCount}", "1")?;
    kubectl.ok(&["delete", "pod", "probed", "--timeout=60s"])?;
    Ok(())
}

/// Returns a pod that mounts the host's curl, because busybox wget does not verify certificates.
fn pod_with_curl(image: &str) -> String {
    let folders = ["usr", "lib", "lib64"];
    let mounts: Vec<_> = folders
        .iter()
        .map(|name| json!({"name": name, "mountPath": format!("/{name}"), "readOnly": true}))
        .collect();
    let volumes: Vec<_> =
        folders.iter().map(|name| json!({"name": name, "hostPath": {"path": format!("/{name}")}})).collect();
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": ["sleep", "3600"], "volumeMounts": mounts}],
            "volumes": volumes,
        },
    })
    .to_string()
}

fn a_pod_talks_to_the_api() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    kubectl.apply(&pod_with_curl(&image))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/client", "--timeout=60s"])?;
    let ask = "cd /var/run/secrets/kubernetes.io/serviceaccount; \
        /usr/bin/curl -sS --max-time 5 --cacert ca.crt -H \"Authorization: Bearer $(cat token)\" \
        https://kubernetes.default.svc";
    let says = |path: &str, expected: &str| {
        eventually(&format!("{path} returns {expected}"), SOON, || {
            let said = in_client(&kubectl, "default", &format!("{ask}{path}"))?;
            ensure!(said.contains(expected), "{said}");
            Ok(())
        })
    };
    says("/version", "\"minor\"")?;
    says("/api/v1/namespaces/default/secrets", "system:serviceaccount:default:default")?;
    kubectl.ok(&[
        "create",
        "rolebinding",
        "client-views",
        "--clusterrole=view",
        "--serviceaccount=default:default",
    ])?;
    says("/api/v1/namespaces/default/pods", "PodList")?;
    it_reaches_the_world(&kubectl)?;
    kubectl.ok(&["delete", "pod", "client", "--timeout=60s"])?;
    Ok(())
}

/// Checks SNAT: the pod reaches an external host that has no route back to the pod network.
fn it_reaches_the_world(kubectl: &Kubectl) -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("index.html"), "the world\n")?;
    // Declared first so that it is dropped last.
    let _wire = Wire::new("xworld", "198.51.100")?;
    let host = Host::on("xworld", "198.51.100", 1)?;
    let mut serve = Command::new("ip");
    serve.args(["netns", "exec", host.netns(), "busybox", "httpd", "-f", "-p", "80", "-h"]);
    let _server = Running(serve.arg(folder.path()).spawn()?);
    eventually("the external host responds to the pod", PATIENCE, || {
        let fetch = format!("/usr/bin/curl -sS --max-time 5 http://{}/", host.address());
        let said = in_client(kubectl, "default", &fetch)?;
        ensure!(said == "the world\n", "{said}");
        Ok(())
    })
}

fn an_image_that_does_not_exist() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?.replace("busybox:1", "nothing:1");
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["run", "nothing", &format!("--image={image}")])?;
    eventually("the pod reports the pull failure", PATIENCE, || {
        let reason = kubectl.ok(&[
            "get",
            "pod",
            "nothing",
            "-o",
            "jsonpath={.status.containerStatuses[0].state.waiting.reason}",
        ])?;
        ensure!(reason == "ErrImagePull" || reason == "ImagePullBackOff", "{reason}");
        let events = kubectl.ok(&["get", "events", "-o", "jsonpath={.items[*].message}"])?;
        ensure!(events.contains("Failed to pull image"), "{events}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", "nothing", "--timeout=60s"])?;
    Ok(())
}

fn a_pod_that_fits_nowhere() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "huge"},
        "spec": {"containers": [{"name": "c", "image": image, "resources": {"requests": {"cpu": "1000"}}}]},
    });
    kubectl.apply(&pod.to_string())?;
    eventually("the scheduler reports the reason", PATIENCE, || {
        let described = kubectl.ok(&["describe", "pod", "huge"])?;
        ensure!(
            described.contains("FailedScheduling") && described.contains("Insufficient cpu"),
            "{described}"
        );
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", "huge", "--timeout=60s"])?;
    Ok(())
}
