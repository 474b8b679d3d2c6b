//! Kubelet features as seen through kubectl: port forwarding, ephemeral containers, metrics, eviction, static
//! pods and resize.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, Scenario, eventually};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use serde_json::{Value, json};

use crate::fixtures::{SOON, create_namespace, fetch, get, pod, shared};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "kubelet::port_forward_with_kubectl_1_36", run: || ports_are_forwarded("1.36") },
    Scenario { name: "kubelet::port_forward_with_kubectl_1_32", run: || ports_are_forwarded("1.32") },
    Scenario { name: "kubelet::ephemeral_debug_container", run: ephemeral_debug_container },
    Scenario { name: "kubelet::stdin_is_attached", run: stdin_is_attached },
    Scenario { name: "kubelet::slow_reader_gets_all_output", run: slow_reader_gets_all_output },
    Scenario { name: "kubelet::volumes_and_host_port", run: volumes_and_host_port },
    Scenario { name: "kubelet::top_shows_nodes_and_pods", run: top_shows_nodes_and_pods },
    Scenario { name: "kubelet::empty_dir_over_limit_is_evicted", run: empty_dir_over_limit_is_evicted },
    Scenario { name: "kubelet::static_pod_follows_its_manifest", run: static_pod_follows_its_manifest },
    Scenario { name: "kubelet::start_failures_report_a_reason", run: start_failures_report_a_reason },
    Scenario { name: "kubelet::pod_admission_rejects_unfit_pods", run: pod_admission_rejects_unfit_pods },
    Scenario { name: "kubelet::certificates_rotate_before_expiry", run: certificates_rotate_before_expiry },
    Scenario { name: "kubelet::in_place_pod_resize", run: in_place_pod_resize },
];

const TIMEOUT: Duration = Duration::from_secs(90);

/// A running `kubectl port-forward`, killed on drop.
struct Forwarding {
    child: Child,
    port: u16,
    /// Kept open, because kubectl logs every connection and exits when its stdout is closed.
    _output: BufReader<ChildStdout>,
}

impl Forwarding {
    fn start(kubectl: &Kubectl, target: &str, port: u16) -> Result<Forwarding> {
        let mut child = kubectl
            .command(&["port-forward", target, &format!(":{port}"), "--address", "127.0.0.1"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("kubectl has no stdout")?);
        let mut line = String::new();
        // `Forwarding from 127.0.0.1:43210 -> 8080`
        output.read_line(&mut line)?;
        let port = line.split("127.0.0.1:").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
        let mut forwarding = Forwarding { child, port: port.unwrap_or(0), _output: output };
        if port.is_none() {
            let output = forwarding.end()?;
            anyhow::bail!("{line:?}, {output}");
        }
        Ok(forwarding)
    }

    fn fetch(&self) -> Result<String> {
        let url = format!("http://127.0.0.1:{}/", self.port);
        let output = Command::new("curl").args(["-sS", "--max-time", "10", &url]).output()?;
        ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Kills kubectl and returns its standard error.
    fn end(&mut self) -> Result<String> {
        let _ = self.child.kill();
        let mut output = String::new();
        if let Some(mut errors) = self.child.stderr.take() {
            errors.read_to_string(&mut output)?;
        }
        self.child.wait()?;
        Ok(output)
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

pub(crate) fn ports_are_forwarded(version: &str) -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let namespace = format!("forward-{}", version.replace('.', "-"));
    let kubectl = create_namespace(&cluster.kubectl_version(version)?, &namespace)?;
    // Listen on loopback only, so that connections must originate in the pod's network namespace.
    let serve = ["httpd", "-f", "-p", "127.0.0.1:8080", "-h", "/var/www"];
    let spec = json!({ "containers": [{
        "name": "web", "image": image, "command": serve,
        "readinessProbe": {
            "exec": {"command": ["wget", "-qO", "/dev/null", "http://127.0.0.1:8080/"]}, "periodSeconds": 1,
        },
    }] });
    kubectl.apply(&pod("web", &image, &serve, &spec))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/web", "--timeout=90s"])?;
    let forwarding = Forwarding::start(&kubectl, "pod/web", 8080)?;
    let body = forwarding.fetch()?;
    ensure!(body.trim() == "busybox:1", "{body:?}");
    // Multiplex several connections over kubectl's single tunnel.
    std::thread::scope(|scope| -> Result<()> {
        let fetches: Vec<_> = (0..8).map(|_| scope.spawn(|| forwarding.fetch())).collect();
        for fetch in fetches {
            let body = fetch.join().map_err(|_| anyhow::anyhow!("a fetch panicked"))??;
            ensure!(body.trim() == "busybox:1", "{body:?}");
        }
        Ok(())
    })?;
    drop(forwarding);

    let mut closed = Forwarding::start(&kubectl, "pod/web", 81)?;
    ensure!(closed.fetch().is_err(), "nothing listens on port 81");
    let output = closed.end()?;
    ensure!(output.contains("connection refused") && output.contains("error forwarding port 81"), "{output}");
    kubectl.ok(&["delete", "namespace", &namespace, "--wait=false"])?;
    Ok(())
}

fn ephemeral_debug_container() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "debug")?;
    kubectl.apply(&pod("quiet", &image, &["sleep", "3456"], &json!({})))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/quiet", "--timeout=90s"])?;
    let image = format!("--image={image}");
    let debug = ["debug", "quiet", &image, "--target=c", "--container=debugger", "--profile=general"];
    kubectl.ok(&[&debug[..], &["--", "sh", "-c", "ps; sleep 3600"]].concat())?;
    eventually("the debugger sees its target's processes", TIMEOUT, || {
        let logs = kubectl.ok(&["logs", "quiet", "-c", "debugger"])?;
        ensure!(logs.contains("sleep 3456"), "{logs}");
        Ok(())
    })?;
    let output = kubectl.ok(&["exec", "quiet", "-c", "debugger", "--", "cat", "/etc/release"])?;
    ensure!(output.trim() == "busybox:1", "{output}");
    let shown = kubectl.json(&["get", "pod", "quiet"])?;
    ensure!(shown["status"]["containerStatuses"][0]["restartCount"] == 0, "{shown}");
    ensure!(kubectl.ok(&["describe", "pod", "quiet"])?.contains("Ephemeral Containers:"), "describe");
    kubectl.ok(&["delete", "namespace", "debug", "--wait=false"])?;
    Ok(())
}

fn stdin_is_attached() -> Result<()> {
    let cluster = shared()?;
    let image = format!("--image={}", cluster.registry()?);
    for version in ["1.36", "1.32"] {
        let kubectl = cluster.kubectl_version(version)?;
        let run =
            ["run", "piped", "-i", "--rm", "--quiet", "--restart=Never", "--pod-running-timeout=90s", &image];
        // `wc` exits only when stdin is closed.
        let out = kubectl.run_with_input(&[&run[..], &["--", "wc", "-c"]].concat(), "12345")?;
        ensure!(out.code == 0 && out.out.trim() == "5", "{out:?}");
        eventually("the pod is gone", TIMEOUT, || {
            kubectl.run(&["get", "pod", "piped"])?.rejected().map(|_| ())
        })?;
    }
    Ok(())
}

/// The client sends input that the command never reads, and takes the output slowly. Neither the blocked input nor
/// the input that arrives after the command's exit may cost it any output.
fn slow_reader_gets_all_output() -> Result<()> {
    const OUTPUT_BYTES: u64 = 8_000_000;
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "slow-reader")?;
    let script = format!("head -c 1 >/dev/null; sleep 1; head -c {OUTPUT_BYTES} /dev/zero");
    let container = json!({"name": "c", "image": cluster.registry()?, "stdin": true,
        "command": ["sh", "-c", format!("{script}; sleep 3600")]});
    let spec = json!({"containers": [container], "terminationGracePeriodSeconds": 0});
    kubectl.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string(),
    )?;
    kubectl.ok(&["wait", "--for=condition=Ready", "--timeout=90s", "pod/p"])?;
    let mut received = Vec::new();
    for args in [&["exec", "-i", "p", "--", "sh", "-c", &script][..], &["attach", "-iq", "p"]] {
        let mut client =
            kubectl.command(args).stdin(File::open("/dev/zero")?).stdout(Stdio::piped()).spawn()?;
        let mut output = client.stdout.take().context("no output")?.take(OUTPUT_BYTES);
        // kubectl gives up on a stalled session after a minute.
        while output.read(&mut vec![0; 64 << 10])? > 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        received.push(OUTPUT_BYTES - output.limit());
        client.kill()?;
        client.wait()?;
    }
    ensure!(received == [OUTPUT_BYTES; 2], "exec and attach delivered {received:?} of {OUTPUT_BYTES} bytes");
    kubectl.ok(&["delete", "pod", "p", "--wait=false"]).map(drop)
}

/// A pod writes the contents of its projected and memory volumes to a subPath of a local volume and serves
/// them on a host port. A second pod gets that `ReadWriteOncePod` volume only after the first has gone.
fn volumes_and_host_port() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let all = cluster.kubectl()?;
    let kubectl = create_namespace(&all, "volumes")?;
    let worker = cluster.workers()?.pop().context("a worker")?;
    let disk = cluster.worker_dir(&worker).join("disk");
    std::fs::create_dir_all(&disk)?;
    let on_worker = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [worker]});
    let volume = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOncePod"], "local": {"path": disk},
        "persistentVolumeReclaimPolicy": "Retain",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_worker]}]}},
    });
    let claim = json!({
        "volumeName": "disk", "storageClassName": "", "accessModes": ["ReadWriteOncePod"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let needed = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": volume},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "disk"}, "spec": claim},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"color": "red"}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "password"}, "stringData": {"p": "open"}},
    ]});
    kubectl.apply(&needed.to_string())?;

    let script = "{ for file in color p name; do cat /all/$file; echo; done; cut -c 1-3 /all/token; \
                  echo x >/all/x || echo read-only; grep -o 'tmpfs /memory tmpfs' /proc/mounts; \
                  } >/site/index.html; exec httpd -f -p 8080 -h /site";
    let sources = json!([
        {"configMap": {"name": "settings"}},
        {"secret": {"name": "password"}},
        {"downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}},
        {"serviceAccountToken": {"path": "token"}},
    ]);
    let spec = json!({
        "volumes": [
            {"name": "all", "projected": {"sources": sources}},
            {"name": "memory", "emptyDir": {"medium": "Memory"}},
            {"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}},
        ],
        "containers": [{
            "name": "c", "image": image, "command": ["sh", "-c", script],
            "ports": [{"containerPort": 8080, "hostPort": 8088}],
            "volumeMounts": [
                {"name": "all", "mountPath": "/all"},
                {"name": "memory", "mountPath": "/memory"},
                {"name": "disk", "mountPath": "/site", "subPath": "part"},
            ],
        }],
    });
    kubectl.apply(&pod("serving", &image, &["true"], &spec))?;
    let page = eventually("the host port reaches the pod", TIMEOUT, || {
        fetch(&format!("http://{}:8088/", get(&kubectl, &["pod", "serving"], ".status.hostIP")?))
    })?;
    // Every JWT starts with `eyJ`.
    ensure!(page == "red\nopen\nserving\neyJ\nread-only\ntmpfs /memory tmpfs\n", "{page}");
    ensure!(
        std::fs::read_to_string(disk.join("part/index.html"))? == page,
        "the page is not on the local volume"
    );
    // Workers share one host here, so any of them could have mounted the path.
    let node = get(&kubectl, &["pod", "serving"], ".spec.nodeName")?;
    ensure!(node == worker, "the volume is on {worker} but the pod is on {node}");

    // A pod that names its node bypasses the scheduler's check of the access mode.
    let second = json!({
        "nodeName": worker,
        "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}],
        "containers": [{
            "name": "c", "image": image, "command": ["sleep", "600"],
            "volumeMounts": [{"name": "disk", "mountPath": "/site"}],
        }],
    });
    kubectl.apply(&pod("second", &image, &["true"], &second))?;
    eventually("the second pod is refused the volume", TIMEOUT, || {
        let events = get(&kubectl, &["events"], ".items[*].message")?;
        ensure!(events.contains("is already in use by another pod"), "{events}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", "serving", "--force", "--grace-period=0"])?;
    kubectl.ok(&["wait", "pod/second", "--for=condition=Ready", "--timeout=60s"])?;
    kubectl.ok(&["delete", "namespace", "volumes", "--wait=false"])?;
    all.ok(&["delete", "pv", "disk", "--wait=false"]).map(|_| ())
}

fn top_shows_nodes_and_pods() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "usage")?;
    kubectl.apply(&pod("busy", &image, &["sh", "-c", "while :; do :; done"], &json!({})))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/busy", "--timeout=90s"])?;
    for version in ["1.36", "1.32"] {
        let kubectl = cluster.kubectl_version(version)?.within("usage");
        eventually("the busy pod reports CPU usage", TIMEOUT, || {
            let top = kubectl.ok(&["top", "pod", "busy", "--no-headers"])?;
            let milli = top.split_whitespace().nth(1).and_then(|cpu| cpu.strip_suffix('m')?.parse().ok());
            ensure!(milli.is_some_and(|milli: u32| milli >= 50), "{top}");
            Ok(())
        })?;
        eventually("all nodes report their usage", SOON, || {
            let top = kubectl.ok(&["top", "node", "--no-headers"])?;
            ensure!(top.lines().count() == cluster.workers()?.len(), "{top}");
            Ok(())
        })?;
        let containers = kubectl.ok(&["top", "pod", "--containers", "--no-headers"])?;
        ensure!(containers.starts_with("busy"), "{containers}");
    }
    // The endpoint that metrics-server scrapes.
    let node = get(&kubectl, &["pod", "busy"], ".spec.nodeName")?;
    let metrics = kubectl.ok(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/metrics/resource")])?;
    let of_pod = r#"container_cpu_usage_seconds_total{container="c",namespace="usage",pod="busy"} "#;
    ensure!(metrics.contains(of_pod) && metrics.contains("\nresource_scrape_error 0\n"), "{metrics}");
    kubectl.ok(&["delete", "namespace", "usage", "--wait=false"])?;
    Ok(())
}

fn empty_dir_over_limit_is_evicted() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "evict")?;
    let fill = ["sh", "-c", "dd if=/dev/zero of=/s/big bs=1M count=8; sleep 3600"];
    let spec = json!({
        "volumes": [{"name": "s", "emptyDir": {"sizeLimit": "2Mi"}}],
        "containers": [{
            "name": "c", "image": image, "command": fill,
            "volumeMounts": [{"name": "s", "mountPath": "/s"}],
        }],
    });
    kubectl.apply(&pod("hoarder", &image, &fill, &spec))?;
    eventually("the pod is evicted", TIMEOUT, || {
        let reason = kubectl.ok(&["get", "pod", "hoarder", "-o", "jsonpath={.status.reason}"])?;
        ensure!(reason == "Evicted", "{reason}");
        Ok(())
    })?;
    let shown = kubectl.json(&["get", "pod", "hoarder"])?;
    let message = "Usage of EmptyDir volume \"s\" exceeds the limit \"2Mi\". ";
    ensure!(shown["status"]["message"] == message, "{shown}");
    kubectl.ok(&["delete", "namespace", "evict", "--wait=false"])?;
    Ok(())
}

fn static_pod_follows_its_manifest() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let worker = cluster.workers()?.into_iter().next().context("a worker")?;
    let dir = cluster.dir().join("workers").join(&worker).join("static-pods");
    std::fs::create_dir_all(&dir)?;
    let file = dir.join("own.yaml");
    std::fs::write(&file, pod("own", &image, &["sh", "-c", "echo own; sleep 3600"], &json!({})))?;
    let name = format!("own-{worker}");
    let running = || {
        let phase = kubectl.ok(&["get", "pod", &name, "-o", "jsonpath={.status.phase}"])?;
        ensure!(phase == "Running", "{phase}");
        Ok(())
    };
    eventually("the mirror pod is running", TIMEOUT, running)?;
    let container = ["get", "pod", &name, "-o", "jsonpath={.status.containerStatuses[0].containerID}"];
    let before = kubectl.ok(&container)?;
    eventually("the static pod's logs are available", SOON, || {
        let logs = kubectl.ok(&["logs", &name])?;
        ensure!(logs == "own\n", "{logs:?}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pod", &name, "--timeout=60s"])?;
    eventually("the mirror pod is recreated", TIMEOUT, || {
        running()?;
        let after = kubectl.ok(&container)?;
        ensure!(after == before, "{before} became {after}");
        Ok(())
    })?;
    std::fs::remove_file(&file)?;
    eventually("the pod is deleted with its manifest", TIMEOUT, || {
        let gone = kubectl.run(&["get", "pod", &name])?.rejected()?;
        ensure!(gone.contains("not found"), "{gone}");
        Ok(())
    })
}

fn start_failures_report_a_reason() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cannot-start")?;
    let none = image.replace("busybox:1", "none:1");
    let container = |change: Value| {
        let mut container = json!({"name": "c", "image": image, "command": ["sleep", "3600"]});
        for (key, value) in change.as_object().into_iter().flatten() {
            container[key] = value.clone();
        }
        json!({ "containers": [container] })
    };
    let cases = [
        ("name", container(json!({"image": "Not-A-Name"})), ["InvalidImageName", "InvalidImageName"]),
        ("missing", container(json!({"image": none})), ["ErrImagePull", "ImagePullBackOff"]),
        (
            "never",
            container(json!({"image": none, "imagePullPolicy": "Never"})),
            ["ErrImageNeverPull", "ErrImageNeverPull"],
        ),
        (
            "settings",
            container(json!({"envFrom": [{"configMapRef": {"name": "none"}}]})),
            ["CreateContainerConfigError", "CreateContainerConfigError"],
        ),
        ("program", container(json!({"command": ["/none"]})), ["RunContainerError", "CrashLoopBackOff"]),
    ];
    for (name, spec, _) in &cases {
        kubectl.apply(&pod(name, &image, &["true"], spec))?;
    }
    for (name, _, reasons) in &cases {
        eventually(&format!("{name} reports {}", reasons[0]), TIMEOUT, || {
            let shown = kubectl.ok(&["get", "pod", name, "--no-headers"])?;
            ensure!(reasons.iter().any(|reason| shown.contains(reason)), "{shown}");
            Ok(())
        })?;
    }
    kubectl.ok(&["delete", "namespace", "cannot-start", "--wait=false"])?;
    Ok(())
}

/// Pods with `nodeName` bypass the scheduler, so the kubelet must reject those that do not fit.
fn pod_admission_rejects_unfit_pods() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "refused")?;
    let node = kubectl.ok(&["get", "nodes", "-o", "jsonpath={.items[0].metadata.name}"])?;
    let requesting = |name: &str, amount: &str| {
        let resources = json!({"requests": {name: amount}});
        json!({"nodeName": node, "containers": [{"name": "c", "image": image, "resources": resources}]})
    };
    let cases = [
        (
            "cpu",
            requesting("cpu", "1k"),
            "OutOfcpu",
            "Node didn't have enough resource: cpu, requested: 1000000, ",
        ),
        ("memory", requesting("memory", "1Ti"), "OutOfmemory", "Node didn't have enough resource: memory, "),
        (
            "elsewhere",
            json!({"nodeName": node, "nodeSelector": {"on": "the-moon"}}),
            "NodeAffinity",
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
        ),
    ];
    for (name, spec, _, _) in &cases {
        kubectl.apply(&pod(name, &image, &["true"], spec))?;
    }
    for (name, _, reason, message) in &cases {
        eventually(&format!("{name} is rejected"), TIMEOUT, || {
            let shown = kubectl.ok(&["get", "pod", name, "--no-headers"])?;
            ensure!(shown.contains(reason), "{shown}");
            let described = kubectl.ok(&["describe", "pod", name])?;
            let received = format!("Pod was rejected: {message}");
            ensure!(described.contains(&received) && described.contains("Failed"), "{described}");
            Ok(())
        })?;
    }
    kubectl.ok(&["delete", "namespace", "refused", "--wait=false"])?;
    Ok(())
}

/// Returns a worker certificate and key, issued long ago, that expire tomorrow.
fn ending_certificate(pki: &Path, worker: &str) -> Result<String> {
    let text = |file: &str| std::fs::read_to_string(pki.join(file));
    let ca = Issuer::from_ca_cert_pem(&text("ca.crt")?, KeyPair::from_pem(&text("ca.key")?)?)?;
    let mut params = CertificateParams::new(vec![worker.to_owned()])?;
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{worker}"));
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    let tomorrow = SystemTime::now() + Duration::from_secs(24 * 3600);
    params.not_after = params.not_before + tomorrow.duration_since(SystemTime::UNIX_EPOCH)?;
    let key = KeyPair::generate()?;
    Ok(params.signed_by(&key, &ca)?.pem() + &key.serialize_pem())
}

fn certificates_rotate_before_expiry() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "renewal")?;
    let worker = cluster.workers()?.into_iter().next().context("a worker")?;
    kubectl.apply(&pod("served", &image, &["sleep", "3600"], &json!({"nodeName": worker})))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/served", "--timeout=90s"])?;

    let old = ending_certificate(&cluster.dir().join("pki"), &worker)?;
    let files = ["client.pem", "serving.pem"].map(|file| cluster.worker_dir(&worker).join(file));
    files.iter().try_for_each(|file| std::fs::write(file, &old))?;
    cluster.signal(&worker, "TERM")?;
    eventually("both certificates are rotated", TIMEOUT, || {
        for file in &files {
            ensure!(std::fs::read_to_string(file)? != old, "{} has not been rotated", file.display());
        }
        Ok(())
    })?;
    eventually("masters reach the node", TIMEOUT, || {
        let output = kubectl.ok(&["exec", "served", "--", "echo", "here"])?;
        ensure!(output == "here\n", "{output}");
        Ok(())
    })?;
    let restarts = kubectl.ok(&[
        "get",
        "pod",
        "served",
        "-o",
        "jsonpath={.status.containerStatuses[0].restartCount}",
    ])?;
    ensure!(restarts == "0", "{restarts}");
    kubectl.ok(&["delete", "namespace", "renewal", "--wait=false"])?;
    Ok(())
}

fn in_place_pod_resize() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "resize")?;
    let resources = json!({
        "requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"cpu": "100m", "memory": "32Mi"},
    });
    let spec = json!({"containers": [{
        "name": "c", "image": image, "command": ["sleep", "3600"], "resources": resources,
        "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}],
    }]});
    kubectl.apply(&pod("elastic", &image, &["true"], &spec))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/elastic", "--timeout=90s"])?;
    let container = || -> Result<Value> {
        Ok(kubectl.json(&["get", "pod", "elastic"])?["status"]["containerStatuses"][0].clone())
    };
    let resize = |resources: Value| {
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}}).to_string();
        kubectl.ok(&["patch", "pod", "elastic", "--subresource", "resize", "--patch", &patch])
    };
    let before = container()?;

    resize(json!({"limits": {"cpu": "200m"}}))?;
    eventually("the CPU limit is raised without a restart", TIMEOUT, || {
        let now = container()?;
        ensure!(now["resources"]["limits"]["cpu"] == "200m", "{now}");
        ensure!(now["containerID"] == before["containerID"] && now["restartCount"] == 0, "{now}");
        let quota = "cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us || cat /sys/fs/cgroup/cpu.max";
        let quota = kubectl.ok(&["exec", "elastic", "--", "sh", "-c", quota])?;
        ensure!(quota.starts_with("20000"), "{quota}");
        Ok(())
    })?;

    resize(json!({"requests": {"memory": "24Mi"}, "limits": {"memory": "48Mi"}}))?;
    eventually("the container is restarted with the new memory limit", TIMEOUT, || {
        let now = container()?;
        let is_done = now["resources"]["limits"]["memory"] == "48Mi" && now["ready"] == true;
        ensure!(is_done && now["restartCount"] == 1, "{now}");
        Ok(())
    })?;

    let refused = format!("{:?}", resize(json!({"requests": {"cpu": "1k"}, "limits": {"cpu": "1k"}})));
    ensure!(refused.contains("enough allocatable resources: cpu, requested: 1000000, "), "{refused}");
    resize(json!({"requests": {"cpu": "20m"}, "limits": {"cpu": "200m"}}))?;
    eventually("no resize is pending", TIMEOUT, || {
        let shown = kubectl.json(&["get", "pod", "elastic"])?["status"].clone();
        ensure!(shown["containerStatuses"][0]["resources"]["requests"]["cpu"] == "20m", "{shown}");
        ensure!(!shown["conditions"].to_string().contains("PodResize"), "{shown}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "namespace", "resize", "--wait=false"])?;
    Ok(())
}
