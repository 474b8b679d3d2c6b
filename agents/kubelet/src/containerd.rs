//! Startup, supervision and teardown of a kubelet-managed containerd, comparable to the one embedded in k3s.
//!
//! containerd runs in its own process group. If the kubelet is killed, containerd keeps running and the next kubelet
//! that uses the same directories adopts it. If the kubelet stops, it either stops containerd too or [`leave_running`]
//! keeps it for the pods.

pub(crate) mod import;
mod layers;
mod orphans;
pub(crate) mod pause;
mod process;
mod settings;
pub(crate) mod shared_dirs;
pub(crate) mod teardown;

use std::path::Path;

use component_base::Tasks;
use component_base::process::Child;

use crate::config::{CgroupDriver, Containerd, KubeletConfig};
use crate::containerd::process::{Process, check_version};
use crate::error::KubeletError;
use crate::remote_runtime::RemoteRuntime;

/// Connects to containerd and checks for CRI v1. A managed instance is started first and gets the pause
/// image. It runs until `tasks` stop.
pub(crate) async fn start(config: &KubeletConfig, tasks: &Tasks) -> Result<RemoteRuntime, KubeletError> {
    match &config.containerd {
        Containerd::Endpoint(socket) => connect(socket).await,
        Containerd::Managed(managed) => {
            let is_changed = settings::write(config, managed)?;
            let process = Process::new(config, managed);
            if is_changed {
                process.stop_adopted("its configuration has changed").await;
            }
            let is_adopted = process.is_running();
            let mut started = start_managed(&process).await;
            // The previous kubelet may have been killed after it had told containerd to stop.
            if let (Err(error), true) = (&started, is_adopted) {
                process.stop_adopted(&error.to_string()).await;
                started = start_managed(&process).await;
            }
            let (child, cri) = started?;
            process.supervise(child, cri.clone(), tasks);
            Ok(cri)
        }
    }
}

async fn start_managed(process: &Process) -> Result<(Child, RemoteRuntime), KubeletError> {
    let child = process.adopt_or_start().await?;
    let cri = process.wait_until_ready(&child).await?;
    process.recover(&cri).await;
    import::pause_image(&cri)
        .await
        .map_err(|error| KubeletError::Containerd(format!("failed to import the pause image: {error}")))?;
    Ok((child, cri))
}

/// Makes a managed containerd outlive its tasks. It copies the containers' output to their log files, so without it a
/// container blocks as soon as its pipe is full. The next kubelet restarts it, which applies a new version or environment.
pub(crate) fn leave_running(config: &KubeletConfig) {
    if let Containerd::Managed(managed) = &config.containerd
        && let Err(error) = Process::new(config, managed).leave_running()
    {
        tracing::warn!(%error, "failed to leave containerd running; stopping it");
    }
}

/// Returns the cgroup driver of an existing runtime.
pub(crate) async fn cgroup_driver(socket: &Path) -> Result<CgroupDriver, KubeletError> {
    let uses_systemd = connect(socket).await?.uses_systemd_cgroups().await;
    Ok(if uses_systemd { CgroupDriver::Systemd } else { CgroupDriver::Cgroupfs })
}

async fn connect(socket: &Path) -> Result<RemoteRuntime, KubeletError> {
    let cri = RemoteRuntime::connect(socket).await.map_err(|error| {
        KubeletError::Containerd(format!(
            "{}: start the runtime that serves this socket (such as containerd 1.6 or later), or omit the socket to \
             let the worker run its own",
            error.message
        ))
    })?;
    check_version(&cri).await?;
    Ok(cri)
}
