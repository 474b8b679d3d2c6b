//! Device plugins, with the one in `testdata/device-plugin`, and preemption for an extended resource without one.

use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, create_namespace, get, pod, shared_with, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "devices::allocation", run: allocation },
    Scenario { name: "devices::critical_pod_preempts", run: critical_pod_preempts },
];
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[Scenario { name: "devices::outages", run: outages }];

const NODE: &str = "worker-1";

struct Fixture {
    cluster: Arc<Cluster>,
    kubectl: Kubectl,
    image: String,
    /// The files that control the plugins.
    control: tempfile::TempDir,
}

impl Fixture {
    fn new(namespace: &str) -> Result<Fixture> {
        let cluster = shared_with(&["--masters", "1", "--workers", "1"])?;
        let kubectl = create_namespace(&cluster.kubectl()?, namespace)?;
        Ok(Fixture { image: cluster.registry()?, cluster, kubectl, control: tempfile::tempdir()? })
    }

    /// Runs the plugin of `example.com/NAME` as the pod `NAME`. It registers through `kubelet` or `registry`.
    fn start_plugin(&self, name: &str, through: &str) -> Result<()> {
        let program = e2e::upstream::program("device-plugin")?;
        let sockets = match through {
            "registry" => "/var/lib/kubelet/plugins_registry",
            _ => "/var/lib/kubelet/device-plugins",
        };
        let control = self.control.path();
        let spec = json!({
            "containers": [{
                "name": "c", "image": self.image, "command": ["/plugin", format!("example.com/{name}"), through, control],
                "volumeMounts": [
                    {"name": "program", "mountPath": "/plugin"},
                    {"name": "sockets", "mountPath": sockets},
                    {"name": "control", "mountPath": control},
                ],
            }],
            "volumes": [
                {"name": "program", "hostPath": {"path": program}},
                {"name": "sockets", "hostPath": {"path": sockets, "type": "Directory"}},
                {"name": "control", "hostPath": {"path": control}},
            ],
        });
        self.start(name, spec)
    }

    fn start(&self, name: &str, spec: Value) -> Result<()> {
        self.kubectl.apply(&pod(name, "", &[], &spec)).map(drop)
    }

    /// Returns a container that prints its devices and then runs `script`.
    fn container(&self, name: &str, gpus: u32, script: &str) -> Value {
        json!({"name": name, "image": self.image, "command": ["sh", "-c", format!("echo $(GPU); {script}")],
            "resources": {"limits": {"example.com/gpu": gpus.to_string()}}})
    }

    /// Starts a pod without the scheduler.
    fn bind(&self, name: &str, gpus: u32) -> Result<()> {
        self.start(name, json!({"nodeName": NODE, "containers": [self.container("c", gpus, "sleep 1d")]}))
    }

    fn touch(&self, file: &str) -> Result<()> {
        Ok(fs::write(self.control.path().join(file), "")?)
    }

    fn expect_node(&self, name: &str, capacity: u32, allocatable: u32) -> Result<()> {
        let path =
            format!(r".status.capacity.example\.com/{name}}} {{.status.allocatable.example\.com/{name}");
        wait_for_value(&self.kubectl, &["node", NODE], &path, &format!("{capacity} {allocatable}"))
    }

    fn expect_log(&self, pod: &str, container: &str, expected: &str) -> Result<()> {
        let logged = eventually(&format!("{pod} logs {expected:?}"), TIMEOUT, || {
            let log = self.kubectl.ok(&["logs", pod, "-c", container])?;
            ensure!(log.trim() == expected, "{log}");
            Ok(())
        });
        logged.with_context(|| self.kubectl.ok(&["describe", "pod", pod]).unwrap_or_default())
    }

    /// Checks that the container of the running pod `second` did not start before that of `first` had ended.
    fn expect_succession(&self, first: &str, second: &str) -> Result<()> {
        wait_for_value(&self.kubectl, &["pod", first], "..state.terminated.exitCode", "137")?;
        let ended = get(&self.kubectl, &["pod", first], "..state.terminated.finishedAt")?;
        let started = get(&self.kubectl, &["pod", second], "..running.startedAt")?;
        ensure!(ended <= started, "{first} ended at {ended}, but {second} started at {started}");
        Ok(())
    }

    fn expect_rejection(&self, pod: &str, cause: &str) -> Result<()> {
        wait_for_value(&self.kubectl, &["pod", pod], ".status.reason", "UnexpectedAdmissionError")?;
        let message = get(&self.kubectl, &["pod", pod], ".status.message")?;
        ensure!(message.contains(cause), "{message}");
        Ok(())
    }
}

fn allocation() -> Result<()> {
    let fixture = Fixture::new("allocation")?;
    fixture.start_plugin("gpu", "kubelet")?;
    fixture.start_plugin("tpu", "registry")?;
    let script = "echo $TPU /dev/?pu-*; head -c3 /dev/gpu-c | wc -c; ls /control/started-$GPU
        touch /control/file 2>/dev/null || echo read-only; sleep 1d";
    let mut main = fixture.container("c", 2, script);
    main["resources"]["limits"]["example.com/tpu"] = json!("1");
    fixture.start(
        "first",
        json!({"initContainers": [fixture.container("init", 1, "")], "containers": [main]}),
    )?;
    fixture.expect_log(
        "first",
        "c",
        "cd\nd /dev/gpu-c /dev/gpu-d /dev/tpu-d\n3\n/control/started-cd\nread-only",
    )?;
    fixture.expect_log("first", "init", "d")?;

    // The next process learns of the unhealthy device from the plugins, and of the taken ones from the checkpoint.
    fixture.cluster.signal(NODE, "KILL")?;
    fixture.touch("unhealthy-b")?;
    fixture.expect_node("gpu", 4, 3)?;
    fixture.expect_node("tpu", 4, 3)?;
    fixture.bind("greedy", 2)?;
    fixture
        .expect_rejection("greedy", "devices unavailable for example.com/gpu. Requested: 2, Available: 1")?;

    // A pod that has completed frees its device.
    for name in ["second", "third"] {
        fixture
            .start(name, json!({"restartPolicy": "Never", "containers": [fixture.container("c", 1, "")]}))?;
    }
    fixture.expect_log("second", "c", "a")?;
    fixture.expect_log("third", "c", "a")
}

fn critical_pod_preempts() -> Result<()> {
    let fixture = Fixture::new("preemption")?;
    let kubectl = &fixture.kubectl;
    let slots = json!({"example.com/slot": "3"});
    let patch = json!({"status": {"capacity": slots, "allocatable": slots}}).to_string();
    kubectl.ok(&["patch", "node", NODE, "--subresource=status", "-p", &patch])?;
    let start = |name: &str, slots: &str, class: Option<&str>| {
        let container = json!({"name": "c", "image": fixture.image, "command": ["sleep", "1d"],
            "resources": {"limits": {"example.com/slot": slots}}});
        let spec = json!({"nodeName": NODE, "priorityClassName": class, "terminationGracePeriodSeconds": 2, "containers": [container]});
        fixture.start(name, spec)
    };
    start("small", "1", None)?;
    start("large", "2", None)?;
    wait_for_value(kubectl, &["pods"], ".items[*].status.phase", "Running Running")?;
    start("ordinary", "2", None)?;
    wait_for_value(kubectl, &["pod", "ordinary"], ".status.reason", "OutOfexample.com/slot")?;

    start("critical", "2", Some("system-node-critical"))?;
    wait_for_value(kubectl, &["pod", "critical"], ".status.phase", "Running")?;
    let reasons = ".status.reason} {.status.conditions[?(@.type=='DisruptionTarget')].reason";
    wait_for_value(kubectl, &["pod", "large"], reasons, "Preempting TerminationByKubelet")?;
    fixture.expect_succession("large", "critical")?;

    // Nothing is terminated in vain.
    start("equal", "2", Some("system-node-critical"))?;
    fixture.expect_rejection("equal", "reclaim resources: [(res: example.com/slot, q: 1), ]")?;
    ensure!(get(kubectl, &["pod", "small"], ".status.phase")? == "Running");
    Ok(())
}

fn outages() -> Result<()> {
    let fixture = Fixture::new("outages")?;
    let kubectl = &fixture.kubectl;
    fixture.start_plugin("gpu", "kubelet")?;
    fixture.start(
        "first",
        json!({"containers": [fixture.container("c", 1, "trap exit TERM; sleep 1d & wait")]}),
    )?;
    fixture.expect_log("first", "c", "d")?;

    // Without the plugin, a container that needs PreStartContainer waits, and so does a new pod.
    kubectl.ok(&["delete", "pod", "gpu", "--grace-period=1"])?;
    fixture.expect_node("gpu", 4, 0)?;
    kubectl.run(&["exec", "first", "--", "kill", "1"])?;
    wait_for_value(kubectl, &["pod", "first"], "..state.waiting.reason", "CreateContainerConfigError")?;
    fixture.bind("second", 1)?;
    fixture.start_plugin("gpu", "kubelet")?;
    fixture.expect_log("second", "c", "c")?;
    wait_for_value(kubectl, &["pod", "first"], "..restartCount} {..ready", "1 true")?;
    fixture.expect_log("first", "c", "d")?;

    // A pod has failed, for the scheduler, before its containers have stopped. Its successor waits for them.
    let container = fixture.container("c", 2, "sleep 1d");
    fixture.start("slow", json!({"terminationGracePeriodSeconds": 8, "containers": [container]}))?;
    fixture.expect_log("slow", "c", "ab")?;
    fixture.start("successor", json!({"containers": [container]}))?;
    kubectl.ok(&["patch", "pod", "slow", "-p", r#"{"spec": {"activeDeadlineSeconds": 1}}"#])?;
    wait_for_value(kubectl, &["pod", "successor"], ".status.phase", "Running")?;
    fixture.expect_succession("slow", "successor")?;
    kubectl.ok(&["delete", "pod", "second", "successor", "--grace-period=1"])?;

    // After a reboot, the pod gets a device that works.
    fixture.cluster.stop()?;
    fixture.touch("unhealthy-d")?;
    let path = fixture.cluster.worker_dir(NODE).join("devices.json");
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    fs::write(&path, fs::read_to_string(&path)?.replace(boot_id.trim(), "earlier"))?;
    fixture.cluster.start(&[])?;
    fixture.expect_log("first", "c", "c")?;

    fixture.touch("broken")?;
    fixture.bind("refused", 1)?;
    fixture.expect_rejection(
        "refused",
        "Allocate failed due to rpc error: code = Unknown desc = broken, which is",
    )?;
    ["unhealthy-a", "unhealthy-b", "unhealthy-c"].into_iter().try_for_each(|file| fixture.touch(file))?;
    fixture.expect_node("gpu", 4, 0)?;
    fixture.bind("late", 1)?;
    fixture.expect_rejection("late", "no healthy devices present")?;

    fixture.start_plugin("a".repeat(64).as_str(), "kubelet")?;
    eventually("the plugin learns that its name is too long", TIMEOUT, || {
        let log = kubectl.ok(&["logs", &"a".repeat(64), "--tail=1"])?;
        ensure!(log.contains("the ResourceName"), "{log}");
        Ok(())
    })
}
