//! Container lifecycle and the environment that containers observe.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, Scenario, binary, eventually};
use network::namespace::DEFAULT_DIR;
use serde_json::{Value, json};

use crate::fixtures::{create_namespace, pod, shared, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "containers::deleted_pod_terminates", run: deleted_pod_terminates },
    Scenario { name: "containers::hung_container_becomes_unready", run: hung_container_becomes_unready },
    Scenario { name: "containers::init_and_sidecar_ordering", run: init_and_sidecar_ordering },
    Scenario {
        name: "containers::hooks_probes_and_termination_messages",
        run: hooks_probes_and_termination_messages,
    },
    Scenario { name: "containers::security_context_is_applied", run: security_context_is_applied },
    Scenario { name: "containers::image_pull_secret", run: image_pull_secret },
];

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns a command that runs `before`, then waits for SIGTERM, runs `on_term` and exits.
fn run_until_sigterm(before: &str, on_term: &str) -> Value {
    json!(["sh", "-c", format!("{before}; trap '{on_term}; exit 0' TERM; sleep 3600 & wait")])
}

fn wait_for_phase(kubectl: &Kubectl, name: &str, phase: &str) -> Result<()> {
    eventually(&format!("{name} is {phase}"), TIMEOUT, || {
        let shown = kubectl.json(&["get", "pod", name])?;
        ensure!(shown["status"]["phase"] == phase, "{}", shown["status"]);
        Ok(())
    })
}

fn deleted_pod_terminates() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "ending")?;
    // The first pod sleeps; its replacement finds the ConfigMap and succeeds.
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "replaced"},
        "spec": {"podReplacementPolicy": "Failed", "template": {"spec": {
            "restartPolicy": "OnFailure",
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "c", "image": image, "command": ["sh", "-c", "test -n \"$GO\" || sleep 3600"],
                "env": [{"name": "GO", "valueFrom": {
                    "configMapKeyRef": {"name": "signal", "key": "go", "optional": true},
                }}],
            }],
        }}},
    });
    kubectl.apply(&job.to_string())?;
    // A finalizer keeps the pod observable after deletion, as it does for Job pods.
    let mut unschedulable: Value = serde_json::from_str(&pod(
        "homeless",
        &image,
        &["true"],
        &json!({"nodeSelector": {"on": "the-moon"}}),
    ))?;
    unschedulable["metadata"]["finalizers"] = json!(["example.com/look"]);
    kubectl.apply(&unschedulable.to_string())?;
    kubectl.ok(&["delete", "pod", "homeless", "--wait=false"])?;

    let serving = json!({
        "terminationGracePeriodSeconds": 60,
        "containers": [{
            "name": "c", "image": image, "command": run_until_sigterm("touch /tmp/ready", "true"),
            // Only the missing file may fail the probe. In an emulated guest, an exec can exceed the default of 1 s.
            "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/ready"]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1},
            "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "until [ -e /tmp/end ]; do sleep 0.1; done"]}}},
        }],
    });
    kubectl.apply(&pod("serving", &image, &["true"], &serving))?;
    kubectl.ok(&["label", "pod", "serving", "app=serving"])?;
    kubectl.ok(&["create", "service", "clusterip", "serving", "--tcp=80"])?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/serving", "--timeout=90s"])?;
    wait_for_value(
        &kubectl,
        &["endpoints", "serving"],
        ".subsets[*].addresses[*].targetRef.name",
        "serving",
    )?;
    kubectl.ok(&["delete", "pod", "serving", "--wait=false"])?;
    let conditions = |what: &str, expected: &Value| {
        eventually(what, TIMEOUT, || {
            let slices =
                kubectl.json(&["get", "endpointslices", "-l", "kubernetes.io/service-name=serving"])?;
            let found = &slices["items"][0]["endpoints"][0]["conditions"];
            ensure!(found == expected, "{slices}");
            Ok(())
        })
    };
    let still = json!({"ready": false, "serving": true, "terminating": true});
    conditions("the terminating pod is still serving", &still)?;
    // Endpoints have no terminating condition, so the pod is removed from them.
    wait_for_value(&kubectl, &["endpoints", "serving"], ".subsets", "")?;
    kubectl.ok(&["exec", "serving", "--", "rm", "/tmp/ready"])?;
    let no_longer = json!({"ready": false, "serving": false, "terminating": true});
    conditions("the pod stops serving when its readiness probe fails", &no_longer)?;
    // The exec may fail, because it terminates its own container.
    kubectl.run(&["exec", "serving", "--", "touch", "/tmp/end"])?;

    let first = eventually("the job's first pod runs", TIMEOUT, || {
        let pods = kubectl.json(&["get", "pods", "-l", "job-name=replaced"])?;
        ensure!(pods["items"][0]["status"]["phase"] == "Running", "{pods}");
        pods["items"][0]["metadata"]["name"].as_str().map(str::to_owned).context("missing pod name")
    })?;
    kubectl.ok(&["create", "configmap", "signal", "--from-literal=go=1"])?;
    kubectl.ok(&["delete", "pod", &first, "--timeout=90s"])?;
    kubectl.ok(&["wait", "--for=condition=Complete", "job/replaced", "--timeout=120s"])?;
    let status = kubectl.json(&["get", "job", "replaced"])?["status"].clone();
    ensure!(status["failed"] == 1 && status["succeeded"] == 1, "{status}");

    kubectl.ok(&["wait", "--for=delete", "pod/serving", "--timeout=90s"])?;
    wait_for_phase(&kubectl, "homeless", "Failed")?;
    kubectl.ok(&["patch", "pod", "homeless", "-p", r#"{"metadata":{"finalizers":null}}"#])?;
    kubectl.ok(&["delete", "namespace", "ending", "--wait=false"])?;
    Ok(())
}

/// A container that fails its liveness probe and ignores SIGTERM becomes unready during its one-hour grace
/// period.
fn hung_container_becomes_unready() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "hanging")?;
    let unless = |file: &str| json!({"exec": {"command": ["test", "!", "-e", file]}, "periodSeconds": 1, "timeoutSeconds": 30});
    let spec = json!({
        "terminationGracePeriodSeconds": 3600,
        "containers": [{
            "name": "c", "image": image, "command": ["sleep", "3600"],
            "env": [{"name": "SIGN", "value": "/tmp/dead"}],
            "livenessProbe": unless("$(SIGN)"), "readinessProbe": unless("/tmp/asked"),
            "lifecycle": {"preStop": {"exec": {"command": ["touch", "/tmp/asked"]}}},
        }],
    });
    kubectl.apply(&pod("hangs", &image, &["true"], &spec))?;
    wait_for_value(&kubectl, &["pod", "hangs"], ".status.containerStatuses[0].ready", "true")?;
    kubectl.ok(&["exec", "hangs", "--", "touch", "/tmp/dead"])?;
    wait_for_value(&kubectl, &["pod", "hangs"], ".status.containerStatuses[0].ready", "false")?;
    kubectl.ok(&["delete", "pod", "hangs", "--now", "--timeout=90s"])?;
    kubectl.ok(&["delete", "namespace", "hanging", "--wait=false"]).map(drop)
}

fn init_and_sidecar_ordering() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "order")?;
    // All containers append to one file, which the last one to exit prints.
    let mounts = json!([{"name": "s", "mountPath": "/s"}]);
    let step = |name: &str| {
        let note = format!("echo {name} >>/s/order");
        json!({"name": name, "image": image, "command": ["sh", "-c", note], "volumeMounts": mounts})
    };
    let sidecar = |name: &str| {
        json!({
            "name": name, "image": image, "restartPolicy": "Always", "volumeMounts": mounts,
            "command": run_until_sigterm(
                &format!("echo {name} >>/s/order"),
                &format!("echo {name} ends >>/s/order; cat /s/order"),
            ),
            // A probe timeout on a loaded host would restart the sidecar and add a second line.
            "startupProbe": {"exec": {"command": ["grep", "-q", name, "/s/order"]}, "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 1000},
        })
    };
    let spec = json!({
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 30,
        "volumes": [{"name": "s", "emptyDir": {}}],
        "initContainers": [step("first"), sidecar("early"), step("second"), sidecar("late")],
        "containers": [step("main")],
    });
    kubectl.apply(&pod("ordered", &image, &["true"], &spec))?;

    let again = json!({
        "restartPolicy": "Never",
        "hostnameOverride": "another.name",
        "volumes": [{"name": "s", "emptyDir": {}}],
        "initContainers": [{
            "name": "settings", "image": image, "volumeMounts": mounts,
            "command": ["sh", "-c", "echo GREETING=hello >/s/settings"],
        }],
        "containers": [{
            "name": "c", "image": image, "volumeMounts": mounts,
            "command": ["sh", "-c", "test -e /s/again && echo $GREETING from $(hostname) || { touch /s/again; exit 42; }"],
            "restartPolicy": "Never",
            "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}],
            "env": [{"name": "GREETING", "valueFrom": {
                "fileKeyRef": {"volumeName": "s", "path": "settings", "key": "GREETING"},
            }}],
        }],
    });
    kubectl.apply(&pod("again", &image, &["true"], &again))?;

    wait_for_phase(&kubectl, "ordered", "Succeeded")?;
    let order = kubectl.ok(&["logs", "ordered", "-c", "early"])?;
    let expected = ["first", "early", "second", "late", "main", "late ends", "early ends"];
    ensure!(order.lines().eq(expected), "{order}");
    wait_for_phase(&kubectl, "again", "Succeeded")?;
    let output = kubectl.ok(&["logs", "again"])?;
    ensure!(output == "hello from another.name\n", "{output}");
    let restarts =
        kubectl.ok(&["get", "pod", "again", "-o", "jsonpath={.status.containerStatuses[0].restartCount}"])?;
    ensure!(restarts == "1", "{restarts} restarts");
    kubectl.ok(&["delete", "namespace", "order", "--wait=false"])?;
    Ok(())
}

fn hooks_probes_and_termination_messages() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "hooks")?;
    let verbose_script =
        "yes this is one of very many lines | head -c 11000000; while :; do echo on; sleep 1; done";
    kubectl.apply(&pod("talkative", &image, &["sh", "-c", verbose_script], &json!({})))?;
    kubectl.apply(&grpc_probe_pod(&image)?)?;
    let words = |name: &str, script: &str, policy: &str| {
        json!({
            "name": name, "image": image, "command": ["sh", "-c", script], "terminationMessagePolicy": policy,
        })
    };
    let containers = [
        words("file", "echo unheard; echo from the file >/dev/termination-log", "File"),
        words("log", "echo from the log; exit 3", "FallbackToLogsOnError"),
    ];
    let spec = json!({"restartPolicy": "Never", "containers": containers});
    kubectl.apply(&pod("words", &image, &["true"], &spec))?;

    let exec = |script: &str| json!({"exec": {"command": ["sh", "-c", script]}});
    let probe = |script: &str, failures: u32| json!({"exec": {"command": ["sh", "-c", script]}, "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": failures});
    let spec = json!({
        "terminationGracePeriodSeconds": 30,
        "volumes": [{"name": "s", "emptyDir": {}}],
        "containers": [{
            "name": "c", "image": image, "command": run_until_sigterm("rm -f /s/sick", "true"),
            "volumeMounts": [{"name": "s", "mountPath": "/s"}],
            "lifecycle": {"postStart": exec("touch /s/started"), "preStop": exec("touch /s/stopped")},
            "startupProbe": probe("test -e /s/up", 1000),
            "livenessProbe": probe("test ! -e /s/sick", 1),
        }],
    });
    kubectl.apply(&pod("hooked", &image, &["true"], &spec))?;
    let inside = |args: &[&str]| kubectl.ok(&[&["exec", "hooked", "--"], args].concat());
    eventually("the postStart hook has run", TIMEOUT, || inside(&["ls", "/s/started"]).map(drop))?;
    let container = || -> Result<Value> {
        Ok(kubectl.json(&["get", "pod", "hooked"])?["status"]["containerStatuses"][0].clone())
    };
    let status = eventually("the container is reported as running", TIMEOUT, || {
        let status = container()?;
        ensure!(status["state"]["running"].is_object(), "{status}");
        Ok(status)
    })?;
    ensure!(status["started"] == false && status["ready"] == false, "{status}");
    inside(&["touch", "/s/up"])?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/hooked", "--timeout=90s"])?;
    // The exec may fail, because it terminates its own container.
    kubectl.run(&["exec", "hooked", "--", "touch", "/s/sick"])?;
    eventually("the container is restarted after its liveness probe fails", TIMEOUT, || {
        let status = container()?;
        ensure!(status["restartCount"] == 1 && status["ready"] == true, "{status}");
        Ok(())
    })?;
    inside(&["ls", "/s/stopped"]).context("the preStop hook did not run")?;

    wait_for_phase(&kubectl, "words", "Failed")?;
    let shown = kubectl.json(&["get", "pod", "words"])?;
    let message =
        |n: usize| shown["status"]["containerStatuses"][n]["state"]["terminated"]["message"].clone();
    ensure!(message(0) == "from the file\n" && message(1) == "from the log\n", "{}", shown["status"]);

    eventually("the known gRPC service is ready and the unknown one is not", TIMEOUT, || {
        let shown = kubectl.json(&["get", "pod", "health"])?;
        let ready = |n: usize| shown["status"]["containerStatuses"][n]["ready"].clone();
        ensure!(ready(0) == true && ready(1) == false, "{}", shown["status"]);
        let events = kubectl.ok(&["events", "--for=pod/health"])?;
        ensure!(events.contains("Readiness probe failed"), "{events}");
        Ok(())
    })?;

    let uid = kubectl.ok(&["get", "pod", "talkative", "-o", "jsonpath={.metadata.uid}"])?;
    let dir = format!("/var/log/pods/hooks_talkative_{uid}/c");
    eventually("the container log is rotated", TIMEOUT, || {
        let files: Vec<_> = std::fs::read_dir(&dir)?.flatten().map(|entry| entry.file_name()).collect();
        ensure!(files.len() > 1, "{files:?}");
        let last = kubectl.ok(&["logs", "talkative", "--tail=1"])?;
        ensure!(last == "on\n", "{last:?}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "namespace", "hooks", "--wait=false"])?;
    Ok(())
}

/// Returns a pod that runs a real gRPC server: `xebec store` with the host's libraries. The store listens on
/// loopback only; the second container forwards a port to it and probes an unknown service.
fn grpc_probe_pod(image: &str) -> Result<String> {
    let loader = std::fs::canonicalize("/lib64/ld-linux-x86-64.so.2")?;
    let libraries = loader.parent().context("the loader has no parent directory")?;
    let program = binary::binary()?.canonicalize()?;
    let probe = |service: &str| json!({"grpc": {"port": 8080, "service": service}, "periodSeconds": 1});
    let spec = json!({
        "volumes": [
            {"name": "program", "hostPath": {"path": program}},
            {"name": "libraries", "hostPath": {"path": libraries}},
            {"name": "data", "emptyDir": {}},
        ],
        "containers": [
            {
                "name": "a", "image": image, "readinessProbe": probe(""),
                "command": [loader, "--library-path", libraries, "/xebec", "store", "--data-dir", "/data"],
                "volumeMounts": [
                    {"name": "program", "mountPath": "/xebec", "readOnly": true},
                    {"name": "libraries", "mountPath": libraries, "readOnly": true},
                    {"name": "data", "mountPath": "/data"},
                ],
            },
            {
                "name": "b", "image": image, "readinessProbe": probe("none"),
                "command": ["nc", "-ll", "-p", "8080", "-e", "nc", "127.0.0.1", "2379"],
            },
        ],
    });
    Ok(pod("health", image, &["true"], &spec))
}

fn security_context_is_applied() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "allowed")?;
    let script = "id -u; id -g; id -G; touch /x 2>&1; touch /s/own; stat -c %g /s/own; \
                  cat /proc/sys/net/ipv4/ip_unprivileged_port_start; \
                  sed -n 's/^\\(CapBnd\\|NoNewPrivs\\|Seccomp\\):[^0-9]*/\\1 /p' /proc/self/status; \
                  grep far /etc/hosts | tr '\\t' ' '; \
                  until ps | grep -q 'sleep [4]321'; do sleep 0.1; done; echo not alone";
    let confined = json!({
        "restartPolicy": "Never",
        "shareProcessNamespace": true,
        "hostAliases": [{"ip": "10.1.2.3", "hostnames": ["far", "away"]}],
        "securityContext": {
            "runAsUser": 1234, "runAsGroup": 2345, "fsGroup": 3456, "supplementalGroups": [4567],
            "sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "77"}],
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "volumes": [{"name": "s", "emptyDir": {}}],
        "containers": [
            {
                "name": "c", "image": image, "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "s", "mountPath": "/s"}],
                "securityContext": {
                    "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
                },
            },
            {"name": "other", "image": image, "command": ["sleep", "4321"]},
        ],
    });
    kubectl.apply(&pod("confined", &image, &["true"], &confined))?;
    let privileged = "for kind in pid ipc net; do readlink /proc/self/ns/$kind; done; \
                mount -t tmpfs none /tmp && echo mounts";
    let open = json!({
        "restartPolicy": "Never", "hostPID": true, "hostIPC": true, "hostNetwork": true,
        "containers": [{
            "name": "c", "image": image, "command": ["sh", "-c", privileged], "securityContext": {"privileged": true},
        }],
    });
    kubectl.apply(&pod("open", &image, &["true"], &open))?;
    let limit =
        "cat /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || cat /sys/fs/cgroup/memory.max";
    let whole = json!({
        "restartPolicy": "Never", "resources": {"limits": {"cpu": "200m", "memory": "64Mi"}},
    });
    kubectl.apply(&pod("whole", &image, &["sh", "-c", limit], &whole))?;
    let too_much = json!({"resources": {"requests": {"cpu": "1k"}}});
    kubectl.apply(&pod("too-much", &image, &["true"], &too_much))?;
    kubectl.apply(&pod("users", &image, &["true"], &json!({"hostUsers": false})))?;
    let mount = json!({"name": "s", "mountPath": "/s", "readOnly": true, "recursiveReadOnly": "Enabled"});
    let deep = json!({
        "volumes": [{"name": "s", "emptyDir": {}}],
        "containers": [{"name": "c", "image": image, "command": ["true"], "volumeMounts": [mount]}],
    });
    kubectl.apply(&pod("deep", &image, &["true"], &deep))?;
    let not_root = json!({"securityContext": {"runAsNonRoot": true}});
    kubectl.apply(&pod("root", &image, &["true"], &not_root))?;

    let logs = |name: &str, last: &str| {
        eventually(&format!("{name} has finished logging"), TIMEOUT, || {
            let logs = kubectl.ok(&["logs", name, "-c", "c"])?;
            ensure!(logs.contains(last), "{logs}");
            Ok(logs)
        })
    };
    let seen = logs("confined", "not alone")?;
    let expected = [
        "1234",
        "2345",
        "2345 3456 4567",
        "touch: /x: Read-only file system",
        "3456",
        "77",
        "CapBnd 0000000000000400",
        "NoNewPrivs 1",
        "Seccomp 2",
        "10.1.2.3 far away",
        "not alone",
    ];
    ensure!(seen.lines().eq(expected), "{seen}");
    let seen = logs("open", "mounts")?;
    let own = |kind: &str| std::fs::read_link(format!("/proc/self/ns/{kind}"));
    let node = kubectl.ok(&["get", "pod", "open", "-o", "jsonpath={.spec.nodeName}"])?;
    let network = std::fs::metadata(Path::new(DEFAULT_DIR).join(cluster.netns(&node)?))?.ino();
    let own = format!("{}\n{}\nnet:[{network}]\nmounts\n", own("pid")?.display(), own("ipc")?.display());
    ensure!(seen == own, "{seen} instead of {own}");
    let seen = logs("whole", "\n")?;
    ensure!(seen.ends_with("67108864\n"), "{seen}");
    let class = kubectl.ok(&["get", "pod", "whole", "-o", "jsonpath={.status.qosClass}"])?;
    ensure!(class == "Guaranteed", "{class}");

    for (name, why) in [
        ("too-much", "Insufficient cpu"),
        ("users", "Failed to create pod sandbox: RuntimeClass handler \"\" does not support user namespaces"),
        ("deep", "requested recursive read-only mode, but it is not supported by the runtime"),
        ("root", "container has runAsNonRoot and image will run as root (pod: \"root_allowed("),
    ] {
        eventually(&format!("{name} is rejected"), TIMEOUT, || {
            let described = kubectl.ok(&["describe", "pod", name])?;
            ensure!(described.contains(why), "{described}");
            Ok(())
        })?;
    }
    let rejected = kubectl.run(&["logs", "root"])?.rejected()?;
    ensure!(rejected.contains("container \"c\" in pod \"root\" is waiting to start: "), "{rejected}");
    kubectl.ok(&["delete", "namespace", "allowed", "--wait=false"])?;
    Ok(())
}

fn image_pull_secret() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.private_registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "locked")?;
    kubectl.apply(&pod("out", &image, &["sleep", "3600"], &json!({})))?;
    eventually("the pull fails without a secret", TIMEOUT, || {
        let shown = kubectl.ok(&["get", "pod", "out", "--no-headers"])?;
        ensure!(shown.contains("ErrImagePull") || shown.contains("ImagePullBackOff"), "{shown}");
        Ok(())
    })?;
    let server = format!("--docker-server={}", image.split('/').next().unwrap_or_default());
    let credential_flags = ["--docker-username=reader", "--docker-password=reader"];
    kubectl.ok(&[&["create", "secret", "docker-registry", "key", &server][..], &credential_flags].concat())?;
    let with_key = json!({"imagePullSecrets": [{"name": "key"}]});
    kubectl.apply(&pod("in", &image, &["sleep", "3600"], &with_key))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/in", "--timeout=90s"])?;
    kubectl.ok(&["delete", "namespace", "locked", "--wait=false"])?;
    Ok(())
}
