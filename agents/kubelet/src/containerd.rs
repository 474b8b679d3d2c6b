//! Startup, supervision and teardown of a kubelet-managed containerd, comparable to the one embedded in k3s.
//!
//! containerd runs in its own process group. A graceful kubelet shutdown stops it too; pods keep running
//! because their shims need neither process. If the kubelet is killed, containerd keeps running and the next
//! kubelet that uses the same directories adopts it.

pub(crate) mod import;
mod orphans;
pub(crate) mod pause;
mod process;
mod settings;
mod shared_dirs;
pub(crate) mod teardown;

use component_base::Tasks;

use crate::config::{Containerd, KubeletConfig};
use crate::containerd::process::{Process, check_version};
use crate::cri::Cri;
use crate::error::KubeletError;

/// Connects to containerd and checks for CRI v1. A managed instance is started first and gets the pause
/// image. It runs until `tasks` stop.
pub(crate) async fn start(config: &KubeletConfig, tasks: &Tasks) -> Result<Cri, KubeletError> {
    match &config.containerd {
        Containerd::Endpoint(socket) => {
            let cri = Cri::connect(socket).await.map_err(|error| {
                KubeletError::Containerd(format!(
                    "{}: start the runtime that serves this socket (such as containerd 1.6 or later), or omit the \
                     socket to let the worker run its own",
                    error.message
                ))
            })?;
            check_version(&cri).await?;
            if cri.uses_systemd_cgroups().await {
                return Err(KubeletError::Containerd(
                    "the runtime uses the systemd cgroup driver, which is not supported: configure it for cgroupfs \
                     (SystemdCgroup = false), or omit its socket to let the worker run its own containerd".to_owned(),
                ));
            }
            Ok(cri)
        }
        Containerd::Managed(managed) => {
            let (process, child) = Process::adopt_or_start(config, managed).await?;
            let cri = process.wait_until_ready(&child).await?;
            import::pause_image(&cri).await.map_err(|error| {
                KubeletError::Containerd(format!("failed to import the pause image: {error}"))
            })?;
            process.supervise(child, cri.clone(), tasks);
            Ok(cri)
        }
    }
}
