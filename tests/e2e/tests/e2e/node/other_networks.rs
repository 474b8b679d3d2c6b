//! A worker on a host that has, or gets, another pod network.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary::run;
use e2e::{Kubectl, eventually};
use serde_json::{Value, json};

use super::{READY, Site};
use crate::fixtures::{TIMEOUT, create_namespace, pod, wait_for_event, wait_for_value};

const OTHER_CONFIGURATION: &str = "/etc/cni/net.d/10-other.conflist";

pub(super) fn never_mix() -> Result<()> {
    Site::new()?.run(|site| {
        let kubectl = create_namespace(&site.start_master(&[])?, "networks")?;
        foreign_bridge_is_left_alone(site)?;
        built_in_network_is_replaced(site, &kubectl)
    })
}

fn ip(site: &Site, host: usize, args: &str) -> Result<String> {
    run(Command::new("ip").args(["-n", site.hosts[host].netns()]).args(args.split(' ')))?.ok()
}

fn wait_for_log(site: &Site, text: &str) -> Result<()> {
    eventually(&format!("the log says {text:?}"), TIMEOUT, || {
        ensure!(fs::read_to_string(site.path("log"))?.contains(text));
        Ok(())
    })
}

fn foreign_bridge_is_left_alone(site: &mut Site) -> Result<()> {
    ip(site, 1, "link add cni0 type bridge")?;
    ip(site, 1, "address add 10.85.0.1/16 dev cni0")?;
    site.start_worker()?;
    let mut worker = site.processes[1].take().context("the worker was not started")?;
    eventually("the worker exits", TIMEOUT, || worker.0.try_wait()?.context("it is running"))?;
    wait_for_log(site, "ip link delete cni0")?;
    site.tear_down(1)?;
    let addresses = ip(site, 1, "address show cni0")?;
    ensure!(addresses.contains("10.85.0.1/16"), "{addresses}");
    Ok(())
}

/// Keeps the network namespaces that any process has open from ending, as a connection that is closing does.
fn hold_network_namespaces() -> Result<Vec<File>> {
    let mut held = Vec::new();
    for process in fs::read_dir("/proc")? {
        // Not every entry is a process, and processes come and go.
        let Ok(descriptors) = fs::read_dir(process?.path().join("fd")) else { continue };
        let paths: Vec<_> = descriptors.flatten().map(|descriptor| descriptor.path()).collect();
        for path in paths {
            if fs::read_link(&path).is_ok_and(|target| target.to_string_lossy().starts_with("net:")) {
                held.extend(File::open(path).ok());
            }
        }
    }
    Ok(held)
}

/// The operator changes the setting first, and runs the teardown only when the worker asks for it.
fn built_in_network_is_replaced(site: &mut Site, kubectl: &Kubectl) -> Result<()> {
    let manifest = pod("p", &site.registry.image(), &["sleep", "3600"], &json!({"nodeName": "a"}));
    // With a grace period, the deletion waits for the worker.
    let delete_pod = || kubectl.ok(&["delete", "pod", "p", "--grace-period=1", "--timeout=120s"]);
    kubectl.apply(&manifest)?;
    wait_for_value(kubectl, &["pod", "p"], READY, "True")?;
    eventually("the probe pods are attached", TIMEOUT, || ip(site, 0, "link show xebec-probe1"))?;
    let _namespaces = hold_network_namespaces()?;
    site.stop(0)?;
    let mut settings: Value = serde_json::from_slice(&fs::read(site.path("config.yaml"))?)?;
    settings["disable"] = json!("cni");
    fs::write(site.path("config.yaml"), settings.to_string())?;
    site.spawn_master(&[])?;
    wait_for_log(site, "still has the built-in pod network")?;
    site.tear_down(0)?;
    let links = ip(site, 0, "link show")?;
    ensure!(
        !links.contains("cni0") && !links.contains("xebec-probe"),
        "the teardown has left links: {links}"
    );

    site.spawn_master(&[])?;
    wait_for_event(kubectl, "Pod", "NetworkNotReady")?;
    delete_pod()?;

    // Like Flannel, this network has a bridge of the same name in the cluster's range, and needs the standard plugins.
    let ipam =
        json!({"type": "static", "addresses": [{"address": "10.244.99.2/24", "gateway": "10.244.99.1"}]});
    let plugin = json!({"type": "bridge", "isGateway": true, "ipam": ipam});
    let network = json!({"cniVersion": "0.4.0", "name": "other", "plugins": [plugin]});
    fs::write(OTHER_CONFIGURATION, network.to_string())?;
    kubectl.apply(&manifest)?;
    wait_for_value(kubectl, &["pod", "p"], ".status.podIP", "10.244.99.2")?;

    site.stop(0)?;
    site.start_master(&[])?;
    // Only a worker that has accepted the other network's bridge completes the deletion.
    delete_pod()?;
    fs::remove_file(OTHER_CONFIGURATION)?;
    site.tear_down(0)?;
    ensure!(ip(site, 0, "link show")?.contains("cni0"), "the teardown has removed another network's bridge");
    ensure!(!Path::new("/opt/cni/bin/bridge").exists(), "the teardown has left the links to the plugins");
    Ok(())
}
