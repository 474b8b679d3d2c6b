//! Helpers of a worker process. `commands/worker.rs` starts the kubelet and the proxy.

pub(crate) mod master_discovery;
pub(crate) mod node_ip;
pub(crate) mod policy_gate;
pub(crate) mod shutdown;
