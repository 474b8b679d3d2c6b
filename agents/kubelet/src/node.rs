//! The Node object and node-level setup: registration, status, the heartbeat Lease and the pod network.

pub(crate) mod lease;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod problems;
mod routes;
mod runtime_health;
pub(crate) mod status;
pub(crate) mod status_updater;
