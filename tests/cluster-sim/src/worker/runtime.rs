//! A container runtime that keeps containerd's books and executes nothing. Every image exists.
//!
//! Each call takes a seeded time and has its effect at the end. A start that was requested in time can therefore arrive
//! after the fence has sealed its cgroup, as it can with a slow containerd.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use component_base::env;
use k8s_cri::v1::{self as cri, ContainerState, NamespaceMode, PodSandboxState};
use kubelet::{Cri, CriError, ExecOutput, Readiness};
use parking_lot::MutexGuard;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::containers::{Container, ContainerRun, Containers, KILLED, Sandbox};
use super::kernel::Kernel;
use crate::world;

/// The duration of a call that only reads.
const READ_MILLIS: Range<u64> = 1..4;
/// The duration of a call that changes a container, and the time that a container takes to obey SIGTERM.
const CONTAINER_MILLIS: Range<u64> = 10..120;
/// The duration of a call that would run the CNI plugins.
const SANDBOX_MILLIS: Range<u64> = 40..300;
const PULL_MILLIS: Range<u64> = 100..900;
/// The lifetime of a container that runs to completion.
const WORK_MILLIS: Range<u64> = 100..2000;
/// The share of containers that use their whole grace period.
const IGNORES_SIGTERM: f64 = 0.15;
const FORK_REFUSED: &str = "fork: resource temporarily unavailable";

/// The runtime of one machine.
pub(super) struct Runtime(pub(super) Arc<Kernel>);

impl Runtime {
    /// Lets the duration of a call pass, and returns the state on which it acts.
    async fn after(&self, millis: Range<u64>) -> MutexGuard<'_, Containers> {
        sleep(draw(millis)).await;
        self.0.containers()
    }
}

#[async_trait]
impl Cri for Runtime {
    async fn version(&self) -> Result<cri::VersionResponse, CriError> {
        Ok(cri::VersionResponse {
            runtime_name: "simulated".to_owned(),
            runtime_version: "1".to_owned(),
            ..Default::default()
        })
    }

    async fn ready(&self) -> Result<Readiness, CriError> {
        let mut readiness = Readiness { has_strict_groups: true, ..Readiness::default() };
        let features =
            cri::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        readiness.handlers.insert(String::new(), features);
        if self.after(READ_MILLIS).await.pod_cidr.is_none() {
            readiness.network = Some("NetworkPluginNotReady: the node has no pod CIDR".to_owned());
        }
        Ok(readiness)
    }

    async fn sandboxes(&self, labels: &[(&str, &str)]) -> Result<Vec<cri::PodSandbox>, CriError> {
        let state = self.after(READ_MILLIS).await;
        let all = state.sandboxes.values().map(|sandbox| &sandbox.listed);
        Ok(all.filter(|sandbox| has_labels(&sandbox.labels, labels)).cloned().collect())
    }

    async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatusResponse, CriError> {
        let state = self.after(READ_MILLIS).await;
        let sandbox = state.sandboxes.get(id).ok_or_else(|| not_found(id))?;
        let status = cri::PodSandboxStatus {
            id: id.to_owned(),
            state: sandbox.listed.state,
            network: sandbox
                .ip
                .map(|ip| cri::PodSandboxNetworkStatus { ip: ip.to_string(), ..Default::default() }),
            ..Default::default()
        };
        Ok(cri::PodSandboxStatusResponse { status: Some(status), ..Default::default() })
    }

    async fn run_sandbox(&self, config: cri::PodSandboxConfig, _handler: String) -> Result<String, CriError> {
        let mut state = self.after(SANDBOX_MILLIS).await;
        let pod_uid = config.metadata.clone().unwrap_or_default().uid;
        if state.sandboxes.values().any(|sandbox| sandbox.listed.metadata == config.metadata) {
            return Err(failure("failed to reserve the sandbox name: another sandbox has this attempt"));
        }
        if state.is_sealed(&pod_uid) {
            return Err(failure(FORK_REFUSED));
        }
        let namespaces = config.linux.and_then(|linux| linux.security_context?.namespace_options);
        let ip = match namespaces.unwrap_or_default().network() {
            NamespaceMode::Node => None,
            _ => Some(state.allocate_ip().ok_or_else(|| failure("the node has no free pod address"))?),
        };
        let id = new_id();
        let listed = cri::PodSandbox {
            id: id.clone(),
            metadata: config.metadata,
            state: PodSandboxState::SandboxReady.into(),
            created_at: wall_nanos(),
            labels: config.labels,
            ..Default::default()
        };
        state.sandbox_history.push(pod_uid.clone());
        state.sandboxes.insert(id.clone(), Sandbox { pod_uid, listed, ip });
        Ok(id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<(), CriError> {
        let mut state = self.after(SANDBOX_MILLIS).await;
        state.kill_sandboxes(KILLED, |sandbox| sandbox.listed.id == id);
        if let Some(sandbox) = state.sandboxes.get_mut(id) {
            sandbox.ip = None;
        }
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), CriError> {
        let mut state = self.after(CONTAINER_MILLIS).await;
        state.kill_sandboxes(KILLED, |sandbox| sandbox.listed.id == id);
        state.by_id.retain(|_, container| container.sandbox != id);
        state.sandboxes.remove(id);
        Ok(())
    }

    async fn containers(&self, labels: &[(&str, &str)]) -> Result<Vec<cri::Container>, CriError> {
        let state = self.after(READ_MILLIS).await;
        let selected = state.by_id.values().filter(|container| has_labels(&container.status.labels, labels));
        let listed = selected.map(|Container { sandbox, status, .. }| cri::Container {
            id: status.id.clone(),
            pod_sandbox_id: sandbox.clone(),
            state: status.state,
            created_at: status.created_at,
            labels: status.labels.clone(),
            ..Default::default()
        });
        Ok(listed.collect())
    }

    async fn container_status(&self, id: &str) -> Result<Option<cri::ContainerStatus>, CriError> {
        let mut state = self.after(READ_MILLIS).await;
        let Some(Container { status, .. }) = state.by_id.get_mut(id) else { return Ok(None) };
        if status.state() == ContainerState::ContainerExited && status.finished_at == 0 {
            status.finished_at = wall_nanos();
        }
        Ok(Some(status.clone()))
    }

    async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String, CriError> {
        let mut state = self.after(CONTAINER_MILLIS).await;
        if !state.sandboxes.get(sandbox).ok_or_else(|| not_found(sandbox))?.is_ready() {
            return Err(failure("the sandbox is not running"));
        }
        // The labels name the pod.
        let has_same_name = |other: &Container| {
            other.status.metadata == config.metadata && other.status.labels == config.labels
        };
        if state.by_id.values().any(has_same_name) {
            return Err(failure("failed to reserve the container name: another container has this attempt"));
        }
        let id = new_id();
        let status = cri::ContainerStatus {
            id: id.clone(),
            metadata: config.metadata,
            state: ContainerState::ContainerCreated.into(),
            created_at: wall_nanos(),
            image_ref: config.image.clone().unwrap_or_default().image,
            image: config.image,
            labels: config.labels,
            annotations: config.annotations,
            mounts: config.mounts,
            log_path: format!("{}/{}", sandbox_config.log_directory, config.log_path),
            ..Default::default()
        };
        let ignores_sigterm = env::rng().f64() < IGNORES_SIGTERM;
        let container =
            Container { sandbox: sandbox.to_owned(), status, run: None, exits_at: None, ignores_sigterm };
        state.by_id.insert(id.clone(), container);
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<(), CriError> {
        let state = &mut *self.after(CONTAINER_MILLIS).await;
        let container = state.by_id.get_mut(id).ok_or_else(|| not_found(id))?;
        let status = &mut container.status;
        if status.state() != ContainerState::ContainerCreated {
            return Err(failure("the container has been started before"));
        }
        let sandbox = &state.sandboxes[&container.sandbox];
        let cgroup = match state.cgroups.get(&sandbox.pod_uid) {
            Some(cgroup) if cgroup.is_sealed => return Err(fail_start(status, FORK_REFUSED)),
            Some(cgroup) if sandbox.is_ready() => cgroup,
            _ => return Err(fail_start(status, "the sandbox is not running")),
        };
        status.set_state(ContainerState::ContainerRunning);
        status.started_at = wall_nanos();
        let pod = sandbox.listed.metadata.clone().unwrap_or_default();
        let name = status.metadata.clone().unwrap_or_default().name;
        container.run = Some(state.runs.len());
        state.runs.push(ContainerRun {
            host: self.0.host.name().to_owned(),
            namespace: pod.namespace,
            pod: pod.name,
            uid: pod.uid,
            container: name.clone(),
            labels: sandbox.listed.labels.clone().into_iter().collect(),
            ip: sandbox.ip.map(Into::into),
            volumes: status
                .mounts
                .iter()
                .map(|mount| self.0.mount_source(Path::new(&mount.host_path)))
                .collect(),
            started: world::now(),
            ended: None,
            was_killed_by_fence: false,
        });
        if cgroup.completing.contains(&name) {
            state.exit_after(id, draw(WORK_MILLIS));
        }
        Ok(())
    }

    async fn update_container(
        &self,
        id: &str,
        resources: cri::LinuxContainerResources,
    ) -> Result<(), CriError> {
        let mut state = self.after(CONTAINER_MILLIS).await;
        let container = state.by_id.get_mut(id).ok_or_else(|| not_found(id))?;
        container.status.resources = Some(cri::ContainerResources { linux: Some(resources), windows: None });
        Ok(())
    }

    async fn stop_container(&self, id: &str, grace: Duration) -> Result<(), CriError> {
        let obeys =
            self.after(READ_MILLIS).await.by_id.get(id).is_some_and(|container| !container.ignores_sigterm);
        if obeys {
            self.0.containers().exit_after(id, draw(CONTAINER_MILLIS));
        }
        let exited = async {
            while self.0.containers().is_running(id) {
                sleep(draw(CONTAINER_MILLIS)).await;
            }
        };
        if timeout(grace, exited).await.is_err() {
            self.0.containers().kill_container(id);
        }
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<(), CriError> {
        let mut state = self.after(CONTAINER_MILLIS).await;
        state.kill_container(id);
        state.by_id.remove(id);
        Ok(())
    }

    async fn exec(&self, id: &str, _command: Vec<String>, _limit: Duration) -> Result<ExecOutput, CriError> {
        if !self.after(CONTAINER_MILLIS).await.is_running(id) {
            return Err(failure("the container is not running"));
        }
        Ok(ExecOutput { exit_code: 0, output: String::new() })
    }

    async fn image(&self, name: &str) -> Result<Option<cri::Image>, CriError> {
        Ok(self.after(READ_MILLIS).await.images.contains(name).then(|| image(name)))
    }

    async fn images(&self) -> Result<Vec<cri::Image>, CriError> {
        Ok(self.after(READ_MILLIS).await.images.iter().map(|name| image(name)).collect())
    }

    async fn pull(
        &self,
        name: &str,
        _auth: Option<cri::AuthConfig>,
        _sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String, CriError> {
        self.after(PULL_MILLIS).await.images.insert(name.to_owned());
        Ok(name.to_owned())
    }

    /// Simulated containers use no resources.
    async fn stats(&self) -> Result<Vec<cri::ContainerStats>, CriError> {
        Ok(Vec::new())
    }

    async fn watch_exits(&self, exits: &Notify) {
        let changed = self.0.containers().changed.clone();
        loop {
            let next_exit = self.0.containers().next_exit();
            tokio::select! {
                () = changed.notified() => {}
                () = sleep(next_exit.unwrap_or_default()), if next_exit.is_some() => {}
            }
            exits.notify_one();
        }
    }
}

/// Describes an image. Its user is not root, so that it suits pods with `runAsNonRoot`.
fn image(name: &str) -> cri::Image {
    cri::Image {
        id: name.to_owned(),
        repo_tags: vec![name.to_owned()],
        size: 1 << 20,
        uid: Some(cri::Int64Value { value: 1000 }),
        ..Default::default()
    }
}

/// Records a failed start as containerd does, and returns the error for the caller.
fn fail_start(status: &mut cri::ContainerStatus, message: &str) -> CriError {
    status.set_state(ContainerState::ContainerExited);
    status.exit_code = 128;
    status.reason = "StartError".to_owned();
    status.message = message.to_owned();
    failure(message)
}

fn has_labels(labels: &HashMap<String, String>, wanted: &[(&str, &str)]) -> bool {
    wanted.iter().all(|(key, value)| labels.get(*key).is_some_and(|found| found == value))
}

fn draw(millis: Range<u64>) -> Duration {
    Duration::from_millis(env::rng().u64(millis))
}

fn new_id() -> String {
    format!("{:016x}", env::random())
}

/// Reads the host's wall clock in the unit of CRI.
fn wall_nanos() -> i64 {
    i64::try_from(env::now().as_nanosecond()).unwrap_or(i64::MAX)
}

fn not_found(id: &str) -> CriError {
    Status::not_found(format!("{id} not found")).into()
}

fn failure(message: &str) -> CriError {
    Status::unknown(message).into()
}
