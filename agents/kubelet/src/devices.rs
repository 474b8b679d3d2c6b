//! Device plugins, which offer a node's hardware as extended resources. The upstream counterpart is
//! `pkg/kubelet/cm/devicemanager`.
//!
//! # Invariants
//! - A device belongs to one pod, until all containers of that pod have stopped for good.
//! - An allocation is in the checkpoint before a container starts with it.
//! - A container never starts without its devices of a resource that a plugin has registered, even before a reboot.

#[allow(unreachable_pub)]
mod api {
    tonic::include_proto!("v1beta1");
}
pub(crate) mod error;
pub(crate) mod manager;
pub(crate) mod options;
mod plugin;
mod pool;
pub(crate) mod server;
