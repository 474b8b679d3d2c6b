//! Accessors for a pod's containers and phase.

use std::borrow::Cow;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{
    Container as Spec, ContainerStatus, Pod, PodSpec, PodStatus, Volume, VolumeMount,
};
pub(crate) use client::pod_resources::is_finished as is_terminal;

use crate::pod::ephemeral;
use crate::pod::identity::{is_static, mirrored};

/// Pods at or above this priority are exempt from node-pressure eviction.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Iterates over a pod's init containers, then its regular containers.
pub(crate) fn all_containers(spec: &PodSpec) -> impl Iterator<Item = &Spec> {
    spec.init_containers.iter().flatten().chain(&spec.containers)
}

/// Finds an init, regular or ephemeral container by name.
pub(crate) fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Spec>> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    let default = all_containers(spec).find(|container| container.name == name).map(Cow::Borrowed);
    default.or_else(|| {
        let found = ephemeral::of(spec).iter().find(|container| container.name == name)?;
        Some(Cow::Owned(ephemeral::as_container(found)))
    })
}

/// Returns whether an init container is a sidecar (KEP-753).
pub(crate) fn is_sidecar(spec: &Spec) -> bool {
    spec.restart_policy.as_deref() == Some("Always")
}

/// Returns the absolute path of a mount in its container. The API allows a relative one, which runtimes do not.
pub(crate) fn mount_path(mount: &VolumeMount) -> String {
    format!("/{}", mount.mount_path.strip_prefix('/').unwrap_or(&mount.mount_path))
}

/// Returns the group that is to own the pod's volumes.
pub(crate) fn fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(pod.spec.as_ref()?.security_context.as_ref()?.fs_group?).ok()
}

/// Returns the name of the pod's ServiceAccount.
pub(crate) fn service_account(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default")
}

/// Returns whether a pod is exempt from eviction: a static pod, or one with a system-critical priority.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    is_static(pod) || mirrored(pod).is_some() || priority >= Some(CRITICAL_PRIORITY)
}

/// Returns the time that a pod's containers get to stop.
pub(crate) fn grace_period(pod: &Pod) -> Duration {
    let seconds = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    Duration::from_secs(seconds.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or(30))
}

/// Returns the volumes that a pod declares.
pub(crate) fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

/// Returns the statuses of a pod's main and init containers.
pub(crate) fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
}
