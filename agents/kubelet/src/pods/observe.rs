//! What the runtime really has of a pod.

use std::path::PathBuf;

use jiff::Timestamp;
use k8s_cri::v1 as cri;

use super::identity::{self, CONTAINER_HASH, CONTAINER_NAME, POD_UID, RESTART_COUNT};
use crate::cri::{Cri, CriError};

/// The sandboxes and containers of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The newest first.
    pub(crate) sandboxes: Vec<Sandbox>,
    /// The newest first.
    pub(crate) containers: Vec<Container>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sandbox {
    pub(crate) id: String,
    pub(crate) ready: bool,
    pub(crate) attempt: u32,
    pub(crate) ips: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) sandbox: String,
    pub(crate) name: String,
    /// Counts the container's restarts.
    pub(crate) attempt: u32,
    pub(crate) hash: String,
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) state: State,
    pub(crate) started_at: Option<Timestamp>,
    pub(crate) log_path: PathBuf,
    /// Where the container leaves its last words on the node, and whether its log may stand in.
    pub(crate) message_file: Option<PathBuf>,
    pub(crate) message_from_log: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Made, but never started.
    Created,
    Running,
    Exited(Exit),
    /// The runtime has lost touch with it. It may still run, and gets an exit code by being stopped.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exit {
    pub(crate) code: i32,
    pub(crate) at: Timestamp,
    pub(crate) reason: String,
    pub(crate) message: String,
}

impl Container {
    /// Whether it runs, or may.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, State::Running | State::Unknown)
    }

    pub(crate) fn exit(&self) -> Option<&Exit> {
        match &self.state {
            State::Exited(exit) => Some(exit),
            State::Created | State::Running | State::Unknown => None,
        }
    }
}

impl Observed {
    /// The sandbox that containers are started in.
    pub(crate) fn ready_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }

    /// The newest container called `name`, in whatever sandbox.
    pub(crate) fn newest(&self, name: &str) -> Option<&Container> {
        self.containers.iter().find(|container| container.name == name)
    }

    /// The newest container called `name` in one sandbox.
    pub(crate) fn newest_in(&self, sandbox: &str, name: &str) -> Option<&Container> {
        self.containers.iter().find(|container| container.name == name && container.sandbox == sandbox)
    }

    /// The container called `name` that ended before the newest one.
    pub(crate) fn previous(&self, name: &str) -> Option<&Container> {
        self.containers.iter().filter(|container| container.name == name).nth(1)
    }

    pub(crate) fn by_id(&self, id: &str) -> Option<&Container> {
        self.containers.iter().find(|container| container.id == id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sandboxes.is_empty() && self.containers.is_empty()
    }
}

/// Asks the runtime about the pod with `uid`.
pub(crate) async fn observe(cri: &Cri, uid: &str) -> Result<Observed, CriError> {
    let mut listed = cri.sandboxes(&[(POD_UID, uid)]).await?;
    listed.sort_by_key(|sandbox| std::cmp::Reverse(sandbox.created_at));
    let mut sandboxes = Vec::new();
    for sandbox in listed {
        let ready = sandbox.state == i32::from(cri::PodSandboxState::SandboxReady);
        let mut ips = Vec::new();
        if ready {
            // A sandbox whose network namespace is gone is found out here; it is gone then, too.
            match cri.sandbox_status(&sandbox.id).await {
                Ok(answer) => ips = addresses(&answer),
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            }
        }
        let attempt = sandbox.metadata.map(|metadata| metadata.attempt).unwrap_or_default();
        sandboxes.push(Sandbox { id: sandbox.id, ready, attempt, ips });
    }

    let mut containers = Vec::new();
    for listed in cri.containers(&[(POD_UID, uid)]).await? {
        let Some(status) = cri.container_status(&listed.id).await? else { continue };
        containers.push((status.created_at, container(listed.pod_sandbox_id, status)));
    }
    containers.sort_by_key(|(created, _)| std::cmp::Reverse(*created));
    Ok(Observed { sandboxes, containers: containers.into_iter().map(|(_, container)| container).collect() })
}

fn addresses(answer: &cri::PodSandboxStatusResponse) -> Vec<String> {
    let network = answer.status.as_ref().and_then(|status| status.network.as_ref());
    network.map_or_else(Vec::new, |network| {
        let first = Some(network.ip.clone()).filter(|ip| !ip.is_empty());
        first.into_iter().chain(network.additional_ips.iter().map(|ip| ip.ip.clone())).collect()
    })
}

fn container(sandbox: String, status: cri::ContainerStatus) -> Container {
    let metadata = status.metadata.unwrap_or_default();
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let message_path = annotation(identity::MESSAGE_PATH);
    let message_file = status
        .mounts
        .iter()
        .find(|mount| !message_path.is_empty() && mount.container_path == message_path)
        .map(|mount| PathBuf::from(&mount.host_path));
    let state = match cri::ContainerState::try_from(status.state) {
        Ok(cri::ContainerState::ContainerCreated) => State::Created,
        Ok(cri::ContainerState::ContainerRunning) => State::Running,
        Ok(cri::ContainerState::ContainerUnknown) | Err(_) => State::Unknown,
        Ok(cri::ContainerState::ContainerExited) => State::Exited(Exit {
            code: status.exit_code,
            at: timestamp(status.finished_at).unwrap_or_default(),
            reason: status.reason,
            message: status.message,
        }),
    };
    Container {
        id: status.id,
        sandbox,
        name: status.labels.get(CONTAINER_NAME).cloned().unwrap_or(metadata.name),
        attempt: annotation(RESTART_COUNT).parse().unwrap_or(metadata.attempt),
        hash: annotation(CONTAINER_HASH),
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_id: status.image_ref,
        state,
        started_at: timestamp(status.started_at),
        log_path: PathBuf::from(status.log_path),
        message_file,
        message_from_log: annotation(identity::MESSAGE_POLICY) == "FallbackToLogsOnError",
    }
}

/// CRI counts nanoseconds; zero stands for never.
fn timestamp(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds != 0).then(|| Timestamp::from_nanosecond(i128::from(nanoseconds)).ok()).flatten()
}
