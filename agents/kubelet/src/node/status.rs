//! Pure functions that build the Node object and its status, the counterpart of `pkg/kubelet/nodestatus`.

use std::collections::{BTreeMap, BTreeSet};

use client::k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, NodeSystemInfo, Taint,
};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use client::load_balancer::{EXTERNAL_ANNOTATION, UNINITIALIZED_TAINT};
use client::volume_claims::LOCAL_PATH_DIR;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use serde_json::{Value, json};

use crate::config::KubeletConfig;
use crate::cri::{CriError, Readiness};
use crate::eviction::thresholds::Pressure;
use crate::host::MachineInfo;
use crate::node::machine::NodeResources;
use crate::node::routes::LINK_ANNOTATION;

/// Maximum number of images in the status, largest first, as upstream.
const IMAGES_MAX: usize = 50;
/// Upstream's scheduler places a pod that uses one of these only on a node that declares it (KEP-5328). Sorted.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// Builds the Node to register, initially not ready.
pub(crate) fn object(
    config: &KubeletConfig,
    machine: &MachineInfo,
    allocatable: NodeResources,
    now: Timestamp,
) -> Node {
    let mut labels = config.node_labels.clone();
    for (key, value) in [
        ("beta.kubernetes.io/arch", machine.architecture),
        ("beta.kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", machine.architecture),
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
    ] {
        labels.insert(key.to_owned(), value.to_owned());
    }
    let unchecked = "container runtime status check may not have completed yet".to_owned();
    let starting = NodeObservation::idle(Readiness { runtime: Some(unchecked), ..Readiness::default() });
    let mut annotations = BTreeMap::new();
    if config.has_local_path {
        annotations.insert(LOCAL_PATH_DIR.to_owned(), config.local_path_dir.display().to_string());
    }
    annotations.extend(config.link_subnet.map(|subnet| (LINK_ANNOTATION.to_owned(), subnet.to_string())));
    let mut taints = config.node_taints.clone();
    if config.has_external_cloud_provider {
        annotations.insert("alpha.kubernetes.io/provided-node-ip".to_owned(), config.node_ip.to_string());
        annotations.insert(EXTERNAL_ANNOTATION.to_owned(), "true".to_owned());
        let (key, value) = (UNINITIALIZED_TAINT.to_owned(), Some("true".to_owned()));
        taints.push(Taint { key, value, effect: "NoSchedule".to_owned(), time_added: None });
    }
    Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(taints).filter(|taints| !taints.is_empty()),
            provider_id: config.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(status(config, machine, allocatable, &starting, &NodeStatus::default(), now)),
    }
}

/// The dynamic inputs of the node status.
pub(crate) struct NodeObservation {
    /// Runtime readiness, or the error if the runtime is down.
    pub(crate) readiness: Result<Readiness, CriError>,
    pub(crate) images: Vec<cri::Image>,
    /// Active pressure conditions.
    pub(crate) pressures: BTreeSet<Pressure>,
    pub(crate) is_shutting_down: bool,
    /// The conditions of the continuous checks.
    pub(crate) problems: Vec<problem_detector::Condition>,
}

impl NodeObservation {
    /// Describes a node without images, pressure or problems.
    pub(crate) fn idle(readiness: Readiness) -> NodeObservation {
        let (images, pressures, problems) = Default::default();
        NodeObservation { readiness: Ok(readiness), images, pressures, is_shutting_down: false, problems }
    }
}

/// Builds the current status. Unchanged conditions keep their transition times from `old`.
pub(crate) fn status(
    config: &KubeletConfig,
    machine: &MachineInfo,
    allocatable: NodeResources,
    seen: &NodeObservation,
    old: &NodeStatus,
    now: Timestamp,
) -> NodeStatus {
    let address = |kind: &str, address: String| NodeAddress { type_: kind.to_owned(), address };
    let mut addresses = vec![address("InternalIP", config.node_ip.to_string())];
    if let Some(external_ip) = config.external_ip {
        addresses.push(address("ExternalIP", external_ip.to_string()));
    }
    addresses.push(address("Hostname", config.node_name.clone()));
    NodeStatus {
        addresses: Some(addresses),
        capacity: Some(resources(
            config,
            machine.unreserved(NodeResources::default()),
            &format!("{}Ki", machine.storage_bytes / 1024),
        )),
        allocatable: Some(resources(config, allocatable, &allocatable.storage_bytes.to_string())),
        conditions: Some(conditions(seen, old, now)),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(config.server.port) }),
        }),
        node_info: Some(NodeSystemInfo {
            architecture: machine.architecture.to_owned(),
            boot_id: machine.boot_id.clone(),
            container_runtime_version: machine.runtime.clone(),
            kernel_version: machine.kernel.clone(),
            kube_proxy_version: String::new(),
            kubelet_version: format!("v1.{}.0", client::version::KUBERNETES_MINOR),
            machine_id: machine.machine_id.clone(),
            operating_system: "linux".to_owned(),
            os_image: machine.os_image.clone(),
            system_uuid: machine.system_uuid.clone(),
            ..NodeSystemInfo::default()
        }),
        runtime_handlers: seen.readiness.as_ref().ok().map(runtime_handlers),
        features: seen
            .readiness
            .as_ref()
            .ok()
            .map(|runtime| NodeFeatures { supplemental_groups_policy: Some(runtime.has_strict_groups) }),
        declared_features: Some(DECLARED_FEATURES.map(str::to_owned).into()),
        images: Some(image_list(&seen.images)),
        ..NodeStatus::default()
    }
}

/// Copies extended resources that were patched into the `published` capacity to allocatable.
pub(crate) fn add_extended_resources(status: &mut NodeStatus, published: &NodeStatus) {
    let mut added = published.capacity.clone().unwrap_or_default();
    added.retain(|name, _| status.capacity.as_ref().is_none_or(|own| !own.contains_key(name)));
    status.allocatable.get_or_insert_default().extend(added);
}

/// Builds the patch from `published` to `status`, deleting allocatable resources that no longer exist.
pub(crate) fn patch(status: &NodeStatus, published: &NodeStatus) -> Value {
    let mut patch = json!({ "status": status });
    for name in published.allocatable.iter().flat_map(BTreeMap::keys) {
        if status.allocatable.as_ref().is_none_or(|offered| !offered.contains_key(name)) {
            patch["status"]["allocatable"][name] = Value::Null;
        }
    }
    patch
}

/// Returns whether two statuses are equal, ignoring heartbeat times.
pub(crate) fn is_same(a: &NodeStatus, b: &NodeStatus) -> bool {
    let still = |status: &NodeStatus| {
        let mut status = status.clone();
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };
    still(a) == still(b)
}

/// Returns whether every condition in `status` has the same value in `published`.
pub(crate) fn has_same_conditions(published: &NodeStatus, status: &NodeStatus) -> bool {
    let is_published = |condition: &NodeCondition| {
        let mut published = published.conditions.iter().flatten();
        published.any(|published| published.type_ == condition.type_ && published.status == condition.status)
    };
    status.conditions.iter().flatten().all(is_published)
}

pub(crate) fn is_ready(status: &NodeStatus) -> bool {
    let conditions = status.conditions.as_deref().unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn resources(config: &KubeletConfig, offered: NodeResources, storage: &str) -> BTreeMap<String, Quantity> {
    let milli = offered.cpu_milli;
    let cpu = if milli % 1000 == 0 { (milli / 1000).to_string() } else { format!("{milli}m") };
    BTreeMap::from([
        ("cpu".to_owned(), Quantity(cpu)),
        ("memory".to_owned(), Quantity(format!("{}Ki", offered.memory_bytes / 1024))),
        ("ephemeral-storage".to_owned(), Quantity(storage.to_owned())),
        ("pods".to_owned(), Quantity(config.pods_max.to_string())),
    ])
}

fn conditions(seen: &NodeObservation, old: &NodeStatus, now: Timestamp) -> Vec<NodeCondition> {
    let condition = |kind: &str, status: &str, reason: &str, message: String| {
        let before = old.conditions.iter().flatten().find(|condition| condition.type_ == kind);
        let since =
            before.filter(|before| before.status == status).and_then(|b| b.last_transition_time.clone());
        NodeCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_heartbeat_time: Some(Time(now)),
            last_transition_time: since.or(Some(Time(now))),
        }
    };
    let failure = match &seen.readiness {
        _ if seen.is_shutting_down => Some("node is shutting down".to_owned()),
        Err(error) => Some(format!("container runtime is down: {error}")),
        Ok(Readiness { runtime: Some(why), .. }) => Some(format!("container runtime not ready: {why}")),
        Ok(Readiness { network: Some(why), .. }) => {
            Some(format!("container runtime network not ready: {why}"))
        }
        Ok(Readiness { runtime: None, network: None, .. }) => None,
    };
    let ready = match failure {
        None => condition("Ready", "True", "KubeletReady", "kubelet is posting ready status".to_owned()),
        Some(why) => condition("Ready", "False", "KubeletNotReady", why),
    };
    let pressure = |pressure: Pressure, bad: (&str, &str), good: (&str, &str)| {
        let is_bad = seen.pressures.contains(&pressure);
        let (reason, message) = if is_bad { bad } else { good };
        condition(pressure.condition(), if is_bad { "True" } else { "False" }, reason, message.to_owned())
    };
    let mut all = vec![
        pressure(
            Pressure::Memory,
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
            ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ),
        pressure(
            Pressure::Disk,
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ),
        pressure(
            Pressure::Pid,
            ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
            ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ),
    ];
    for found in &seen.problems {
        let status = if found.is_problem { "True" } else { "False" };
        all.push(condition(found.kind, status, &found.reason, found.message.clone()));
    }
    // Scripts take the last condition for this one.
    all.push(ready);
    all
}

fn runtime_handlers(readiness: &Readiness) -> Vec<NodeRuntimeHandler> {
    let handlers = readiness.handlers.iter().map(|(name, features)| NodeRuntimeHandler {
        name: Some(name.clone()),
        features: Some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(features.recursive_read_only_mounts),
            user_namespaces: Some(features.user_namespaces),
        }),
    });
    handlers.collect()
}

fn image_list(images: &[cri::Image]) -> Vec<ContainerImage> {
    let mut images: Vec<&cri::Image> = images.iter().collect();
    images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let entry = |image: &&cri::Image| ContainerImage {
        names: Some(image.repo_digests.iter().chain(&image.repo_tags).cloned().collect()),
        size_bytes: i64::try_from(image.size).ok(),
    };
    images.iter().take(IMAGES_MAX).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_resources_are_allocatable_until_removed() {
        let parse = |value: Value| serde_json::from_value::<NodeStatus>(value).expect("valid status");
        let check = |published: Value, expected: Value| {
            let own = json!({ "capacity": { "cpu": "2" }, "allocatable": { "cpu": "1" } });
            let (mut status, published) = (parse(own), parse(published));
            add_extended_resources(&mut status, &published);
            assert_eq!(patch(&status, &published)["status"]["allocatable"], expected);
        };
        check(json!({}), json!({ "cpu": "1" }));
        let added = json!({ "cpu": "2", "example.com/dongle": "4" });
        check(json!({ "capacity": added }), json!({ "cpu": "1", "example.com/dongle": "4" }));
        let left = json!({ "cpu": "1", "example.com/dongle": "4" });
        check(json!({ "allocatable": left }), json!({ "cpu": "1", "example.com/dongle": null }));
    }
}
