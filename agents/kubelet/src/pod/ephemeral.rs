//! Ephemeral containers (KEP-277), which `kubectl debug` adds to a running pod. They start once in the pod's
//! sandbox, are never restarted, and do not affect the pod's phase.

use client::k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

/// Returns a pod's ephemeral containers.
pub(crate) fn of(spec: &PodSpec) -> &[EphemeralContainer] {
    spec.ephemeral_containers.as_deref().unwrap_or_default()
}

/// Converts an ephemeral container to a regular container spec, omitting the fields that it may not set
/// (ports, probes, hooks and resources).
pub(crate) fn as_container(ephemeral: &EphemeralContainer) -> Container {
    let own = ephemeral.clone();
    Container {
        name: own.name,
        image: own.image,
        image_pull_policy: own.image_pull_policy,
        command: own.command,
        args: own.args,
        working_dir: own.working_dir,
        env: own.env,
        env_from: own.env_from,
        volume_mounts: own.volume_mounts,
        volume_devices: own.volume_devices,
        security_context: own.security_context,
        stdin: own.stdin,
        stdin_once: own.stdin_once,
        tty: own.tty,
        termination_message_path: own.termination_message_path,
        termination_message_policy: own.termination_message_policy,
        restart_policy: Some("Never".to_owned()),
        ..Container::default()
    }
}
