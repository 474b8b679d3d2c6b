//! Dynamic resource allocation, where upstream's e2e tests do not reach: failed writes, failovers and restarts.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually, note, upstream};
use serde_json::{Value, json};
use testbed::process::ChildGuard;

use crate::controller_process::controller_process;
use crate::fixtures::{
    TIMEOUT, create_namespace, deny_updates, expect_rejection, get, object, pod, shared_with, wait_for_event,
    wait_for_value,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "resource_claims::lifecycle", run: lifecycle },
    Scenario { name: "resource_claims::binding_conditions", run: binding_conditions },
    Scenario { name: "resource_claims::scheduler_restart", run: scheduler_restart },
];
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "resource_claims::failovers", run: failovers },
    Scenario { name: "resource_claims::worker_restart", run: worker_restart },
];

const API: &str = "resource.k8s.io/v1";
const NODE: &str = "worker-1";
const ONE_OF_EACH: &[&str] = &["--masters", "1", "--workers", "1"];

/// Creates a namespace and a class of this name for the driver of this name, and the template `one`.
fn install(cluster: &Cluster, name: &str) -> Result<Kubectl> {
    let kubectl = create_namespace(&cluster.kubectl()?, name)?;
    let selector = json!({"cel": {"expression": format!("device.driver == '{name}'")}});
    let class = json!({"selectors": [selector], "extendedResourceName": format!("example.com/{name}")});
    kubectl.apply(&object(API, "DeviceClass", name, class))?;
    kubectl.apply(&object(API, "ResourceClaimTemplate", "one", json!({"spec": one_of(name)})))?;
    Ok(kubectl)
}

fn one_of(class: &str) -> Value {
    json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": class}}]}})
}

/// Publishes devices for a driver that does not run, so their pods are scheduled but never start.
fn publish(kubectl: &Kubectl, driver: &str, devices: Value) -> Result<()> {
    let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
    let spec = json!({"driver": driver, "allNodes": true, "pool": pool, "devices": devices});
    kubectl.apply(&object(API, "ResourceSlice", driver, spec)).map(drop)
}

/// Returns a pod with a claim from the template.
fn claimant(name: &str, image: &str) -> String {
    let container = json!({"name": "c", "image": image, "command": ["sleep", "1d"], "resources": {"claims": [{"name": "d"}]}});
    pod(
        name,
        "",
        &[],
        &json!({"containers": [container], "resourceClaims": [{"name": "d", "resourceClaimTemplateName": "one"}]}),
    )
}

fn wait_for_message(kubectl: &Kubectl, pod: &str, part: &str) -> Result<()> {
    eventually(&format!("{pod} reports {part:?}"), TIMEOUT, || {
        let messages = get(kubectl, &["pod", pod], ".status..message")?;
        ensure!(messages.contains(part), "{messages}");
        Ok(())
    })
}

fn lifecycle() -> Result<()> {
    let cluster = shared_with(ONE_OF_EACH)?;
    let kubectl = install(&cluster, "gpu")?;
    publish(&kubectl, "gpu", json!([{"name": "only"}]))?;
    kubectl.apply(&object("v1", "ResourceQuota", "q", json!({"hard": {"requests.example.com/gpu": "2"}})))?;
    wait_for_value(&kubectl, &["quota", "q"], ".status.used.*", "0")?;

    // An allocation that could not be written does not keep its device.
    deny_updates(&kubectl, "resource.k8s.io", &["resourceclaims/status"], "true")?;
    kubectl.apply(&claimant("first", "none"))?;
    wait_for_message(&kubectl, "first", "not now")?;
    kubectl.ok(&["delete", "validatingadmissionpolicybinding", "no"])?;
    wait_for_value(&kubectl, &["pod", "first"], ".spec.nodeName", NODE)?;
    wait_for_event(&kubectl, "Pod", "FailedPrepareDynamicResources")?;

    // The extended resource draws on the same device and the same quota.
    let container = json!({"name": "c", "image": "none", "resources": {"limits": {"example.com/gpu": "1"}}});
    kubectl.apply(&pod("second", "", &[], &json!({"containers": [container]})))?;
    wait_for_message(&kubectl, "second", "cannot allocate all claims")?;
    expect_rejection(&kubectl, &object(API, "ResourceClaim", "third", one_of("gpu")), "exceeded quota")?;

    let rule =
        json!({"deviceSelector": {"driver": "gpu"}, "taint": {"key": "repair", "effect": "NoExecute"}});
    kubectl.apply(&object(API, "DeviceTaintRule", "repair", rule))?;
    wait_for_value(&kubectl, &["pods,resourceclaims"], ".items[*].metadata.name", "second")?;
    kubectl.ok(&["delete", "devicetaintrule", "repair"])?;
    wait_for_value(&kubectl, &["pod", "second"], ".spec.nodeName", NODE)?;
    wait_for_value(&kubectl, &["quota", "q"], ".status.used.*", "1")
}

fn binding_conditions() -> Result<()> {
    let cluster = shared_with(ONE_OF_EACH)?;
    let kubectl = install(&cluster, "fabric")?;
    let device = |name| json!([{"name": name, "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]}]);
    let report = |device: &str, condition: &str| {
        wait_for_value(&kubectl, &["resourceclaims"], "..results[*].device", device)?;
        ensure!(get(&kubectl, &["pod", "p"], ".spec.nodeName")?.is_empty(), "the pod was bound too early");
        let condition = json!({"type": condition, "status": "True", "reason": "Test", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"status": {"devices": [{"driver": "fabric", "pool": "p", "device": device, "conditions": [condition]}]}});
        let claim = get(&kubectl, &["resourceclaims"], ".items[0].metadata.name")?;
        kubectl.ok(&[
            "patch",
            "resourceclaim",
            &claim,
            "--subresource=status",
            "--type=merge",
            "-p",
            &status.to_string(),
        ])
    };
    publish(&kubectl, "fabric", device("bad"))?;
    kubectl.apply(&claimant("p", "none"))?;
    wait_for_event(&kubectl, "Pod", "BindingConditionsPending")?;
    publish(&kubectl, "fabric", device("good"))?;
    report("bad", "Broken")?;
    report("good", "Attached")?;
    wait_for_value(&kubectl, &["pod", "p"], ".spec.nodeName", NODE)
}

/// A scheduler that restarts within a term waits for the allocations that its predecessor has sent, but not for a
/// tenant's claims that only look like them.
fn scheduler_restart() -> Result<()> {
    let cluster = shared_with(ONE_OF_EACH)?;
    let (honest, hostile) = (install(&cluster, "honest")?, install(&cluster, "hostile")?);
    publish(&honest, "honest", json!([{"name": "a"}, {"name": "b"}]))?;
    publish(&hostile, "hostile", json!([{"name": "a"}]))?;
    let restart_scheduler = || {
        let master = cluster.pid("master-1")?;
        let child = controller_process(master, 0)?;
        ensure!(Command::new("kill").args(["-KILL", &child.to_string()]).status()?.success());
        controller_process(master, child)
    };
    // One claim whose finalizer cannot be removed stands in for so many that it would take minutes.
    let is_protected = "request.namespace == 'hostile' && has(oldObject.metadata.finalizers)";
    deny_updates(&hostile, "resource.k8s.io", &["resourceclaims", "resourceclaims/status"], is_protected)?;
    let metadata = json!({"name": "forged", "finalizers": ["resource.kubernetes.io/delete-protection"]});
    let forged =
        json!({"apiVersion": API, "kind": "ResourceClaim", "metadata": metadata, "spec": one_of("hostile")});
    hostile.apply(&forged.to_string())?;
    restart_scheduler()?;
    honest.apply(&claimant("first", "none"))?;
    wait_for_value(&honest, &["pod", "first"], ".spec.nodeName", NODE)?;

    // The scheduler cannot tell this rejected allocation from one that is still on its way.
    hostile.apply(&claimant("unsettled", "none"))?;
    eventually("the claim has its finalizer", TIMEOUT, || {
        let finalizers = get(&hostile, &["resourceclaims"], ".items[*].metadata.finalizers[*]")?;
        ensure!(finalizers.split_whitespace().count() == 2, "{finalizers}");
        Ok(())
    })?;
    restart_scheduler()?;
    honest.apply(&claimant("second", "none"))?;
    wait_for_message(&honest, "second", "is in the process of being allocated")?;
    hostile.ok(&["delete", "validatingadmissionpolicybinding", "no"])?;
    wait_for_value(&honest, &["pod", "second"], ".spec.nodeName", NODE)
}

/// Fails if two claims have one device at any point of a watch. Returns the number of allocations.
fn check_exclusive(events: &[Value]) -> Result<usize> {
    let mut holders: BTreeMap<&str, &Value> = BTreeMap::new();
    let mut allocations = 0;
    for event in events {
        let claim = &event["object"]["metadata"]["uid"];
        let was_allocated = holders.values().any(|holder| *holder == claim);
        holders.retain(|_, holder| *holder != claim);
        if let Some(device) =
            event["object"]["status"]["allocation"]["devices"]["results"][0]["device"].as_str()
        {
            ensure!(holders.insert(device, claim).is_none(), "{device} was allocated twice: {event}");
            allocations += usize::from(!was_allocated);
        }
    }
    Ok(allocations)
}

/// The lease holder is killed or paused while it hands out devices, of which there are fewer than pods.
fn failovers() -> Result<()> {
    const DEVICES_PER_ROUND: usize = 20;
    let cluster = Cluster::up(&["--masters", "3", "--workers", "1"])?;
    let kubectl = install(&cluster, "gpu")?;
    let since = get(&kubectl, &["deviceclass", "gpu"], ".metadata.resourceVersion")?;
    let pods: Vec<String> = (0..90).map(|index| claimant(&format!("p{index}"), "none")).collect();
    kubectl.apply(&pods.join("\n"))?;
    let mut devices = 0;
    let mut interrupted = 0;
    for signal in ["STOP", "KILL", "STOP", "KILL"] {
        let holder = eventually("a lease holder", TIMEOUT, || cluster.holder())?;
        let pid = cluster.pid(&holder)?.to_string();
        let other =
            cluster.masters()?.into_iter().find(|master| *master != holder).context("another master")?;
        let kubectl = kubectl.at(&other);
        let count =
            |what: &str, path: &str| anyhow::Ok(get(&kubectl, &[what], path)?.split_whitespace().count());
        let before = devices;
        devices += DEVICES_PER_ROUND;
        publish(&kubectl, "gpu", (0..devices).map(|index| json!({"name": format!("d{index}")})).collect())?;
        let seen = eventually("the first allocation", TIMEOUT, || {
            let allocated = count("resourceclaims", "..results[*].device")?;
            ensure!(allocated > before, "none yet");
            Ok(allocated)
        })?;
        Command::new("kill").args(["-s", signal, &pid]).status()?;
        interrupted += usize::from(seen < devices);
        eventually("a pod for each device", TIMEOUT, || {
            let bound = count("pods", ".items[*].spec.nodeName")?;
            ensure!(bound == devices, "{bound} of {devices}");
            Ok(())
        })?;
        if signal == "STOP" {
            Command::new("kill").args(["-s", "CONT", &pid]).status()?;
        }
        cluster.wait_ready(&holder, TIMEOUT)?;
    }
    let watch = format!("/apis/{API}/resourceclaims?watch=1&timeoutSeconds=3&resourceVersion={since}");
    let mut events = kubectl
        .ok(&["get", "--raw", &watch])?
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<Value>, _>>()?;
    let allocations = check_exclusive(&events)?;
    ensure!(allocations == devices, "{allocations} allocations of {devices} devices");
    events.push(json!({"object": {"status": {"allocation": {"devices": {"results": [{"device": "d0"}]}}}}}));
    ensure!(check_exclusive(&events).is_err(), "the checker misses a second allocation");
    note(format!("{allocations} allocations; {interrupted} of 4 faults came in the middle of a round"));
    Ok(())
}

/// With upstream's test driver, which keeps a CDI file for each prepared claim.
fn worker_restart() -> Result<()> {
    let program = upstream::program("dra-test-driver")?;
    let cluster = Cluster::up(ONE_OF_EACH)?;
    let kubectl = install(&cluster, "gpu")?;
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("gpu"))?;
    // The path of a socket must be short.
    std::os::unix::fs::symlink(
        cluster.worker_dir(NODE).join("plugins_registry"),
        dir.path().join("registry"),
    )?;
    let mut command = Command::new(program);
    command.env("KUBECONFIG", cluster.dir().join("admin.kubeconfig")).current_dir(&dir).stderr(Stdio::null());
    command.args([
        "kubelet-plugin",
        "--drivername=gpu",
        "--node-name",
        NODE,
        "--cdi-dir=cdi",
        "--plugin-registration-path=registry",
    ]);
    let mut driver = ChildGuard(command.arg("--datadir").arg(dir.path()).spawn()?);
    let expect_prepared = |expected: usize| {
        eventually(&format!("{expected} prepared claims"), TIMEOUT, || {
            ensure!(fs::read_dir(dir.path().join("cdi"))?.count() == expected);
            Ok(())
        })
    };
    let image = cluster.registry()?;
    for name in ["stays", "goes"] {
        kubectl.apply(&claimant(name, &image))?;
    }
    expect_prepared(2)?;
    if get(&kubectl, &["node", NODE], "..containerRuntimeVersion")?.starts_with("containerd://1.") {
        wait_for_message(&kubectl, "stays", "would ignore CDI device")?;
    }

    cluster.pause(NODE)?;
    kubectl.ok(&["delete", "pod", "goes", "--force"])?;
    cluster.signal(NODE, "KILL")?;
    expect_prepared(1)?;
    kubectl.ok(&["delete", "pod", "stays", "--grace-period=1"])?;
    ensure!(
        fs::read_dir(dir.path().join("cdi"))?.count() == 0,
        "the pod was deleted before its claim was unprepared"
    );

    // A driver that crashes leaves its sockets behind.
    wait_for_value(&kubectl, &["resourceslices"], ".items[*].spec.driver", "gpu")?;
    driver.0.kill()?;
    wait_for_value(&kubectl, &["resourceslices"], ".items[*].spec.driver", "")
}
