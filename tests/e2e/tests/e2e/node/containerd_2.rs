//! What needs containerd 2: user namespaces, recursive read-only mounts and CDI devices.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, eventually, note, programs};
use serde_json::{Value, json};
use testbed::process::ChildGuard;

use super::{READY, Site};
use crate::fixtures::{TIMEOUT, create_namespace, get, pod, wait_for_value};

pub(super) fn features() -> Result<()> {
    Site::new()?.run(|site| {
        for program in fs::read_dir(programs::install("containerd-2", &[])?.join("bin"))? {
            let program = program?;
            symlink(program.path(), site.path("bin").join(program.file_name()))?;
        }
        let drop_in =
            format!("[plugins.'io.containerd.grpc.v1.cri']\ncdi_spec_dirs = [{:?}]", site.path("cdi"));
        fs::write(site.path("drop-ins/cdi.toml"), drop_in)?;
        fs::create_dir(site.path("cdi"))?;
        let kubectl = create_namespace(&site.start_master(&[])?, "features")?;
        note(get(&kubectl, &["node", "a"], ".status.nodeInfo.containerRuntimeVersion")?);
        let features = get(&kubectl, &["node", "a"], ".status.runtimeHandlers[0].features")?;
        ensure!(features == r#"{"recursiveReadOnlyMounts":true,"userNamespaces":true}"#, "{features}");
        recursive_read_only_mounts(site, &kubectl)?;
        cdi_device_of_a_plugin_on_the_host(site, &kubectl)?;
        user_namespaces(site, &kubectl)?;
        kubectl.ok(&["delete", "pods", "--all", "--grace-period=1", "--timeout=60s"])?;
        let links = || {
            ["device-plugins", "plugins"].map(|name| Path::new("/var/lib/kubelet").join(name).is_symlink())
        };
        ensure!(links() == [true; 2], "a link is missing");
        site.tear_down(0)?;
        ensure!(links() == [false; 2], "a link was left behind");
        Ok(())
    })
}

/// Runs a pod with these fields, whose container exits on SIGTERM.
fn start(site: &Site, kubectl: &Kubectl, name: &str, mut spec: Value, mut container: Value) -> Result<()> {
    container["name"] = json!("c");
    container["image"] = json!(site.registry.image());
    container["command"] = json!(["sh", "-c", "trap exit TERM; sleep 1d & wait"]);
    spec["containers"] = json!([container]);
    kubectl.apply(&pod(name, "", &[], &spec))?;
    wait_for_value(kubectl, &["pod", name], READY, "True")
        .with_context(|| kubectl.ok(&["events"]).unwrap_or_default())
}

fn run(kubectl: &Kubectl, pod: &str, script: &str) -> Result<String> {
    kubectl.ok(&["exec", pod, "--", "sh", "-ec", script])
}

fn recursive_read_only_mounts(site: &Site, kubectl: &Kubectl) -> Result<()> {
    let mounts = ["Disabled", "Enabled", "IfPossible"]
        .map(|mode| json!({"name": "dev", "mountPath": format!("/{mode}"), "readOnly": true, "recursiveReadOnly": mode}));
    let spec = json!({"volumes": [{"name": "dev", "hostPath": {"path": "/dev"}}]});
    start(site, kubectl, "mounts", spec, json!({"volumeMounts": mounts}))?;
    let writable =
        run(kubectl, "mounts", "for dir in /[A-Z]*/shm; do if touch $dir; then echo $dir; fi; done")?;
    ensure!(writable == "/Disabled/shm\n", "{writable}");
    let reported = ".status.containerStatuses[0].volumeMounts[0:3].recursiveReadOnly";
    wait_for_value(kubectl, &["pod", "mounts"], reported, "Disabled Enabled Enabled")
}

fn cdi_device_of_a_plugin_on_the_host(site: &Site, kubectl: &Kubectl) -> Result<()> {
    let device = json!({"name": "all", "containerEdits": {"env": ["CDI=injected"]}});
    let spec = json!({"cdiVersion": "0.5.0", "kind": "example.com/gpu", "devices": [device]});
    fs::write(site.path("cdi/gpu.json"), spec.to_string())?;
    fs::write(site.path("cdi/cdi"), "")?;
    let mut command = Command::new(e2e::upstream::program("device-plugin")?);
    let _plugin = ChildGuard(command.args(["example.com/gpu", "kubelet"]).arg(site.path("cdi")).spawn()?);
    start(site, kubectl, "cdi", json!({}), json!({"resources": {"limits": {"example.com/gpu": "1"}}}))?;
    ensure!(run(kubectl, "cdi", "echo $GPU $CDI")? == "d injected\n");
    Ok(())
}

fn user_namespaces(site: &mut Site, kubectl: &Kubectl) -> Result<()> {
    // The pod's root need not be able to reach the worker's directory.
    fs::set_permissions(site.path("a"), fs::Permissions::from_mode(0o700))?;
    let volumes = json!([
        {"name": "host", "hostPath": {"path": site.path("data"), "type": "DirectoryOrCreate"}},
        {"name": "empty", "emptyDir": {}},
    ]);
    let spec = json!({"hostUsers": false, "volumes": volumes});
    let mounts = json!({"volumeMounts": [{"name": "host", "mountPath": "/host"}, {"name": "empty", "mountPath": "/empty", "subPath": "a"}]});
    let root_of = |pod: &str| -> Result<u32> {
        let map = eventually("the pod responds", TIMEOUT, || run(kubectl, pod, "cat /proc/self/uid_map"))?;
        Ok(map.split_whitespace().nth(1).context("no mapping")?.parse()?)
    };
    start(site, kubectl, "first", spec.clone(), mounts.clone())?;
    let first = root_of("first")?;
    run(kubectl, "first", "touch /file /empty/file /host/file; cat /var/run/secrets/*/serviceaccount/token")?;
    ensure!(first != 0 && site.path("data/file").metadata()?.uid() == 0);

    site.stop(0)?;
    site.start_master(&[])?;
    start(site, kubectl, "second", spec, mounts)?;
    ensure!(root_of("second")?.abs_diff(first) >= 65536);
    kubectl.run(&["exec", "first", "--", "kill", "1"])?;
    wait_for_value(kubectl, &["pod", "first"], "..restartCount} {..ready", "1 true")?;
    ensure!(root_of("first")? == first);
    Ok(())
}
