//! Nodes whose pods become Ready without running. The counterparts are Kubemark's hollow kubelet and KWOK.
//!
//! A pod's status is written when it starts and when it is deleted. In between, a test may set any other.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, ensure};
use client::Informers;
use client::k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use controllers::Runnable;
use controllers::framework::action::Action;
use controllers::framework::builder::Builder;
use controllers::util::pod::{force_delete, is_finished};
use http::Method;
use jiff::Timestamp;
use master::Loopback;
use serde_json::{Value, json};

/// Reserved for benchmarks (RFC 2544), so a controller that dials a node reaches no real host.
const NODE_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// The shared address space (RFC 6598). It has a /24 for every node, and tests do not choose it for Services.
const POD_NETWORK: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);
const POD_PREFIX: u32 = 10;

pub(crate) fn pod_cidr() -> String {
    format!("{POD_NETWORK}/{POD_PREFIX}")
}

/// Returns the address of each node by its name.
fn nodes(count: u16) -> BTreeMap<String, Ipv4Addr> {
    let node = |number| (format!("node-{number}"), Ipv4Addr::from_bits(NODE_NETWORK.to_bits() + number));
    (1..=u32::from(count)).map(node).collect()
}

/// Creates `count` Nodes that are ready for pods.
pub(crate) async fn register(api: &Loopback, count: u16) -> Result<()> {
    let now = Time(Timestamp::now());
    let size = json!({"cpu": "64", "memory": "256Gi", "ephemeral-storage": "1Ti", "pods": "250"});
    for (name, address) in nodes(count) {
        let node = json!({
            "metadata": {
                "name": name,
                "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"},
            },
            "status": {
                "capacity": size, "allocatable": size,
                "addresses": [{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}],
                "conditions": [{
                    "type": "Ready", "status": "True", "reason": "KubeletReady",
                    "lastHeartbeatTime": now, "lastTransitionTime": now,
                }],
            },
        });
        let status = api.send(Method::POST, "/api/v1/nodes", &node).await;
        ensure!(status.is_success(), "failed to create {name}: {status}");
        // Admission taints a new Node, and the controller that lifts the taint may not run.
        let status = api
            .send(Method::PATCH, &format!("/api/v1/nodes/{name}"), &json!({"spec": {"taints": null}}))
            .await;
        ensure!(status.is_success(), "failed to untaint {name}: {status}");
    }
    Ok(())
}

struct HollowKubelet {
    nodes: BTreeMap<String, Ipv4Addr>,
    /// It survives a rollback, so a restored pod never shares its address with a later one.
    next_address: AtomicU32,
}

/// Creates the controller that acts as the kubelet of all hollow nodes.
pub(crate) fn controller(informers: &Informers, count: u16) -> Runnable {
    let mut builder = Builder::new("hollow-kubelet", informers);
    let pods = builder.primary::<Pod>();
    let kubelet = HollowKubelet { nodes: nodes(count), next_address: AtomicU32::new(1) };
    builder.plan_with(move |key, now| {
        Vec::from_iter(pods.get(key).and_then(|pod| kubelet.next_action(&pod, &Time(now)))).into()
    })
}

impl HollowKubelet {
    fn allocate_address(&self) -> Ipv4Addr {
        let offset = self.next_address.fetch_add(1, Ordering::Relaxed) & (u32::MAX >> POD_PREFIX);
        Ipv4Addr::from_bits(POD_NETWORK.to_bits() + offset)
    }

    fn next_action(&self, pod: &Pod, now: &Time) -> Option<Action> {
        let spec = pod.spec.as_ref()?;
        let host = *self.nodes.get(spec.node_name.as_ref()?)?;
        let status = pod.status.as_ref()?;
        let has_finished = is_finished(pod);
        let status = match pod.metadata.deletion_grace_period_seconds {
            None if has_finished || status.start_time.is_some() => return None,
            None if spec.host_network == Some(true) => running(spec, host, host, now),
            None => running(spec, host, self.allocate_address(), now),
            Some(_) if !has_finished => stopped(spec, now),
            // Only finalizers keep the pod.
            Some(0) => return None,
            Some(_) => return Some(force_delete(pod)),
        };
        Some(report(pod, status, now))
    }
}

/// Returns the patch that sets `status` and the conditions of its phase. It keeps the conditions of other components.
fn report(pod: &Pod, mut status: Value, now: &Time) -> Action {
    let ready = if status["phase"] == "Running" { "True" } else { "False" };
    let own = [
        ("PodReadyToStartContainers", ready),
        ("Initialized", "True"),
        ("Ready", ready),
        ("ContainersReady", ready),
        ("PodScheduled", "True"),
    ];
    let existing = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let others = existing.filter(|condition| own.iter().all(|(name, _)| condition.type_ != *name));
    let updated = own.map(|(name, value)| json!({"type": name, "status": value, "lastTransitionTime": now}));
    status["conditions"] = others.map(|condition| json!(condition)).chain(updated).collect();
    Action::patch_version(pod, "status", json!({"status": status}))
}

fn running(spec: &PodSpec, host: Ipv4Addr, address: Ipv4Addr, now: &Time) -> Value {
    let started = |container| container_status(container, None, now);
    let initialized =
        spec.init_containers.iter().flatten().map(|container| match container.restart_policy.as_deref() {
            Some("Always") => started(container),
            _ => container_status(container, Some(0), now),
        });
    json!({
        "phase": "Running", "startTime": now,
        "hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}],
        "initContainerStatuses": initialized.collect::<Value>(),
        "containerStatuses": spec.containers.iter().map(started).collect::<Value>(),
    })
}

/// A server shuts down cleanly on SIGTERM, whereas the pod of a Job has not done its work.
fn stopped(spec: &PodSpec, now: &Time) -> Value {
    let (phase, exit_code) =
        if spec.restart_policy.as_deref() == Some("Always") { ("Succeeded", 0) } else { ("Failed", 143) };
    let containers =
        spec.containers.iter().map(|container| container_status(container, Some(exit_code), now));
    json!({"phase": phase, "containerStatuses": containers.collect::<Value>()})
}

fn container_status(container: &Container, exit_code: Option<u8>, now: &Time) -> Value {
    let state = match exit_code {
        None => json!({"running": {"startedAt": now}}),
        Some(0) => json!({"terminated": {"exitCode": 0, "reason": "Completed", "finishedAt": now}}),
        Some(code) => json!({"terminated": {"exitCode": code, "reason": "Error", "finishedAt": now}}),
    };
    json!({
        "name": container.name, "image": container.image, "imageID": "", "restartCount": 0,
        "ready": exit_code.is_none(), "started": exit_code.is_none(), "state": state,
    })
}
