//! A simulated worker machine. The worker process is the product's own ([`::worker::serve`] and [`kubelet::run_on`]); this
//! module provides what lies below it: a container runtime, cgroups, mounts and the fence enforcer's process.
//!
//! A simulated container does not execute its image. Init containers, and the containers of a pod whose restart policy is
//! not `Always`, exit with code 0 after a short time. All others run until they are stopped. Probes and hooks succeed
//! while their container runs. No packets reach pods, so there is no NetworkPolicy or cluster DNS.

mod containers;
mod kernel;
mod process;
mod runtime;
mod services;

use std::net::SocketAddrV4;
use std::sync::Arc;

use anyhow::Result;
use futures::future::BoxFuture;

pub(crate) use self::containers::ContainerRun;
use self::kernel::Kernel;
pub(crate) use self::services::Destination;
use crate::world::Host;

/// The state of a worker's host that outlives the worker process. Clones refer to the same machine.
#[derive(Clone)]
pub(crate) struct Machine {
    kernel: Arc<Kernel>,
}

impl Machine {
    /// Creates a machine without containers or images.
    pub(crate) fn new(host: Host) -> Machine {
        Machine { kernel: Kernel::new(host) }
    }

    /// Returns the body of one `xebec worker` process, which must be spawned on this machine's host. `servers` are the
    /// URLs of masters. The join token is used only if the host's directory has no usable certificate.
    pub(crate) fn run(
        &self,
        node_name: &str,
        servers: Vec<String>,
        token: String,
    ) -> BoxFuture<'static, Result<()>> {
        Box::pin(process::run(self.kernel.clone(), node_name.to_owned(), servers, token))
    }

    /// Ends all containers, and discards the cgroups and the files in memory. The caller kills the host's processes and
    /// changes its boot ID.
    pub(crate) fn power_off(&self) {
        self.kernel.power_off();
    }

    /// Returns where this machine's packet rules send a new connection to the cluster IP of a Service.
    pub(crate) fn route(&self, address: SocketAddrV4) -> Destination {
        self.kernel.services.lock().route(address)
    }

    /// Returns the UID of the pod of each sandbox that this machine has created.
    pub(crate) fn sandbox_history(&self) -> Vec<String> {
        self.kernel.containers().sandbox_history.clone()
    }

    /// Returns every run of a container on this machine so far, in the order of their starts.
    pub(crate) fn runs(&self) -> Vec<ContainerRun> {
        self.kernel.containers().runs.clone()
    }
}
